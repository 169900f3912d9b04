//! Copies the used ranges of volumes into sparse files.
//!
//! Unreadable bytes become zeros in the copy, and are counted. Blocks the calling thread.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use stria_datadir::{DeviceReader, volumes::VolumePath};
use stria_store::VolumeImage;

use super::{CopyError, of};
use crate::offline::Progress;

/// Number of bytes that are read at once.
const PIECE_BYTES: usize = 1 << 20;
/// A piece of this many bytes that has only zeros is not written, so that the copy has a hole
/// there.
const HOLE_BYTES: usize = 64 << 10;
/// Smallest number of bytes that a drive reads or writes at once; offsets are multiples of it.
const BLOCK_BYTES: usize = 4096;

/// Copies volumes, and counts the bytes that were read and those that could not be read.
pub struct Copier {
    /// Number of bytes read so far.
    pub bytes: u64,
    /// Number of bytes that the drives could not read.
    pub unreadable_bytes: u64,
    /// Maximum number of bytes that are copied in a second; `None` for no limit.
    rate: Option<u64>,
    begun: Instant,
    progress: Progress,
    memory: Vec<u8>,
}

impl Copier {
    /// Makes a copier that copies at most `rate` bytes a second.
    pub fn new(rate: Option<u64>) -> Self {
        let memory = vec![0; PIECE_BYTES + BLOCK_BYTES];
        let progress = Progress::new("MiB copied", 0);
        Self { bytes: 0, unreadable_bytes: 0, rate, begun: Instant::now(), progress, memory }
    }

    /// Starts the progress line and the clock for copying the volumes that `images` describe.
    pub fn begin(&mut self, images: &[VolumeImage]) {
        let ranges = images.iter().flat_map(|image| &image.ranges);
        let pieces = ranges.map(|(_, bytes)| bytes.div_ceil(PIECE_BYTES as u64)).sum();
        (self.progress, self.begun) = (Progress::new("MiB copied", pieces), Instant::now());
    }

    /// Ends the progress line.
    pub fn end(&self) {
        self.progress.end();
    }

    /// Copies a volume into the new file `to`, durably.
    ///
    /// # Errors
    /// When the volume cannot be opened, or the copy cannot be written.
    pub fn volume(&mut self, path: &VolumePath, image: &VolumeImage, to: &Path) -> Result<(), CopyError> {
        let from = DeviceReader::open(&path.path).map_err(of(&path.path))?;
        let copy = OpenOptions::new().write(true).create_new(true).mode(0o600).open(to).map_err(of(to))?;
        copy.set_len(image.bytes).map_err(of(to))?;
        for (at, bytes) in &image.header {
            copy.write_all_at(bytes, *at).map_err(of(to))?;
        }
        let mut memory = std::mem::take(&mut self.memory);
        // O_DIRECT wants aligned memory.
        let start = memory.as_ptr().align_offset(BLOCK_BYTES);
        for (first, bytes) in &image.ranges {
            let end = first + bytes;
            for at in (*first..end).step_by(PIECE_BYTES) {
                let piece = &mut memory[start..start + PIECE_BYTES.min((end - at) as usize)];
                let read = |block: &mut [u8], at| from.read_aligned(block, path.base_bytes + at);
                self.unreadable_bytes += read_piece(read, piece, at).map_err(of(&path.path))?;
                write_piece(&copy, piece, at).map_err(of(to))?;
                self.bytes += piece.len() as u64;
                self.progress.step();
                self.keep_pace();
            }
        }
        self.memory = memory;
        copy.sync_all().map_err(of(to))
    }

    /// Sleeps when more was copied since the beginning than the largest rate allows.
    fn keep_pace(&self) {
        let Some(rate) = self.rate else { return };
        let due = Duration::from_secs_f64(self.bytes as f64 / rate as f64);
        thread::sleep(due.saturating_sub(self.begun.elapsed()));
    }
}

/// Fills `piece` with the bytes from `at` on. What the drive cannot read is filled with zeros;
/// returns how many bytes that are.
fn read_piece(
    mut read: impl FnMut(&mut [u8], u64) -> io::Result<()>,
    piece: &mut [u8],
    at: u64,
) -> io::Result<u64> {
    let is_bad_sector = |error: &io::Error| error.raw_os_error() == Some(libc::EIO);
    match read(piece, at) {
        Err(error) if is_bad_sector(&error) => {}
        done => return done.map(|()| 0),
    }
    let mut lost = 0;
    for (block, at) in piece.chunks_mut(BLOCK_BYTES).zip((at..).step_by(BLOCK_BYTES)) {
        match read(block, at) {
            Err(error) if is_bad_sector(&error) => {
                block.fill(0);
                lost += block.len() as u64;
            }
            done => done?,
        }
    }
    Ok(lost)
}

fn write_piece(copy: &File, piece: &[u8], at: u64) -> io::Result<()> {
    const ZEROS: &[u8] = &[0; HOLE_BYTES];
    for (part, at) in piece.chunks(HOLE_BYTES).zip((at..).step_by(HOLE_BYTES)) {
        if part != &ZEROS[..part.len()] {
            copy.write_all_at(part, at)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_sector_costs_only_its_block() {
        let fails = |code: i32, bad: std::ops::Range<u64>| {
            move |block: &mut [u8], at: u64| {
                if at < bad.end && bad.start < at + block.len() as u64 {
                    return Err(io::Error::from_raw_os_error(code));
                }
                block.fill(7);
                Ok(())
            }
        };
        let mut piece = vec![1; 4 * BLOCK_BYTES];
        let lost = read_piece(fails(libc::EIO, 9_000..9_001), &mut piece, 0).expect("the rest is read");
        assert_eq!(lost, BLOCK_BYTES as u64);
        let zeros = |piece: &[u8]| piece.iter().position(|byte| *byte == 0);
        assert_eq!(
            (zeros(&piece), piece.iter().filter(|byte| **byte == 7).count()),
            (Some(8192), 3 * BLOCK_BYTES)
        );
        assert!(read_piece(fails(libc::ENODEV, 0..1), &mut piece, 0).is_err(), "a drive that is gone");
    }
}
