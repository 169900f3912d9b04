//! Extracts files from a ZIP archive. Source: PKWARE's APPNOTE.TXT, section 4.3.
//!
//! Invariant: no declared size is trusted, and a file is returned only if its CRC-32 matches.
//! ZIP64, encryption and methods other than Deflate are refused.

use std::io::Read;

use flate2::{Crc, read::DeflateDecoder};
use zeroize::Zeroizing;

use crate::ApiError;

/// The largest file after decompression.
pub const FILE_BYTES_MAX: usize = 16 << 20;

const END_SIGNATURE: &[u8] = b"PK\x05\x06";
const ENTRY_SIGNATURE: &[u8] = b"PK\x01\x02";
const LOCAL_SIGNATURE: &[u8] = b"PK\x03\x04";
/// The lengths of the fixed parts of an entry of the central directory, and of a local header.
const ENTRY_BYTES: usize = 46;
const LOCAL_BYTES: usize = 30;
const STORED: usize = 0;
const DEFLATE: usize = 8;

/// Reads the little-endian number of `width` bytes at `offset`.
fn number(bytes: &[u8], offset: usize, width: usize) -> Option<usize> {
    Some(bytes.get(offset..offset + width)?.iter().rfold(0, |number, byte| number << 8 | usize::from(*byte)))
}

/// Returns the content of the file `name`; `None` if the archive has none.
pub fn extract(archive: &[u8], name: &str) -> Result<Option<Zeroizing<Vec<u8>>>, ApiError> {
    let malformed = || ApiError::argument("The request body is not a valid ZIP archive.");
    let Some(entry) = find(archive, name).ok_or_else(malformed)? else { return Ok(None) };
    if number(entry, 24, 4) > Some(FILE_BYTES_MAX) {
        return Err(ApiError::argument(format!(
            "{name} is larger than {FILE_BYTES_MAX} bytes. Import it in parts."
        )));
    }
    content(archive, entry).map(Some).ok_or_else(malformed)
}

/// Looks for a file in the central directory. The outer `None` means a malformed archive.
fn find<'a>(archive: &'a [u8], name: &str) -> Option<Option<&'a [u8]>> {
    let end = &archive[archive.windows(4).rposition(|window| window == END_SIGNATURE)?..];
    let mut entry = archive.get(number(end, 16, 4)?..)?;
    for _ in 0..number(end, 10, 2)? {
        let name_end = ENTRY_BYTES + number(entry, 28, 2).filter(|_| entry.starts_with(ENTRY_SIGNATURE))?;
        if entry.get(ENTRY_BYTES..name_end)? == name.as_bytes() {
            return Some(Some(entry));
        }
        entry = entry.get(name_end + number(entry, 30, 2)? + number(entry, 32, 2)?..)?;
    }
    Some(None)
}

fn content(archive: &[u8], entry: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let local = archive.get(number(entry, 42, 4)?..).filter(|local| local.starts_with(LOCAL_SIGNATURE))?;
    let data = local.get(LOCAL_BYTES + number(local, 26, 2)? + number(local, 28, 2)?..)?;
    let mut data = data.get(..number(entry, 20, 4)?)?;
    let mut content = Zeroizing::new(vec![0; number(entry, 24, 4)?]);
    match number(entry, 10, 2)? {
        STORED => data.read_exact(&mut content).ok()?,
        DEFLATE => DeflateDecoder::new(data).read_exact(&mut content).ok()?,
        _ => return None,
    }
    let mut crc = Crc::new();
    crc.update(&content);
    (crc.sum() as usize == number(entry, 16, 4)?).then_some(content)
}

/// Builds an archive of compressed files.
#[cfg(test)]
pub fn build(files: &[(String, String)]) -> Vec<u8> {
    use std::io::Write;

    let (mut archive, mut directory) = (Vec::new(), Vec::new());
    let fields = |values: &[(usize, usize)]| -> Vec<u8> {
        values.iter().flat_map(|(value, width)| value.to_le_bytes()[..*width].to_vec()).collect()
    };
    for (name, text) in files {
        let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(text.as_bytes()).unwrap();
        let (data, mut crc) = (encoder.finish().unwrap(), Crc::new());
        crc.update(text.as_bytes());
        let sizes = [(crc.sum() as usize, 4), (data.len(), 4), (text.len(), 4), (name.len(), 4)];
        let common = [fields(&[(20, 4), (DEFLATE, 6)]), fields(&sizes)].concat();
        let place = fields(&[(0, 4), (0, 6), (archive.len(), 4)]);
        directory.extend([ENTRY_SIGNATURE, &[20, 0], &common, &place, name.as_bytes()].concat());
        archive.extend([LOCAL_SIGNATURE, &common, name.as_bytes(), &data].concat());
    }
    let end = fields(&[(0, 4), (files.len(), 2), (files.len(), 2), (directory.len(), 4), (archive.len(), 6)]);
    [&archive, &directory, END_SIGNATURE, &end].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_archive_never_yields_other_content() {
        let text = "the content of the second file";
        let archive = build(&[("a".into(), "first".into()), ("b".into(), text.into())]);
        assert_eq!(*extract(&archive, "b").unwrap().unwrap(), text.as_bytes());
        assert_eq!(extract(&archive, "c"), Ok(None));
        for at in 0..archive.len() {
            let flipped =
                |bit: u8| [&archive[..at], &[archive[at] ^ (1u8 << bit)], &archive[at + 1..]].concat();
            for damaged in (0..8).map(flipped).chain([archive[..at].to_vec()]) {
                assert!(
                    extract(&damaged, "b").ok().flatten().is_none_or(|content| **content == *text.as_bytes())
                );
            }
        }
    }

    #[test]
    fn decompression_is_bounded() {
        let mut archive = build(&[("a".into(), " ".repeat(FILE_BYTES_MAX + 1))]);
        assert!(extract(&archive, "a").unwrap_err().message.contains("larger than"));
        // The declared size, not the stream, decides how much is decompressed.
        let entry = archive.windows(4).rposition(|window| window == ENTRY_SIGNATURE).unwrap();
        archive[entry + 24..entry + 28].copy_from_slice(&1_u32.to_le_bytes());
        assert!(extract(&archive, "a").unwrap_err().message.contains("not a valid"));
    }
}
