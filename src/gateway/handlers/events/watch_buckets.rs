//! MinIO's ListenNotification, which `mc watch` uses for a whole store: a stream of the creations
//! and deletions of buckets from now on.
//!
//! The events are the differences between the metadata snapshots of the serving core. They thus
//! cover every host and every way to create a bucket, and cost nothing without a watcher. The
//! stream ends if a bucket may have come and gone between two snapshots, so a client that stays
//! connected has seen everything.

use std::sync::Arc;

use serde_json::json;
use stria_base::{Hlc, SharedMap};
use stria_env::{
    Env,
    sync::{Either, race},
};
use stria_meta::{Bucket, Snapshot};
use stria_s3::{ErrorCode, S3Error};

use super::{
    RecordContext, parameter, reauthorize_with,
    watch::{PING, event_patterns, ping_interval_ns, stream_headers},
};
use crate::{
    auth::request::Request,
    conn::{body::Body, failure::Failure, reply::Reply},
    context::CoreState,
};

const CREATED: &str = "s3:BucketCreated:*";
const REMOVED: &str = "s3:BucketRemoved:*";
/// The longest time until an idle stream notices that the server is stopping, in nanoseconds.
const IDLE_CHECK_NS: u64 = 1_000_000_000;

/// The buckets that a watcher has last seen.
struct KnownBuckets {
    buckets: SharedMap<String, Arc<Bucket>>,
    next_id: u64,
}

/// The differences between two sets of buckets.
struct BucketEvents {
    /// The name of each event with its bucket. A name is removed before it is created again.
    events: Vec<(&'static str, Arc<Bucket>)>,
    /// Whether every bucket id that was given out meanwhile has its event.
    is_complete: bool,
}

impl KnownBuckets {
    fn of(snapshot: &Snapshot) -> Self {
        Self { buckets: snapshot.buckets.clone(), next_id: snapshot.next_bucket_id }
    }

