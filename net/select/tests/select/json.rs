//! JSON input and output, and paths.

use crate::{JSON, Select};

const ALL: &str = "SELECT * FROM S3Object";

#[test]
fn records_keep_their_key_order_and_digits() {
    let record = r#"{"z":1.10,"a":[true,null,{"é":"\"\\\n\u0001"}],"big":12345678901234567890123,"f":1e300}"#;
    assert_eq!(
        JSON.run(ALL, format!(" {record}\n[ 1 , 2 ]3 \"\\ud83e\\udd80\"")),
        format!("{record}\n{{\"_1\":[1,2]}}\n{{\"_1\":3}}\n{{\"_1\":\"🦀\"}}\n")
    );
    assert_eq!(
        Select { output: "<CSV/>", ..JSON }.run(ALL, r#"{"a":null,"b":[1,2],"c":"x"}"#),
        ",\"[1,2]\",x\n"
    );
}

#[test]
fn paths_select_nested_values() {
    let object = r#"{"p":[{"Name":"a","k":1,"K":2}],"odd key":5}"#;
    assert_eq!(
        JSON.run(
            "SELECT s.p[0].name, p[0].\"K\", s['odd key'], s.p[1], s.p[0]['k'] + 1 FROM S3Object s",
            object
        ),
        "{\"name\":\"a\",\"K\":2,\"odd key\":5,\"_5\":2}\n"
    );
    assert_eq!(JSON.run("SELECT _1.p[0].name FROM S3Object[*]", object), "{\"name\":\"a\"}\n");
    assert_eq!(JSON.run("SELECT s.p[0].k FROM S3Object s", object), "AmbiguousFieldName");
}

#[test]
fn a_from_path_without_a_match_yields_one_missing_record() {
    let object = r#"{"skip":"]}\"","items":[{"id":1},{"x":[{}]},{"id":2}]} {"items":[]} 7"#;
    let sql = "SELECT id FROM S3Object[*].items[*].id";
    assert_eq!(JSON.run(sql, object), "{\"id\":1}\n{}\n{\"id\":2}\n{}\n{}\n");
    assert_eq!(JSON.run(&format!("{sql} WHERE id IS NOT MISSING LIMIT 1"), object), "{\"id\":1}\n");
    assert_eq!(JSON.run("SELECT * FROM S3Object[*].items[2].* LIMIT 1", object), "{\"_1\":2}\n");
    assert_eq!(JSON.run("SELECT SUM(n) FROM S3Object[*][*] n", "[1,2] [3]"), "{\"_1\":6}\n");
}

#[test]
fn a_document_may_be_larger_than_a_record() {
    let object = format!("{{\"Records\":[{}{{\"n\":1}}]}}", "{\"n\":1, \"s\":\"\\\"}\"},".repeat(100_000));
    assert_eq!(JSON.run("SELECT SUM(r.n) FROM S3Object[*].Records[*] r", &object), "{\"_1\":100001}\n");
    assert_eq!(JSON.run(ALL, &object), "OverMaxRecordSize");
}

#[test]
fn malformed_json_is_an_error() {
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    for object in
        ["{", "{\"a\":}", "{\"a\":1,}", "[1 2]", "[1}", "}", "nul", "\"a\\é\"", "{1:2}", "1,2", &deep]
    {
        assert_eq!(JSON.run(ALL, object), "JSONParsingError", "{object:.20}");
    }
    for object in ["{\"a\":[1", "{\"a\" [1]}", "{\"a\":[1,]}", "{\"a\":[1 2]}"] {
        assert_eq!(JSON.run("SELECT * FROM S3Object[*].a[*]", object), "JSONParsingError", "{object}");
    }
}

#[test]
fn only_json_lines_can_be_split() {
    let (lines, object) =
        (Select { input: "<JSON><Type>LINES</Type></JSON>", ..JSON }, "{\"a\":1}\n{\"a\":22}\n{}\n");
    lines.assert_splits_anywhere(ALL, object.as_bytes(), object);
    let more = "<ScanRange><Start>1</Start></ScanRange>";
    assert_eq!(Select { more, ..JSON }.run(ALL, object), "UnsupportedScanRangeInput");
}
