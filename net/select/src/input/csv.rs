//! Reads CSV.
//!
//! Empty lines and comment lines are skipped. A quote is special only at the start of a field. With
//! the record delimiter `\n`, a preceding `\r` is dropped too.

use std::{io::BufRead, ops::Range, sync::Arc};

use stria_s3::ErrorCode;

use super::{Consumer, ObjectSource, align_to_lines, open_text, read_line};
use crate::{
    error::{Result, SelectError},
    request::{Compression, CsvDialect, CsvInput, HeaderUse},
    sql::{Query, Record, Step},
    value::Value,
};

/// The fields of one record.
pub(crate) struct CsvRecord<'a> {
    fields: &'a Fields,
    /// The names of the fields; empty unless the header is used.
    pub(crate) header: &'a [String],
    /// The index of the field for each column of the query.
    positions: &'a [usize],
}

impl<'a> CsvRecord<'a> {
    pub(crate) fn column(&self, column: usize) -> Value<'a> {
        let fields = self.fields;
        let range = fields.ranges.get(self.positions[column]);
        range.map_or(Value::Missing, |range| Value::Text(fields.text[range.clone()].into()))
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.fields.iter()
    }
}

/// The unquoted content of a record, and the range of each field in it.
#[derive(Default)]
struct Fields {
    text: String,
    ranges: Vec<Range<usize>>,
}

impl Fields {
    fn iter(&self) -> impl Iterator<Item = &str> {
        self.ranges.iter().map(|range| &self.text[range.clone()])
    }

    /// Splits a line without quotes.
    fn split_plain(&mut self, line: &str, delimiter: u8) {
        self.text.push_str(line);
        let mut start = 0;
        for end in memchr::memchr_iter(delimiter, line.as_bytes()).chain([line.len()]) {
            self.ranges.push(start..end);
            start = end + 1;
        }
    }

    /// Splits a line. If `is_open`, the line continues the last field, which is quoted. Returns
    /// whether the line ends within quotes.
    fn split(&mut self, mut line: &str, dialect: &CsvDialect, mut is_open: bool) -> bool {
        loop {
            let continued = if is_open { self.ranges.pop() } else { None };
            let start = continued.map_or(self.text.len(), |range| range.start);
            if let Some(quote) = dialect.quote
                && let Some(quoted) = if is_open { Some(line) } else { line.strip_prefix(quote) }
            {
                let rest = self.push_quoted(quoted, quote, dialect.escape);
                (line, is_open) = (rest.unwrap_or_default(), rest.is_none());
            }
            let split = line.split_once(dialect.field_delimiter);
            self.text.push_str(split.map_or(line, |(field, _)| field));
            self.ranges.push(start..self.text.len());
            let Some((_, rest)) = split else { return is_open };
            line = rest;
        }
    }

    /// Appends quoted content. Returns the text after the closing quote, if there is one.
    fn push_quoted<'l>(&mut self, line: &'l str, quote: char, escape: char) -> Option<&'l str> {
        let mut characters = line.chars();
        while let Some(character) = characters.next() {
            let is_escape = character == escape && characters.as_str().starts_with([quote, escape]);
            if is_escape {
                self.text.extend(characters.next());
            } else if character == quote {
                return Some(characters.as_str());
            } else {
                self.text.push(character);
            }
        }
        None
    }
}

struct CsvReader<'f> {
    input: Box<dyn BufRead>,
    format: &'f CsvInput,
    /// The lines of the current record.
    lines: Vec<u8>,
    fields: Fields,
}

impl<'f> CsvReader<'f> {
    fn new(input: Box<dyn BufRead>, format: &'f CsvInput) -> Self {
        Self { input, format, lines: Vec::new(), fields: Fields::default() }
    }

