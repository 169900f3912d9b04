//! Expressions, functions, aggregates and syntax errors.

use crate::{CSV, CSV_WITH_HEADER, JSON, Select};

/// Checks lines of the form `expression => result`. The result is JSON or an error code.
#[track_caller]
fn assert_values(table: &str) {
    let record = r#"{"n":7,"s":"héllo","z":null,"tags":["a","b"],"t":"2020-02-29T10:00:00Z","e":""}"#;
    let mut wrong = Vec::new();
    for (expression, expected) in table.trim().lines().map(|line| line.split_once(" => ").expect("an arrow"))
    {
        let result = JSON.run(&format!("SELECT {expression} AS v FROM S3Object r"), record);
        let value = result.strip_prefix("{\"v\":").and_then(|rest| rest.strip_suffix("}\n"));
        if value.unwrap_or(result.trim_end()) != expected {
            wrong.push(format!("{} gave {result}", expression.trim()));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn arithmetic_follows_precedence_and_keeps_types() {
    assert_values(
        r#"
        1 + 2 * 3 => 7
        (1 + 2) * 3 => 9
        10 - 4 - 3 => 3
        2 * 3 + 4 * 5 => 26
        -n % 4 => -3
        2 - -n => 9
        7 / 2 => 3
        7 / 2.0 => 3.5
        0.1 + 0.2 => 0.3
        1e0 / 4 => 0.25
        '4' + 1 => 5
        z + 1 => null
        e + 1 => null
        s + 1 => CastFailed
        1 / 0 => EvaluatorInvalidArguments
        9223372036854775807 + 1 => IntegerOverflow
        s || '-' || n + 1 => "héllo-8"
        'it''s' /* comment */ => "it's"
        "#,
    );
}

#[test]
fn logic_has_three_values() {
    assert_values(
        "
        z = 1 OR true => true
        z = 1 OR false => null
        z = 1 AND false => false
        NOT z = 1 => null
        true OR false AND false => true
        NOT n < 3 AND n <> 8 AND n != 9 => true
        n BETWEEN 7 AND 8 AND n NOT BETWEEN 1 AND 6 => true
        n IN (1, 3 + 4) => true
        n IN (1, NULL) => null
        n NOT IN [1, 2] => true
        'b' IN tags => true
        tags = ['a', 'b'] => true
        z IS NULL AND z IS NOT MISSING => true
        nope IS NULL AND nope IS MISSING => true
        (z = 1) IS NOT TRUE => true
        '10' > 9 AND '10' < '9' => true
        s = 1 => false
        s < 1 => null
        1 = 1.0 AND 0.1 = 1e-1 => true
        CASE WHEN n > 9 THEN 1 WHEN n > 5 THEN 2 ELSE 3 END => 2
        CASE n WHEN 1 THEN 'a' END => null
        COALESCE(nope, z, n, 1 / 0) => 7
        NULLIF(n, 7) => null
        NULLIF(n, '8') => 7
        nope => {}
        ",
    );
}

#[test]
fn casts_convert_or_fail() {
    assert_values(
        r#"
        CAST(' 12 ' AS INT) => 12
        CAST(-2.9 AS INTEGER) => -2
        CAST('2.50' AS DECIMAL) => 2.50
        CAST(1e-1 AS NUMERIC) => 0.1
        CAST(n AS FLOAT) => 7.0
        CAST(n AS STRING) => "7"
        CAST('TRUE' AS BOOL) => true
        CAST(0 AS BOOL) => false
        CAST(true AS INT) => 1
        CAST(z AS INT) => null
        CAST(e AS INT) => CastFailed
        CAST(1e30 AS INT) => CastFailed
        CAST(n AS TIMESTAMP) => InvalidCast
        CAST('2021-02-29T' AS TIMESTAMP) => CastFailed
        "#,
    );
}

#[test]
fn string_functions_count_characters() {
    assert_values(
        r#"
        CHAR_LENGTH(s) + CHARACTER_LENGTH('') => 5
        UPPER(s) || LOWER('ÄB') => "HÉLLOäb"
        SUBSTRING(s FROM 2 FOR 2) => "él"
        SUBSTRING(s, 0, 3) => "hé"
        SUBSTRING(s, -4) => "héllo"
        SUBSTRING(s, 9) => ""
        SUBSTRING(s, 1, -1) => EvaluatorInvalidArguments
        TRIM('  a ') => "a"
        TRIM(LEADING FROM '  a ') => "a "
        TRIM(TRAILING '12' FROM '1a21') => "1a"
        TRIM(BOTH 'ho' FROM s) => "éll"
        UPPER(z) => null
        UPPER(n) => IncorrectSqlFunctionArgumentType
        s LIKE 'h_l%' AND s NOT LIKE 'H%' => true
        '5%' LIKE '5!%' ESCAPE '!' AND '55' NOT LIKE '5!%' ESCAPE '!' => true
        s LIKE '%' || 'lo' => true
        s LIKE 'a!' ESCAPE '!' => LikeInvalidInputs
        "#,
    );
}

#[test]
fn like_agrees_with_its_recursive_definition() {
    fn matches(pattern: &[u8], text: &[u8]) -> bool {
        match pattern {
            [] => text.is_empty(),
            [b'%', rest @ ..] => (0..=text.len()).any(|skipped| matches(rest, &text[skipped..])),
            [first, rest @ ..] => {
                text.first().is_some_and(|c| [b'_', *c].contains(first) && matches(rest, &text[1..]))
            }
        }
    }
    let words = |alphabet: &[char]| {
        let mut words = vec![String::new()];
        for shorter in 0..(0..5).map(|length| alphabet.len().pow(length)).sum() {
            words.extend(alphabet.iter().map(|c| format!("{}{c}", words[shorter])).collect::<Vec<_>>());
        }
        words
    };
    let texts = words(&['a', 'b']);
    let object: String = texts.iter().map(|text| format!("{text},\n")).collect();
    for pattern in words(&['a', 'b', '%', '_']) {
        let matching = texts.iter().filter(|text| matches(pattern.as_bytes(), text.as_bytes()));
        let expected: String = matching.map(|text| format!("{text}\n")).collect();
        assert_eq!(
            CSV.run(&format!("SELECT _1 FROM S3Object WHERE _1 LIKE '{pattern}'"), &object),
            expected,
            "{pattern}"
        );
    }
    // The recursive definition would never finish this.
    let sql = format!("SELECT COUNT(*) FROM S3Object WHERE _1 LIKE '{}b'", "%a".repeat(100));
    assert_eq!(CSV.run(&sql, "a".repeat(1000)), "0\n");
}

#[test]
fn timestamps_keep_their_precision_and_offset() {
    assert_values(
        r#"
        TO_TIMESTAMP('2007T') => "2007T"
        CAST('2007-04-05T12:30:15.120-02:30' AS TIMESTAMP) => "2007-04-05T12:30:15.120-02:30"
        UTCNOW() => "2023-11-14T22:13:20Z"
        `2020-02-29T11:00+01:00` = t => true
        DATE_ADD(year, 1, t) => "2021-02-28T10:00:00Z"
        DATE_ADD(month, 13, `2010T`) => "2011-02T"
        DATE_ADD(day, -1, `2017-01-01T`) => "2016-12-31"
        DATE_ADD(hour, 1, `2017T`) => "2017-01-01T01:00Z"
        DATE_ADD(year, 9000, t) => EvaluatorInvalidArguments
        DATE_ADD(day, 9223372036854775807, t) => EvaluatorInvalidArguments
        DATE_DIFF(month, `2010T`, `2011T`) => 12
        DATE_DIFF(month, `2010-01-15T`, `2010-03-14T`) => 1
        DATE_DIFF(month, `2010-03-14T`, `2010-01-15T`) => -1
        DATE_DIFF(year, `2010-06T`, `2012-05T`) => 1
        DATE_DIFF(day, `2010-01-01T23:00`, `2010-01-02T01:00`) => 0
        DATE_DIFF(minute, `2010-01-01T10:00Z`, `2010-01-01T10:00+01:00`) => -60
        EXTRACT(DAY FROM t) => 29
        EXTRACT(TIMEZONE_HOUR FROM `2017-01-02T03:04:05-07:08`) => -7
        EXTRACT(TIMEZONE_MINUTE FROM `2017-01-02T03:04:05+07:08`) => 8
        TO_STRING(`1969-07-20T20:18Z`, 'MMMM d, y h:mm a') => "July 20, 1969 8:18 PM"
        TO_STRING(`1969-07-20T00:08:01.25+08:00`, 'yy-MM-dd''T''hh:mm:ss.SSS X XX XXX') => "69-07-20T12:08:01.250 +08 +0800 +08:00"
        TO_STRING(t, 'MMM MMMMM H X xxx n') => "Feb F 10 Z +00:00 0"
        TO_STRING(t, 'q') => EvaluatorInvalidTimestampFormatPatternSymbol
        "#,
    );
}

#[test]
fn aggregates_skip_absent_values() {
    let (select, object) = (Select { output: "<CSV/>", ..JSON }, r#"{"a":1} {"a":null} {} {"a":4} {"a":-2}"#);
    let sql =
        "SELECT COUNT(*), COUNT(a), SUM(a), MIN(a), MAX(a), AVG(a * 1.5), MAX(a) - MIN(a) FROM S3Object";
    assert_eq!(select.run(sql, object), "5,3,3,-2,4,1.5,6\n");
    assert_eq!(select.run(&format!("{sql} WHERE a > 9"), object), "0,0,,,,,\n");
    assert_eq!(select.run("SELECT AVG(a) FROM S3Object WHERE a > 0 LIMIT 1", object), "2.5\n");
}

#[test]
fn limit_counts_results_and_stops_before_later_errors() {
    assert_eq!(CSV.run("SELECT * FROM S3Object WHERE _1 > 1 LIMIT 2", b"1\n2\n3\n\xff\n"), "2\n3\n");
    assert_eq!(CSV.run("SELECT * FROM S3Object LIMIT 0", "1\n"), "");
}

#[test]
fn invalid_statements_get_their_error_codes() {
    for (sql, code) in [
        ("DELETE FROM S3Object", "ParseExpectedKeyword"),
        ("SELECT a", "ParseSelectMissingFrom"),
        ("SELECT a FROM t", "InvalidDataSource"),
        ("SELECT *, a FROM S3Object", "ParseAsteriskIsNotAloneInSelectList"),
        ("SELECT t.* FROM S3Object s", "InvalidTableAlias"),
        ("SELECT a FROM S3Object ORDER BY a", "ParseUnsupportedSyntax"),
        ("SELECT a FROM S3Object s t", "ParseUnexpectedToken"),
        ("SELECT a FROM S3Object LIMIT -1", "EvaluatorNegativeLimit"),
        ("SELECT a, COUNT(*) FROM S3Object", "UnsupportedSqlStructure"),
        ("SELECT a FROM S3Object WHERE SUM(a) > 1", "UnsupportedSqlStructure"),
        ("SELECT SUM(*) FROM S3Object", "ParseUnsupportedCallWithStar"),
        ("SELECT SQRT(a) FROM S3Object", "UnsupportedFunction"),
        ("SELECT LOWER() FROM S3Object", "EvaluatorInvalidArguments"),
        ("SELECT 'a FROM S3Object", "LexerInvalidLiteral"),
        ("SELECT # FROM S3Object", "LexerInvalidChar"),
        ("SELECT b FROM S3Object", "MissingHeaders"),
        ("SELECT _0 FROM S3Object", "InvalidColumnIndex"),
    ] {
        assert_eq!(CSV_WITH_HEADER.run(sql, "a\n1\n"), code, "{sql}");
    }
    let error = CSV.try_run("SELECT _1\nFROM S3Object WHERE é = )", b"").unwrap_err();
    assert_eq!(error.message(), "Expected an expression at line 2, column 25.");
}

#[test]
fn nesting_is_limited_but_chains_are_not() {
    let run = |condition: String| CSV.run(&format!("SELECT * FROM S3Object WHERE {condition}"), "1\n");
    assert_eq!(run("(".repeat(100_000)), "UnsupportedSqlStructure");
    assert_eq!(run("NOT ".repeat(50_000)), "UnsupportedSqlStructure");
    assert_eq!(run(format!("_1{}", " IS NULL".repeat(10_000))), "UnsupportedSqlStructure");
    assert_eq!(run(format!("{}_1 = 0{} + 1", "_1 = 2 OR ".repeat(5_000), " + 0".repeat(5_000))), "1\n");
    assert_eq!(run(" ".repeat(256 << 10)), "ExpressionTooLong");
}

#[test]
fn truncated_or_punctured_statements_never_panic() {
    let sql = "SELECT CASE WHEN s.a[0]['é'] NOT BETWEEN 1.5e+1 AND .2 THEN TRIM(LEADING 'x' FROM \"b\") END AS c, \
               DATE_ADD(day, -1, `2010-01-01T00:00:00.5+01:00`) FROM S3Object[*].a.* s WHERE b IN (1) LIMIT 1";
    for (at, character) in sql.char_indices() {
        JSON.run(&sql[..at], r#"{"a":{"b":{"b":1}}}"#);
        JSON.run(&[&sql[..at], &sql[at + character.len_utf8()..]].concat(), r#"{"a":{"b":{"b":1}}}"#);
    }
}
