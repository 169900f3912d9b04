//! Multipart uploads. All rows of one upload are in the PG of the final key, so Complete and Abort
//! are one record each.

use std::ops::{Bound, ControlFlow};

use stria_base::{hash::hash64, limits::PART_COUNT_MAX};
use stria_env::Env;
use stria_sse::KeyEnvelope;
use stria_store::{Change, NewBody};

use crate::{
    calls::{
        AbortUpload, CompleteUpload, CreateUpload, FindUpload, ListParts, ObjectLocator, PartEntry,
        PartsPage, PickedPart, PutPart, UploadLocator, Written,
    },
    codec,
    engine::Engine,
    error::EngineError,
    key_lock::{KeyLock, Requester},
    keys::{self, UploadId},
    object::{ObjectMeta, PartTable, Versioning},
    outbox::ObjectChange,
    precondition::WriteCondition,
    reads::decode_row,
};

impl<E: Env> Engine<E> {
    pub(crate) async fn create_upload(&self, call: CreateUpload) -> Result<UploadId, EngineError> {
        let CreateUpload { locator, random, mut meta } = call;
        let _in_flight = self.begin_write(&locator)?;
        self.admit_row(locator.bucket)?;
        // An upload's id begins with a timestamp, so ids sort by the time at which the uploads
        // began: listings show them in this order.
        let id = UploadId::new(self.0.store.next_hlc(), random, &locator.key);
        meta.modified_ms = self.0.store.wall_ms();
        let key = keys::upload(locator.bucket, &locator.key, id);
        let object_key = keys::object(locator.bucket, &locator.key);
        let _held = self.0.store.resolve(locator.pg, &[&key, &object_key]).await?;
        let replaced = self.newest(locator.pg, &object_key)?.meta;
        self.rewrapping().check_key_fence(&meta.seal)?;
        meta.replaces_ms = Some(replaced.map_or(0, |meta| meta.modified_ms));
        let put = Change::Put { key, meta: codec::encode(&meta), body: NewBody::None };
        self.0.store.commit(locator.pg, vec![put])?.wait().await?;
        Ok(id)
    }

    pub(crate) async fn find_upload(&self, call: FindUpload) -> Result<ObjectMeta, EngineError> {
        self.upload_row(&call.upload).await
    }

    /// The metadata in the newest row of an upload. The row may be not durable yet: until it is, no
    /// client knows the upload's id.
    async fn upload_row(&self, upload: &UploadLocator) -> Result<ObjectMeta, EngineError> {
        let key = keys::upload(upload.locator.bucket, &upload.locator.key, upload.id);
        let _held = self.0.store.resolve(upload.locator.pg, &[&key]).await?;
        let newest = self.newest(upload.locator.pg, &key)?;
        if let (None, Some(ticket)) = (&newest.meta, newest.pending) {
            // The upload row's deletion is pending. Wait for it, because a client that gets
            // `NoSuchUpload` must be able to find the completed object.
            ticket.wait().await?;
        }
        newest.meta.ok_or_else(|| self.unless_moved(&upload.locator, EngineError::NoSuchUpload))
    }

    pub(crate) async fn put_part(&self, call: PutPart) -> Result<Written, EngineError> {
        let extents = call.body.extents().to_vec();
        let written = self.put_part_reserved(call).await;
        self.0.store.release_if_rejected(&written, extents);
        written
    }

    async fn put_part_reserved(&self, call: PutPart) -> Result<Written, EngineError> {
        let PutPart { upload, number, mut meta, body, reservation } = call;
        let _room = self.begin_reserved_write(reservation);
        assert!((1..=PART_COUNT_MAX).contains(&number), "the handler refuses part number {number}");
        let upload_key = keys::upload(upload.locator.bucket, &upload.locator.key, upload.id);
        let key = keys::part(upload.locator.bucket, upload.id, number);
        // No part write begins while the upload is being completed or aborted.
        drop(self.0.key_locks.lock(&upload_key, Requester::Client).await);
        let _in_flight = self.begin_part_write(&upload.locator, upload.id)?;
        self.admit_row(upload.locator.bucket)?;
        let _layout_held = self.hold_layout_of(upload.locator.pg, &body).await?;
        let _held = self.0.store.resolve(upload.locator.pg, &[&upload_key, &key]).await?;
        if self.newest(upload.locator.pg, &upload_key)?.meta.is_none() {
            return Err(EngineError::NoSuchUpload);
        }
        let hlc = self.0.store.next_hlc();
        meta.modified_ms = self.modified_ms(hlc);
        self.rewrapping().check_key_fence(&meta.seal)?;
        let put = Change::Put { key, meta: codec::encode(&meta), body };
        self.commit_with_layout(upload.locator.pg, vec![put])?.wait().await?;
        Ok(Written { hlc, modified_ms: meta.modified_ms, version: None })
    }

