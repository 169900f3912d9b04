//! Progress bars on standard error. They are hidden unless that is a terminal.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// Returns a bar with `steps` steps that disappears when its last clone is dropped.
pub(crate) fn bar(is_shown: bool, phase: &'static str, steps: u64) -> ProgressBar {
    if !is_shown {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{prefix:>11.bold} [{bar:32}] {percent:>3}%  {wide_msg}");
    ProgressBar::new(steps)
        .with_style(style.expect("the template is valid").progress_chars("=> "))
        .with_prefix(phase)
        .with_finish(ProgressFinish::AndClear)
}
