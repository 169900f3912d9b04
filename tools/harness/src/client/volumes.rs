//! Finds and corrupts bytes in the volumes of a data directory.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

/// The volumes of a data directory.
pub fn volumes(data: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(data.join("volumes"))
        .expect("volumes")
        .map(|entry| entry.expect("one").path())
        .collect();
    paths.sort();
    paths
}

/// Flips one bit of the volume's byte at offset `at`, also while a server has the volume open.
pub fn flip_at(volume: &Path, at: u64) {
    let file = OpenOptions::new().read(true).write(true).open(volume).expect("a volume");
    let mut byte = [0u8];
    file.read_exact_at(&mut byte, at).expect("read");
    file.write_all_at(&[byte[0] ^ 4], at).expect("written");
    file.sync_all().expect("synced");
}

/// All places where `bytes` lie: volume and offset. Blocks of zeros are skipped, because volumes
/// consist mostly of them.
pub fn places(data: &Path, bytes: &[u8]) -> Vec<(PathBuf, u64)> {
    const BLOCK_BYTES: usize = 4096;
    let (zeros, mut found) = ([0u8; BLOCK_BYTES], Vec::new());
    for volume in volumes(data) {
        let content = fs::read(&volume).expect("a volume");
        for start in (0..content.len()).step_by(BLOCK_BYTES) {
            if content[start..].starts_with(&zeros) {
                continue;
            }
            let end = (start + BLOCK_BYTES + bytes.len() - 1).min(content.len());
            let here = content[start..end].windows(bytes.len());
            let at = |(at, window): (usize, &[u8])| (window == bytes).then_some((start + at) as u64);
            found.extend(here.enumerate().filter_map(at).map(|at| (volume.clone(), at)));
        }
    }
    assert!(!found.is_empty(), "the bytes are in no volume");
    found
}
