//! Fuzz targets of what other parties send or keep: tier segments, replicas and backups.
#![expect(clippy::disallowed_methods, reason = "a repository is a directory; no core runs here")]

use std::{collections::BTreeSet, fs};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    digest::{SHA256, digest},
};
use bytes::Bytes;
use serde_json::json;
use stria_backup::{Repository, Storage};
use stria_engine::{
    codec,
    object::StorageClass,
    tier::{SegmentId, TierPointer},
};
use stria_services::{
    bucket_replication::ReceivedVersion,
    frames::{decode_frames, encode_frame},
};

/// Stores the first half of the input in a frame, and lets the tier alter it by the second half.
/// A read returns the original or nothing, unless the alteration has kept the checksum.
pub fn tier_segment(bytes: &[u8]) {
    let (pattern, alteration) = bytes.split_at(bytes.len() / 2);
    let content = Bytes::from(pattern.repeat(8));
    let (frame, encoded) = encode_frame(content.clone(), 1);
    let pointer = TierPointer {
        class: StorageClass::GlacierIr,
        segment: SegmentId(1),
        offset: 0,
        bytes: content.len() as u64,
        frames: vec![frame],
    };
    assert_eq!(decode_frames(&pointer, 0..1, &encoded), Some(vec![content.clone()]));
    let mut altered = encoded.to_vec();
    for (byte, change) in altered.iter_mut().rev().zip(alteration) {
        *byte ^= change & 0x11;
    }
    for stored in [&altered, alteration, bytes] {
        let Some(frames) = decode_frames(&pointer, 0..1, stored) else { continue };
        assert_eq!(
            (frames[0].len(), stria_base::checksum::crc32c(&frames[0]).to_le_bytes()),
            (content.len(), frame.crc)
        );
    }
}

/// Decodes the input as the rows of a replica, which `\n\n\n` separates. A version that is accepted
/// refers to no stored body, and is read back as it was written.
pub fn replica_rows(bytes: &[u8]) {
    let mut rest = bytes;
    let mut rows = std::iter::from_fn(|| {
        let end = rest.windows(3).position(|it| it == b"\n\n\n").unwrap_or(rest.len());
        let row = rest.split_off(..end).filter(|row| !row.is_empty())?;
        rest = rest.get(3..).unwrap_or_default();
        Some(row.to_vec())
    });
    let Some(row) = rows.next() else { return };
    let parts = Vec::from_iter((1..=u16::MAX).zip(rows));
    for has_bodies in [false, true] {
        let Ok(ReceivedVersion { meta, parts }) =
            ReceivedVersion::decode(&row, parts.iter().cloned(), has_bodies)
        else {
            continue;
        };
        assert!(meta.version.is_some() && (!has_bodies || usize::from(meta.etag.part_count) == parts.len()));
        for meta in parts.iter().map(|(_, part)| part).chain([&meta]) {
            assert!(meta.parts.is_none() && meta.tier.is_none(), "it refers to another object's body");
            let read = codec::decode(&codec::encode(meta)).expect("a stored row is readable");
            assert_eq!(
                (read.size, read.version, read.lock, &read.tags),
                (meta.size, meta.version, meta.lock, &meta.tags)
            );
        }
    }
}

/// Prunes a repository in which an attacker has forged all that needs no root key. Eight bytes
/// alter the reference to the list of packs, and the rest is that list. No listed pack may go.
pub fn backup_pack(bytes: &[u8]) {
    const ID: &str = "20270101T000000Z";
    let Some((alteration, list)) = bytes.split_first_chunk::<8>() else { return };
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &[0; 32]).expect("32 bytes"));
    let mut pack = list.to_vec();
    key.seal_in_place_append_tag(Nonce::assume_unique_for_key([0; 12]), Aad::empty(), &mut pack)
        .expect("short");
    let [offset, length] =
        [0, 4].map(|at| u32::from_le_bytes(*alteration[at..].first_chunk().expect("4 bytes")));
    let manifest = json!({
        "format": 3, "id": ID, "started_ms": 5, "finished_ms": 6, "store": "", "pg_count": 1, "root_keys": [],
        "totals": {"objects": 0, "bytes": 0}, "written_bytes": 0, "unreadable": 0, "tier_pointers": 0, "contents": "",
        "packs": {"pack": {"started_ms": 5, "number": 0}, "offset": offset, "bytes": length ^ list.len() as u32, "key": vec![0; 32]},
    })
    .to_string();
    let manifest = const_hex::encode(digest(&SHA256, manifest.as_bytes())) + &manifest;
    let folder = tempfile::tempdir().expect("a directory");
    let path = |name: &str| folder.path().join(name);
    for name in ["backups", "packs"] {
        fs::create_dir(path(name)).expect("created");
    }
    for (name, content) in
        [(&*format!("backups/{ID}"), manifest.as_bytes()), ("packs/5-0", &pack), ("packs/1-1", &[])]
    {
        fs::write(path(name), content).expect("written");
    }

    let pruned = Repository(Storage::Directory(folder.path().to_owned())).prune(1, false, None, None);
    let listed = postcard::from_bytes::<BTreeSet<(u64, u32)>>(list).ok().filter(|_| *alteration == [0; 8]);
    assert_eq!(pruned.is_ok(), listed.is_some(), "{pruned:?}");
    assert_eq!(path("packs/1-1").exists(), listed.is_none_or(|listed| listed.contains(&(1, 1))));
    assert!(path("packs/5-0").exists() && path(&format!("backups/{ID}")).exists());
}
