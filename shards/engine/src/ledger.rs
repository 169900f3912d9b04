//! Ledgers: versioned buckets of one PG, in which every write is a leaf of a Merkle tree.
//!
//! One record holds a write's version, its entry row, the hashes and the segment that it completes,
//! and the new head row. The head has the tree's right edge, so nothing about a ledger lives only
//! in memory, and failover and rollback need no code here. There is no await between reading the
//! newest head and sequencing its successor, so the PG's commit order is the order of the leaves.
//!
//! A version's id ends with the index of its entry. Runs on the PG's owner shard.

use std::ops::{Bound, ControlFlow, Range};

use serde::{Deserialize, Serialize};
use stria_base::{
    BucketId, Hlc, PgId,
    ledger::{LedgerRules, LedgerSegment},
};
use stria_env::Env;
use stria_store::{Change, NewBody, RowView};
use stria_tlog::{Frontier, Hash, Leaf, TILE_WIDTH, leaf_hash};

use crate::{
    calls::{PutVersion, Written},
    codec::{self, decode_value, encode_value},
    error::EngineError,
    facets::Ledgers,
    key_lock::{KeyLock, Requester},
    keys::{self, RowKind},
    object::{Version, VersionId},
    outbox::{ChangeKind, ObjectChange},
    precondition::WriteCondition,
    quota::ReservationGuard,
};

/// The age at which a segment is closed even if it is not full, in milliseconds.
const SEGMENT_AGE_MS_MAX: u64 = 3_600_000;

/// The state of a ledger after its last entry. The head row stores its fields by position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerHead {
    /// The right edge of the tree.
    pub tree: Frontier,
    /// The total size of all values, in bytes.
    pub bytes: u64,
    /// The number of closed segments.
    pub segments: u64,
    /// The entries after the last closed segment; `None` if there are none.
    open: Option<OpenSegment>,
    /// The timestamp of the last entry. Version ids must not decrease, even if a clock does.
    hlc: Hlc,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OpenSegment {
    first: u64,
    bytes: u64,
    opened_ms: u64,
}

impl LedgerHead {
    /// Whether the open segment is old enough for [`CloseSegment`].
    #[must_use]
    pub fn has_expired_segment(&self, now_ms: u64) -> bool {
        self.open.is_some_and(|open| now_ms >= open.opened_ms + SEGMENT_AGE_MS_MAX)
    }

    /// Adds a leaf, and returns the rows that store it.
    fn append(
        &mut self,
        bucket: BucketId,
        entry: &LedgerEntry,
        leaf: &Leaf,
        segment_bytes: u64,
    ) -> Vec<Change> {
        let index = self.tree.size();
        let mut rows = vec![put(keys::ledger(bucket, RowKind::LedgerEntry, 0, index), entry)];
        let mut position = index;
        for (level, hash) in (1..).zip(self.tree.push(leaf_hash(entry.leaf.as_bytes()))) {
            position /= TILE_WIDTH;
            rows.push(put(keys::ledger(bucket, RowKind::LedgerHash, level, position), &hash));
        }
        let open = self.open.get_or_insert(OpenSegment { first: index, bytes: 0, opened_ms: leaf.time_ms });
        open.bytes += leaf.size;
        self.bytes += leaf.size;
        if open.bytes >= segment_bytes {
            rows.extend(self.close_segment(bucket, leaf.time_ms));
        }
        rows
    }

    fn close_segment(&mut self, bucket: BucketId, closed_ms: u64) -> Option<Change> {
        let OpenSegment { first, bytes, .. } = self.open.take()?;
        let (id, end, root) = (self.segments, self.tree.size(), self.tree.root());
        self.segments += 1;
        Some(put(segment_key(bucket, id), &LedgerSegment { id, first, end, bytes, closed_ms, root }))
    }
}

/// One entry of a ledger. Its row stores the fields by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerEntry {
    /// The version that holds the value.
    pub version: VersionId,
    /// The text of the leaf.
    pub leaf: String,
}

impl VersionId {
    /// The index of the entry, if this is the id of a version in a ledger.
    #[must_use]
    pub fn ledger_index(self) -> u64 {
        self.0 as u64
    }
}

/// Identifies a ledger as its caller knows it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LedgerLocator {
    /// The ledger's only PG.
    pub pg: PgId,
    /// Its bucket.
    pub bucket: BucketId,
    /// See [`LedgerRules::generation`]. A call fails if the primary knows another one.
    pub generation: u64,
    /// Whether committed records may still be unflushed under the server's sync policy.
    pub needs_flush: bool,
}

/// Appends a value or a delete marker to a ledger.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AppendEntry {
    /// The ledger.
    pub ledger: LedgerLocator,
    /// The new version.
    pub put: PutVersion,
    /// The SHA-256 of the value.
    pub sha256: Hash,
}

