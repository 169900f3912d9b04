//! MinIO's ListenBucketNotification, which `mc watch` uses: a stream of events from now on.
//!
//! It is best effort. The stream ends if events were missed or a PG changed its primary, so a
//! client that stays connected has seen everything.

use std::collections::BTreeMap;

use serde_json::json;
use stria_base::PgId;
use stria_bucket::events::EventFilter;
use stria_engine::{
    EngineError,
    outbox::{ObjectEvent, PollWatch, WatchPosition},
};
use stria_env::{
    Env,
    sync::{Either, race},
};
use stria_http::response;
use stria_meta::Bucket;
use stria_s3::{ErrorCode, S3Error};

use super::{RecordContext, event_id, number, parameter, reauthorize};
use crate::{
    auth::request::Request,
    conn::{body::Body, failure::Failure, reply::Reply},
    context::CoreState,
};

const POLL_INTERVAL_NS: u64 = 100_000_000;
/// The line that keeps an idle stream open.
pub(super) const PING: &str = "{\"Records\":null}\n";

/// A client's positions in the event rings of a bucket's primaries.
#[derive(Default)]
struct Watcher {
    /// A hash of the client's account.
    account: u64,
    positions: Vec<WatchPosition>,
    /// The ring and the epoch of each PG at the first poll.
    sources: BTreeMap<PgId, (u64, u64)>,
}

impl Watcher {
    async fn poll(
        &mut self,
        state: &CoreState,
        bucket: &Bucket,
    ) -> Result<Vec<(u64, ObjectEvent)>, EngineError> {
        let poll = |pgs| PollWatch {
            bucket: bucket.bucket_id(),
            pgs,
            positions: self.positions.clone(),
            account: self.account,
        };
        let pages = state.gateway.call_each(state.pgs_of(bucket), poll).await?;
        self.positions = pages.iter().map(|page| page.position).collect();
        for (page, (pg, epoch)) in pages.iter().flat_map(|page| page.epochs.iter().map(move |it| (page, it)))
        {
            let source = (page.position.ring, *epoch);
            if *self.sources.entry(*pg).or_insert(source) != source {
                return Err(EngineError::CursorExpired);
            }
        }
        Ok(pages.into_iter().flat_map(|page| page.events).collect())
    }
}

fn line(state: &CoreState, bucket: &Bucket, pg_seq: u64, event: &ObjectEvent) -> String {
    let pg = stria_base::ids::pg_of(bucket.bucket_id(), &event.key, bucket.pgs, state.shared.pg_count);
    let index = stria_base::hash::hash64(0, &event.key) as u16;
    let context = RecordContext {
        bucket: &bucket.name,
        owner: &bucket.owner,
        region: &bucket.region,
        rule: "watch",
        is_minio: true,
        event_id: &event_id(bucket.id, pg.0, (pg_seq, index), event.time_ms),
        host_id: &state.shared.host_id,
    };
    let mut record = context.record(event);
    record["s3"]["object"]["key"] = String::from_utf8_lossy(&event.key).into();
    record["source"] = json!({ "host": event.cause.address, "port": "", "userAgent": "" });
    format!("{}\n", json!({ "Records": [record] }))
}

/// Returns the names of the events, or of the groups of events, that the client asks for.
pub(super) fn event_patterns(request: &Request<'_>) -> Vec<String> {
    let parameters = request.route.query.decoded().flatten().filter(|(name, _)| **name == *b"events");
    parameters.map(|(_, value)| String::from_utf8_lossy(&value).into_owned()).collect()
}

pub(super) fn ping_interval_ns(request: &Request<'_>) -> Result<u64, S3Error> {
    Ok(number(request, "ping", 10, 1..=3600)? * 1_000_000_000)
}

pub(super) fn stream_headers(out: &mut response::Head<'_>) {
    out.constant("Content-Type", "text/event-stream");
    out.constant("Cache-Control", "no-cache");
    out.constant("X-Accel-Buffering", "no");
}

/// Streams the bucket's events until the client leaves, loses its rights or falls behind.
pub async fn watch(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let (state, bucket, mut filter) = (request.state, request.bucket()?, EventFilter::default());
    (filter.prefix, filter.suffix) = (parameter(request, "prefix")?, parameter(request, "suffix")?);
    let patterns = event_patterns(request);
    // `mc watch` asks for reads too by default, so one event of a change is enough.
    if !patterns.is_empty() && !patterns.iter().any(|pattern| EventFilter::names_change(pattern)) {
        let message = "None of these events can be watched. Reads are sent only to notification rules.";
        return Err(S3Error::new(ErrorCode::NotImplemented, message).into());
    }
    patterns.iter().for_each(|pattern| filter.add_as_in_minio(pattern));
    let ping_ns = ping_interval_ns(request)?;
    let account = request.principal().map_or("", |principal| &principal.canonical_id);
    let mut watcher =
        Watcher { account: stria_base::hash::hash64(0, account.as_bytes()), ..Watcher::default() };
    watcher.poll(state, bucket).await?;
    let mut stream = request.to.stream(body, 200, stream_headers).await?;
    let (mut next_ping_ns, mut epoch) = (state.env.mono_ns() + ping_ns, state.snapshot.borrow().epoch);
    while let Either::First(()) = race(state.env.sleep(POLL_INTERVAL_NS), stream.closed()).await {
        let (is_ping_due, latest) = (state.env.mono_ns() >= next_ping_ns, state.snapshot.borrow().epoch);
        let may_have_changed = is_ping_due || std::mem::replace(&mut epoch, latest) != latest;
        if state.stopping.get() || may_have_changed && reauthorize(request).is_err() {
            break;
        }
        let Ok(events) = watcher.poll(state, bucket).await else { break };
        let selected = events.iter().filter(|(_, event)| filter.matches(event.name, &event.key));
        let mut lines: String = selected.map(|(pg_seq, event)| line(state, bucket, *pg_seq, event)).collect();
        drop(events);
        if is_ping_due {
            lines += PING;
            next_ping_ns = state.env.mono_ns() + ping_ns;
        }
        let _charged = state.shares.charge(request.to.holder, lines.len(), state.env.runtime().now_ns());
        stream.send(lines.as_bytes()).await?;
    }
    stream.finish().await
}
