//! Tests of whole queries on objects in memory.

mod csv;
mod json;
mod parquet_files;
mod protocol;
mod sql;

use std::{io, sync::Arc};

use stria_select::{ObjectSource, SelectError, SelectRequest, execute};

/// The value of UTCNOW() in all tests: 2023-11-14T22:13:20Z.
const NOW_MS: u64 = 1_700_000_000_000;

struct MemoryObject(Vec<u8>);

impl ObjectSource for MemoryObject {
    fn size(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        assert!(!buffer.is_empty());
        buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
        Ok(())
    }

    fn count_decompressed(&self, _: u64) {}
}

/// The XML elements of a request other than its expression.
#[derive(Clone, Copy)]
struct Select<'a> {
    input: &'a str,
    output: &'a str,
    more: &'a str,
}

const CSV: Select<'_> = Select { input: "<CSV/>", output: "<CSV/>", more: "" };
const CSV_WITH_HEADER: Select<'_> =
    Select { input: "<CSV><FileHeaderInfo>USE</FileHeaderInfo></CSV>", ..CSV };
const JSON: Select<'_> = Select { input: "<JSON><Type>DOCUMENT</Type></JSON>", output: "<JSON/>", more: "" };

impl Select<'_> {
    fn xml(self, sql: &str) -> String {
        let (Self { input, output, more }, sql) = (self, sql.replace('&', "&amp;").replace('<', "&lt;"));
        format!(
            "<SelectObjectContentRequest><Expression>{sql}</Expression><ExpressionType>SQL</ExpressionType>\
             <InputSerialization>{input}</InputSerialization><OutputSerialization>{output}</OutputSerialization>\
             {more}</SelectObjectContentRequest>"
        )
    }

    fn try_run(self, sql: &str, object: &[u8]) -> Result<String, SelectError> {
        let request = SelectRequest::parse(self.xml(sql).as_bytes())?;
        let (source, mut out): (Arc<dyn ObjectSource>, _) =
            (Arc::new(MemoryObject(object.to_vec())), Vec::new());
        execute(&request, &source, NOW_MS, &mut |batch| io::Write::write_all(&mut out, batch))?;
        Ok(String::from_utf8(out).expect("results are UTF-8"))
    }

    /// Returns the result, or the name of the error code.
    fn run(self, sql: &str, object: impl AsRef<[u8]>) -> String {
        self.try_run(sql, object.as_ref()).unwrap_or_else(|error| error.code().name().to_owned())
    }

    /// Splits the object into two scan ranges at every offset, and checks that together they
    /// return each record once.
    #[track_caller]
    fn assert_splits_anywhere(self, sql: &str, object: &[u8], expected: &str) {
        for last in 0..=object.len() {
            let ranges =
                [format!("<Start>0</Start><End>{last}</End>"), format!("<Start>{}</Start>", last + 1)];
            let run =
                |range| Select { more: &format!("<ScanRange>{range}</ScanRange>"), ..self }.run(sql, object);
            assert_eq!(ranges.map(run).concat(), expected, "split after byte {last}");
        }
    }
}
