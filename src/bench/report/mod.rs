//! Presents measurements: as text, as an HTML page, as Markdown tables with plots, and as a
//! comparison with a baseline.

mod compare;
pub mod format;
mod hardware;
mod html;
mod matrix;
mod overview;
pub mod plot;
mod table;
mod text;

use std::{
    io,
    path::{Path, PathBuf},
};

pub use self::{
    compare::{Baseline, Comparison, Tolerance},
    hardware::{hardware_html, hardware_text},
    html::html,
    matrix::Plot,
    overview::Overview,
    text::text,
};
use crate::{Measurement, measurement::FORMAT};

/// Stored results cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// A file cannot be read.
    #[error("cannot read {}: {error}\nhint: create it with `stria bench --save`", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The reason.
        #[source]
        error: io::Error,
    },
    /// A file has other content than results of this version.
    #[error("{} has no benchmark results: {problem}\nhint: create it with `stria bench --save`", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// A description of the content.
        problem: String,
    },
    /// The baseline has no run of the workload.
    #[error(
        "the baseline measured a different workload: {differences}\nhint: use the baseline's options, or record a new baseline"
    )]
    DifferentWorkload {
        /// The parameters that differ from the most similar workload of the baseline.
        differences: String,
    },
    /// The baseline has runs of the workload under several labels.
    #[error("the baseline has several systems: {labels}\nhint: select one with --label")]
    Ambiguous {
        /// The labels.
        labels: String,
    },
    /// A run of the baseline cannot serve as a reference.
    #[error("the baseline of {title} failed, was interrupted or completed nothing\nhint: record it again")]
    InvalidBaseline {
        /// The title of the workload.
        title: String,
    },
    /// No run has the label of the baseline, or all runs have it.
    #[error("cannot compare with '{label}'\nhint: pass results with this --label and with another one")]
    NothingToCompare {
        /// The label of the baseline.
        label: String,
    },
}

/// Reads a file with one or more measurements in JSON.
///
/// # Errors
/// If the file cannot be read, is empty, or has other content.
pub fn read(path: &Path) -> Result<Vec<Measurement>, ReportError> {
    let malformed = |problem: String| ReportError::Malformed { path: path.to_owned(), problem };
    let file =
        std::fs::File::open(path).map_err(|error| ReportError::Read { path: path.to_owned(), error })?;
    let values = serde_json::Deserializer::from_reader(io::BufReader::new(file)).into_iter();
    let runs: Vec<Measurement> =
        values.collect::<Result<_, _>>().map_err(|error| malformed(error.to_string()))?;
    match runs.iter().find(|run| run.format != FORMAT) {
        Some(run) => Err(malformed(format!("its format is {}, not {FORMAT}", run.format))),
        None if runs.is_empty() => Err(malformed("it is empty".to_owned())),
        None => Ok(runs),
    }
}
