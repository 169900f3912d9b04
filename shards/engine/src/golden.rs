//! The stored bytes of row keys and of the metadata of objects. The values of outbox, ledger and
//! layout rows have such tests in their own modules.
//!
//! Each line of `golden.txt` is frozen (docs/reference/compatibility.md). A new structure or field
//! adds a line, with `UPDATE_EXPECT=1`. A line changes only together with a version marker.

use std::fmt::Write;

use stria_base::{BucketId, DataId, Hlc, history::SnapshotId, ids::pg_of};
use stria_bucket::events::EventName;

use crate::{
    codec::{self, decode_value, encode_value},
    history::{Lifetime, Removal},
    keys::{self, RowKind, UploadId},
    lock::{Lock, Retention},
    object::{ContentHeader, ObjectMeta, StorageClass, Version, VersionId},
    tier::{Restore, Segment, SegmentId, SegmentKey, SegmentState, SegmentUsage, TierState},
};

const BUCKET: BucketId = BucketId(7);

fn line(text: &mut String, name: &str, bytes: &[u8]) {
    writeln!(text, "{name} {}", const_hex::encode(bytes)).expect("a string");
}

fn row_keys(text: &mut String) {
    let key = b"a\0b";
    let rows = [
        ("object", keys::object(BUCKET, key)),
        ("version", keys::version(BUCKET, key, VersionId(8))),
        ("tombstone", keys::tombstone(BUCKET, key, VersionId(8))),
        ("upload", keys::upload(BUCKET, key, UploadId(9))),
        ("part", keys::part(BUCKET, UploadId(9), 10)),
        ("layout", keys::layout(DataId(11))),
        ("retired", stria_store::retired_key(DataId(11))),
        ("fragment", keys::reserved(RowKind::Fragment, DataId(12))),
        ("ledger-hash", keys::ledger(BUCKET, RowKind::LedgerHash, 1, 13)),
        ("segment", SegmentKey { bucket: BUCKET, id: SegmentId(14) }.row()),
    ];
    for (name, row) in rows {
        line(text, &format!("key-{name}"), &row);
    }
    line(text, "pg-of-key", &pg_of(BUCKET, key, 256, 1024).0.to_be_bytes());
}

fn metadata(text: &mut String) {
    let locked = |is_compliance, hold| ObjectMeta {
        lock: Lock { retention: Some(Retention { is_compliance, until_ms: 9 }), hold },
        version: Some(Version { id: VersionId(8), is_null: false }),
        ..ObjectMeta::new(1, [2; 16])
    };
    let restoring = TierState { pointer: None, restore: Some(Restore::Ongoing { days: 3 }) };
    let rows = [
        ("all-tags", codec::tests::sample()),
        ("governance", locked(false, Some(false))),
        ("compliance", locked(true, None)),
        ("delete-marker", ObjectMeta { is_delete_marker: true, ..ObjectMeta::new(0, [0; 16]) }),
        ("restoring", ObjectMeta { tier: Some(Box::new(restoring)), ..ObjectMeta::new(1, [2; 16]) }),
    ];
    for (name, meta) in rows {
        let bytes = codec::encode(&meta);
        line(text, &format!("meta-{name}"), &bytes);
        assert_eq!(codec::decode(&bytes), Some(meta));
    }
    let live = SegmentUsage { objects: 4, bytes: 5, stored_bytes: 6 };
    let unreferenced = SegmentState::Unreferenced { since_ms: 7 };
    for state in [SegmentState::Open, unreferenced, SegmentState::Condemned, SegmentState::Missing] {
        let segment = Segment { class: StorageClass::Glacier, bucket_pgs: 2, stored_bytes: 3, live, state };
        line(text, "segment", &encode_value(&segment));
    }
}

fn history(text: &mut String) {
    let (key, died, hlc) = (b"a\0b", SnapshotId(15), Hlc(16));
    line(text, "key-object-history", &keys::history(BUCKET, key, None, died, hlc));
    line(text, "key-version-history", &keys::history(BUCKET, key, Some(VersionId(8)), died, hlc));
    line(text, "key-cut", &keys::cut(BUCKET));
    line(text, "key-cut-of-all-buckets", &keys::cut(keys::RESERVED_BUCKET));
    line(text, "cut", &encode_value(&SnapshotId(300)));
    let removed = |is_lost| Some(Removal { died, hlc, time_ms: 17, is_lost });
    for (name, removal) in [("born", None), ("removed", removed(false)), ("lost", removed(true))] {
        let lifetime = Some(Box::new(Lifetime { born: SnapshotId(14), removal }));
        let meta = ObjectMeta { lifetime, ..ObjectMeta::new(1, [2; 16]) };
        let bytes = codec::encode(&meta);
        line(text, &format!("meta-{name}"), &bytes);
        assert_eq!(codec::decode(&bytes), Some(meta));
    }
}

/// Appends the names of an enum's variants, by the numbers under which values store them.
fn variants<T: serde::de::DeserializeOwned + std::fmt::Debug>(text: &mut String, name: &str) {
    let variants = (0u8..128).map_while(|number| decode_value::<T>(&encode_value(&number)));
    for (number, variant) in variants.enumerate() {
        writeln!(text, "{name}-{number} {variant:?}").expect("a string");
    }
}

#[test]
fn rows_keep_their_encoding() {
    let mut text = String::new();
    row_keys(&mut text);
    metadata(&mut text);
    variants::<StorageClass>(&mut text, "storage-class");
    variants::<ContentHeader>(&mut text, "content-header");
    variants::<EventName>(&mut text, "event");
    history(&mut text);
    expect_test::expect_file!["golden.txt"].assert_eq(&text);
}
