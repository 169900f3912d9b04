//! Encodes result records as CSV or JSON, and passes them on in batches of whole records.

use std::io;

use stria_s3::ErrorCode;

use crate::{
    error::Result,
    input::RECORD_BYTES_MAX,
    request::{CsvDialect, OutputFormat},
    value::{Value, write_json_string},
};

/// A batch is passed on once it has this many bytes.
const BATCH_BYTES: usize = 48 << 10;

/// Largest batch, in bytes.
pub(crate) const BATCH_BYTES_MAX: usize = BATCH_BYTES + RECORD_BYTES_MAX + 16;

/// Receives batches of records.
pub type RecordSink<'s> = dyn FnMut(&[u8]) -> io::Result<()> + 's;

pub(crate) struct RecordWriter<'w, 's> {
    format: &'w OutputFormat,
    sink: &'w mut RecordSink<'s>,
    batch: String,
    record_start: usize,
    /// Number of fields written for the current record.
    fields: usize,
}

impl<'w, 's> RecordWriter<'w, 's> {
    pub(crate) fn new(format: &'w OutputFormat, sink: &'w mut RecordSink<'s>) -> Self {
        Self { format, sink, batch: String::new(), record_start: 0, fields: 0 }
    }

    /// Appends a field to the current record. Without a name, it is named after its position.
    pub(crate) fn field(&mut self, name: Option<&str>, value: &Value<'_>) -> Result<()> {
        let out = &mut self.batch;
        match self.format {
            OutputFormat::Csv { dialect, quotes_always } => {
                if self.fields > 0 {
                    out.push(dialect.field_delimiter);
                }
                match value {
                    Value::Text(text) => write_csv_field(text, dialect, *quotes_always, out),
                    other => write_csv_field(&other.to_string(), dialect, *quotes_always, out),
                }
            }
            OutputFormat::Json { .. } if matches!(value, Value::Missing) => return Ok(()),
            OutputFormat::Json { .. } => {
                out.push(if self.fields > 0 { ',' } else { '{' });
                let written = match name {
                    Some(name) => write_json_string(name, out),
                    None => write_json_string(&format!("_{}", self.fields + 1), out),
                };
                out.push(':');
                written.and_then(|()| value.write_json(out)).expect("writing to a string cannot fail");
            }
        }
        self.fields += 1;
        match out.len() - self.record_start > RECORD_BYTES_MAX {
            true => Err(ErrorCode::OverMaxRecordSize.into()),
            false => Ok(()),
        }
    }

    pub(crate) fn end_record(&mut self) -> Result<()> {
        match self.format {
            OutputFormat::Csv { dialect, .. } => self.batch.push_str(&dialect.record_delimiter),
            OutputFormat::Json { record_delimiter } => {
                self.batch.push_str(if self.fields > 0 { "}" } else { "{}" });
                self.batch.push_str(record_delimiter);
            }
        }
        if self.batch.len() >= BATCH_BYTES {
            self.flush()?;
        }
        (self.record_start, self.fields) = (self.batch.len(), 0);
        Ok(())
    }

    pub(crate) fn flush(&mut self) -> Result<()> {
        if !self.batch.is_empty() {
            (self.sink)(self.batch.as_bytes())?;
            self.batch.clear();
        }
        Ok(())
    }
}

fn write_csv_field(text: &str, dialect: &CsvDialect, quotes_always: bool, out: &mut String) {
    let needs_quotes = |quote: &char| {
        let delimiter = dialect.record_delimiter.chars().next().unwrap_or('\n');
        quotes_always || text.contains([dialect.field_delimiter, *quote, delimiter, '\n', '\r'])
    };
    let Some(quote) = dialect.quote.filter(needs_quotes) else { return out.push_str(text) };
    out.push(quote);
    for character in text.chars() {
        if character == quote || character == dialect.escape {
            out.push(dialect.escape);
        }
        out.push(character);
    }
    out.push(quote);
}
