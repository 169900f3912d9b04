//! Reads the records of an object in each input format.

pub(crate) mod csv;
pub(crate) mod json;
mod json_value;
pub(crate) mod parquet;

use std::{
    io::{self, BufRead, BufReader, Read},
    ops::{ControlFlow, Range},
    sync::Arc,
};

use stria_s3::ErrorCode;

use crate::{error::Result, request::Compression, sql::Record};

/// Largest input or output record, in bytes.
pub(crate) const RECORD_BYTES_MAX: usize = 1 << 20;

/// A sequential scan starts with small reads, so that LIMIT stays cheap, and doubles their size.
const FIRST_READ_BYTES: u64 = 64 << 10;
const READ_BYTES_MAX: u64 = 2 << 20;
/// Size of the first read for a header or a delimiter.
const PROBE_BYTES: u64 = 1 << 10;

/// The object that a query reads.
pub trait ObjectSource: Send + Sync {
    /// The size of the object, in bytes.
    fn size(&self) -> u64;

    /// Fills `buffer` with the bytes at `offset`. The range is not empty, and is inside the object.
    ///
    /// # Errors
    /// If the object is no longer available.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Counts bytes that a decompressor has produced.
    fn count_decompressed(&self, bytes: u64);
}

/// Receives each record, and says whether it needs more.
pub(crate) type Consumer<'c> = dyn FnMut(Record<'_>) -> Result<ControlFlow<()>> + 'c;

/// Reads a range of the object sequentially.
pub(crate) struct RangeReader {
    source: Arc<dyn ObjectSource>,
    unread: Range<u64>,
    buffer: Vec<u8>,
    consumed: usize,
    next_read_bytes: u64,
}

impl RangeReader {
    /// Makes a reader for a caller that probably needs only the first few bytes of `range`.
    fn probe(source: &Arc<dyn ObjectSource>, range: Range<u64>) -> Self {
        Self {
            source: source.clone(),
            unread: range,
            buffer: Vec::new(),
            consumed: 0,
            next_read_bytes: PROBE_BYTES,
        }
    }
}

impl BufRead for RangeReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.consumed == self.buffer.len() && !self.unread.is_empty() {
            let bytes = self.next_read_bytes.min(self.unread.end - self.unread.start);
            self.buffer.resize(bytes as usize, 0);
            self.source.read_at(self.unread.start, &mut self.buffer)?;
            self.unread.start += bytes;
            self.consumed = 0;
            self.next_read_bytes = READ_BYTES_MAX.min(2 * self.next_read_bytes);
        }
        Ok(&self.buffer[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }
}

impl Read for RangeReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(out)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

/// Reports the output of a decompressor to the source.
struct Counted<R>(R, Arc<dyn ObjectSource>);

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out).inspect(|bytes| self.1.count_decompressed(*bytes as u64))
    }
}

/// Opens `range` of a CSV or JSON object, and skips the object's byte order mark.
fn open_text(
    source: &Arc<dyn ObjectSource>,
    range: Range<u64>,
    compression: Compression,
) -> Result<Box<dyn BufRead>> {
    const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
    let is_at_start = range.start == 0;
    let raw = RangeReader { next_read_bytes: FIRST_READ_BYTES, ..RangeReader::probe(source, range) };
    let buffered = |decoder: Box<dyn Read>| {
        Box::new(BufReader::with_capacity(64 << 10, Counted(decoder, source.clone())))
    };
    let mut text: Box<dyn BufRead> = match compression {
        Compression::None => Box::new(raw),
        Compression::Gzip => buffered(Box::new(flate2::bufread::MultiGzDecoder::new(raw))),
        Compression::Bzip2 => buffered(Box::new(bzip2::bufread::MultiBzDecoder::new(raw))),
    };
    if is_at_start && text.fill_buf()?.starts_with(BYTE_ORDER_MARK) {
        text.consume(BYTE_ORDER_MARK.len());
    }
    Ok(text)
}

/// Appends bytes up to and including `delimiter` to `line`. Returns false if the input ends first.
fn read_line(input: &mut dyn BufRead, delimiter: &[u8], line: &mut Vec<u8>) -> Result<bool> {
    let (start, last) = (line.len(), delimiter[delimiter.len() - 1]);
    loop {
        let available = input.fill_buf()?;
        if available.is_empty() {
            return Ok(false);
        }
        let bytes = memchr::memchr(last, available).map_or(available.len(), |at| at + 1);
        line.extend_from_slice(&available[..bytes]);
        input.consume(bytes);
        if line.len() > RECORD_BYTES_MAX + delimiter.len() {
            return Err(ErrorCode::OverMaxRecordSize.into());
        }
        if line[start..].ends_with(delimiter) {
            return Ok(true);
        }
    }
}

/// Returns the bytes of all lines that start within `range`.
fn align_to_lines(source: &Arc<dyn ObjectSource>, range: Range<u64>, delimiter: &[u8]) -> Result<Range<u64>> {
    let next_line_start = |offset: u64| -> Result<u64> {
        if offset == 0 || offset == source.size() {
            return Ok(offset);
        }
        let (from, mut line) = (offset.saturating_sub(delimiter.len() as u64), Vec::new());
        read_line(&mut RangeReader::probe(source, from..source.size()), delimiter, &mut line)?;
        Ok(from + line.len() as u64)
    };
    Ok(next_line_start(range.start)?..next_line_start(range.end)?)
}
