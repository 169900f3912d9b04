//! Writes and reads the entries of a ledger.

use serde_json::json;
use stria_engine::{
    EngineError,
    calls::{PutVersion, Written},
    ledger::{AppendEntry, GetLedgerHead, LedgerEntry, ReadEntries},
    object::{ObjectMeta, VersionSelector},
    outbox::Cause,
};
use stria_s3::{ErrorCode, S3Error, conditions::DeleteConditions, request::GetObject};
use stria_tlog::{Hash, Leaf, sha256};

use super::{LedgerView, json_reply, number};
use crate::{
    auth::{Target, find_version, request::Request},
    conn::{body::Body, failure::Failure, reply::Reply},
    context::CoreState,
    handlers::object::{
        delete_object::{self, Deletion},
        get_object::send_object,
        put_object::put_object_then,
    },
};

/// Appends a version, whose value has the digest `sha256`, to a ledger.
pub(in crate::handlers) async fn append(
    state: &CoreState,
    view: LedgerView<'_>,
    put: PutVersion,
    sha256: Hash,
    cause: Option<Box<Cause>>,
) -> Result<Written, EngineError> {
    if put.meta.is_delete_marker && !view.ledger.allows_delete {
        return Err(EngineError::LedgerImmutable);
    }
    state.write(view.locator.pg, cause, AppendEntry { ledger: view.locator, put, sha256 }).await
}

/// Describes a new entry. The leaf is built from the same values as the one that was stored.
fn describe(request: &Request<'_>, meta: &ObjectMeta, sha256: Hash) -> Reply {
    let (is_delete, key) = (meta.is_delete_marker, request.route.key().into());
    let leaf = Leaf { is_delete, key, size: meta.size, sha256, time_ms: meta.modified_ms };
    let index = meta.version.map(|version| version.id.ledger_index());
    json_reply(
        request.to,
        &json!({"index": index, "sha256": const_hex::encode(sha256), "leaf": leaf.to_string()}),
    )
}

pub(super) async fn put(
    request: &Request<'_>,
    _: LedgerView<'_>,
    body: &mut Body<'_>,
) -> Result<Reply, Failure> {
    put_object_then(request, body, |made, sha256| {
        let meta = ObjectMeta { version: made.version, ..made.meta.clone() };
        describe(request, &meta, sha256.expect("the values of a ledger are hashed"))
    })
    .await
}

pub(super) async fn delete(request: &Request<'_>, view: LedgerView<'_>) -> Result<Reply, Failure> {
    if !view.ledger.allows_delete {
        let error =
            S3Error::new(ErrorCode::MethodNotAllowed, "This ledger was created without --allow-delete.");
        return Err(error.with_header("Allow", b"GET, HEAD, PUT").into());
    }
    let condition = delete_object::condition(&DeleteConditions::parse(request.head)?);
    let mut deletion = Deletion::new(request, view.bucket, &Target::of(request), condition);
    deletion.check_owner(request.state).await?;
    let _room = deletion.reserve_marker(request.state).await?;
    let Written { version, modified_ms, .. } = deletion.append_marker(request.state, view).await?;
    let meta = ObjectMeta { is_delete_marker: true, version, modified_ms, ..ObjectMeta::new(0, [0; 16]) };
    Ok(describe(request, &meta, sha256(&[])))
}

/// Returns the entry `index` of a ledger with `size` entries, if it is an entry of `key`.
pub(super) async fn entry_of(
    state: &CoreState,
    view: LedgerView<'_>,
    key: &str,
    (index, size): (u64, u64),
) -> Result<(LedgerEntry, Leaf), Failure> {
    let not_found =
        || S3Error::new(ErrorCode::NoSuchKey, "The key has no entry with this index in the tree.");
    if index >= size {
        return Err(not_found().into());
    }
    let entry = state.call(view.locator.pg, ReadEntries(view.locator, index..index + 1)).await?.remove(0);
    let leaf = Leaf::parse(entry.leaf.as_bytes()).map_err(|_| EngineError::UnreadableRow)?;
    if leaf.key == key.as_bytes() { Ok((entry, leaf)) } else { Err(not_found().into()) }
}

pub(super) async fn get(request: &Request<'_>, view: LedgerView<'_>) -> Result<Reply, Failure> {
    let wanted = GetObject::parse(request.route, request.head, request.signer.is_none())?;
    let mut version = VersionSelector::Current;
    if let Some(index) = number(request, "index")? {
        let size = request.state.call(view.locator.pg, GetLedgerHead(view.locator)).await?.head.tree.size();
        // Without such an entry, the lookup of a version that cannot exist decides whether the
        // caller may learn that.
        version = match entry_of(request.state, view, request.route.key(), (index, size)).await {
            Ok((entry, leaf)) if !leaf.is_delete => VersionSelector::Id(entry.version),
            Err(Failure::Error(error)) if error.code != ErrorCode::NoSuchKey => return Err(error.into()),
            _ => VersionSelector::Id(stria_engine::object::VersionId(0)),
        };
    }
    let found = find_version(request, view.bucket, version, !request.to.is_head).await?;
    let index = found.0.meta.version.map_or(0, |version| version.id.ledger_index());
    let mut reply = send_object(request, &wanted, view.bucket, found, 200).await?;
    reply.add_lines(format!("x-stria-ledger-index: {index}\r\n").as_bytes());
    Ok(reply)
}
