//! Checks that the mutants still apply: each patch, and each line of `s3.txt`, whose text must
//! occur exactly once in its file.
//!
//! A change that breaks a mutant is thus reported at once, and not hours later by the nightly tier.

use std::{path::Path, process::Stdio};

use super::Source;
use crate::{conformance, copies};

/// The folders with patches.
const FOLDERS: [&str; 2] = ["tools/mutants/sim", "tools/mutants/loom"];

/// Complaints about patches that do not apply to the files below `root`.
pub fn patches(root: &Path) -> Vec<String> {
    let mut complaints = Vec::new();
    for folder in FOLDERS {
        let patches = copies::patches(&root.join(folder));
        if patches.is_empty() {
            complaints.push(format!("{folder}: no patches"));
        }
        for patch in patches {
            let mut trial = copies::patch(root, &patch, &["--dry-run"]);
            let applies = trial.stdout(Stdio::null()).stderr(Stdio::null()).status();
            if !applies.is_ok_and(|status| status.success()) {
                complaints.push(format!("{folder}/{}.patch: does not apply", copies::name(&patch)));
            }
        }
    }
    complaints
}

/// Complaints about lines of `tools/mutants/s3.txt` whose text is not exactly once in the file that
/// they name.
pub fn s3_mutants(tree: &[Source]) -> Vec<String> {
    const PAGE: &str = conformance::MUTANTS;
    let Some(page) = tree.iter().find(|file| file.path == PAGE) else {
        return vec![format!("{PAGE} is missing")];
    };
    let mutants = match conformance::mutants(&page.text) {
        Ok(mutants) => mutants,
        Err(line) => return vec![format!("{PAGE}: not understood: {line}")],
    };
    let mut complaints = Vec::new();
    for mutant in mutants {
        let file = tree.iter().find(|file| file.path == mutant.file);
        let found = file.map_or(0, |file| file.text.matches(&mutant.from).count());
        if found != 1 {
            complaints.push(format!("{PAGE}: {} matches {found} times in {}", mutant.name, mutant.file));
        }
    }
    complaints
}
