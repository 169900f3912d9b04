//! `cargo xtask loom`: checks the cross-core queues in every interleaving, and shows that a wrong
//! memory ordering would be noticed.
//!
//! It succeeds only if every model in tools/loom holds and every patch in tools/mutants/loom makes
//! one fail.

use std::{
    collections::BTreeMap,
    path::Path,
    process::{Command, ExitCode, Stdio},
};

use crate::{
    copies,
    run::{cargo, exit, succeeds, target, top},
};

/// Checks the models, and then all mutants or the named ones.
pub fn run(only: &[String]) -> ExitCode {
    exit(hold() && catches_mutants(only) == Some(true))
}

/// Whether every model holds.
pub fn hold() -> bool {
    let held = models(&top()).is_ok_and(|failed| failed.is_none());
    if !held {
        eprintln!("loom: a model fails, see above");
    }
    held
}

fn catches_mutants(only: &[String]) -> Option<bool> {
    let copy = copies::folder("loom");
    copies::refresh(&copy, &BTreeMap::new())?;
    let mut patches = copies::patches(&top().join("tools/mutants/loom"));
    patches.retain(|patch| only.is_empty() || only.contains(&copies::name(patch)));
    let mut all_seen = !patches.is_empty();
    for patch in patches {
        let name = copies::name(&patch);
        let is_applied = succeeds(&mut copies::patch(&copy, &patch, &[]));
        let seen = if is_applied { models(&copy) } else { Err("it does not apply") };
        match &seen {
            Ok(Some(model)) => println!("mutant {name}: caught by '{model}'"),
            Ok(None) => println!("mutant {name}: SURVIVED"),
            Err(why) => println!("mutant {name}: {why}"),
        }
        all_seen &= matches!(seen, Ok(Some(_)));
        copies::refresh(&copy, &BTreeMap::new())?;
    }
    Some(all_seen)
}

/// Builds and runs the models of the checkout in `root`. Returns the name of the model that fails,
/// if one does.
fn models(root: &Path) -> Result<Option<String>, &'static str> {
    let target = target();
    let mut build = cargo(&["build", "--quiet", "--locked", "--manifest-path"]);
    build.arg(root.join("tools/loom/Cargo.toml")).arg("--target-dir").arg(target.join("loom"));
    if !succeeds(&mut build) {
        return Err("the models do not build");
    }
    let mut models = Command::new(target.join("loom/debug/stria-loom"));
    // Errors are shown only for the unchanged code, because a mutant is expected to fail.
    models.stderr(if root == top() { Stdio::inherit() } else { Stdio::null() });
    let output = models.output().map_err(|_| "the models do not start")?;
    let printed = String::from_utf8_lossy(&output.stdout);
    if output.status.success() {
        print!("{printed}");
        return Ok(None);
    }
    Ok(Some(printed.lines().last().unwrap_or("none began").to_owned()))
}
