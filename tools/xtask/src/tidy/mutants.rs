//! Checks that the patch of each mutant still applies.
//!
//! A change that breaks a mutant is thus reported at once, and not hours later by the nightly tier.

use std::{path::Path, process::Stdio};

use crate::{copies, mutant_schemata};

const SIMULATOR_FOLDER: &str = "tools/mutants/sim";
/// The folders with patches.
const FOLDERS: [&str; 2] = [SIMULATOR_FOLDER, "tools/mutants/loom"];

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
    if complaints.is_empty() {
        complaints.extend(mutant_schemata::merge(root, &copies::patches(&root.join(SIMULATOR_FOLDER))).err());
    }
    complaints
}
