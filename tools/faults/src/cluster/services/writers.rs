//! Clients that write and delete a few keys over and over, and remember what was acknowledged.

use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use stria_bench::Random;

use crate::{client::Client, faults::ensure};

const KEYS_PER_WRITER: u64 = 16;
const TIMEOUT: Duration = Duration::from_secs(10);

/// An acknowledged PUT or DELETE.
#[derive(Debug)]
pub struct Write {
    pub bucket: String,
    pub key: String,
    pub version_id: String,
    /// The ETag without quotes, which differs for each PUT; empty for a DELETE.
    pub etag: String,
}

/// One client. It sends one request at a time, so its writes of a key have a known order.
pub struct Writer {
    pub endpoints: Vec<SocketAddr>,
    pub bucket: String,
    /// Writers with the same prefix write the same keys.
    pub prefix: String,
    /// The pause after each request.
    pub pause: Duration,
}

impl Writer {
    pub fn new(endpoints: &[SocketAddr], bucket: &str, prefix: impl ToString) -> Self {
        let (endpoints, bucket, prefix) = (endpoints.into(), bucket.into(), prefix.to_string());
        Self { endpoints, bucket, prefix, pause: Duration::from_millis(20) }
    }

    fn run(&self, seed: u64, stop: &AtomicBool) -> Vec<Write> {
        let mut clients =
            Vec::from_iter(self.endpoints.iter().map(|address| Client::new(*address).within(TIMEOUT)));
        let (mut random, mut writes) = (Random::new(seed), Vec::new());
        while !stop.load(Ordering::Relaxed) {
            let key = format!("{}-{}", self.prefix, random.below(KEYS_PER_WRITER));
            let unique = format!("{:016x}", random.below(u64::MAX));
            let (method, body) = match random.below(100) {
                0..10 => ("DELETE", String::new()),
                10 => ("PUT", unique.repeat(100_000)),
                _ => ("PUT", unique.repeat(64)),
            };
            let client = &mut clients[random.below(self.endpoints.len() as u64) as usize];
            let tags = format!("write={unique}");
            let header = (method == "PUT").then_some(("x-amz-tagging", tags.as_str()));
            let response =
                client.request_with(header, method, &format!("/{}/{key}", self.bucket), body.as_bytes());
            if let Some(response) = response.ok().filter(|response| response.is_success()) {
                let header = |name| response.header(name).unwrap_or_default().trim_matches('"').to_owned();
                let (version_id, etag) = (header("x-amz-version-id"), header("etag"));
                writes.push(Write { bucket: self.bucket.clone(), key, version_id, etag });
            }
            thread::sleep(self.pause);
        }
        writes
    }
}

/// Runs `writers` while `work` runs. Returns their writes, each writer's in order.
pub fn under_load(
    writers: &[Writer],
    seed: u64,
    work: impl FnOnce() -> io::Result<()>,
) -> io::Result<Vec<Write>> {
    let (stop, mut random) = (&AtomicBool::new(false), Random::new(seed));
    thread::scope(|scope| {
        let threads = Vec::from_iter(writers.iter().map(|writer| {
            let seed = random.below(u64::MAX);
            scope.spawn(move || writer.run(seed, stop))
        }));
        let outcome = work();
        stop.store(true, Ordering::Relaxed);
        let writes =
            Vec::from_iter(threads.into_iter().map(|thread| thread.join().expect("writers do not panic")));
        outcome?;
        ensure(writes.iter().all(|writes| !writes.is_empty()), || {
            "a writer had no success at all".to_owned()
        })?;
        Ok(writes.into_iter().flatten().collect())
    })
}

/// Checks that the identity of every write is among `arrived`.
pub fn ensure_arrived<'w, T: Ord>(
    writes: impl IntoIterator<Item = &'w Write>,
    identity: impl Fn(&'w Write) -> T,
    arrived: impl IntoIterator<Item = T>,
    place: &str,
) -> io::Result<()> {
    let arrived = BTreeSet::from_iter(arrived);
    let lost = Vec::from_iter(writes.into_iter().filter(|write| !arrived.contains(&identity(write))));
    ensure(lost.is_empty(), || format!("{} writes are missing {place}, such as {:?}", lost.len(), lost[0]))
}