    pub(crate) async fn list_parts(&self, call: ListParts) -> Result<PartsPage, EngineError> {
        let ListParts { upload, after, parts_max } = call;
        let meta = self.upload_row(&upload).await?;
        let mut page = PartsPage { upload: meta, parts: Vec::new(), more: false };
        let Some(first) = after.checked_add(1) else { return Ok(page) };
        let (bucket, from) = (upload.locator.bucket, keys::part(upload.locator.bucket, upload.id, first));
        let mut unreadable = false;
        let scan =
            self.0.store.scan_rows(
                upload.locator.pg,
                Bound::Included(&from),
                |key, row| match keys::part_of(bucket, key) {
                    Some((id, number)) if id == upload.id => {
                        if page.parts.len() == parts_max {
                            page.more = true;
                            return ControlFlow::Break(());
                        }
                        match decode_row(row) {
                            Ok(meta) => {
                                page.parts.push(PartEntry { number, meta_hash: content_hash(&meta), meta })
                            }
                            Err(_) => unreadable = true,
                        }
                        ControlFlow::Continue(())
                    }
                    _ => ControlFlow::Break(()),
                },
            );
        scan.await?;
        if unreadable { Err(EngineError::UnreadableRow) } else { Ok(page) }
    }

    pub(crate) async fn complete_upload(&self, call: CompleteUpload) -> Result<Written, EngineError> {
        let CompleteUpload { upload: UploadLocator { locator, id }, parts, mut meta, condition, mode } = call;
        // The store tells the parts of objects from those of uploads by this count.
        meta.etag.part_count = parts.len() as u16;
        let _in_flight = self.begin_write(&locator)?;
        let object_key = keys::object(locator.bucket, &locator.key);
        let upload_key = keys::upload(locator.bucket, &locator.key, id);
        let _upload_lock = self.0.key_locks.lock(&upload_key, Requester::Client).await;
        self.drain_part_writes(id).await;
        // Checked before the parts, because a rewrap changes them through no fault of the client.
        self.rewrapping().check_key_fence(&meta.seal)?;
        let checked = self.check_picked(&locator, id, &parts).await;
        let gone = unpicked_keys(&locator, id, &checked);
        let _parts_held = self.0.store.resolve(locator.pg, &gone).await?;
        let _held = self.0.store.resolve(locator.pg, &[&object_key, &upload_key]).await?;
        let history = self.history().plan_write(locator.pg, locator.bucket, &[&object_key]).await?;
        let mode = self.versioning(locator.bucket, mode);
        if mode != Versioning::Off {
            drop(history);
            let upload = UploadLocator { locator: locator.clone(), id };
            return self.complete_version(&upload, parts, checked, meta, (condition, mode)).await;
        }
        let Some(upload) = self.newest(locator.pg, &upload_key)?.meta else {
            return self.completed_before(&locator, id, &meta).await;
        };
        let mut newest = self.newest(locator.pg, &object_key)?;
        let verdict = condition.evaluate_for_upload(&upload, newest.meta.as_ref());
        Self::durable(&mut newest, verdict).await?;
        checked?;
        self.check_removal(newest.meta.as_ref())?;
        self.assert_unversioned(locator.bucket);
        let hlc = self.0.store.next_hlc();
        self.date_object(&mut meta, hlc);
        meta.parts = Some(PartTable::new(id, parts.iter().map(|part| (part.number, part.bytes))));
        let object = Change::Put { key: object_key, meta: codec::encode(&meta), body: NewBody::None };
        let mut changes = vec![object, Change::Delete { key: upload_key }];
        changes.extend(gone.into_iter().map(|key| Change::Delete { key }));
        let change = ObjectChange::created(&locator, &meta).overwriting(newest.meta.as_ref());
        self.commit_change(changes, &[change.planned(history.as_deref())])?.wait().await?;
        self.emit_created(&locator, &meta, hlc);
        Ok(Written { hlc, modified_ms: meta.modified_ms, version: None })
    }

    /// Completes an upload in a bucket with versions. `checked` comes from [`Self::check_picked`],
    /// and the caller holds the rows of the object and the upload.
    async fn complete_version(
        &self,
        upload: &UploadLocator,
        parts: Vec<PickedPart>,
        checked: Result<Vec<u16>, EngineError>,
        mut meta: ObjectMeta,
        (condition, mode): (WriteCondition, Versioning),
    ) -> Result<Written, EngineError> {
        let locator = &upload.locator;
        let id = upload.id;
        let upload_key = keys::upload(locator.bucket, &locator.key, id);
        let gone = unpicked_keys(locator, id, &checked);
        let complete = async |lock: &KeyLock| loop {
            let mode = self.versioning(locator.bucket, mode);
            let mut current = self.current_of(locator, mode).await?;
            let Some(upload) = self.newest(locator.pg, &upload_key)?.meta else {
                // A concurrent Complete or Abort of the same upload finished first.
                return self.completed_before(locator, id, &meta).await;
            };
            condition.evaluate_for_upload(&upload, current.as_ref().map(|row| &row.meta))?;
            if let Err(error) = checked {
                return Err(error);
            }
            meta.parts = Some(PartTable::new(id, parts.iter().map(|part| (part.number, part.bytes))));
            let (hlc, mut changes, retired) =
                self.version_changes(locator, &mut meta, NewBody::None, current.as_mut(), mode).await?;
            changes.push(Change::Delete { key: upload_key.clone() });
            changes.extend(gone.iter().map(|key| Change::Delete { key: key.clone() }));
            let change = ObjectChange::created(locator, &meta).replacing(retired.as_ref());
            if let Some(commit) = self.commit_in_mode(lock, mode, change, current.as_ref(), changes).await? {
                lock.release_during(commit.wait()).await?;
                self.emit_created(locator, &meta, hlc);
                return Ok(Written { hlc, modified_ms: meta.modified_ms, version: meta.version });
            }
        };
        self.change_key(locator, Requester::Client, complete).await
    }

