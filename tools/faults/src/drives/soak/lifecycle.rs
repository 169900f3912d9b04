//! The lifecycle rules of the soak test, and the checks that they act neither early nor never.
//!
//! In rounds, one thread creates objects, versions and uploads that must expire, and waits until
//! they are gone. The workers' objects in the same buckets must stay.

use std::{io, time::Instant};

use stria_bench::Content;

use super::{Phase, Soak, keyspace::Bucket, lifecycle_day, session::Session};

const PREFIX: &str = "expiring-";
/// A round creates this many objects per second of a lifecycle day.
const OBJECTS_PER_SECOND: u64 = 4;
/// For each this many objects, it also abandons an upload and deletes a versioned key.
const OBJECTS_PER_UPLOAD: u64 = 10;
const OBJECT_BYTES: u64 = 1000;
/// Parts of this size are erasure coded.
const PART_BYTES: u64 = 300_000;

/// Sets the rules of the buckets.
pub(super) fn configure(session: &mut Session<'_>) -> io::Result<()> {
    let current = "<Expiration><Days>1</Days></Expiration>\
        <AbortIncompleteMultipartUpload><DaysAfterInitiation>2</DaysAfterInitiation>\
        </AbortIncompleteMultipartUpload>";
    let noncurrent = "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>\
        <NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>";
    for (bucket, prefix, actions) in [(Bucket::Medium, PREFIX, current), (Bucket::Versioned, "", noncurrent)]
    {
        let rule = format!("<ID>soak</ID><Filter><Prefix>{prefix}</Prefix></Filter><Status>Enabled</Status>");
        let xml = format!("<LifecycleConfiguration><Rule>{rule}{actions}</Rule></LifecycleConfiguration>");
        session.call("PUT", &format!("/{}?lifecycle", bucket.name()), xml.as_bytes())?;
    }
    Ok(())
}

/// Verifies an object or version that expires at least a day after `since`. It may be gone once
/// half of that day has passed, which allows for the difference to the cluster's clock.
pub(super) fn verify_until_due(
    session: &mut Session<'_>,
    target: &str,
    content: &Content,
    since: Instant,
) -> io::Result<()> {
    let reading = session.read(target, Some(content))?;
    if reading.response.status == 404 && since.elapsed() >= lifecycle_day(&session.soak.options) / 2 {
        return Ok(());
    }
    reading.verified(target).map(drop)
}

fn abandon_upload(session: &mut Session<'_>, target: &str) -> io::Result<()> {
    let begun = Instant::now();
    let id = session.create_upload(target)?;
    let part = session.put(&format!("{target}?partNumber=1&uploadId={id}"), Content::of(target, PART_BYTES));
    let may_be_aborted = begun.elapsed() >= lifecycle_day(&session.soak.options);
    match part {
        Err(error) if may_be_aborted && error.to_string().contains("NoSuchUpload") => Ok(()),
        part => part.map(drop),
    }
}

fn create_expiring(session: &mut Session<'_>, round: u64) -> io::Result<()> {
    for nth in 0..lifecycle_day(&session.soak.options).as_secs() * OBJECTS_PER_SECOND {
        let target = format!("/{}/{PREFIX}{round}-{nth}", Bucket::Medium.name());
        let content = Content::of(&target, OBJECT_BYTES);
        let begun = Instant::now();
        session.put(&target, content.clone())?;
        verify_until_due(session, &target, &content, begun)?;
        if nth.is_multiple_of(OBJECTS_PER_UPLOAD) {
            abandon_upload(session, &target)?;
            let versioned = format!("/{}/{PREFIX}{round}-{nth}", Bucket::Versioned.name());
            session.put(&versioned, content)?;
            session.call("DELETE", &versioned, b"")?;
        }
    }
    Ok(())
}

/// Returns whether a listing ends with its first page, and that lacks the text `unwanted`.
fn lacks(session: &mut Session<'_>, bucket: Bucket, query: &str, unwanted: &str) -> io::Result<bool> {
    let page = session.list(&format!("/{}?{query}", bucket.name()))?;
    Ok(!page.contains(unwanted) && page.contains("<IsTruncated>false"))
}

fn has_expired(session: &mut Session<'_>) -> io::Result<bool> {
    Ok(lacks(session, Bucket::Medium, &format!("list-type=2&prefix={PREFIX}"), "<Key>")?
        && lacks(session, Bucket::Medium, "uploads", "<Key>")?
        && lacks(session, Bucket::Versioned, &format!("versions&prefix={PREFIX}"), "<Key>")?)
}

/// Runs rounds until the audit begins. The fill lasts at least until the first has ended.
pub(super) fn load(soak: &Soak) -> io::Result<()> {
    let mut session = Session::new(soak);
    let mut rounds = 0;
    while soak.phase() < Phase::Audit {
        create_expiring(&mut session, rounds)?;
        soak.wait("expiration", || Ok(soak.phase() >= Phase::Audit || has_expired(&mut session)?))?;
        if rounds == 0 {
            soak.report_filled();
        }
        rounds += 1;
    }
    soak.say(&format!("lifecycle rules were checked in {rounds} rounds"));
    Ok(())
}

/// Waits until the last round and all noncurrent versions have expired.
pub(super) fn audit(soak: &Soak) -> io::Result<()> {
    let mut session = Session::new(soak);
    soak.wait("expiration of all noncurrent versions", || {
        Ok(has_expired(&mut session)?
            && lacks(&mut session, Bucket::Versioned, "versions", "<IsLatest>false")?)
    })
}
