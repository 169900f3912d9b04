//! Tests of the comparison with the expected outcomes.

use super::*;

const LIST: &str =
    "# Comment.\nfail aws: A reason\nof two lines.\n    fails\n\nskip ceph: A reason.\n    skips\n";

fn result(test: &str, outcome: &str) -> TestResult {
    let json = serde_json::json!({"test": test, "outcome": outcome, "core": true, "message": "why\nmore"});
    TestResult::parse(&json.to_string()).expect("well-formed")
}

#[test]
fn only_the_expected_outcome_is_accepted() {
    let expected = Expectations::parse(LIST).unwrap();
    for (test, wanted) in [("fails", "failed"), ("skips", "skipped"), ("unlisted", "passed")] {
        for outcome in ["passed", "failed", "skipped"] {
            let mismatches = expected.mismatches(&[result(test, outcome)]);
            assert_eq!(mismatches.is_empty(), outcome == wanted, "{test} {outcome}");
        }
    }
    assert_eq!(expected.mismatches(&[result("other", "failed")]), ["unexpected failure of other: why"]);
}

#[test]
fn only_unexpected_failures_of_timed_tests_are_retried() {
    let expected = Expectations::parse(LIST).unwrap();
    let timed = |test: &str, outcome: &str| {
        let json =
            serde_json::json!({"test": test, "outcome": outcome, "core": true, "timed": true, "message": ""});
        TestResult::parse(&json.to_string()).expect("well-formed")
    };
    assert!(expected.allows_retry(&timed("other", "failed")));
    for result in [result("other", "failed"), timed("fails", "failed"), timed("other", "skipped")] {
        assert!(!expected.allows_retry(&result));
    }
}

#[test]
fn a_listed_test_that_did_not_run_is_stale() {
    let stale = Expectations::parse(LIST).unwrap().stale_entries(&[result("fails", "failed")]);
    assert_eq!(stale, ["expected.txt lists skips, which did not run"]);
}

#[test]
fn every_entry_needs_one_category_and_reason() {
    for list in [
        "    a",
        "fail aws: \n    a",
        "fail other: Why.\n    a",
        "pass aws: Why.\n    a",
        "fail aws: Why.\n\n    a",
        "fail aws: Why.\n    a\n\nskip aws: Why.\n    a",
    ] {
        assert!(Expectations::parse(list).is_err(), "{list}");
    }
}

#[test]
fn the_committed_list_is_well_formed() {
    Expectations::parse(&read(&sources().join("expected.txt")).unwrap()).unwrap();
}

#[test]
fn skips_count_against_the_published_ratio() {
    let outcomes = ["passed", "passed", "failed", "skipped"].repeat(250);
    let results: Vec<_> = outcomes.iter().map(|outcome| result("test", outcome)).collect();
    let counts = OutcomeCounts::of(results.iter());
    assert_eq!(counts.to_string(), "500 of 1000 passed (50.0 %), 250 failed, 250 skipped");
    assert!(counts.are_published_in("It passes **500 of\n  1,000**."));
    for page in ["500 of 750", "1,500 of 1,000", "500 of 10,000"] {
        assert!(!counts.are_published_in(page), "{page}");
    }
}

#[test]
fn another_repository_is_refused() {
    assert!(check_checkout(&top()).is_err());
}