/// Closes a ledger's open segment if it has expired.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CloseSegment(pub LedgerLocator);

/// Reads a ledger's head. It is committed and flushed, so it can never be rolled back.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GetLedgerHead(pub LedgerLocator);

/// The result of [`GetLedgerHead`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LedgerStatus {
    /// The head.
    pub head: LedgerHead,
    /// Whether the ledger is frozen, so that the head must not be signed.
    pub is_frozen: bool,
}

/// Reads a range of entries. Like the next two calls, it needs a range that a head has covered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReadEntries(pub LedgerLocator, pub Range<u64>);

/// Reads a range of the hashes at one tile level.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReadHashes(pub LedgerLocator, pub u8, pub Range<u64>);

/// Reads a range of segments.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReadSegments(pub LedgerLocator, pub Range<u64>);

fn head_key(bucket: BucketId) -> Box<[u8]> {
    keys::ledger(bucket, RowKind::LedgerHead, 0, 0)
}

fn segment_key(bucket: BucketId, id: u64) -> Box<[u8]> {
    keys::ledger(bucket, RowKind::LedgerSegment, 0, id)
}

fn put(key: Box<[u8]>, value: &impl Serialize) -> Change {
    Change::Put { key, meta: encode_value(value), body: NewBody::None }
}

fn decode<T: for<'de> Deserialize<'de>>(row: Option<RowView<'_>>) -> Result<Option<T>, EngineError> {
    row.map(|row| decode_value(row.meta).ok_or(EngineError::UnreadableRow)).transpose()
}

