//! `cargo xtask coverage`: reports the lines of the product that tests execute.
//!
//! It uses rustc's source-based coverage, in a target directory of its own. The counters live in
//! mapped files (LLVM's continuous mode), so servers that a test kills are counted too.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use serde_json::Value;

use crate::{
    run::{OPTIMIZED_DATA_CORE, cargo, command, exit, output, succeeds, target, top},
    suites,
};

/// The share of lines that plain `cargo test` must execute, in percent.
const QUICK_PERCENT_MIN: f64 = 75.0;
/// The same for the quick and slow tests of the whole workspace.
const ALL_PERCENT_MIN: f64 = 80.0;

/// Tests the named packages or the product, and prints a report. `--all` adds the slow tests and
/// the tools. `target/coverage/html` has the details.
pub fn run(arguments: &[String]) -> ExitCode {
    let packages = Vec::from_iter(arguments.iter().filter(|word| *word != "--all").cloned());
    let runs_all = packages.len() < arguments.len();
    exit(measure(&packages, runs_all).unwrap_or_else(|message| {
        eprintln!("coverage: {message}");
        false
    }))
}

fn measure(packages: &[String], runs_all: bool) -> Result<bool, String> {
    let (profdata, cov) = (llvm_tool("llvm-profdata")?, llvm_tool("llvm-cov")?);
    let folder = target().join("coverage");
    let (counters, merged, html) =
        (folder.join("counters"), folder.join("all.profdata"), folder.join("html"));
    // Processes of one program merge their counters into four files.
    let counter_files = counters.join("%c%4m.profraw").display().to_string();
    let mut test = cargo(&["test", "--tests", "--no-run", "--message-format=json"]);
    test.args(packages.iter().flat_map(|name| ["--package", name]));
    if runs_all {
        test.args(packages.is_empty().then_some("--workspace")).args(OPTIMIZED_DATA_CORE);
    }
    test.env("CARGO_TARGET_DIR", &folder).env("CARGO_INCREMENTAL", "0");
    test.env("RUSTFLAGS", "-C instrument-coverage -C llvm-args=-runtime-counter-relocation");
    test.env("LLVM_PROFILE_FILE", &counter_files).stderr(Stdio::inherit());
    let built = output(&mut test).ok_or("the tests do not build")?;
    let programs: Vec<String> = built.lines().filter_map(executable).collect();
    for old in [&counters, &html] {
        let _ = fs::remove_dir_all(old);
    }
    let report = |arguments: &[&str]| {
        let mut report = Command::new(&cov);
        report.args(arguments).arg("--instr-profile").arg(&merged);
        report.args(programs.iter().flat_map(|program| ["--object", program]));
        let ignored = format!("/registry/|/rustlib/|^/rustc/|^{}/tools/|/tests(/|\\.rs$)", top().display());
        report.arg("--ignore-filename-regex").arg(ignored);
        report
    };
    let merge_and_check = |tests: &str, percent_min: f64| {
        if !succeeds(
            Command::new(&profdata).args(["merge", "--sparse"]).arg(&counters).arg("-o").arg(&merged),
        ) {
            return Err("cannot merge the counters".to_owned());
        }
        // The report of a package includes its dependencies, which its own tests need not cover.
        if packages.is_empty() {
            let export =
                output(&mut report(&["export", "--summary-only"])).ok_or("cannot export the totals")?;
            println!("{tests} execute {:.1}% of the lines", check_total(&export, percent_min)?);
        }
        Ok(())
    };
    let environment = [("LLVM_PROFILE_FILE", counter_files.as_str())];
    let suites = built.lines().filter_map(suites::parse);
    let (tools, product): (Vec<_>, Vec<_>) =
        suites.partition(|suite| packages.is_empty() && suite.is_of_tool());
    let mut passed = suites::pass_selected(&product, &[], &environment, |tests| tests.quick);
    let mut checked = merge_and_check("the quick tests", QUICK_PERCENT_MIN);
    if runs_all {
        let has_slow_tests =
            |suite: &suites::Suite| suite.tests().is_some_and(|tests| !tests.slow.is_empty());
        let slow = Vec::from_iter(product.into_iter().filter(has_slow_tests));
        passed &= slow.is_empty() || suites::pass_selected(&slow, &[], &environment, |tests| tests.slow);
        passed &= tools.is_empty() || suites::pass(&tools, &[], &environment);
        checked = checked.and(merge_and_check("all tests", ALL_PERCENT_MIN));
    }
    let mut table = report(&["report", "--show-region-summary=false", "--show-branch-summary=false"]);
    let mut pages = report(&["show", "--format=html", &format!("--output-dir={}", html.display())]);
    let is_reported = succeeds(&mut table) && succeeds(&mut pages);
    if is_reported {
        println!("\nannotated sources: {}", html.join("index.html").display());
    }
    checked.map(|()| passed && is_reported)
}

/// Returns the total in the output of `llvm-cov export`, if it is at least `percent_min`.
fn check_total(export: &str, percent_min: f64) -> Result<f64, String> {
    let export: Value = serde_json::from_str(export).map_err(|error| format!("llvm-cov: {error}"))?;
    let percent = export["data"][0]["totals"]["lines"]["percent"].as_f64().ok_or("llvm-cov gave no total")?;
    if percent < percent_min {
        return Err(format!("the tests execute {percent:.1}% of the lines, but need {percent_min}%"));
    }
    Ok(percent)
}

/// Returns the program that a JSON message of Cargo announces.
fn executable(message: &str) -> Option<String> {
    Some(serde_json::from_str::<Value>(message).ok()?["executable"].as_str()?.to_owned())
}

/// Finds a tool of rustc's own LLVM version, because the format of the counters depends on it.
fn llvm_tool(name: &str) -> Result<PathBuf, String> {
    let rustc = |arguments| output(&mut command("rustc", arguments)).ok_or("cannot run rustc");
    let (libraries, version) = (rustc(&["--print", "target-libdir"])?, rustc(&["-vV"])?);
    let major = version.lines().find_map(|line| line.strip_prefix("LLVM version: ")?.split('.').next());
    let major = major.ok_or("rustc does not report its LLVM version")?;
    let bundled = Path::new(libraries.trim()).with_file_name("bin").join(name);
    [bundled, format!("{name}-{major}").into()]
        .into_iter()
        .find(|tool| output(Command::new(tool).arg("--version")).is_some())
        .ok_or(format!(
            "{name} is missing\nhint: run `rustup component add llvm-tools`, or install llvm-{major}"
        ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_or_missing_total_fails() {
        let export = |percent| format!(r#"{{"data":[{{"totals":{{"lines":{{"percent":{percent}}}}}}}]}}"#);
        assert_eq!(check_total(&export("80"), 80.0), Ok(80.0));
        assert!(check_total(&export("79.9"), 80.0).is_err_and(|error| error.contains("79.9%")));
        assert!(check_total(&export("null"), 80.0).is_err());
    }
}