    /// Reads the next record into `fields`. Returns false at the end of the input.
    fn advance(&mut self) -> Result<bool> {
        let (dialect, mut is_open) = (&self.format.dialect, false);
        let delimiter = dialect.record_delimiter.as_str();
        self.fields.text.clear();
        self.fields.ranges.clear();
        loop {
            if !is_open {
                self.lines.clear();
            }
            let start = self.lines.len();
            let is_terminated = read_line(&mut self.input, delimiter.as_bytes(), &mut self.lines)?;
            let whole =
                std::str::from_utf8(&self.lines[start..]).map_err(|_| ErrorCode::InvalidTextEncoding)?;
            let mut line = if is_terminated { &whole[..whole.len() - delimiter.len()] } else { whole };
            if delimiter == "\n" {
                line = line.strip_suffix('\r').unwrap_or(line);
            }
            if !is_open && (line.is_empty() || self.format.comment.is_some_and(|mark| line.starts_with(mark)))
            {
                if is_terminated {
                    continue;
                }
                return Ok(false);
            }
            if !is_open
                && dialect.field_delimiter.is_ascii()
                && dialect.quote.is_none_or(|quote| !line.contains(quote))
            {
                self.fields.split_plain(line, dialect.field_delimiter as u8);
                return Ok(true);
            }
            is_open = self.fields.split(line, dialect, is_open);
            if !is_open {
                return Ok(true);
            }
            if !is_terminated || !self.format.allows_quoted_record_delimiter {
                let message = "A quoted field is not closed. If fields contain the record delimiter, set AllowQuotedRecordDelimiter.";
                return Err(SelectError::new(ErrorCode::CSVParsingError, message));
            }
            self.fields.text.push_str(&whole[line.len()..]);
        }
    }
}

/// Passes the records that start within `range` to `consume`.
pub(crate) fn scan(
    source: &Arc<dyn ObjectSource>,
    range: Range<u64>,
    (format, compression): (&CsvInput, Compression),
    query: &Query,
    consume: &mut Consumer<'_>,
) -> Result<()> {
    let range = align_to_lines(source, range, format.dialect.record_delimiter.as_bytes())?;
    let open = |range| open_text(source, range, compression).map(|text| CsvReader::new(text, format));
    let mut reader = open(range.clone())?;
    let mut header = Vec::new();
    if format.header != HeaderUse::None {
        // The header is the first record of the object, which may precede the range.
        let mut before = if range.start > 0 { Some(open(0..range.start)?) } else { None };
        let fields = if let Some(before) = &mut before
            && before.advance()?
        {
            &before.fields
        } else if reader.advance()? {
            &reader.fields
        } else {
            return Ok(());
        };
        if format.header == HeaderUse::Use {
            header.extend(fields.iter().map(str::to_owned));
        }
    }
    let positions = query.columns.iter().map(|path| position(path, &header)).collect::<Result<Vec<_>>>()?;
    while reader.advance()? {
        let record = CsvRecord { fields: &reader.fields, header: &header, positions: &positions };
        if consume(Record::Csv(&record))?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Returns the index of the field that `path` names, by the header or as `_1`, `_2` and so on.
fn position(path: &[Step], header: &[String]) -> Result<usize> {
    let [Step::Field(name)] = path else {
        let message = "A CSV column has no nested fields, and the table has no such alias.";
        return Err(SelectError::new(ErrorCode::InvalidTableAlias, message));
    };
    let mut matching = (0..header.len()).filter(|index| name.matches(&header[*index]));
    let number = name.text.strip_prefix('_').and_then(|digits| digits.parse::<usize>().ok());
    match (matching.next(), matching.next(), number) {
        (Some(index), None, _) => Ok(index),
        (Some(_), Some(_), _) => Err(ErrorCode::AmbiguousFieldName.into()),
        (None, _, Some(number @ 1..)) => Ok(number - 1),
        (None, _, None) if !header.is_empty() => Err(ErrorCode::MissingHeaders.into()),
        (None, ..) => Err(ErrorCode::InvalidColumnIndex.into()),
    }
}