impl<E: Env> Ledgers<'_, E> {
    /// Rejects a change that would add or remove a version of a ledger without an entry.
    pub(crate) fn check_ledger_change(
        self,
        change: &ObjectChange<'_>,
        rows: &[Change],
    ) -> Result<(), EngineError> {
        use ChangeKind::{Created, Removed, ReplicaCreated, ReplicaRemoved};
        let bucket = change.locator.bucket;
        let is_forbidden = self.engine.0.bucket_states.borrow().ledger(bucket).is_some()
            && matches!(change.kind, Created | Removed(_) | ReplicaCreated | ReplicaRemoved(_))
            && rows
                .last()
                .is_none_or(|row| keys::bucket_and_kind(row.key()) != Some((bucket, RowKind::LedgerHead)));
        if is_forbidden { Err(EngineError::LedgerImmutable) } else { Ok(()) }
    }

    fn ledger_rules(self, ledger: LedgerLocator) -> Result<LedgerRules, EngineError> {
        let rules = self.engine.0.bucket_states.borrow().ledger(ledger.bucket).copied();
        // One of the two cores has yet to learn that the ledger was created, resumed or deleted.
        rules.filter(|rules| rules.generation == ledger.generation).ok_or(EngineError::WrongShard)
    }

    /// Whether the ledger is frozen, or its rows lack the newest segment of its manifest. In that
    /// case they cannot grow either, so the contradiction lasts until the ledger is resumed.
    async fn is_ledger_frozen(self, ledger: LedgerLocator) -> Result<bool, EngineError> {
        if let Some(anchor) = self.ledger_rules(ledger)?.anchor {
            let key = segment_key(ledger.bucket, anchor.id);
            let _held = self.engine.0.store.resolve(ledger.pg, &[&key]).await?;
            if self.engine.0.store.row(ledger.pg, &key, decode)? != Some(anchor) {
                return Ok(true);
            }
        }
        Ok(self.ledger_rules(ledger)?.is_frozen)
    }

    /// Returns the rules and the newest sequenced head, which the caller must hold.
    fn head_for_write(self, ledger: LedgerLocator) -> Result<(LedgerRules, LedgerHead), EngineError> {
        let rules = self.ledger_rules(ledger)?;
        let head = self.engine.0.store.newest(ledger.pg, &head_key(ledger.bucket), |row, _| decode(row))?;
        if rules.is_frozen { Err(EngineError::LedgerFrozen) } else { Ok((rules, head.unwrap_or_default())) }
    }

    async fn flush_ledger(self, ledger: LedgerLocator) -> Result<(), EngineError> {
        if ledger.needs_flush {
            self.engine.0.store.flush_through(self.engine.0.store.last_written_frame()).await?;
        }
        Ok(())
    }

    pub(crate) async fn append_entry(self, mut call: AppendEntry) -> Result<Written, EngineError> {
        let (ledger, extents) = (call.ledger, call.put.body.extents().to_vec());
        let reservation = self.engine.begin_reserved_write(call.put.reservation.take());
        // Boxed, so that the future of every other call does not grow.
        let written = Box::pin(self.append_reserved(call, &reservation)).await;
        self.engine.0.store.release_if_rejected(&written, extents);
        let written = written?;
        self.flush_ledger(ledger).await?;
        Ok(written)
    }

    async fn append_reserved(
        self,
        call: AppendEntry,
        reservation: &ReservationGuard<'_, E>,
    ) -> Result<Written, EngineError> {
        let locator = call.put.locator.clone();
        let _in_flight = self.engine.begin_write(&locator)?;
        let append = async |lock: &KeyLock| self.append_locked(lock, call, reservation).await;
        self.engine.change_key(&locator, Requester::Client, append).await
    }

    async fn append_locked(
        self,
        lock: &KeyLock,
        call: AppendEntry,
        reservation: &ReservationGuard<'_, E>,
    ) -> Result<Written, EngineError> {
        let AppendEntry { ledger, put: PutVersion { locator, mut meta, body, condition, .. }, sha256 } = call;
        let (store, LedgerLocator { pg, bucket, .. }) = (&self.engine.0.store, ledger);
        self.engine.admit_row(bucket)?;
        let current_key = keys::object(bucket, &locator.key);
        let _layout_held = self.engine.hold_layout_of(pg, &body).await?;
        let _held = store.resolve(pg, &[&current_key, &head_key(bucket)]).await?;
        if self.is_ledger_frozen(ledger).await? {
            return Err(EngineError::LedgerFrozen);
        }
        let current = self.engine.sequenced_row(pg, &current_key).await?;
        let covers_marker = meta.is_delete_marker
            && current.is_none()
            && condition != WriteCondition::Always
            && self.engine.current_marker(&locator).await?.is_some();
        lock.check_no_rollback(store)?;
        condition.check_delete(current.as_ref().map(|row| &row.meta), covers_marker)?;
        reservation.claim(bucket, None)?;

        let (rules, mut head) = self.head_for_write(ledger)?;
        let hlc = store.next_hlc();
        head.hlc = head.hlc.max(hlc);
        let id = VersionId(u128::from(head.hlc.0) << 64 | u128::from(head.tree.size()));
        (meta.version, meta.modified_ms) =
            (Some(Version { id, is_null: false }), self.engine.modified_ms(hlc));
        let (is_delete, key) = (meta.is_delete_marker, locator.key.to_vec());
        let leaf = Leaf { is_delete, key, size: meta.size, sha256, time_ms: meta.modified_ms };
        let entry = LedgerEntry { version: id, leaf: leaf.to_string() };
        let mut changes = head.append(bucket, &entry, &leaf, rules.segment_bytes);
        let encoded = codec::encode(&meta);
        changes.push(Change::Put {
            key: keys::version(bucket, &locator.key, id),
            meta: encoded.clone(),
            body,
        });
        // These keys contain the entry's index, so they have no rows yet.
        let new_rows = store.resolve_new(pg, &changes.iter().map(Change::key).collect::<Vec<_>>());
        if !is_delete {
            changes.push(Change::Put { key: current_key, meta: encoded, body: NewBody::None });
        } else if current.is_some() {
            changes.push(Change::Delete { key: current_key });
        }
        changes.push(put(head_key(bucket), &head));
        let commit = self.engine.commit_change(changes, &[ObjectChange::created(&locator, &meta)])?;
        drop(new_rows);
        lock.release_during(commit.wait()).await?;
        match is_delete {
            true => self.engine.emit_deleted(&locator, meta.version, hlc, true),
            false => self.engine.emit_created(&locator, &meta, hlc),
        }
        Ok(Written { hlc, modified_ms: meta.modified_ms, version: meta.version })
    }

    pub(crate) async fn close_segment(self, CloseSegment(ledger): CloseSegment) -> Result<(), EngineError> {
        let (store, LedgerLocator { pg, bucket, .. }) = (&self.engine.0.store, ledger);
        let _held = store.resolve(pg, &[head_key(bucket)]).await?;
        if self.is_ledger_frozen(ledger).await? {
            return Err(EngineError::LedgerFrozen);
        }
        let ((_, mut head), now_ms) = (self.head_for_write(ledger)?, store.wall_ms());
        if head.has_expired_segment(now_ms)
            && let Some(segment) = head.close_segment(bucket, now_ms)
        {
            let _new_row = store.resolve_new(pg, &[segment.key()]);
            store.commit(pg, vec![segment, put(head_key(bucket), &head)])?.wait().await?;
        }
        Ok(())
    }

    pub(crate) async fn get_ledger_head(
        self,
        GetLedgerHead(ledger): GetLedgerHead,
    ) -> Result<LedgerStatus, EngineError> {
        let key = head_key(ledger.bucket);
        let _held = self.engine.0.store.resolve(ledger.pg, &[&key]).await?;
        let head = self.engine.0.store.row(ledger.pg, &key, decode)?.unwrap_or_default();
        self.flush_ledger(ledger).await?;
        Ok(LedgerStatus { head, is_frozen: self.is_ledger_frozen(ledger).await? })
    }

    pub(crate) async fn read_entries(
        self,
        ReadEntries(ledger, range): ReadEntries,
    ) -> Result<Vec<LedgerEntry>, EngineError> {
        self.read_ledger_rows(ledger, RowKind::LedgerEntry, 0, range).await
    }

    pub(crate) async fn read_hashes(
        self,
        ReadHashes(ledger, level, range): ReadHashes,
    ) -> Result<Vec<Hash>, EngineError> {
        if level > 0 {
            return self.read_ledger_rows(ledger, RowKind::LedgerHash, level, range).await;
        }
        let entries = self.read_entries(ReadEntries(ledger, range)).await?;
        Ok(entries.iter().map(|entry| leaf_hash(entry.leaf.as_bytes())).collect())
    }

    pub(crate) async fn read_segments(
        self,
        ReadSegments(ledger, range): ReadSegments,
    ) -> Result<Vec<LedgerSegment>, EngineError> {
        self.read_ledger_rows(ledger, RowKind::LedgerSegment, 0, range).await
    }

    /// Reads consecutive rows. A missing one means that the PG has lost a write.
    async fn read_ledger_rows<T: for<'de> Deserialize<'de>>(
        self,
        ledger: LedgerLocator,
        kind: RowKind,
        level: u8,
        range: Range<u64>,
    ) -> Result<Vec<T>, EngineError> {
        let [first, end] =
            [range.start, range.end].map(|number| keys::ledger(ledger.bucket, kind, level, number));
        let mut rows = Vec::new();
        let scan = self.engine.0.store.scan_rows(ledger.pg, Bound::Included(&first), |key, row| {
            if *key >= *end {
                return ControlFlow::Break(());
            }
            rows.push(decode_value(row.meta).ok_or(EngineError::UnreadableRow));
            ControlFlow::Continue(())
        });
        Box::pin(scan).await?;
        self.ledger_rules(ledger)?;
        if rows.len() != range.count() {
            return Err(EngineError::LedgerFrozen);
        }
        rows.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUCKET: BucketId = BucketId(7);

    fn append(head: &mut LedgerHead, size: u64, time_ms: u64) -> Vec<Change> {
        let leaf = Leaf { is_delete: false, key: b"k".into(), size, sha256: [0; 32], time_ms };
        head.append(BUCKET, &LedgerEntry { version: VersionId(1), leaf: "leaf".into() }, &leaf, 10)
    }

    #[test]
    fn a_segment_closes_when_it_is_full_or_an_hour_old() {
        let mut head = LedgerHead::default();
        assert!(!head.has_expired_segment(u64::MAX));
        assert_eq!([4, 6, 1].map(|size| append(&mut head, size, 5).len()), [1, 2, 1]);
        append(&mut head, 1, SEGMENT_AGE_MS_MAX);
        assert!(
            !head.has_expired_segment(SEGMENT_AGE_MS_MAX + 4)
                && head.has_expired_segment(SEGMENT_AGE_MS_MAX + 5)
        );
        let Some(Change::Put { meta, .. }) = head.close_segment(BUCKET, 9) else { panic!("no segment") };
        let closed =
            LedgerSegment { id: 1, first: 2, end: 4, bytes: 2, closed_ms: 9, root: head.tree.root() };
        assert_eq!(decode_value(&meta), Some(closed));
        assert!(head.close_segment(BUCKET, 9).is_none());
    }

    #[test]
    fn stored_rows_never_change() {
        let mut head = LedgerHead { hlc: Hlc(3), ..LedgerHead::default() };
        let hex = |change: &Change| match change {
            Change::Put { key, meta, .. } => {
                format!("{} {}", const_hex::encode(key), const_hex::encode(meta))
            }
            Change::Delete { .. } => String::new(),
        };
        let hash = const_hex::encode(leaf_hash(b"leaf"));
        let mut rows = append(&mut head, 4, 5);
        rows.push(put(head_key(BUCKET), &head));
        rows.extend(head.close_segment(BUCKET, 9));
        let expected = [
            "000000000000000715000000000000000000 0101046c656166".to_owned(),
            format!("000000000000000714000000000000000000 010101{hash}04000100040503"),
            format!("000000000000000717000000000000000000 010000010409{hash}"),
        ];
        assert_eq!(rows.iter().map(hex).collect::<Vec<_>>(), expected);
    }
}
