//! CSV input and output, compression and scan ranges.

use std::io::Read;

use crate::{CSV, CSV_WITH_HEADER, Select};

const ALL: &str = "SELECT * FROM S3Object";

fn as_json(options: &str, object: &str) -> String {
    Select { input: &format!("<CSV>{options}</CSV>"), output: "<JSON/>", more: "" }.run(ALL, object)
}

#[test]
fn columns_are_found_by_name_or_position() {
    let object = "\u{feff}Id,full name,x,X\n1,Ann,a,b\n2\n";
    let select = Select { output: "<JSON/>", ..CSV_WITH_HEADER };
    assert_eq!(
        select.run(r#"SELECT s.id, "full name" AS n, s._3, "X", id + 1 FROM S3Object AS s"#, object),
        "{\"id\":\"1\",\"n\":\"Ann\",\"_3\":\"a\",\"X\":\"b\",\"_5\":2}\n{\"id\":\"2\",\"_5\":3}\n"
    );
    assert_eq!(select.run("SELECT x FROM S3Object", object), "AmbiguousFieldName");
    assert_eq!(select.run(r#"SELECT "id" FROM S3Object"#, object), "MissingHeaders");
    assert_eq!(CSV.run("SELECT id FROM S3Object", object), "InvalidColumnIndex");
    assert_eq!(as_json("<FileHeaderInfo>IGNORE</FileHeaderInfo>", "a\nb"), "{\"_1\":\"b\"}\n");
    assert_eq!(select.run("SELECT COUNT(*) FROM S3Object", ""), "{\"_1\":0}\n");
}

#[test]
fn dialects_are_configurable() {
    assert_eq!(
        as_json("", "#no\r\n\r\n\"a,\"\"b\",c\"d,\r\n"),
        "{\"_1\":\"a,\\\"b\",\"_2\":\"c\\\"d\",\"_3\":\"\"}\n"
    );
    let options = "<FieldDelimiter>¦</FieldDelimiter><RecordDelimiter>;;</RecordDelimiter><Comments>!</Comments>\
                   <QuoteCharacter>'</QuoteCharacter><QuoteEscapeCharacter>\\</QuoteEscapeCharacter>";
    assert_eq!(as_json(options, "!no;;#a;b¦'c\\'¦';;"), "{\"_1\":\"#a;b\",\"_2\":\"c'¦\"}\n");
    assert_eq!(as_json("<QuoteCharacter/>", "\"a,b"), "{\"_1\":\"\\\"a\",\"_2\":\"b\"}\n");
}

#[test]
fn quoted_record_delimiters_need_their_option() {
    let allow = "<AllowQuotedRecordDelimiter>TRUE</AllowQuotedRecordDelimiter>";
    assert_eq!(
        as_json(allow, "a,\"b\r\n\n#c\",d\n"),
        "{\"_1\":\"a\",\"_2\":\"b\\r\\n\\n#c\",\"_3\":\"d\"}\n"
    );
    assert_eq!(as_json(allow, "a,\"b\n"), "CSVParsingError");
    assert_eq!(as_json("", "a,\"b\nc\"\n"), "CSVParsingError");
}

#[test]
fn output_is_quoted_as_needed_or_always() {
    let object = "a,\"b,c\",\"d\"\"\",\n";
    assert_eq!(CSV.run(ALL, object), object);
    let output = "<CSV><QuoteFields>ALWAYS</QuoteFields><FieldDelimiter>\t</FieldDelimiter>\
                  <RecordDelimiter>\r\n</RecordDelimiter><QuoteEscapeCharacter>\\</QuoteEscapeCharacter></CSV>";
    assert_eq!(Select { output, ..CSV }.run(ALL, object), "\"a\"\t\"b,c\"\t\"d\\\"\"\t\"\"\r\n");
}

#[test]
fn records_are_limited_to_one_mebibyte() {
    let largest = "x".repeat(1 << 20) + "\n";
    assert!(CSV.run(ALL, &largest) == largest);
    assert_eq!(CSV.run(ALL, format!("x{largest}")), "OverMaxRecordSize");
    assert_eq!(CSV.run("SELECT _1, _1 FROM S3Object", &largest), "OverMaxRecordSize");
    assert_eq!(CSV.run(ALL, b"a\xff\n"), "InvalidTextEncoding");
}

#[test]
fn concatenated_compressed_streams_are_read_and_truncated_ones_fail() {
    let text = "a,b\n".repeat(50_000);
    let encoders: [(&str, Box<dyn Read>); 2] = [
        ("GZIP", Box::new(flate2::read::GzEncoder::new(text.as_bytes(), flate2::Compression::fast()))),
        ("BZIP2", Box::new(bzip2::read::BzEncoder::new(text.as_bytes(), bzip2::Compression::fast()))),
    ];
    for (name, mut encoder) in encoders {
        let mut stream = Vec::new();
        encoder.read_to_end(&mut stream).unwrap();
        let input = &format!("<CompressionType>{name}</CompressionType><CSV/>");
        let count = |object: &[u8]| Select { input, ..CSV }.run("SELECT COUNT(*) FROM S3Object", object);
        assert_eq!(count(&stream.repeat(2)), "100000\n");
        assert_eq!(count(&stream[..stream.len() - 3]), "TruncatedInput");
        assert_eq!(count(text.as_bytes()), "TruncatedInput");
    }
}

#[test]
fn adjacent_scan_ranges_return_each_record_once() {
    CSV.assert_splits_anywhere(ALL, b"a,b\nc\n\nlong,record\nd", "a,b\nc\nlong,record\nd\n");
    let object = "\u{feff}#note\nk,v\n1,a\n22,b\n".as_bytes();
    CSV_WITH_HEADER.assert_splits_anywhere("SELECT v FROM S3Object", object, "a\nb\n");
    let input = "<CSV><RecordDelimiter>\r\n</RecordDelimiter></CSV>";
    Select { input, ..CSV }.assert_splits_anywhere(ALL, b"a\r\nb\r\ncc\r\n", "a\nb\ncc\n");
}

#[test]
fn a_scan_range_selects_records_by_their_first_byte() {
    let run = |range: &str| {
        Select { more: &format!("<ScanRange>{range}</ScanRange>"), ..CSV }.run(ALL, "aa\nbb\ncc\n")
    };
    assert_eq!(run("<Start>1</Start><End>3</End>"), "bb\n");
    assert_eq!(run("<Start>1</Start><End>2</End>"), "");
    assert_eq!(run("<End>4</End>"), "cc\n");
    assert_eq!(run("<Start>2</Start><End>1</End>"), "InvalidRequestParameter");
    assert_eq!(run(""), "InvalidRequestParameter");
}
