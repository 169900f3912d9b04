//! The S3 operation DeleteObjects.

use std::rc::Rc;

use stria_accounts::Identity;
use stria_base::limits::DELETE_KEYS_MAX;
use stria_engine::{calls::Deleted, object::VersionSelector, precondition::WriteCondition};
use stria_env::{
    Env,
    sync::{Semaphore, oneshot},
};
use stria_qos::{MemoryReservation, Pool};
use stria_s3::{
    ErrorCode, S3Error,
    request::{DeleteEntry, DeleteObjects},
    response::{DeleteOutcome, delete_objects as write_outcomes},
};

use super::{
    delete_object::{Deletion, condition, conditional_outcome},
    store_body::read_and_reauthorize,
};
use crate::{
    auth::{Target, check_deletes, request::Request},
    conn::{
        body::Body,
        failure::Failure,
        reply::Reply,
        version_id::{parse_version, print_version},
    },
    handlers::site_proxy::check_conditional_entry,
    telemetry::logs::ObjectAccess,
};

/// Maximum time for which keys are checked before other tasks of the core get a turn, in
/// nanoseconds.
const TURN_NS_MAX: u64 = 200_000;
/// The number of outbox jobs that the uncommitted deletions of one request may hold in memory.
const JOBS_IN_FLIGHT_MAX: u64 = 1000;
/// The memory of one uncommitted deletion: its tasks, its call, and its record on each replica of
/// this host. About 8 KiB were measured on one drive, and 12 KiB on four.
const DELETION_BYTES: u64 = 16 << 10;
/// The number of concurrent deletions whose memory is reserved together with the body.
const CONCURRENCY_MIN: u64 = 16;
/// The memory for one key apart from its text: the parsed entry and its outcome, in bytes.
const ENTRY_BYTES: u64 = 512;
/// The length of the shortest entry of the document.
const ENTRY_XML_BYTES_MIN: u64 = "<Object><Key>k</Key></Object>".len() as u64;

/// Removes up to 1,000 keys at once; each key has its own outcome. Concurrent deletions share
/// frames of the log, so a thousand deletions cost a few flushes unless memory is scarce.
pub async fn delete_objects(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    body.reserve_working_memory(working_bytes);
    let xml = read_and_reauthorize(request, body, DeleteObjects::BODY_BYTES_MAX).await?;
    let has_trailer = request.payload.has_trailer();
    let wanted = DeleteObjects::parse(request.head, &xml, has_trailer, &|name| body.trailer(name))?;
    drop(xml);
    let bucket = request.bucket()?;
    let signer = signer_for_batch(request, &bucket.name, &wanted.entries);
    let narrowed = request.signer.zip(signer.as_ref()).map(|(whole, narrowed)| whole.narrowed(narrowed));
    let request = &Request { signer: narrowed.or(request.signer), ..*request };
    request.budget.begin_batch();
    let rules = request.state.outbox_rules(bucket.bucket_id());
    let jobs_per_key = rules.map_or(0, |rules| rules.destinations().count() as u64).min(JOBS_IN_FLIGHT_MAX);
    let jobs_in_flight = Semaphore::new(JOBS_IN_FLIGHT_MAX);
    let (deletions_in_flight, _memory) = reserve_concurrency(request, wanted.entries.len() as u64);
    let mut waiting = Vec::with_capacity(wanted.entries.len());
    let mut since_ns = request.state.env.mono_ns();
    for entry in &wanted.entries {
        // A policy may take long to decide about a thousand keys: other tasks of the core get a
        // turn in between.
        if request.state.env.mono_ns() - since_ns > TURN_NS_MAX {
            let runtime = request.state.env.runtime();
            stria_env::yield_now().await;
            request.state.shares.step(runtime, request.to.holder).await;
            since_ns = request.state.env.mono_ns();
        }
        let permits = (deletions_in_flight.take(1).await, jobs_in_flight.take(jobs_per_key).await);
        let checked = checked(entry).and_then(|(version, condition)| {
            let if_match = entry.conditions.if_match.as_ref();
            let target = Target { key: Some(&entry.key), version, if_match, ..Target::BUCKET };
            check_deletes(request, bucket, &target, &entry.conditions)?;
            if condition != WriteCondition::Always {
                check_conditional_entry(request, bucket)?;
            }
            Ok(Deletion::new(request, bucket, &target, condition))
        });
        waiting.push(checked.map(|call| {
            let (sender, receiver) = oneshot();
            let state = request.state.clone();
            request.state.env.spawn(async move {
                sender.send(call.run(&state).await);
                drop(permits);
            });
            receiver
        }));
    }
    let mut results: Vec<Result<Deleted, S3Error>> = Vec::with_capacity(waiting.len());
    for (entry, outcome) in wanted.entries.iter().zip(waiting) {
        let result = match outcome {
            Ok(receiver) => receiver.await.unwrap_or_else(|| Err(ErrorCode::InternalError.into())),
            Err(error) => Err(error),
        };
        results.push(conditional_outcome(&entry.conditions, result));
    }
    for (entry, result) in wanted.entries.iter().zip(&results) {
        request.to.note_access(bucket, || ObjectAccess {
            version: entry.version_id.clone(),
            outcome: Some(result.as_ref().map(|_| 204).map_err(|error| error.code)),
            ..ObjectAccess::new(ObjectAccess::BATCH_DELETE, &entry.key)
        });
    }
    request.to.note(|subject| {
        let mut errors = results.iter().filter_map(|result| result.as_ref().err());
        subject.has_denied_entry = errors.any(|error| error.status() == 403);
    });
    Ok(request.to.xml(200, response_document(&wanted, &results)))
}

