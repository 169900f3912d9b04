//! The treatment of bodies that are in cold tiers.
//!
//! By default a backup holds them like local ones, and forgets that they were tiered. Otherwise it
//! has only their pointers, and lists the segments on which it depends.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stria_api::{
    backup::{SEGMENT_PROBES_MAX, SegmentProbe, StoreInfo},
    routes::ProbeSegments,
};
use stria_base::counted;
use stria_engine::{
    backup::ScannedRow,
    codec, keys,
    object::{ObjectMeta, StorageClass},
    tier::SegmentKey,
};

use crate::{BackupError, Endpoint, repository::StoredRow, transfer::Transfer};

/// Decodes the row of an object, version or part that has a tier state.
fn tiered_meta(key: &[u8], meta: &[u8]) -> Option<ObjectMeta> {
    keys::bucket_and_kind(key).filter(|(_, kind)| kind.has_body())?;
    codec::decode(meta).filter(|meta| meta.tier.is_some())
}

/// Turns a row into the one that it would be with a local body.
pub(crate) fn make_local(row: &mut ScannedRow) {
    if let Some(meta) = tiered_meta(&row.key, &row.meta) {
        row.body_bytes = meta.pointer().map_or(row.body_bytes, |pointer| pointer.bytes);
        row.meta = codec::encode(&ObjectMeta { tier: None, ..meta });
    }
}

/// Whether the backup has only the pointer to the body of `row`.
pub(crate) fn is_pointer(row: &StoredRow) -> bool {
    row.body.is_empty() && tiered_meta(&row.key, &row.meta).is_some_and(|meta| meta.pointer().is_some())
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct SegmentUse {
    bodies: u64,
    /// The end of the last of them.
    bytes: u64,
}

/// The segments to which the rows of a backup point.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ReferencedSegments(BTreeMap<(StorageClass, SegmentKey), SegmentUse>);

impl ReferencedSegments {
    pub fn add(&mut self, row: &StoredRow) {
        if let Some(meta) = tiered_meta(&row.key, &row.meta)
            && let Some((pointer, (bucket, _))) = meta.pointer().zip(keys::bucket_and_kind(&row.key))
        {
            let used = SegmentUse { bodies: 1, bytes: pointer.range_of(0..pointer.frames.len()).end };
            self.insert((pointer.class, SegmentKey { bucket, id: pointer.segment }), used);
        }
    }

    pub fn merge(&mut self, other: Self) {
        other.0.into_iter().for_each(|(segment, used)| self.insert(segment, used));
    }

    fn insert(&mut self, segment: (StorageClass, SegmentKey), used: SegmentUse) {
        let total = self.0.entry(segment).or_default();
        *total = SegmentUse { bodies: total.bodies + used.bodies, bytes: total.bytes.max(used.bytes) };
    }

    /// The number of objects and parts with a pointer.
    pub fn bodies(&self) -> u64 {
        self.0.values().map(|used| used.bodies).sum()
    }

    /// Asks `server` whether the tiers still have the segments, and reports those that they lack.
    pub fn check(
        &self,
        server: &Endpoint,
        store: &StoreInfo,
        transfer: &Transfer,
    ) -> Result<(), BackupError> {
        for batch in Vec::from_iter(&self.0).chunks(SEGMENT_PROBES_MAX) {
            let probes = Vec::from_iter(batch.iter().map(|((class, key), used)| SegmentProbe {
                class: *class,
                bucket: key.bucket.0,
                segment: key.id.to_string(),
                bytes: used.bytes,
            }));
            let exist = server.call::<ProbeSegments>(&[], &probes)?;
            for (((class, key), used), _) in batch.iter().zip(exist).filter(|(_, exists)| !exists) {
                transfer.problem(&format!(
                    "lost {} of bucket {}: the tier of {} lacks segment {}",
                    counted(used.bodies, "object or part", "objects or parts"),
                    store.bucket_name(key.bucket),
                    class.name(),
                    key.id
                ));
            }
        }
        Ok(())
    }
}