    /// Handles a retried Complete, which finds no upload row. If the key still has the object that
    /// the first attempt created, the retry gets the same result.
    async fn completed_before(
        &self,
        locator: &ObjectLocator,
        id: UploadId,
        wanted: &ObjectMeta,
    ) -> Result<Written, EngineError> {
        let object_key = keys::object(locator.bucket, &locator.key);
        let _held = self.0.store.resolve(locator.pg, &[&object_key]).await?;
        let newest = self.newest(locator.pg, &object_key)?;
        if let Some(ticket) = newest.pending {
            ticket.wait().await?;
        }
        let Some(meta) = newest.meta else { return Err(EngineError::NoSuchUpload) };
        if meta.parts.as_ref().is_none_or(|parts| parts.id != id) || meta.etag != wanted.etag {
            return Err(EngineError::NoSuchUpload);
        }
        Ok(Written {
            hlc: stria_base::Hlc::new(meta.modified_ms, 0),
            modified_ms: meta.modified_ms,
            version: meta.version,
        })
    }

    /// Checks that each picked part still has the content from which the object's metadata was
    /// computed. Returns the numbers of uploaded parts that were not picked.
    pub(crate) async fn check_picked(
        &self,
        locator: &ObjectLocator,
        id: UploadId,
        picked: &[PickedPart],
    ) -> Result<Vec<u16>, EngineError> {
        let mut unpicked = Vec::new();
        let mut next = picked.iter().peekable();
        let mut stale = None;
        let from = keys::part(locator.bucket, id, 0);
        let scan = self.0.store.scan_rows(locator.pg, Bound::Included(&from), |key, row| {
            let Some((_, number)) = keys::part_of(locator.bucket, key).filter(|(owner, _)| *owner == id)
            else {
                return ControlFlow::Break(());
            };
            match next.peek() {
                Some(part) if part.number == number => {
                    if !decode_row(row).is_ok_and(|meta| content_hash(&meta) == part.meta_hash) {
                        stale = Some(number);
                    }
                    next.next();
                }
                _ => unpicked.push(number),
            }
            ControlFlow::Continue(())
        });
        scan.await?;
        match stale.or(next.next().map(|part| part.number)) {
            Some(number) => Err(EngineError::InvalidPart { number }),
            None => Ok(unpicked),
        }
    }

    pub(crate) async fn abort_upload(&self, call: AbortUpload) -> Result<(), EngineError> {
        let UploadLocator { locator, id } = call.upload;
        let _in_flight = self.begin_write(&locator)?;
        let upload_key = keys::upload(locator.bucket, &locator.key, id);
        let _lock = self.0.key_locks.lock(&upload_key, Requester::Client).await;
        self.drain_part_writes(id).await;
        let mut gone = vec![upload_key.clone()];
        let from = keys::part(locator.bucket, id, 0);
        let scan = self.0.store.scan_rows(locator.pg, Bound::Included(&from), |key, _| {
            match keys::part_of(locator.bucket, key) {
                Some((owner, _)) if owner == id => {
                    gone.push(key.into());
                    ControlFlow::Continue(())
                }
                _ => ControlFlow::Break(()),
            }
        });
        scan.await?;
        let _held = self.0.store.resolve(locator.pg, &gone).await?;
        if self.newest(locator.pg, &upload_key)?.meta.is_none() {
            return Err(EngineError::NoSuchUpload);
        }
        let changes = gone.into_iter().map(|key| Change::Delete { key }).collect();
        self.0.store.commit(locator.pg, changes)?.wait().await?;
        Ok(())
    }
}

/// Computes [`PartEntry::meta_hash`]. It covers the key version, because a completion that was
/// prepared before a rewrap would give the object an envelope under the old key.
fn content_hash(part: &ObjectMeta) -> u64 {
    let key_version = KeyEnvelope::key_id(&part.seal).map(|id| id.0);
    hash64(0, &codec::encode_value(&(part.size, part.etag, &part.checksum, part.crc64nvme, key_version)))
}

/// Row keys of uploaded parts that were not picked.
fn unpicked_keys(
    locator: &ObjectLocator,
    id: UploadId,
    checked: &Result<Vec<u16>, EngineError>,
) -> Vec<Box<[u8]>> {
    let numbers = checked.as_ref().map(Vec::as_slice).unwrap_or_default();
    numbers.iter().map(|number| keys::part(locator.bucket, id, *number)).collect()
}
