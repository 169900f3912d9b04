//! `cargo xtask conformance`: tests a server against the documented rules of S3.
//! `cargo xtask mutate-s3`: breaks one of these rules at a time in the server, which the same test
//! suite has to notice.
//!
//! Invariant: `conformance` passes only when the suite passes, with the server that was given or
//! with one just built from this checkout; a mutant, that is, a server with a broken rule, counts
//! as caught only when it was built and the suite failed.

use std::{
    fs,
    path::Path,
    process::{Command, ExitCode, Stdio},
};

use crate::{
    copies,
    run::{Profile, Programs, cargo, exit, succeeds, target, top},
};

/// The file with the rules to break, one on each line.
pub const MUTANTS: &str = "tools/mutants/s3.txt";

/// Builds the suite, and the server when no endpoint or program is named, and runs it.
pub fn run(arguments: &[String]) -> ExitCode {
    exit(Programs::build(Profile::Dev).is_some_and(|programs| {
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        succeeds(&mut start(programs, &arguments))
    }))
}

/// The command that runs the suite of a build, with the server of that build unless the arguments
/// name another.
pub fn start(programs: Programs, arguments: &[&str]) -> Command {
    let mut suite = Command::new(programs.path("stria-conformance"));
    suite.args(arguments);
    if !arguments.iter().any(|word| ["--binary", "--endpoint", "--list"].contains(word)) {
        suite.arg("--binary").arg(programs.path("stria"));
    }
    suite
}

/// A rule to break: `name ;; file ;; from ;; to ;; areas`.
pub struct Mutant {
    /// Name of the mutant.
    pub name: String,
    /// The file to change, as a path from the top folder of the checkout.
    pub file: String,
    /// The text in the file that implements the rule; it must be there exactly once.
    pub from: String,
    /// The text that replaces it and breaks the rule.
    pub to: String,
    /// Areas of the suite that have to fail, separated by commas.
    pub areas: String,
}

/// Parses the text of the file [`MUTANTS`].
///
/// # Errors
/// A line that is not understood.
pub fn mutants(text: &str) -> Result<Vec<Mutant>, String> {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let read = |line: &str| {
        let columns: Vec<&str> = line.split(" ;; ").collect();
        let [name, file, from, to, areas] = columns[..] else { return Err(line.to_owned()) };
        let [name, file, from, to, areas] = [name, file, from, to, areas].map(str::to_owned);
        Ok(Mutant { name, file, from, to, areas })
    };
    lines.map(read).collect()
}

/// The mutants of this checkout; none when a line of the file is not understood, which
/// `cargo xtask tidy` reports.
pub fn all() -> Vec<Mutant> {
    let text = fs::read_to_string(top().join(MUTANTS)).unwrap_or_default();
    mutants(&text).unwrap_or_default()
}

/// Tries the mutants whose names are given, or all.
pub fn mutate(only: &[String]) -> ExitCode {
    let mut mutants = all();
    mutants.retain(|mutant| only.is_empty() || only.contains(&mutant.name));
    println!("| mutant | file | areas | verdict |\n|---|---|---|---|");
    let mut caught = 0;
    let is_complete = break_each(&mutants, &mut |mutant, verdict| {
        caught += usize::from(is_caught(verdict));
        println!("| {} | {} | {} | {verdict} |", mutant.name, mutant.file, mutant.areas);
        true
    });
    println!("\n{} mutants, {} not caught", mutants.len(), mutants.len() - caught);
    exit(is_complete && caught == mutants.len() && caught > 0)
}

/// Whether a verdict says that the suite has noticed the broken rule.
pub fn is_caught(verdict: &str) -> bool {
    verdict.starts_with("caught")
}

/// Applies each mutant to a copy of the checkout and passes its verdict to `report`, which returns
/// whether to continue. Returns false if the suite fails without any mutant.
pub fn break_each(mutants: &[Mutant], report: &mut dyn FnMut(&Mutant, &str) -> bool) -> bool {
    let copy = copies::folder("mutants");
    let Some(programs) = Programs::build(Profile::Dev) else { return false };
    let suite = programs.path("stria-conformance");
    if copies::refresh(&copy).is_none() || !is_sound(&copy, &suite) {
        return false;
    }
    for mutant in mutants {
        if !report(mutant, &test_mutant(&copy, &suite, mutant)) {
            break;
        }
    }
    true
}

fn quiet(command: &mut Command) -> bool {
    succeeds(command.stdout(Stdio::null()).stderr(Stdio::null()))
}

/// Builds the server from the copy of the checkout in `base`.
fn builds(base: &Path) -> bool {
    let mut build = cargo(&["build", "--package", "stria"]);
    quiet(build.current_dir(base).env("CARGO_TARGET_DIR", target().join("mutants")))
}

/// The cases of the suite that fail with the server that was built last. `None` when the suite did
/// not run to its end.
fn failures(suite: &str, filter: &[&str]) -> Option<Vec<String>> {
    let mut asked = Command::new(suite);
    asked.arg("--binary").arg(target().join("mutants/debug/stria")).args(filter).stderr(Stdio::null());
    let printed = asked.output().ok()?;
    let text = String::from_utf8_lossy(&printed.stdout);
    let named = text.lines().filter_map(|line| line.strip_prefix("FAILED ")?.split_once(':'));
    let failed: Vec<String> = named.map(|(id, _)| id.to_owned()).collect();
    (printed.status.success() == failed.is_empty()).then_some(failed)
}

/// Whether the suite passes with the unchanged server. If it does not, it would catch every mutant
/// and prove nothing.
fn is_sound(base: &Path, suite: &str) -> bool {
    let sound = builds(base) && failures(suite, &[]).is_some_and(|failed| failed.is_empty());
    if !sound {
        eprintln!("the unchanged server fails the suite or does not build");
    }
    sound
}

/// Runs the suite with the server that was built last, which has a broken rule of these areas, and
/// returns the verdict as text.
fn verdict(suite: &str, areas: &str) -> String {
    let report = |word: &str, failed: &[String]| match failed {
        [one] => format!("{word} by {one}"),
        [first, more @ ..] => format!("{word} by {first} and {} more", more.len()),
        [] => "SURVIVED".to_owned(),
    };
    match failures(suite, &["--filter", areas]) {
        None => "no verdict of the suite".to_owned(),
        Some(failed) if !failed.is_empty() => report("caught", &failed),
        Some(_) => match failures(suite, &[]) {
            None => "no verdict of the suite".to_owned(),
            Some(failed) => report("caught elsewhere", &failed),
        },
    }
}

fn test_mutant(base: &Path, suite: &str, mutant: &Mutant) -> String {
    let path = base.join(&mutant.file);
    let Ok(text) = fs::read_to_string(&path) else { return "no such file".into() };
    if text.matches(&mutant.from).count() != 1 {
        return format!("applies {} times", text.matches(&mutant.from).count());
    }
    if fs::write(&path, text.replace(&mutant.from, &mutant.to)).is_err() {
        return "cannot be written".into();
    }
    let verdict = if builds(base) { verdict(suite, &mutant.areas) } else { "does not build".to_owned() };
    if fs::write(&path, text).is_err() { "cannot be put back".into() } else { verdict }
}
