//! `stria bench report`: tables, plots and comparisons from saved results.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use stria_bench::report::{self, Overview};

use super::{EXIT_ERRORS, EXIT_REGRESSION, cannot_write, flags::Tolerances};
use crate::output::{Format, Report};

#[derive(Args)]
pub struct ReportArgs {
    /// Results of --save or --json
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Write SVG charts into this directory
    #[arg(long, value_name = "DIR")]
    plots: Option<PathBuf>,
    /// Replace the marked tables and charts of this Markdown file; can be repeated
    #[arg(long, value_name = "FILE")]
    update: Vec<PathBuf>,
    /// Exit with 1 if another system is worse than the one with this label
    #[arg(long, value_name = "LABEL")]
    baseline: Option<String>,
    #[command(flatten)]
    tolerances: Tolerances,
    #[command(flatten)]
    format: Format,
}

/// Runs the command, and returns the exit status.
pub(super) fn run(args: &ReportArgs) -> Result<u8, String> {
    let runs = args.files.iter().map(|path| report::read(path)).collect::<Result<Vec<_>, _>>();
    let runs = runs.map_err(|error| error.to_string())?.concat();
    let overview = Overview::new(&runs);
    args.format.show_progress(&overview.details());
    let charts = match &args.plots {
        Some(directory) => write_plots(&overview, directory)?,
        None => Vec::new(),
    };
    for page in &args.update {
        update(page, &overview, &charts)?;
    }
    let has_errors = runs.iter().any(|run| run.error_count() > 0);
    let comparisons = match args.baseline.as_ref().filter(|_| !has_errors) {
        Some(label) => overview.compare(label, args.tolerances.get()).map_err(|error| error.to_string())?,
        None => Vec::new(),
    };
    let texts = comparisons.iter().map(|(heading, it)| format!("\n{heading}\n{}", it.text().trim_end()));
    let changes = comparisons.iter().map(|(heading, it)| json!({"title": heading, "changes": it}));
    let json = json!({"results": overview.medians(), "comparisons": Vec::from_iter(changes)});
    // The status follows from the results, below.
    let _ = args.format.print(Report::lines(texts.collect(), json));
    if has_errors {
        eprintln!("error: some runs had failed operations; see `errors` in their results");
        return Ok(EXIT_ERRORS);
    }
    Ok(if comparisons.iter().any(|(_, it)| it.has_regression()) { EXIT_REGRESSION } else { 0 })
}

/// Returns the title and the absolute path of each chart.
fn write_plots(overview: &Overview<'_>, directory: &Path) -> Result<Vec<(String, PathBuf)>, String> {
    let created = fs::create_dir_all(directory).and_then(|()| directory.canonicalize());
    let directory = created.map_err(|error| cannot_write(directory, error))?;
    let write = |plot: report::Plot| {
        let path = directory.join(plot.file_name);
        fs::write(&path, plot.svg).map_err(|error| cannot_write(&path, error))?;
        Ok((plot.title, path))
    };
    overview.plots().into_iter().map(write).collect()
}

/// Replaces the sections `summary`, `details`, `chart` (the first chart) and `charts` of a page.
/// Without charts, their sections stay as they are.
fn update(page: &Path, overview: &Overview<'_>, charts: &[(String, PathBuf)]) -> Result<(), String> {
    let failed =
        |error| format!("cannot update {}: {error}\nhint: pass a writable Markdown file", page.display());
    let (mut text, absolute) =
        (fs::read_to_string(page).map_err(failed)?, page.canonicalize().map_err(failed)?);
    let image = |(title, path): &(String, PathBuf)| {
        format!("![{title}]({})\n", relative_link(&absolute, path).display())
    };
    let images: Vec<String> = charts.iter().map(image).collect();
    let mut sections = vec![("summary", overview.summary()), ("details", overview.details())];
    if let Some(first) = images.first() {
        sections.extend([("chart", first.clone()), ("charts", images.join("\n"))]);
    }
    let replaced =
        sections.iter().filter(|(name, content)| replace_section(&mut text, name, content)).count();
    if replaced == 0 {
        return Err(format!(
            "{} has no section to replace\nhint: add the lines <!-- bench:summary --> and <!-- /bench:summary -->",
            page.display()
        ));
    }
    fs::write(page, text).map_err(failed)
}

/// Replaces the text between the markers of the section `name`. Returns whether there are both.
fn replace_section(text: &mut String, name: &str, content: &str) -> bool {
    let (open, close) = (format!("<!-- bench:{name} -->"), format!("<!-- /bench:{name} -->"));
    let Some(start) = text.find(&open).map(|at| at + open.len()) else { return false };
    let Some(length) = text[start..].find(&close) else { return false };
    text.replace_range(start..start + length, &format!("\n\n{content}\n"));
    true
}

/// Returns the path of `file` as seen from `page`. Both are absolute and canonical.
fn relative_link(page: &Path, file: &Path) -> PathBuf {
    let found = page.ancestors().skip(1).enumerate().find_map(|(levels, directory)| {
        Some(PathBuf::from("../".repeat(levels)).join(file.strip_prefix(directory).ok()?))
    });
    found.expect("absolute paths share the root")
}
