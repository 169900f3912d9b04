//! Serves the checkpoints, proofs, tiles and manifest of a ledger.
//!
//! Checkpoints are signed on demand, and only for sizes that the primary reports as committed and
//! flushed in the generation to which the key belongs.

use std::ops::Range;

use serde_json::{Value, json};
use stria_engine::{
    EngineError,
    calls::{Lookup, ReadRange},
    ledger::{GetLedgerHead, LedgerStatus, ReadEntries, ReadHashes, ReadSegments},
    object::VersionSelector,
};
use stria_http::Query;
use stria_s3::{ErrorCode, S3Error};
use stria_tlog::{
    Checkpoint, Hash, InclusionProof, Tile, TileSet, consistency_path, encode_base64, encode_bundle,
    inclusion_path,
};

use super::{LedgerView, entries::entry_of, json_reply, number, route::TreeResource};
use crate::{
    auth::request::Request,
    conn::{failure::Failure, reply::Reply},
};

/// The number of segments in one page of the manifest.
const MANIFEST_PAGE: u64 = 1_000;
const TEXT: &str = "text/plain; charset=utf-8";

/// A ledger's tree at the time of a request.
struct Tree<'a> {
    request: &'a Request<'a>,
    view: LedgerView<'a>,
    status: LedgerStatus,
}

pub(super) async fn get(
    request: &Request<'_>,
    view: LedgerView<'_>,
    resource: &TreeResource,
) -> Result<Reply, Failure> {
    let bytes =
        |content_type, bytes: Vec<u8>| request.to.bytes(200, Some(content_type), bytes.into(), |_| {});
    // The newest entry of a key is found first, so that the head includes it.
    let index = match (resource, number(request, "index")?) {
        (TreeResource::VerifierKey, _) => {
            return Ok(bytes(TEXT, format!("{}\n", view.ledger.key.vkey).into()));
        }
        (TreeResource::Proof(key), None) => newest_index(request, view, key).await?,
        (_, index) => index.unwrap_or_default(),
    };
    let (state, locator) = (request.state, view.locator);
    let tree = Tree { request, view, status: state.call(locator.pg, GetLedgerHead(locator)).await? };
    let head = &tree.status.head;
    Ok(match resource {
        TreeResource::Checkpoint => {
            bytes(TEXT, tree.sign(Checkpoint { size: head.tree.size(), root: head.tree.root() })?.into())
        }
        TreeResource::Consistency => json_reply(request.to, &tree.consistency().await?),
        TreeResource::Health if tree.status.is_frozen => return Err(EngineError::LedgerFrozen.into()),
        TreeResource::Health | TreeResource::VerifierKey => bytes(TEXT, "ok\n".into()),
        TreeResource::Manifest => json_reply(request.to, &tree.manifest().await?),
        TreeResource::Metrics => {
            let (size, frozen) = (head.tree.size(), tree.status.is_frozen);
            json_reply(
                request.to,
                &json!({"size": size, "bytes": head.bytes, "segments": head.segments, "frozen": frozen}),
            )
        }
        TreeResource::HashTile(tile) => {
            let hashes =
                state.call(locator.pg, ReadHashes(locator, tile.level, tree.positions(*tile)?)).await?;
            bytes("application/octet-stream", hashes.into_flattened())
        }
        TreeResource::EntryBundle(tile) => {
            let entries = state.call(locator.pg, ReadEntries(locator, tree.positions(*tile)?)).await?;
            bytes(
                "application/octet-stream",
                encode_bundle(entries.iter().map(|entry| entry.leaf.as_bytes())),
            )
        }
        TreeResource::Proof(key) => {
            let (proof, checkpoint) = tree.inclusion(key, index).await?;
            match Query::new(request.head.query()).get_raw("format") {
                Some(b"tlog-proof") => bytes(TEXT, proof.to_string().into()),
                None | Some(b"json") => json_reply(request.to, &proof_json(key, &proof, checkpoint)),
                Some(_) => return Err(invalid("The format must be json or tlog-proof.")),
            }
        }
    })
}

fn invalid(message: &'static str) -> Failure {
    S3Error::new(ErrorCode::InvalidArgument, message).into()
}

fn encode_hashes(hashes: &[Hash]) -> Vec<String> {
    hashes.iter().map(|hash| encode_base64(hash)).collect()
}

fn proof_json(key: &str, proof: &InclusionProof, checkpoint: Checkpoint) -> Value {
    json!({
        "key": key,
        "index": proof.index,
        "leaf": String::from_utf8_lossy(&proof.leaf),
        "tree_size": checkpoint.size,
        "root": encode_base64(&checkpoint.root),
        "proof": encode_hashes(&proof.hashes),
        "checkpoint": proof.checkpoint,
    })
}

