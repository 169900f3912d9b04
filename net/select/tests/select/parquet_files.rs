//! Writing and reading Parquet. The client tests cover files from other writers.

use stria_select::{Cell, ColumnType, ParquetWriter};

use crate::{JSON, Select};

const PARQUET: Select<'_> = Select { input: "<Parquet/>", ..JSON };

fn writer() -> ParquetWriter {
    let columns = [
        ("key", ColumnType::Text),
        ("size", ColumnType::Integer),
        ("latest", ColumnType::Boolean),
        ("modified", ColumnType::TimestampMillis),
    ];
    ParquetWriter::new(&columns).expect("a schema")
}

fn table() -> Vec<u8> {
    let mut writer = writer();
    writer.push(vec![Cell::Text("é".into()), Cell::Integer(-5), Cell::Boolean(true), Cell::Integer(1_500)]);
    writer.push(vec![Cell::Null, Cell::Integer(7), Cell::Null, Cell::Null]);
    writer.finish().expect("a file")
}

#[test]
fn written_rows_are_read_back() {
    assert_eq!(
        PARQUET.run("SELECT * FROM S3Object", table()),
        "{\"key\":\"é\",\"size\":-5,\"latest\":true,\"modified\":\"1970-01-01T00:00:01.500Z\"}\n\
         {\"key\":null,\"size\":7,\"latest\":null,\"modified\":null}\n"
    );
    assert_eq!(PARQUET.run("SELECT s.SIZE, nope FROM S3Object s WHERE latest", table()), "{\"SIZE\":-5}\n");
    assert_eq!(PARQUET.run("SELECT COUNT(*) FROM S3Object", table()), "{\"_1\":2}\n");
    assert_eq!(PARQUET.run("SELECT COUNT(*) FROM S3Object", writer().finish().unwrap()), "{\"_1\":0}\n");
}

#[test]
fn a_row_group_belongs_to_one_scan_range() {
    PARQUET.assert_splits_anywhere("SELECT size FROM S3Object", &table(), "{\"size\":-5}\n{\"size\":7}\n");
}

#[test]
fn other_files_are_rejected() {
    for object in [&b""[..], b"a,b\n1,2\n3,4\n", b"PAR1\xff\xff\xff\x7fPAR1"] {
        assert_eq!(PARQUET.run("SELECT * FROM S3Object", object), "ParquetParsingError");
    }
}
