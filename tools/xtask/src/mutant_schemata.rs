//! Merges many mutants into one source tree, so that they need only one build.
//!
//! The body of each mutated function becomes a `match` on [`VARIABLE`], with one arm for each
//! mutant and one for the original (Untch, Offutt and Harrold, "Mutation analysis using mutant
//! schemata", 1993). A mutant may therefore change only the bodies of functions that are not
//! `const`. Functions are found by their indentation, which rustfmt guarantees.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::copies;

/// The environment variable with the name of the active mutant. Without it, none is active.
pub const VARIABLE: &str = "STRIA_MUTANT";

/// A source file that is cut at the braces of its outermost functions.
struct SplitSource {
    /// The text before each body, and after the last one.
    surroundings: Vec<String>,
    bodies: Vec<String>,
}

impl SplitSource {
    fn new(source: &str) -> Self {
        let mut split = Self { surroundings: Vec::new(), bodies: Vec::new() };
        let mut lines = source.split_inclusive('\n');
        let mut surrounding = String::new();
        let mut signature_indent = None;
        while let Some(line) = lines.next() {
            surrounding += line;
            let mut words = line.split_whitespace();
            if words.find(|word| !word.starts_with("pub") && *word != "async") == Some("fn") {
                signature_indent = line.strip_suffix(line.trim_start());
            }
            if line.ends_with("{\n")
                && let Some(indent) = signature_indent.take()
            {
                let end = format!("{indent}}}\n");
                split.bodies.push(lines.by_ref().take_while(|line| *line != end).collect());
                split.surroundings.push(std::mem::replace(&mut surrounding, end));
            } else if line.ends_with(";\n") || line.ends_with("}\n") {
                signature_indent = None;
            }
        }
        split.surroundings.push(surrounding);
        split
    }
}

/// Returns the merged text of each file that `patches` change, by its path relative to `root`.
///
/// # Errors
/// Names a patch that does not apply, or that changes more than the bodies of functions.
pub fn merge(root: &Path, patches: &[PathBuf]) -> Result<BTreeMap<PathBuf, String>, String> {
    let read = |path: &Path| fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()));
    let mut mutants_by_file = BTreeMap::<PathBuf, BTreeMap<String, String>>::new();
    for patch in patches {
        let name = copies::name(patch);
        for section in read(patch)?.split("\n--- a/").skip(1) {
            let file = section.split_whitespace().next().unwrap_or_default();
            let diff = section.split("\ndiff --git").next().unwrap_or_default();
            let mutated = apply(&root.join(file), &format!("--- a/{diff}\n"));
            let mutated = mutated.ok_or_else(|| format!("mutant {name} does not apply"))?;
            mutants_by_file.entry(file.into()).or_default().insert(name.clone(), mutated);
        }
    }
    let mut merged = BTreeMap::new();
    for (file, mutants) in mutants_by_file {
        let text = merge_file(&read(&root.join(&file))?, &mutants)?;
        merged.insert(file, text);
    }
    Ok(merged)
}

/// Returns the text of `file` with `diff` applied, and leaves the file unchanged.
fn apply(file: &Path, diff: &str) -> Option<String> {
    let mut patch = Command::new("patch");
    patch.args(["--silent", "--force", "--output=-", "--reject-file=-"]).arg(file);
    let mut patch = patch.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    patch.stdin.take()?.write_all(diff.as_bytes()).ok()?;
    let output = patch.wait_with_output().ok().filter(|output| output.status.success())?;
    String::from_utf8(output.stdout).ok()
}

/// Merges the versions of one file, which `mutants` holds by name, into `original`.
fn merge_file(original: &str, mutants: &BTreeMap<String, String>) -> Result<String, String> {
    let original = SplitSource::new(original);
    let mut arms = vec![String::new(); original.bodies.len()];
    for (name, mutated) in mutants {
        let mutated = SplitSource::new(mutated);
        if mutated.surroundings != original.surroundings {
            return Err(format!("mutant {name} changes more than the bodies of non-const functions"));
        }
        for (index, body) in mutated.bodies.iter().enumerate() {
            if *body != original.bodies[index] {
                writeln!(arms[index], "Ok({name:?}) => {{\n{body}}}").expect("writes to memory");
            }
        }
    }
    let bodies = original.bodies.into_iter().zip(arms).map(|(body, arms)| {
        if arms.is_empty() {
            return body;
        }
        format!(
            "static MUTANT: std::sync::LazyLock<std::result::Result<String, std::env::VarError>> = \
             std::sync::LazyLock::new(|| std::env::var({VARIABLE:?}));\n\
             match MUTANT.as_deref() {{\n{arms}_ => {{\n{body}}}\n}}\n"
        )
    });
    let pieces = original.surroundings.into_iter().zip(bodies.chain([String::new()]));
    Ok(pieces.map(|(surrounding, body)| surrounding + &body).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "const LIMIT: u8 = 1;\ntrait T {\n    fn a();\n    async fn b(\n    ) {\n        \
                          two();\n    }\n}\npub(crate) fn c() {\n    three();\n}\n";

    fn merged(from: &str, to: &str) -> Result<String, String> {
        merge_file(SOURCE, &BTreeMap::from([("bug".to_owned(), SOURCE.replace(from, to))]))
    }

    #[test]
    fn only_the_mutated_function_gets_a_match() {
        let text = merged("two", "zero").expect("merges");
        let (before, after) = SOURCE.split_once("        two();\n").expect("the body");
        assert!(text.starts_with(before) && text.ends_with(after), "{text}");
        assert!(text.contains("Ok(\"bug\") => {\n        zero();\n}\n_ => {\n        two();\n}"), "{text}");
    }

    #[test]
    fn a_change_outside_a_function_is_refused() {
        assert!(merged("= 1", "= 2").is_err());
    }
}
