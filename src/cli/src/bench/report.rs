//! `stria bench report`: tables, plots and comparisons from saved results.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use stria_bench::report::{self, Overview};

use super::{
    EXIT_ERRORS, EXIT_REGRESSION, cannot_write,
    flags::{self, option, path},
    show,
};

pub(super) fn command() -> Command {
    let files = Arg::new("FILE").help("Results of --save or --json").required(true).num_args(1..);
    Command::new("report")
        .about("Summarize saved results by layout, workload and label, with the medians of repeated runs")
        .arg(files.value_parser(value_parser!(PathBuf)))
        .arg(path("plots", "DIR", "Write SVG charts into this directory"))
        .arg(
            path(
                "update",
                "FILE",
                "Replace the marked tables and charts of this Markdown file; can be repeated",
            )
            .action(ArgAction::Append),
        )
        .arg(option(
            "baseline",
            "LABEL",
            "Exit with 1 if another system is worse than the one with this label",
        ))
        .args(flags::tolerances("baseline"))
}

/// Runs the command, and returns the exit status.
pub(super) fn run(flags: &ArgMatches) -> Result<u8, String> {
    let paths = |name| flags.get_many::<PathBuf>(name).into_iter().flatten();
    let runs = paths("FILE").map(|path| report::read(path)).collect::<Result<Vec<_>, _>>();
    let runs = runs.map_err(|error| error.to_string())?.concat();
    let overview = Overview::new(&runs);
    show(&overview.details());
    let charts = match flags.get_one::<PathBuf>("plots") {
        Some(directory) => write_plots(&overview, directory)?,
        None => Vec::new(),
    };
    for page in paths("update") {
        update(page, &overview, &charts)?;
    }
    if runs.iter().any(|run| run.error_count() > 0) {
        eprintln!("error: some runs had failed operations; see `errors` in their results");
        return Ok(EXIT_ERRORS);
    }
    let Some(baseline) = flags.get_one::<String>("baseline") else { return Ok(0) };
    let comparisons =
        overview.compare(baseline, flags::tolerance(flags)).map_err(|error| error.to_string())?;
    for (heading, comparison) in &comparisons {
        show(&format!("\n{heading}\n{}", comparison.text()));
    }
    Ok(if comparisons.iter().any(|(_, comparison)| comparison.has_regression()) {
        EXIT_REGRESSION
    } else {
        0
    })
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