/// Returns the index of the newest entry of `key`, which may be a deletion.
async fn newest_index(request: &Request<'_>, view: LedgerView<'_>, key: &str) -> Result<u64, Failure> {
    let lookup = Lookup {
        locator: request.locator_of(view.bucket, key),
        version: VersionSelector::Current,
        body: false,
        range: ReadRange::All,
    };
    let version = match request.state.call(view.locator.pg, lookup).await {
        Err(EngineError::IsDeleteMarker { version, .. }) => version,
        found => found?.meta.version.ok_or(EngineError::UnreadableRow)?,
    };
    Ok(version.id.ledger_index())
}

impl Tree<'_> {
    fn sign(&self, checkpoint: Checkpoint) -> Result<String, Failure> {
        if self.status.is_frozen {
            return Err(EngineError::LedgerFrozen.into());
        }
        let Some(signer) = self.request.state.shared.keyring.open_ledger_key(&self.view.ledger.key) else {
            tracing::error!(ledger = %self.view.bucket.name, "cannot decrypt the key of a ledger; a root key is missing");
            return Err(ErrorCode::InternalError.into());
        };
        Ok(signer.sign(checkpoint))
    }

    fn positions(&self, tile: Tile) -> Result<Range<u64>, S3Error> {
        let missing = || S3Error::new(ErrorCode::NoSuchKey, "The tree does not have this tile yet.");
        tile.exists_in(self.status.head.tree.size()).then(|| tile.positions()).ok_or_else(missing)
    }

    /// Returns the tree size in the parameter `name`, which defaults to the current size.
    fn size_parameter(&self, name: &'static str) -> Result<u64, Failure> {
        let current = self.status.head.tree.size();
        let size = number(self.request, name)?.unwrap_or(current);
        if size <= current { Ok(size) } else { Err(invalid("The ledger has fewer entries than this size.")) }
    }

    /// Computes the hashes of subtrees of the tree with `size` entries.
    async fn hashes(&self, subtrees: &[Range<u64>], size: u64) -> Result<Vec<Hash>, Failure> {
        let (mut tiles, locator) = (TileSet::for_subtrees(subtrees, size), self.view.locator);
        for (tile, hashes) in tiles.tiles_mut() {
            *hashes = self
                .request
                .state
                .call(locator.pg, ReadHashes(locator, tile.level, tile.positions()))
                .await?;
        }
        Ok(subtrees.iter().map(|subtree| tiles.hash(subtree)).collect())
    }

    async fn inclusion(&self, key: &str, index: u64) -> Result<(InclusionProof, Checkpoint), Failure> {
        let size = self.size_parameter("size")?;
        let (entry, _) = entry_of(self.request.state, self.view, key, (index, size)).await?;
        let mut subtrees = inclusion_path(index, size);
        subtrees.push(0..size);
        let mut hashes = self.hashes(&subtrees, size).await?;
        let checkpoint = Checkpoint { size, root: hashes.pop().expect("the root is the last subtree") };
        Ok((
            InclusionProof { leaf: entry.leaf.into(), index, hashes, checkpoint: self.sign(checkpoint)? },
            checkpoint,
        ))
    }

    async fn consistency(&self) -> Result<Value, Failure> {
        let to = self.size_parameter("to")?;
        let from = number(self.request, "from")?.filter(|from| *from <= to);
        let from = from.ok_or_else(|| invalid("The parameter from is required, and must not exceed to."))?;
        let hashes = self.hashes(&consistency_path(from, to), to).await?;
        Ok(json!({"from": from, "to": to, "proof": encode_hashes(&hashes)}))
    }

    /// Lists the segments that the control plane has accepted. It keeps only the newest ones, so
    /// older ones come from the PG.
    async fn manifest(&self) -> Result<Value, Failure> {
        let (ledger, locator) = (self.view.ledger, self.view.locator);
        let first = number(self.request, "after")?.map_or(0, |after| after.saturating_add(1));
        let (end, oldest_kept) =
            (first.saturating_add(MANIFEST_PAGE), ledger.segments.first().map_or(0, |it| it.id));
        let mut segments = match first < oldest_kept {
            true => {
                self.request
                    .state
                    .call(locator.pg, ReadSegments(locator, first..end.min(oldest_kept)))
                    .await?
            }
            false => Vec::new(),
        };
        segments.extend(ledger.segments.iter().filter(|segment| (first..end).contains(&segment.id)));
        let entries = segments.iter().map(|segment| {
            json!({
                "segment_id": segment.id,
                "first": segment.first,
                "end": segment.end,
                "size": segment.bytes,
                "timestamp": segment.closed_ms,
                "merkle_root": encode_base64(&segment.root),
            })
        });
        Ok(json!({"version": ledger.manifest_version, "entries": entries.collect::<Vec<_>>()}))
    }
}
