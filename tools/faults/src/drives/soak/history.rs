//! The snapshots and undelete windows of the soak test.
//!
//! The buckets of the workers have short windows, and one snapshot each. In rounds, one thread
//! replaces those snapshots under load, undeletes an object, and requests a compaction of packs.
//! The workers verify the snapshots, because only they know their keys.

use std::{
    io,
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::{Duration, Instant},
};

use stria_bench::{Content, http::Request};

use super::{
    Phase, Soak,
    keyspace::Bucket,
    lifecycle_day, lock, packs,
    session::{Session, element, successful},
};
use crate::{faults::ensure, server::Metrics};

/// The bucket from which objects are undeleted.
const UNDELETE_BUCKET: &str = "undelete";
/// Its window outlasts any outage.
const UNDELETE_WINDOW: Duration = Duration::from_secs(86_400);
const UNDELETED_BYTES: u64 = 50_000;
/// `stria undo` takes whole seconds, so the writes around its time are this far apart.
const UNDO_MARGIN: Duration = Duration::from_millis(1100);

/// The progress of the snapshots, which works like a sequence lock. It is `2n - 1` while the
/// snapshots number `n` replace their predecessors, and `2n` while they are readable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SnapshotStage(pub u64);

impl SnapshotStage {
    /// The number of the newest snapshots that have begun; 0 before the first.
    pub fn number(self) -> u64 {
        self.0.div_ceil(2)
    }

    pub fn is_readable(self) -> bool {
        self.0 > 0 && self.0.is_multiple_of(2)
    }

    pub fn alias(self, bucket: Bucket) -> String {
        format!("{}--s{}-s3alias", bucket.name(), self.number())
    }

    fn route(self, bucket: Bucket) -> String {
        format!("/-/v1/snapshots/{}/s{}", bucket.name(), self.number())
    }
}

/// The current [`SnapshotStage`].
#[derive(Default)]
pub(super) struct Snapshots(AtomicU64);

impl Snapshots {
    pub fn stage(&self) -> SnapshotStage {
        SnapshotStage(self.0.load(SeqCst))
    }

    /// Enters the next stage, and returns the one that has ended.
    fn advance(&self) -> SnapshotStage {
        SnapshotStage(self.0.fetch_add(1, SeqCst))
    }
}