    /// Returns the events that lead to `snapshot`, and remembers its buckets.
    fn advance(&mut self, snapshot: &Snapshot) -> BucketEvents {
        let (mut events, mut created) = (Vec::new(), Vec::new());
        for change in snapshot.buckets.changes_since(&self.buckets) {
            if change.old.map(|bucket| bucket.id) != change.new.map(|bucket| bucket.id) {
                events.extend(change.old.map(|bucket| (REMOVED, bucket.clone())));
                created.extend(change.new.cloned());
            }
        }
        created.sort_by_key(|bucket| bucket.id);
        let new_ids = created.iter().filter(|bucket| bucket.id >= self.next_id).count() as u64;
        let is_complete = self.next_id + new_ids == snapshot.next_bucket_id;
        events.extend(created.into_iter().map(|bucket| (CREATED, bucket)));
        *self = Self::of(snapshot);
        BucketEvents { events, is_complete }
    }
}

fn line(state: &CoreState, name: &str, bucket: &Bucket, hlc: Hlc) -> String {
    let is_creation = name == CREATED;
    let context = RecordContext {
        bucket: &bucket.name,
        owner: &bucket.owner,
        region: &bucket.region,
        rule: "watch",
        is_minio: true,
        event_id: &format!("{:x}-{:x}-{}", bucket.created_ms, bucket.id, u8::from(!is_creation)),
        host_id: &state.shared.host_id,
    };
    let mut record =
        context.bucket_record(name, if is_creation { bucket.created_ms } else { state.now_ms() });
    record["s3"]["object"]["sequencer"] = format!("{:016X}", hlc.0).into();
    record["source"] = json!({ "host": "", "port": "", "userAgent": "" });
    format!("{}\n", json!({ "Records": [record] }))
}

/// Returns the names of the events that the client asks for.
fn selected_events(request: &Request<'_>) -> Result<Vec<String>, S3Error> {
    let patterns = event_patterns(request);
    if patterns.iter().any(|pattern| pattern != CREATED && pattern != REMOVED) {
        let message = "Only s3:BucketCreated:* and s3:BucketRemoved:* can be watched for a whole store. \
                       Watch each bucket for the events of its objects.";
        return Err(S3Error::new(ErrorCode::NotImplemented, message));
    }
    if !parameter(request, "prefix")?.is_empty() || !parameter(request, "suffix")?.is_empty() {
        let message = "A prefix or suffix selects object keys, which the events of buckets do not have.";
        return Err(S3Error::new(ErrorCode::InvalidArgument, message));
    }
    Ok(patterns)
}

/// Streams the events of the buckets that the caller can list, until it leaves, loses its rights
/// or falls behind.
pub async fn watch_buckets(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let (state, ping_ns) = (request.state, ping_interval_ns(request)?);
    let selected = selected_events(request)?;
    let (mut known, mut epoch) = (KnownBuckets::of(&state.snapshot.borrow()), state.snapshot.borrow().epoch);
    let mut stream = request.to.stream(body, 200, stream_headers).await?;
    let (mut next_ping_ns, mut hlc) = (state.env.mono_ns() + ping_ns, Hlc(0));
    loop {
        if state.snapshot.borrow().epoch == epoch {
            let woken = race(state.snapshot_installed.notified(), state.env.sleep(IDLE_CHECK_NS));
            if let Either::Second(_) = race(woken, stream.closed()).await {
                break;
            }
        }
        if state.stopping.get() || reauthorize_with(request, None).is_err() {
            break;
        }
        epoch = state.snapshot.borrow().epoch;
        let BucketEvents { events, is_complete } = known.advance(&state.snapshot.borrow());
        let mut lines = String::new();
        for (name, bucket) in events {
            if request.owns(&bucket) && selected.iter().any(|pattern| pattern == name) {
                hlc = Hlc::new(state.now_ms(), 0).max(Hlc(hlc.0 + 1));
                lines += &line(state, name, &bucket, hlc);
            }
        }
        if state.env.mono_ns() >= next_ping_ns {
            lines += PING;
            next_ping_ns = state.env.mono_ns() + ping_ns;
        }
        let _charged = state.shares.charge(request.to.holder, lines.len(), state.env.runtime().now_ns());
        stream.send(lines.as_bytes()).await?;
        if !is_complete {
            break;
        }
    }
    stream.finish().await
}

#[cfg(test)]
mod tests {
    use stria_meta::Command;

    use super::*;

    fn apply(state: &Snapshot, command: &Command) -> Snapshot {
        state.apply(command, |_, _, _, _| {}).expect("it is valid")
    }

    fn create(state: &Snapshot, name: &str) -> Snapshot {
        let (name, owner, region) = (name.to_owned(), "owner".to_owned(), String::new());
        let configs = Default::default();
        apply(
            state,
            &Command::CreateBucket { name, owner, region, pgs: 1, configs, creator: None, now_ms: 1 },
        )
    }

    fn delete(state: &Snapshot, name: &str) -> Snapshot {
        let id = state.buckets[name].bucket_id();
        let deleting = apply(state, &Command::BeginDeletion { name: name.into(), id });
        apply(&deleting, &Command::EndDeletion { name: name.into(), id, is_empty: true })
    }

    #[test]
    fn skipped_snapshots_give_all_events_or_are_noticed() {
        let first = create(&Snapshot::default(), "a");
        let mut known = KnownBuckets::of(&first);
        let second = create(&delete(&create(&first, "b"), "a"), "a");
        let BucketEvents { events, is_complete } = known.advance(&second);
        let events = Vec::from_iter(events.iter().map(|(name, bucket)| (*name, &*bucket.name)));
        assert_eq!((events, is_complete), (vec![(REMOVED, "a"), (CREATED, "b"), (CREATED, "a")], true));
        assert!(!known.advance(&delete(&create(&second, "c"), "c")).is_complete);
    }
}
