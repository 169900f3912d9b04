//! The stored bytes of every structure of a volume and its WAL.
//!
//! Each line of `golden.txt` is frozen (docs/reference/compatibility.md). A new structure or field
//! adds a line, with `UPDATE_EXPECT=1`. A line changes only together with a version marker.

use std::{fmt::Write, sync::Arc};

use bytes::Bytes;
use stria_base::{DataId, Hlc, PgId, VolumeId};
use stria_wal::{FrameHeader, InlineHeader, OutlineBuilder, RecordBuilder, RecordKind, Seed};

use crate::{
    BodyRef, CodedBody, Corruption, CorruptionKind, DeviceMap, Extent, ExtentBody, Geometry, InlineRef,
    LogLocation, ManifestRef, Position, Row, Run, ScrubProgress, ScrubStep, Segment, VolumeIdentity,
    VolumeInfo, Writers,
    index::{
        manifest::{self, Entry, Manifest},
        parity::ParityBuilder,
        run::RunBuilder,
    },
    space::superblock,
};

const UUID: u128 = 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10;
const VOLUME: VolumeId = VolumeId(3);
const EXTENT: Extent = Extent { volume: VOLUME, offset: 1 << 32, bytes: 8192 };

/// Appends `bytes` in hex. Eight or more zero bytes in a row are written as their count.
fn line(text: &mut String, name: &str, bytes: &[u8]) {
    write!(text, "{name} ").expect("a string");
    for piece in bytes.chunk_by(|left, right| *left == 0 && *right == 0) {
        if piece.len() >= 8 {
            write!(text, "({})", piece.len()).expect("a string");
            continue;
        }
        for byte in piece {
            write!(text, "{byte:02x}").expect("a string");
        }
    }
    text.push('\n');
}

fn extent_body() -> ExtentBody {
    ExtentBody {
        drive: 0,
        id: DataId(5),
        bytes: 5000,
        block_log2: 16,
        extents: vec![EXTENT],
        first_block: 0,
        crcs: vec![9],
    }
}

fn coded_body() -> CodedBody {
    CodedBody {
        id: DataId(6),
        bytes: 300_000,
        block_log2: 18,
        first_block: 0,
        crcs: vec![7, 8],
        member: None,
    }
}

fn header(text: &mut String) {
    let identity = VolumeIdentity { store_uuid: UUID, volume: VOLUME, pg_count: 256 };
    let info = VolumeInfo {
        identity,
        epoch: 2,
        clean: true,
        hlc_high: Hlc(5),
        geometry: Geometry::new(23).expect("a valid size"),
        writers: Writers::Shards(4),
        position: Some(Position { generation: 8, offset: 4096, next_seq: 9, prev_hash: 10 }),
        manifest: Some(ManifestRef { offsets: [1 << 22, 1 << 23], bytes: 4096, hash: 11 }),
        lost: Writers::Mixed,
        discarded_tail: Writers::Shards(6),
        is_rolled_back: false,
        scrub: ScrubProgress {
            next: ScrubStep::Log { nth: 1, generation: 7 },
            deep_begun_ms: 12,
            deep_done_ms: 13,
            shallow_done_ms: 14,
            ..ScrubProgress::default()
        },
    };
    line(text, "superblock", &superblock::encode(&info, 1));
    let segments = vec![
        Segment::Log { generation: 3, end: Some(4096) },
        Segment::Free,
        Segment::Extents,
        Segment::Released,
        Segment::Log { generation: 4, end: None },
    ];
    line(text, "device-map", &DeviceMap { seq: 8, generation_floor: 5, segments }.encode(UUID, VOLUME));
    for kind in CorruptionKind::ALL {
        let finding = Corruption {
            kind,
            volume: VOLUME,
            offset: 4096,
            pg: Some(PgId(7)),
            key: b"key"[..].into(),
            is_repaired: false,
            found_ms: 9,
        };
        let bytes = postcard::to_vec(&finding).expect("a finding has no map");
        line(text, &format!("finding-{kind:?}"), &bytes);
    }
}

