//! The metadata and the client calls that the workload and the scenarios of snapshots share.

use std::{cell::RefCell, sync::Arc};

use bytes::Bytes;
use stria_base::{
    BucketId, BucketStates, PgId, Throttle,
    history::{AsOf, SnapshotId},
};
use stria_engine::{
    EngineError, ObjectMeta,
    calls::{
        CompleteUpload, CreateUpload, DeleteObject, DeleteVersion, Deleted, FoundBody, List, ListParts,
        ObjectLocator, PickedPart, PutObject, PutPart, PutVersion, UploadLocator, Written,
    },
    codec::RowHead,
    keys::RESERVED_BUCKET,
    list::ListPage,
    object::{StorageClass, VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_meta::{
    Command, MetaError, Snapshot,
    services::{BucketHistoryChange, HistoryChange},
};
use stria_pg::{BodySource, PgClient};
use stria_services::{BucketScan, PinnedVersion, history::collect};

use crate::{
    cluster::clients::{content, write_body},
    world::SimEnv,
};

/// The shipped state machine of the metadata, without Raft. It has the buckets 0 to 8.
pub struct SimMetadata(RefCell<Snapshot>);

fn bucket_name(bucket: BucketId) -> String {
    format!("bucket-{}", bucket.0)
}

impl Default for SimMetadata {
    fn default() -> Self {
        let metadata = Self(RefCell::default());
        for bucket in (0..=8).map(BucketId) {
            let create = Command::CreateBucket {
                name: bucket_name(bucket),
                owner: "owner".into(),
                region: String::new(),
                pgs: 1,
                configs: Default::default(),
                creator: None,
                now_ms: 0,
            };
            metadata.apply(create).expect("the name is free");
        }
        metadata
    }
}

impl SimMetadata {
    fn apply(&self, command: impl Into<Command>) -> Result<(), MetaError> {
        let next = self.0.borrow().apply(&command.into(), |_, _, _, _| {})?;
        self.0.replace(next);
        Ok(())
    }

    fn change(&self, bucket: BucketId, change: BucketHistoryChange) -> Result<(), MetaError> {
        self.apply(HistoryChange::Bucket(bucket_name(bucket), bucket.0, change))
    }

    /// Returns the part of the metadata that engines get.
    #[must_use]
    pub fn states(&self) -> Arc<BucketStates> {
        self.0.borrow().states.clone()
    }

    /// Sets the undelete window of `bucket`, or removes it if `keep_ms` is 0.
    pub fn set_window(&self, bucket: BucketId, keep_ms: u64, evicts_when_full: bool) {
        let change = BucketHistoryChange::SetWindow { keep_ms, evicts_when_full, now_ms: 0 };
        self.change(bucket, change).expect("the bucket exists");
    }

    /// Releases the removals up to `until_ms` from the window of `bucket`.
    pub fn purge(&self, bucket: BucketId, until_ms: u64) {
        self.change(bucket, BucketHistoryChange::Purge(until_ms)).expect("the bucket exists");
    }

    /// Begins a snapshot of `bucket`, or of all if that is the reserved one. Returns `None` if
    /// another one is pending.
    #[must_use]
    pub fn begin(&self, bucket: BucketId, now_ms: u64) -> Option<SnapshotId> {
        let last_id = || self.0.borrow().history.last_id;
        let name = format!("after-{}", last_id());
        let begun = match bucket {
            RESERVED_BUCKET => self.apply(HistoryChange::BeginBackup(now_ms)),
            _ => self.change(bucket, BucketHistoryChange::Begin { name, period: None, now_ms }),
        };
        begun.ok().map(|()| last_id())
    }

    /// Makes a snapshot ready. Returns false if it has been superseded.
    #[must_use]
    pub fn finish(&self, bucket: BucketId, id: SnapshotId) -> bool {
        match bucket {
            RESERVED_BUCKET => self.apply(HistoryChange::RenewBackup(id)).is_ok(),
            _ => self.change(bucket, BucketHistoryChange::Finish(id)).is_ok(),
        }
    }

    /// Deletes a snapshot, unless it is gone.
    pub fn delete(&self, bucket: BucketId, id: SnapshotId) {
        let deleted = match bucket {
            RESERVED_BUCKET => self.apply(HistoryChange::EndBackup(id)),
            _ => self.change(bucket, BucketHistoryChange::Delete(vec![id])),
        };
        deleted.expect("a deletion is never refused");
    }
}

/// An object whose ETag names its write, and whose bytes follow from that.
#[derive(Clone, Debug, Default)]
pub struct SimObject {
    /// The number of the write.
    pub number: u64,
    /// The length of each body in bytes.
    pub bytes: u64,
    /// The number of parts; 0 for an object that is put in one piece.
    pub parts: u16,
    /// The storage class.
    pub class: StorageClass,
    /// The key envelope of its rows.
    pub seal: Box<[u8]>,
}

impl SimObject {
    /// Returns an unencrypted object without parts.
    #[must_use]
    pub fn new(number: u64, bytes: u64) -> Self {
        Self { number, bytes, ..Self::default() }
    }

    /// Returns the metadata of a row of this object with `size` bytes.
    #[must_use]
    pub fn meta(&self, size: u64) -> ObjectMeta {
        let meta = ObjectMeta::new(size, u128::from(self.number).to_le_bytes());
        ObjectMeta { storage_class: self.class, seal: self.seal.clone(), ..meta }
    }

    /// Writes the object.
    ///
    /// # Errors
    /// Those of the calls.
    pub async fn put(
        &self,
        gateway: &PgClient<SimEnv>,
        locator: ObjectLocator,
        mode: Versioning,
    ) -> Result<Written, EngineError> {
        if self.parts > 0 {
            return self.upload(gateway, locator, mode).await;
        }
        let body = write_body(gateway, &locator, self.number, self.bytes).await?;
        let (pg, meta, condition) = (locator.pg, self.meta(self.bytes), WriteCondition::Always);
        if mode == Versioning::Off {
            return gateway.call(pg, PutObject { locator, meta, body, condition, reservation: None }).await;
        }
        gateway.call(pg, PutVersion { locator, meta, body, condition, mode, reservation: None }).await
    }

    async fn upload(
        &self,
        gateway: &PgClient<SimEnv>,
        locator: ObjectLocator,
        mode: Versioning,
    ) -> Result<Written, EngineError> {
        let pg = locator.pg;
        let create = CreateUpload { locator: locator.clone(), random: self.number, meta: self.meta(0) };
        let upload = UploadLocator { locator, id: gateway.call(pg, create).await? };
        for index in 0..self.parts {
            let body =
                write_body(gateway, &upload.locator, self.number + u64::from(index), self.bytes).await?;
            let (upload, meta) = (upload.clone(), self.meta(self.bytes));
            gateway.call(pg, PutPart { upload, number: index + 1, meta, body, reservation: None }).await?;
        }
        let listed = gateway.call(pg, ListParts { upload: upload.clone(), after: 0, parts_max: 100 }).await?;
        let picked = listed.parts.iter();
        let complete = CompleteUpload {
            upload,
            parts: picked
                .map(|it| PickedPart { number: it.number, meta_hash: it.meta_hash, bytes: it.meta.size })
                .collect(),
            meta: self.meta(u64::from(self.parts) * self.bytes),
            condition: WriteCondition::Always,
            mode,
        };
        gateway.call(pg, complete).await
    }
}

/// Returns the number of the [`SimObject`] with this MD5.
#[must_use]
pub fn number_of(md5: [u8; 16]) -> u64 {
    u128::from_le_bytes(md5) as u64
}

/// Deletes a version of a key, as a client of a bucket with the versioning `mode` does.
///
/// # Errors
/// Those of the call.
pub async fn delete(
    gateway: &PgClient<SimEnv>,
    locator: ObjectLocator,
    version: VersionSelector,
    mode: Versioning,
) -> Result<Deleted, EngineError> {
    let (pg, condition) = (locator.pg, WriteCondition::Always);
    if mode == Versioning::Off {
        return gateway.call(pg, DeleteObject { locator, condition }).await;
    }
    let call = DeleteVersion { locator, condition, version, mode, bypass: false, owner: Box::default() };
    gateway.call(pg, call).await
}

/// Returns the metadata and the bytes of one body of `version`. A tiered body has no bytes.
///
/// # Errors
/// Those of the reads.
pub async fn read_body(
    gateway: &PgClient<SimEnv>,
    version: &PinnedVersion<SimEnv>,
    index: usize,
) -> Result<(ObjectMeta, Option<Bytes>), EngineError> {
    let ((found, rows), pg) = (version.find_body(gateway, index).await?, version.locator.pg);
    let source = match found.body {
        FoundBody::None => return Ok((found.meta, Some(Bytes::new()))),
        FoundBody::Bytes(bytes) => return Ok((found.meta, Some(bytes))),
        FoundBody::Tiered => return Ok((found.meta, None)),
        FoundBody::Parts => panic!("a body has parts"),
        FoundBody::Extents(body) => BodySource::new(gateway, body, pg, || rows),
        FoundBody::Coded(body, set) => BodySource::coded(gateway, body, pg, *set),
    };
    Ok((found.meta, Some(source.read_range(0, source.bytes()).await?)))
}

/// Reads a [`SimObject`], and verifies its local bodies. Returns its metadata, and that of each
/// body with whether it is local.
///
/// # Errors
/// Those of the reads.
///
/// # Panics
/// If a body has the wrong bytes.
pub async fn read_object(
    gateway: &PgClient<SimEnv>,
    locator: &ObjectLocator,
    version: VersionSelector,
    as_of: Option<AsOf>,
) -> Result<(ObjectMeta, Vec<(ObjectMeta, bool)>), EngineError> {
    let version = PinnedVersion::find(gateway, locator, version, as_of).await?;
    let (number, mut bodies) = (number_of(version.meta.etag.md5), Vec::new());
    for index in 0..version.bodies().len() {
        let (meta, bytes) = read_body(gateway, &version, index).await?;
        let is_intact = bytes.as_ref().is_none_or(|it| *it == content(number + index as u64, meta.size));
        assert!(is_intact, "body {index} of write {number} to {locator:?} is wrong as of {as_of:?}");
        bodies.push((meta, bytes.is_some()));
    }
    assert_eq!(bodies.iter().map(|(meta, _)| meta.size).sum::<u64>(), version.meta.size);
    Ok((version.meta.clone(), bodies))
}

/// Returns the number of the write of a listed entry; `None` for a delete marker.
#[must_use]
pub fn write_of(head: &RowHead) -> Option<u64> {
    (!head.is_delete_marker).then(|| number_of(head.etag.md5))
}

/// Returns all pages of a listing.
///
/// # Errors
/// Those of the calls.
pub async fn list_pages(gateway: &PgClient<SimEnv>, mut list: List) -> Result<Vec<ListPage>, EngineError> {
    let mut pages = Vec::new();
    loop {
        let page = gateway.list(&list).await?;
        assert!(page.len() <= list.query.entries_max, "a page is too long");
        list.query.after = page.next_marker();
        pages.push(page);
        if list.query.after.is_none() {
            return Ok(pages);
        }
    }
}

/// Collects the history of `bucket` in `pg`, and returns the number of deleted objects.
///
/// # Errors
/// Those of [`collect`].
pub async fn collect_pg(
    gateway: &PgClient<SimEnv>,
    pg: PgId,
    bucket: BucketId,
    expired_ms: u64,
) -> Result<u64, EngineError> {
    let scan = BucketScan::new(gateway, (pg, bucket), Throttle::time_share(50), &|| Ok(()));
    Ok(collect(&scan, expired_ms).await?.removed.objects)
}
