//! `GET /BUCKET?changes`: reads a bucket's change feed from a cursor.
//!
//! A cursor holds one position per PG, so it is valid on any host, and it yields every change
//! exactly once, in commit order per key.

use serde_json::{Value, json};
use stria_base::PgId;
use stria_bucket::outbox::Destination;
use stria_engine::outbox::{ChangesPage, FeedPosition, Job, JobOrder, ReadChanges, Task};
use stria_env::Env;
use stria_meta::Bucket;
use stria_s3::{ErrorCode, S3Error};

use super::{RecordContext, event_id, number, parameter, reauthorize};
use crate::{
    auth::request::Request,
    conn::{failure::Failure, reply::Reply},
};

const POLL_INTERVAL_NS: u64 = 100_000_000;

/// Encodes the id of the feed and one position per PG, as `ID-SEQ.INDEX-...` in hexadecimal.
fn print_cursor(feed: u64, positions: &[JobOrder]) -> String {
    positions.iter().fold(format!("{feed:x}"), |text, at| format!("{text}-{:x}.{:x}", at.pg_seq, at.index))
}

fn parse_cursor(text: &str) -> Option<(u64, Vec<FeedPosition>)> {
    let (feed, positions) = text.split_once('-')?;
    let position = |text: &str| {
        let (pg_seq, index) = text.split_once('.')?;
        let (pg_seq, index) = (u64::from_str_radix(pg_seq, 16).ok()?, u16::from_str_radix(index, 16).ok()?);
        Some(FeedPosition::After(JobOrder { pg_seq, index }))
    };
    Some((u64::from_str_radix(feed, 16).ok()?, positions.split('-').map(position).collect::<Option<_>>()?))
}

fn start_positions(from: &str, feed: u64, pgs: usize) -> Result<Vec<FeedPosition>, S3Error> {
    let position = match from {
        "" | "oldest" => FeedPosition::Oldest,
        "now" => FeedPosition::Now,
        _ => match (stria_base::date::parse_iso_ms(from.as_bytes()), parse_cursor(from)) {
            (Some(time_ms), _) => FeedPosition::Time(time_ms),
            (_, Some((of, positions))) if of == feed && positions.len() == pgs => return Ok(positions),
            (_, Some(_)) => return Err(ErrorCode::CursorExpired.into()),
            (None, None) => {
                let message = "The parameter from must be oldest, now, an RFC 3339 time or a cursor.";
                return Err(S3Error::argument(message, "from", from.as_bytes()));
            }
        },
    };
    Ok(vec![position; pgs])
}

fn record(bucket: &Bucket, host_id: &str, pg: PgId, (order, job): &(JobOrder, Job)) -> Option<Value> {
    let Task::Event { event, owner, region, rule, is_minio } = &job.task else { return None };
    let event_id = &event_id(bucket.id, pg.0, (order.pg_seq, order.index), event.time_ms);
    let is_minio = *is_minio;
    let context = RecordContext { bucket: &job.bucket, owner, region, rule, is_minio, event_id, host_id };
    Some(context.record(event))
}

/// Merges the pages by time. Returns up to `limit` records, and the position in each page.
fn merge(bucket: &Bucket, host_id: &str, pages: &[ChangesPage], limit: usize) -> (Vec<Value>, Vec<JobOrder>) {
    let (mut taken, mut records) = (vec![0; pages.len()], Vec::new());
    for _ in 0..limit {
        let heads = pages
            .iter()
            .zip(&taken)
            .enumerate()
            .filter_map(|(at, (page, n))| Some((at, page.changes.get(*n)?)));
        let Some((at, change)) = heads.min_by_key(|(_, (_, job)): &(usize, &(JobOrder, Job))| job.created_ms)
        else {
            break;
        };
        records.extend(record(bucket, host_id, pages[at].pg, change));
        taken[at] += 1;
    }
    let position = |(page, taken): (&ChangesPage, usize)| match taken {
        _ if taken == page.changes.len() => page.end,
        0 => page.start,
        _ => page.changes[taken - 1].0,
    };
    (records, pages.iter().zip(taken).map(position).collect())
}

/// Returns the next changes, waiting for the first one for up to `wait` seconds.
pub async fn list_changes(request: &Request<'_>) -> Result<Reply, Failure> {
    let (state, bucket) = (request.state, request.bucket()?);
    let feed = bucket.services.change_feed.ok_or(ErrorCode::ChangesNotEnabled)?.id;
    let (queue, pgs) =
        (Destination::ChangeFeed(feed).queue(bucket.bucket_id()), Vec::from_iter(state.pgs_of(bucket)));
    let mut positions = start_positions(&parameter(request, "from")?, feed, pgs.len())?;
    let (prefix, limit) =
        (parameter(request, "prefix")?, number(request, "limit", 1000, 1..=u64::MAX)?.min(1000) as usize);
    let deadline_ns = state.env.mono_ns() + number(request, "wait", 0, 0..=300)? * 1_000_000_000;
    loop {
        let read = |of_shard: Vec<PgId>| ReadChanges {
            queue,
            positions: pgs
                .iter()
                .copied()
                .zip(positions.iter().copied())
                .filter(|it| of_shard.contains(&it.0))
                .collect(),
            prefix: prefix.clone().into(),
            // Keys spread evenly, so a few times the fair share of a PG fills the page.
            limit: (4 * limit / pgs.len()).max(16).min(limit),
        };
        let mut pages = state.gateway.call_each(pgs.iter().copied(), read).await?.concat();
        pages.sort_by_key(|page| pgs.iter().position(|pg| *pg == page.pg));
        let (changes, reached) = merge(bucket, &state.shared.host_id, &pages, limit);
        let next: Vec<_> = reached.iter().copied().map(FeedPosition::After).collect();
        let is_at_end = pages.iter().all(|page| page.is_at_end);
        if !changes.is_empty() || is_at_end && state.env.mono_ns() >= deadline_ns || state.stopping.get() {
            return Ok(request
                .to
                .json(200, &json!({ "changes": changes, "cursor": print_cursor(feed, &reached) })));
        }
        positions = next;
        state.env.sleep(if is_at_end { POLL_INTERVAL_NS } else { POLL_INTERVAL_NS / 100 }).await;
        reauthorize(request)?;
    }
}
