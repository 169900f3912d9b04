//! Reports the outcomes of all cases as text (failures and a table by area), JUnit XML and JSON.
//!
//! Invariant: every case is counted in exactly one column of the table.

use std::{collections::BTreeMap, fmt::Write as _, time::Duration};

use crate::{run::Outcome, script::Case};

/// For each area, how many cases passed, failed and were skipped.
type Areas<'a> = BTreeMap<&'a str, [usize; 3]>;

fn areas<'a>(cases: &'a [Case], outcomes: &[Outcome]) -> Areas<'a> {
    let mut areas = Areas::new();
    for (case, outcome) in cases.iter().zip(outcomes) {
        let column = match outcome {
            Outcome::Passed => 0,
            Outcome::Failed(_) => 1,
            Outcome::Skipped => 2,
        };
        areas.entry(case.area()).or_default()[column] += 1;
    }
    areas
}

/// Formats the failures and the table by area as human-readable text.
pub fn table(cases: &[Case], outcomes: &[Outcome], took: Duration) -> String {
    let mut out = String::new();
    for (case, outcome) in cases.iter().zip(outcomes) {
        if let Outcome::Failed(why) = outcome {
            let _ = writeln!(out, "FAILED {}: {}\n    {why}\n", case.id, case.rule);
        }
    }
    let _ = writeln!(out, "| area | passed | failed | skipped |\n|---|---|---|---|");
    let mut all = [0; 3];
    for (area, counts) in areas(cases, outcomes) {
        let _ = writeln!(out, "| {area} | {} | {} | {} |", counts[0], counts[1], counts[2]);
        (0..3).for_each(|at| all[at] += counts[at]);
    }
    let _ = writeln!(out, "| **all** | {} | {} | {} |", all[0], all[1], all[2]);
    let _ = writeln!(out, "\n{} cases in {:.1} s", cases.len(), took.as_secs_f64());
    out
}

fn escape(text: &str) -> String {
    let named = [("&", "&amp;"), ("<", "&lt;"), (">", "&gt;"), ("\"", "&quot;")];
    let text: String = text.chars().filter(|one| !one.is_control() || *one == '\n').collect();
    named.iter().fold(text, |text, (from, to)| text.replace(from, to))
}

/// Formats the outcomes as JUnit XML.
pub fn junit(cases: &[Case], outcomes: &[Outcome]) -> String {
    let failed = outcomes.iter().filter(|outcome| matches!(outcome, Outcome::Failed(_))).count();
    let mut out =
        format!("<testsuite name=\"conformance\" tests=\"{}\" failures=\"{failed}\">\n", cases.len());
    for (case, outcome) in cases.iter().zip(outcomes) {
        let inner = match outcome {
            Outcome::Passed => String::new(),
            Outcome::Skipped => "<skipped/>".into(),
            Outcome::Failed(why) => format!("<failure>{}</failure>", escape(why)),
        };
        let _ =
            writeln!(out, "<testcase classname=\"{}\" name=\"{}\">{inner}</testcase>", case.area(), case.id);
    }
    out.push_str("</testsuite>\n");
    out
}

fn json_text(text: &str) -> String {
    let mut out = String::from("\"");
    for one in text.chars() {
        match one {
            '"' | '\\' => out.extend(['\\', one]),
            one if one.is_control() => {
                let _ = write!(out, "\\u{:04x}", one as u32);
            }
            one => out.push(one),
        }
    }
    out.push('"');
    out
}

/// Formats the outcomes as a JSON array of `{id, rule, verdict, why}`.
pub fn json(cases: &[Case], outcomes: &[Outcome]) -> String {
    let row = |(case, outcome): (&Case, &Outcome)| {
        let (name, why) = match outcome {
            Outcome::Passed => ("passed", ""),
            Outcome::Skipped => ("skipped", ""),
            Outcome::Failed(why) => ("failed", why.as_str()),
        };
        let (id, rule, why) = (json_text(&case.id), json_text(&case.rule), json_text(why));
        format!("{{\"id\":{id},\"rule\":{rule},\"verdict\":\"{name}\",\"why\":{why}}}")
    };
    let rows: Vec<String> = cases.iter().zip(outcomes).map(row).collect();
    format!("[\n{}\n]\n", rows.join(",\n"))
}
