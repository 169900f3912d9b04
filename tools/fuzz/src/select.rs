//! Fuzz targets of S3 Select: its SQL, and its CSV and JSON input.
//!
//! Invariant: whatever a query returns is valid JSON, with one record on each line.

use std::{io, sync::Arc};

use stria_select::{ObjectSource, SelectRequest};

const JSON_LINES: &str = "<JSON><Type>LINES</Type></JSON>";
const RECORDS: &str = r#"{"a": 1, "b": "text", "c": [1, {"d": -2.5e3}], "t": "2020-01-02T03:04:05Z"}
{"a": 9223372036854775807, "b": "ä%", "c": null, "e": true}
{"a": "7"}"#;

struct Object(Vec<u8>);

impl ObjectSource for Object {
    fn size(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
        Ok(())
    }

    fn count_decompressed(&self, _: u64) {}
}

/// Runs `sql` on an object in the format `input`. Returns lines of JSON, unless it fails.
fn select(sql: &str, input: &str, object: &[u8]) -> Option<Vec<u8>> {
    let sql = sql.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let request = format!(
        "<SelectObjectContentRequest><Expression>{sql}</Expression><ExpressionType>SQL</ExpressionType>\
         <InputSerialization>{input}</InputSerialization>\
         <OutputSerialization><JSON/></OutputSerialization></SelectObjectContentRequest>"
    );
    let (request, mut output) = (SelectRequest::parse(request.as_bytes()).ok()?, Vec::new());
    let source: Arc<dyn ObjectSource> = Arc::new(Object(object.to_vec()));
    let mut collect = |records: &[u8]| {
        output.extend_from_slice(records);
        Ok(())
    };
    stria_select::execute(&request, &source, 1_800_000_000_000, &mut collect).ok()?;
    Some(output)
}

fn check(sql: &str, input: &str, object: &[u8]) {
    let Some(output) = select(sql, input, object) else { return };
    let lines = output.iter().filter(|byte| **byte == b'\n').count();
    for line in output.split(|byte| *byte == b'\n').take(lines) {
        let parsed = serde_json::from_slice::<serde::de::IgnoredAny>(line);
        assert!(parsed.is_ok(), "{parsed:?} in {}", String::from_utf8_lossy(line));
    }
    assert!(output.last().is_none_or(|last| *last == b'\n'), "the last record is complete");
}

/// Runs the input as a query on a few records.
pub fn select_sql(bytes: &[u8]) {
    check(&String::from_utf8_lossy(bytes), JSON_LINES, RECORDS.as_bytes());
}

/// Queries the input as CSV. The bits of its first byte choose the dialect.
pub fn select_csv(bytes: &[u8]) {
    let Some((choices, object)) = bytes.split_first() else { return };
    let options = [
        "<FileHeaderInfo>USE</FileHeaderInfo>",
        "<AllowQuotedRecordDelimiter>true</AllowQuotedRecordDelimiter>",
        "<QuoteEscapeCharacter>\\</QuoteEscapeCharacter>",
        "<FieldDelimiter>ä</FieldDelimiter>",
        "<RecordDelimiter>;;</RecordDelimiter>",
        "<Comments>#</Comments>",
    ];
    let chosen = (0..).zip(options).filter(|(bit, _)| choices & (1 << bit) != 0).map(|(_, option)| option);
    check("SELECT * FROM S3Object", &format!("<CSV>{}</CSV>", String::from_iter(chosen)), object);
}

/// Queries the input as a JSON document, and as lines of JSON.
pub fn select_json(bytes: &[u8]) {
    check("SELECT * FROM S3Object[*].c[*] s", "<JSON><Type>DOCUMENT</Type></JSON>", bytes);
    check("SELECT * FROM S3Object", JSON_LINES, bytes);
}
