//! The large multipart object of the soak test, and the copy of a part of it.
//!
//! Their bytes are generated as they are sent and verified. The upload is spread over a third of
//! the run, so that its parts must survive faults.

use std::{
    io,
    ops::Range,
    time::{Duration, Instant},
};

use stria_base::{
    MIB,
    limits::{PART_COUNT_MAX, PUT_BYTES_MAX},
};
use stria_bench::{Content, Random, http::Request};

use super::{
    Phase, Soak,
    session::{Session, element, slice},
};
use crate::options::Options;

pub(super) const BUCKET: &str = "large";
const OBJECT: &str = "/large/object";
const COPY: &str = "/large/copy";
const PART_BYTES: u64 = 16 * MIB;
/// The object is first verified in ranges of this size, so that a fault repeats little work.
const VERIFIED_BYTES: u64 = 256 * MIB;
/// The largest random range that is read afterwards, and the time between two.
const SAMPLED_BYTES_MAX: u64 = 4 * MIB;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the size of the copy.
pub(super) fn copied_bytes(options: &Options) -> u64 {
    (options.large_bytes / 10).clamp(1, PUT_BYTES_MAX)
}

/// Divides `0..bytes` into ranges of `step` bytes.
fn ranges(bytes: u64, step: u64) -> impl Iterator<Item = Range<u64>> {
    (0..bytes).step_by(step as usize).map(move |start| start..(start + step).min(bytes))
}

fn complete(session: &mut Session<'_>, target: &str, id: &str, etags: &[String]) -> io::Result<()> {
    let mut xml = String::from("<CompleteMultipartUpload>");
    for (index, etag) in etags.iter().enumerate() {
        xml += &format!("<Part><PartNumber>{}</PartNumber><ETag>{etag}</ETag></Part>", index + 1);
    }
    xml += "</CompleteMultipartUpload>";
    session.call("POST", &format!("{target}?uploadId={id}"), xml.as_bytes()).map(drop)
}

/// The expected bytes of the object and of its copy.
pub(super) struct LargeObject {
    content: Content,
    /// The bytes of the object that the copy has.
    copied: Range<u64>,
}

impl LargeObject {
    pub fn new(options: &Options) -> Self {
        let content = Content::of(&format!("{} {OBJECT}", options.seed), options.large_bytes);
        let start = options.large_bytes / 3;
        Self { content, copied: start..start + copied_bytes(options) }
    }

    /// Uploads, verifies and copies the object. Then reads random ranges until the audit begins.
    pub fn load(&self, soak: &Soak) -> io::Result<()> {
        let mut session = Session::new(soak);
        let bytes = self.content.remaining();
        self.upload(&mut session)?;
        for range in ranges(bytes, VERIFIED_BYTES) {
            session.verify_range(OBJECT, &self.content, &range)?;
        }
        soak.say(&format!("the object of {} MiB is complete and intact", bytes / MIB));
        self.copy(&mut session)?;
        soak.report_filled();
        let mut random = Random::new(!soak.options.seed);
        while soak.phase() < Phase::Audit {
            let start = random.below(bytes);
            let end = (start + 1 + random.below(SAMPLED_BYTES_MAX)).min(bytes);
            session.verify_range(OBJECT, &self.content, &(start..end))?;
            soak.sleep_until(Instant::now() + SAMPLE_INTERVAL)?;
        }
        Ok(())
    }

    fn upload(&self, session: &mut Session<'_>) -> io::Result<()> {
        let soak = session.soak;
        let bytes = self.content.remaining();
        let id = session.create_upload(OBJECT)?;
        let mut etags = Vec::new();
        for range in ranges(bytes, PART_BYTES.max(bytes.div_ceil(PART_COUNT_MAX.into()))) {
            soak.sleep_until(soak.begun + soak.planned(range.start as f64 / bytes as f64 / 3.0))?;
            let target = format!("{OBJECT}?partNumber={}&uploadId={id}", etags.len() + 1);
            let response = session.put(&target, slice(&self.content, &range))?;
            etags.push(response.header("etag").unwrap_or_default().to_owned());
        }
        complete(session, OBJECT, &id, &etags)
    }

    fn copy(&self, session: &mut Session<'_>) -> io::Result<()> {
        let begun = Instant::now();
        let id = session.create_upload(COPY)?;
        let target = format!("{COPY}?partNumber=1&uploadId={id}");
        let range = format!("bytes={}-{}", self.copied.start, self.copied.end - 1);
        let headers = [("x-amz-copy-source", OBJECT), ("x-amz-copy-source-range", range.as_str())];
        let response =
            session.send(&Request { method: "PUT", target: &target, headers: &headers, body: &[] })?;
        complete(session, COPY, &id, &[element(&response, "ETag").unwrap_or_default()])?;
        session.soak.say(&format!("{range} of it were copied in {:.1?}", begun.elapsed()));
        self.verify_copy(session)
    }

    fn verify_copy(&self, session: &mut Session<'_>) -> io::Result<()> {
        session.read(COPY, Some(&slice(&self.content, &self.copied)))?.verified(COPY).map(drop)
    }

    /// Reads the object and its copy, each with one request.
    pub fn audit(&self, soak: &Soak) -> io::Result<()> {
        let mut session = Session::new(soak);
        session.read(OBJECT, Some(&self.content))?.verified(OBJECT)?;
        self.verify_copy(&mut session)
    }
}
