//! Write receipts: response headers that tell whether a write is durable, and what to wait for if
//! it is not.
//!
//! A receipt names the log frame that contains the write, or a later one. It is valid only for the
//! process that issued it, because a restart may have lost unflushed frames. The accepting shard
//! writes it; clients pass it to `GET /wait` on the admin port.

use std::fmt::{self, Write as _};

use stria_base::{ShardId, consistency::WriteConsistency, ids::pg_of};
use stria_linux::env::Router;
use stria_s3::Op;

use crate::{auth::request::Request, conn::reply::Reply};

/// Response header with the durability of the write: `all` or `quorum` (durable on that many
/// replicas), `local` (durable on one drive) or `none` (not flushed yet).
const DURABLE: &str = "x-stria-durable";
/// Response header with the receipt: a token for `GET /wait?lsn=` of the admin port.
const LSN: &str = "x-stria-lsn";

/// The log frames that have to be durable so that a certain write is durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Id of the process that gave the receipt.
    pub process_id: String,
    /// Shards that may have written for the request, and for each the number of the last frame that
    /// its log had then.
    pub frames: Vec<(ShardId, u64)>,
}

impl fmt::Display for Receipt {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.process_id)?;
        self.frames.iter().try_for_each(|(shard, frame)| write!(out, "-{}.{frame}", shard.0))
    }
}

impl Receipt {
    /// Parses the text of a receipt; `None` when the text is malformed.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (process_id, frames) = text.split_once('-')?;
        let frame = |part: &str| {
            let (shard, frame) = part.split_once('.')?;
            Some((ShardId(shard.parse().ok()?), frame.parse().ok()?))
        };
        let frames: Option<Vec<_>> = frames.split('-').map(frame).collect();
        frames.map(|frames| Self { process_id: process_id.to_owned(), frames })
    }
}

/// Adds a receipt to the response of a request that wrote; other responses stay as they are.
pub fn add(request: &Request<'_>, reply: &mut Reply) {
    let state = request.state;
    // Changes of buckets are durable before the response, whatever `sync` says.
    let Some(keys) = written_keys(request.route.op()).filter(|_| reply.status < 300) else { return };
    let Some(router) = state.gateway.router() else {
        // In a cluster the write is already durable, possibly on other hosts, so there is no flush
        // to wait for.
        let durable = match reply.durability {
            WriteConsistency::Local | WriteConsistency::Replicated => "local",
            WriteConsistency::Quorum => "quorum",
            WriteConsistency::All => "all",
        };
        return reply.add_lines(format!("{DURABLE}: {durable}\r\n").as_bytes());
    };
    let Some(shards) = shards_written(request, router, keys) else { return };
    let frames = shards.into_iter().map(|shard| (shard, router.last_written_frame(shard))).collect();
    let receipt = Receipt { process_id: state.shared.host_id.clone(), frames };
    let durable = if state.shared.is_sync_always { "local" } else { "none" };
    let mut lines = String::with_capacity(96);
    write!(lines, "{DURABLE}: {durable}\r\n{LSN}: {receipt}\r\n").expect("a string takes all");
    reply.add_lines(lines.as_bytes());
}

/// The shards whose logs a request wrote to.
fn shards_written(request: &Request<'_>, router: &Router, keys: WrittenKeys) -> Option<Vec<ShardId>> {
    match keys {
        WrittenKeys::Named => {
            let bucket = request.named_bucket?;
            let (id, key) = (bucket.bucket_id(), request.route.key().as_bytes());
            Some(vec![router.owner(pg_of(id, key, bucket.pgs, request.state.shared.pg_count))])
        }
        WrittenKeys::InBody => Some(router.shards().collect()),
    }
}

/// The keys that an operation changes.
pub(super) enum WrittenKeys {
    /// The key in the request's path.
    Named,
    /// Any keys of the bucket, because the request's body names them.
    InBody,
}

/// Returns `None` for operations that change no objects.
pub(super) fn written_keys(op: Op) -> Option<WrittenKeys> {
    match op {
        Op::PutObject
        | Op::CopyObject
        | Op::DeleteObject
        | Op::CreateMultipartUpload
        | Op::UploadPart
        | Op::UploadPartCopy
        | Op::CompleteMultipartUpload
        | Op::AbortMultipartUpload
        | Op::PutObjectTagging
        | Op::DeleteObjectTagging
        | Op::PutObjectRetention
        | Op::PutObjectLegalHold
        | Op::UpdateObjectEncryption
        | Op::PutObjectAcl => Some(WrittenKeys::Named),
        Op::DeleteObjects | Op::PostObject | Op::WriteBatch => Some(WrittenKeys::InBody),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_comes_back_and_anything_else_is_none() {
        let receipt =
            Receipt { process_id: "00ff".to_owned(), frames: vec![(ShardId(0), 7), (ShardId(12), u64::MAX)] };
        assert_eq!(receipt.to_string(), "00ff-0.7-12.18446744073709551615");
        assert_eq!(Receipt::parse(&receipt.to_string()), Some(receipt));
        for text in ["", "00ff", "00ff-", "00ff-1", "00ff-1.", "00ff-1.2-", "00ff-70000.1", "00ff-1.-2"] {
            assert_eq!(Receipt::parse(text), None, "{text}");
        }
    }
}