fn wal(text: &mut String) {
    let body = Bytes::from_static(b"body");
    let mut changes = RecordBuilder::new(RecordKind::Changes, PgId(7), 10, Hlc(11));
    changes.put_inline(b"a", b"meta", InlineHeader::new(DataId(4), &body), &body, 10, Hlc(11));
    changes.put(b"b", b"meta", Some(&extent_body().encode()[..]), 10, Hlc(11));
    let mut replicated = RecordBuilder::new(RecordKind::Replicated, PgId(7), 12, Hlc(13));
    replicated.put_coded(b"c", b"meta", &coded_body().encode(), 12, Hlc(13));
    replicated.delete(b"d", 12, Hlc(13));
    let mut relocated = RecordBuilder::new(RecordKind::Relocated, PgId(7), 0, Hlc(0));
    relocated.put(b"e", b"meta", None, 8, Hlc(9));
    let records = [
        ("changes", changes),
        ("replicated", replicated),
        ("relocated", relocated),
        ("epoch", RecordBuilder::epoch(PgId(7), 12, stria_wal::next_epoch(12), Hlc(14))),
        ("mark", RecordBuilder::mark(PgId(7), 15, Some(16))),
    ];
    let mut payload = Vec::new();
    for (name, record) in records {
        let bytes: Vec<u8> = record.finish().concat();
        line(text, &format!("record-{name}"), &bytes);
        payload.extend(bytes);
    }
    let seed = Seed::new(UUID, VOLUME.0, 8192);
    let mut frame = FrameHeader {
        count: 5,
        generation: 9,
        seq: 77,
        prev_hash: 1,
        durable_upto: 76,
        outline_bytes: 68,
        ..FrameHeader::default()
    };
    frame.of_payload([&payload[..]].into_iter());
    line(text, "frame-header", &frame.encode(seed));
    line(text, "outline", &OutlineBuilder::of_payload(&payload).finish(&frame, seed));
}

fn checkpoint(text: &mut String) {
    let inline = InlineRef { id: DataId(4), volume: VOLUME, bytes: 10, crc: 11, offset: 1 << 33 };
    let bodies = [
        BodyRef::None,
        BodyRef::Inline(inline),
        BodyRef::Extents(Arc::new(extent_body())),
        BodyRef::Coded(Arc::new(coded_body())),
    ];
    let mut builder = RunBuilder::new(UUID, PgId(7), 44);
    for (nth, body) in bodies.into_iter().enumerate() {
        // The metadata is so long that the run has two blocks.
        let meta = [&b"meta"[..], &[0; 1500]].concat().into();
        let location = LogLocation { volume: VOLUME, segment: 5, bytes: 77 };
        let row = Row { seq: 8, hlc: Hlc(9), meta, body, location };
        builder.push(format!("key/{nth}/name").as_bytes(), row.seq, row.hlc, Some(row.view()));
    }
    builder.push(b"key/deleted", 10, Hlc(11), None);
    let (bytes, index_bytes, index_hash) = builder.finish();
    line(text, "run", &bytes);
    let mut parity = ParityBuilder::default();
    parity.add(&bytes);
    line(text, "run-parity", &parity.finish());
    let run = Run { id: 44, rows: 5, bytes: 8192, index_bytes, index_hash, extents: vec![EXTENT] };
    let entry = Entry { pg: PgId(7), needs_repair: true, version: 3, pg_seq: 12, runs: vec![run] };
    let bytes = Manifest { hlc_high: Hlc(55), entries: vec![entry] }.encode(VOLUME);
    line(text, "manifest", &bytes);
    line(text, "manifest-hash", &manifest::hash(UUID, &bytes).to_le_bytes());
}

#[test]
fn stored_structures_keep_their_encoding() {
    let mut text = String::new();
    header(&mut text);
    wal(&mut text);
    checkpoint(&mut text);
    expect_test::expect_file!["golden.txt"].assert_eq(&text);
}
