//! Folded stacks, and the flame graphs that `inferno` draws from them.
//!
//! Folded stacks have one line per call stack: the thread and the functions from the outermost to
//! the innermost, separated by semicolons, then a space and the number of samples.

use std::collections::BTreeMap;

use inferno::{differential, flamegraph};

use crate::{Profile, ProfileError};

impl Profile {
    /// Returns the profile as folded stacks.
    #[must_use]
    pub fn folded(&self) -> String {
        let mut lines = BTreeMap::<String, u64>::new();
        for (stack, periods) in &self.stacks {
            let functions = stack.addresses.iter().rev().map(|address| &self.names[address]);
            let frames: Vec<_> =
                [&stack.thread].into_iter().chain(functions).map(|it| frame_label(it)).collect();
            *lines.entry(frames.join(";")).or_default() += periods;
        }
        lines.iter().map(|(stack, samples)| format!("{stack} {samples}\n")).collect()
    }
}

/// The label of a function in folded stacks.
fn frame_label(name: &str) -> String {
    // The body of every async function is a closure, and a narrow frame shows only the end of its
    // label. Array types such as `[u8; 4]` contain the separator.
    name.trim_end_matches("::{{closure}}").replace(';', ",")
}

/// Draws folded stacks as an interactive SVG.
///
/// # Errors
/// `Empty` and `Draw` of [`ProfileError`].
pub fn flame_graph(folded: &str, title: &str, subtitle: &str) -> Result<Vec<u8>, ProfileError> {
    if folded.trim().is_empty() {
        return Err(ProfileError::Empty);
    }
    let mut options = flamegraph::Options::default();
    (options.title, options.subtitle) = (title.to_owned(), Some(subtitle.to_owned()));
    options.deterministic = true;
    let mut svg = Vec::new();
    flamegraph::from_lines(&mut options, folded.lines(), &mut svg).map_err(ProfileError::Draw)?;
    Ok(svg)
}

/// Draws the folded stacks `after`, colored by how each function's share of the samples has changed
/// since `before`.
///
/// # Errors
/// `Empty` and `Draw` of [`ProfileError`].
pub fn differential_flame_graph(before: &str, after: &str) -> Result<Vec<u8>, ProfileError> {
    if [before, after].iter().any(|folded| folded.trim().is_empty()) {
        return Err(ProfileError::Empty);
    }
    let is_folded = |line: &str| line.rsplit_once(' ').is_some_and(|(_, count)| count.parse::<u32>().is_ok());
    if !before.lines().chain(after.lines()).all(is_folded) {
        return Err(ProfileError::Draw(std::io::Error::other("a line does not end in a number of samples")));
    }
    let (options, mut both) = (differential::Options { normalize: true, strip_hex: false }, Vec::new());
    differential::from_readers(options, before.as_bytes(), after.as_bytes(), &mut both)
        .map_err(ProfileError::Draw)?;
    let legend = "red: a larger share of the samples than before; blue: a smaller share";
    flame_graph(&String::from_utf8_lossy(&both), "Differential CPU profile", legend)
}