/// Returns the document with the result of each entry.
fn response_document(wanted: &DeleteObjects, results: &[Result<Deleted, S3Error>]) -> Vec<u8> {
    let markers: Vec<Option<String>> = results
        .iter()
        .map(|result| {
            let deleted = result.as_ref().ok().filter(|deleted| deleted.is_delete_marker);
            deleted.and_then(|deleted| deleted.version).map(print_version)
        })
        .collect();
    let outcomes =
        wanted.entries.iter().zip(results.iter().zip(&markers)).map(|(entry, (result, marker))| {
            let (key, version_id) = (entry.key.as_str(), entry.version_id.as_deref());
            match result {
                Ok(_) => DeleteOutcome::Deleted { key, version_id, delete_marker: marker.as_deref() },
                Err(error) => DeleteOutcome::Failed { key, version_id, error },
            }
        });
    let mut out = Vec::with_capacity(64 * results.len() + 256);
    write_outcomes(&mut out, outcomes, wanted.quiet);
    out
}

/// Returns the memory that a request with a document of `xml_bytes` needs in any case: for the
/// keys, the response, and [`CONCURRENCY_MIN`] deletions.
fn working_bytes(xml_bytes: u64) -> u64 {
    let keys = (xml_bytes / ENTRY_XML_BYTES_MIN).min(DELETE_KEYS_MAX as u64);
    (2 * xml_bytes).min(1 << 20) + keys * ENTRY_BYTES + keys.min(CONCURRENCY_MIN) * DELETION_BYTES
}

/// Returns a permit for each of `keys` deletions that may run at once, and the spare memory that
/// covers those beyond [`CONCURRENCY_MIN`].
fn reserve_concurrency(request: &Request<'_>, keys: u64) -> (Rc<Semaphore>, Option<MemoryReservation>) {
    let (shares, now_ns) = (&request.state.shares, request.state.env.runtime().now_ns());
    let mut extra = keys.saturating_sub(CONCURRENCY_MIN);
    while extra > 0 {
        let memory = shares.take_spare(request.to.holder, Pool::Bodies, extra * DELETION_BYTES, now_ns);
        if memory.is_some() {
            return (Semaphore::new(CONCURRENCY_MIN + extra), memory);
        }
        extra /= 2;
    }
    (Semaphore::new(CONCURRENCY_MIN), None)
}

/// Returns the signer without the policies that cannot apply to any key of the batch, because all
/// keys share one evaluation budget. Returns `None` if the signer has no policies.
fn signer_for_batch(request: &Request<'_>, bucket: &str, entries: &[DeleteEntry]) -> Option<Identity> {
    let (signer, first) = (request.signer?.identity(), &entries.first()?.key);
    let rights = signer.principal.permissions.as_ref()?;
    let shared = |bytes, entry: &DeleteEntry| {
        first.bytes().zip(entry.key.bytes()).take(bytes).take_while(|(one, other)| one == other).count()
    };
    let prefix = (0..=entries.iter().fold(first.len(), shared)).rev().find_map(|end| first.get(..end))?;
    let mut narrowed = signer.clone();
    narrowed.principal.permissions = Some(rights.below(&format!("{bucket}/{prefix}"), request.budget).into());
    Some(narrowed)
}

fn checked(entry: &DeleteEntry) -> Result<(VersionSelector, WriteCondition), S3Error> {
    entry.check()?;
    // A single deletion returns InvalidArgument.
    let version = parse_version(entry.version_id.as_deref()).map_err(|_| ErrorCode::NoSuchVersion)?;
    Ok((version, condition(&entry.conditions)))
}
