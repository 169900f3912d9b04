//! Finds the records in a stream of JSON values.
//!
//! The path of the FROM clause is followed while the input streams by, so only a record has to fit
//! in memory, not the document around it. Values off the path are checked only for balanced
//! brackets and quotes. A path that matches nothing yields one MISSING record, as in S3.

use std::{io::BufRead, ops::Range, sync::Arc};

use stria_s3::ErrorCode;

use super::{Consumer, ObjectSource, RECORD_BYTES_MAX, align_to_lines, json_value, open_text};
use crate::{
    error::{Result, SelectError},
    request::Compression,
    sql::{Record, Step},
    value::Value,
};

/// Passes the records at `path` in the top-level values that start within `range` to `consume`.
pub(crate) fn scan(
    source: &Arc<dyn ObjectSource>,
    range: Range<u64>,
    compression: Compression,
    path: &[Step],
    consume: &mut Consumer<'_>,
) -> Result<()> {
    let input = open_text(source, align_to_lines(source, range, b"\n")?, compression)?;
    let mut walker = Walker { input, captured: Vec::new(), consume, is_done: false };
    while !walker.is_done && walker.peek()?.is_some() {
        walker.walk(path)?;
    }
    Ok(())
}

fn malformed() -> SelectError {
    ErrorCode::JSONParsingError.into()
}

struct Walker<'w, 'c> {
    input: Box<dyn BufRead>,
    /// The text of the most recent record or key.
    captured: Vec<u8>,
    consume: &'w mut Consumer<'c>,
    /// Whether the consumer needs no more records.
    is_done: bool,
}

impl Walker<'_, '_> {
    /// Skips white space, and returns the next byte.
    fn peek(&mut self) -> Result<Option<u8>> {
        loop {
            let available = self.input.fill_buf()?;
            let blanks = available.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            if blanks == 0 {
                return Ok(available.first().copied());
            }
            self.input.consume(blanks);
        }
    }

    fn take(&mut self, byte: u8) -> Result<bool> {
        let is_next = self.peek()? == Some(byte);
        self.input.consume(usize::from(is_next));
        Ok(is_next)
    }

    /// Consumes one value, and emits the records at `path` within it.
    fn walk(&mut self, path: &[Step]) -> Result<()> {
        let Some((step, rest)) = path.split_first() else {
            self.pass_value(true)?;
            let value = json_value::parse(&self.captured)?;
            self.is_done = (self.consume)(Record::Value(&value))?.is_break();
            return Ok(());
        };
        let has_match = match step {
            Step::Field(_) | Step::AllFields if self.take(b'{')? => self.walk_members(b'}', step, rest)?,
            Step::Index(_) | Step::AllItems if self.take(b'[')? => self.walk_members(b']', step, rest)?,
            _ => self.pass_value(false).map(|()| false)?,
        };
        if !has_match {
            self.is_done = (self.consume)(Record::Value(&Value::Missing))?.is_break();
        }
        Ok(())
    }

    /// Consumes an object or an array up to `close`. Returns whether `step` matched a member.
    fn walk_members(&mut self, close: u8, step: &Step, rest: &[Step]) -> Result<bool> {
        let (mut index, mut has_match) = (0, false);
        while !self.is_done && !self.take(close)? {
            if index > 0 && !self.take(b',')? {
                return Err(malformed());
            }
            let is_match = match step {
                Step::Index(wanted) => *wanted == index,
                Step::AllItems => true,
                Step::Field(_) | Step::AllFields => self.key_matches(step)?,
            };
            if is_match { self.walk(rest) } else { self.pass_value(false) }?;
            has_match |= is_match;
            index += 1;
        }
        Ok(has_match)
    }

    fn key_matches(&mut self, step: &Step) -> Result<bool> {
        self.pass_value(true)?;
        let is_match = match (json_value::parse(&self.captured)?, step) {
            (Value::Text(key), Step::Field(name)) => name.matches(&key),
            (Value::Text(_), _) => true,
            _ => return Err(malformed()),
        };
        if self.take(b':')? { Ok(is_match) } else { Err(malformed()) }
    }

    /// Consumes one value, and keeps its text if `captures`.
    fn pass_value(&mut self, captures: bool) -> Result<()> {
        let mut extent = match self.peek()? {
            None | Some(b',' | b':' | b']' | b'}') => return Err(malformed()),
            Some(first) => Extent { is_bare: !matches!(first, b'{' | b'[' | b'"'), ..Extent::default() },
        };
        self.captured.clear();
        loop {
            let available = self.input.fill_buf()?;
            if available.is_empty() {
                return if extent.is_bare { Ok(()) } else { Err(malformed()) };
            }
            let end = extent.find_end(available);
            let bytes = end.unwrap_or(available.len());
            if captures {
                self.captured.extend_from_slice(&available[..bytes]);
            }
            self.input.consume(bytes);
            if self.captured.len() > RECORD_BYTES_MAX {
                return Err(ErrorCode::OverMaxRecordSize.into());
            }
            if end.is_some() {
                return Ok(());
            }
        }
    }
}

/// Finds the end of a value that arrives in pieces.
#[derive(Default)]
struct Extent {
    /// Whether the value is a number or a keyword, which has no closing character.
    is_bare: bool,
    depth: u64,
    is_in_string: bool,
    is_escaped: bool,
}

impl Extent {
    /// Returns the number of bytes of `piece` that belong to the value, if it ends there.
    fn find_end(&mut self, piece: &[u8]) -> Option<usize> {
        if self.is_bare {
            return piece.iter().position(|byte| byte.is_ascii_whitespace() || b",:]}".contains(byte));
        }
        for (at, byte) in piece.iter().enumerate() {
            match (self.is_in_string, byte) {
                (true, _) if self.is_escaped => self.is_escaped = false,
                (true, b'\\') => self.is_escaped = true,
                (_, b'"') => self.is_in_string = !self.is_in_string,
                (false, b'{' | b'[') => self.depth += 1,
                (false, b'}' | b']') => self.depth -= 1,
                _ => continue,
            }
            if self.depth == 0 && !self.is_in_string {
                return Some(at + 1);
            }
        }
        None
    }
}