fn set_window(session: &mut Session<'_>, bucket: &str, window: Duration) -> io::Result<()> {
    let body = format!(r#"{{"seconds":{}}}"#, window.as_secs());
    session.call("PUT", &format!("/-/v1/history/{bucket}/window"), body.as_bytes()).map(drop)
}

/// Sets the undelete windows.
pub(super) fn configure(session: &mut Session<'_>) -> io::Result<()> {
    let window = 2 * lifecycle_day(&session.soak.options);
    Bucket::ALL.iter().try_for_each(|bucket| set_window(session, bucket.name(), window))?;
    session.call("PUT", &format!("/{UNDELETE_BUCKET}"), b"")?;
    set_window(session, UNDELETE_BUCKET, UNDELETE_WINDOW)
}

/// Creates or deletes a snapshot. A repeated request may get the error `done_code` instead.
fn change_snapshot(session: &mut Session<'_>, method: &str, target: &str, done_code: &str) -> io::Result<()> {
    let request = Request { method, target, ..Request::default() };
    let mut is_repeated = false;
    loop {
        match session.attempt(&request, None)? {
            None => is_repeated = true,
            Some(response) if is_repeated && element(&response, "Code").as_deref() == Some(done_code) => {
                return Ok(());
            }
            Some(response) => return successful(&request, response).map(drop),
        }
    }
}

/// Deletes the snapshots, if there are any. Workers stop reading them first.
fn delete_snapshots(session: &mut Session<'_>) -> io::Result<()> {
    let old = session.soak.snapshots.advance();
    for bucket in Bucket::ALL.into_iter().filter(|_| old.is_readable()) {
        change_snapshot(session, "DELETE", &old.route(bucket), "NoSuchSnapshot")?;
    }
    Ok(())
}

fn replace_snapshots(session: &mut Session<'_>) -> io::Result<()> {
    delete_snapshots(session)?;
    let new = session.soak.snapshots.stage();
    for bucket in Bucket::ALL {
        change_snapshot(session, "PUT", &new.route(bucket), "SnapshotExists")?;
    }
    session.soak.snapshots.advance();
    Ok(())
}

/// Creates and deletes an object, and brings it back from the window.
fn undelete(session: &mut Session<'_>, round: u64) -> io::Result<()> {
    let soak = session.soak;
    let key = format!("object-{round}");
    let target = format!("/{UNDELETE_BUCKET}/{key}");
    let content = Content::of(&target, UNDELETED_BYTES);
    session.put(&target, content.clone())?;
    soak.sleep_until(Instant::now() + UNDO_MARGIN)?;
    // The date of this object is a time by the server's own clock.
    session.call("PUT", &format!("/{UNDELETE_BUCKET}/clock"), b"")?;
    let listing = session.call("GET", &format!("/{UNDELETE_BUCKET}?list-type=2&prefix=clock"), b"")?;
    let time =
        element(&listing, "LastModified").ok_or_else(|| io::Error::other("the clock is not listed"))?;
    soak.sleep_until(Instant::now() + UNDO_MARGIN)?;
    session.call("DELETE", &target, b"")?;
    session.read(&target, None)?.verified(&target)?;
    soak.run_command(&["undo", UNDELETE_BUCKET, "--key", &key, "--to", &time])?;
    session.read(&target, Some(&content))?.verified(&target).map(drop)
}

/// Runs rounds until the audit begins. The fill lasts at least until there are packs, and the
/// workers have read from a snapshot.
pub(super) fn load(soak: &Soak) -> io::Result<()> {
    let mut session = Session::new(soak);
    let mut rounds = 0;
    let mut has_filled = false;
    while soak.phase() < Phase::Audit {
        replace_snapshots(&mut session)?;
        undelete(&mut session, rounds)?;
        packs::request_compaction(soak, Bucket::Packed)?;
        let end = Instant::now() + 2 * lifecycle_day(&soak.options);
        soak.wait("end of the round", || Ok(soak.phase() >= Phase::Audit || Instant::now() >= end))?;
        rounds += 1;
        if !has_filled {
            let statistics = lock(&soak.statistics);
            has_filled = statistics.snapshot_reads > 0 && statistics.peak_packed_bytes > 0;
            ensure(has_filled || soak.begun.elapsed() < soak.timeout(), || {
                format!("no packs or no reads of snapshots after {rounds} rounds")
            })?;
            if has_filled {
                soak.report_filled();
            }
        }
    }
    lock(&soak.statistics).history_rounds = rounds;
    Ok(())
}

/// Ends the windows of the workers' buckets, so that only the snapshots keep history there.
pub(super) fn close_windows(soak: &Soak) -> io::Result<()> {
    let mut session = Session::new(soak);
    Bucket::ALL.iter().try_for_each(|bucket| set_window(&mut session, bucket.name(), Duration::ZERO))
}

/// Deletes the snapshots and the last window, and waits until all history has been freed.
pub(super) fn audit(soak: &Soak) -> io::Result<()> {
    let mut session = Session::new(soak);
    let objects = || Metrics::read(&soak.subject.setup).map(|page| page.sum("stria_bucket_history_objects"));
    soak.wait("history in the metrics", || Ok(objects()? > 0.0))?;
    delete_snapshots(&mut session)?;
    set_window(&mut session, UNDELETE_BUCKET, Duration::ZERO)?;
    soak.wait("collection of all history", || {
        let status: serde_json::Value =
            serde_json::from_slice(&session.call("GET", "/-/v1/history", b"")?.body)?;
        let is_free = |bucket: &serde_json::Value| bucket["usage"]["objects"] == 0;
        Ok(status["buckets"].as_array().is_some_and(|buckets| buckets.iter().all(is_free)))
    })
}
