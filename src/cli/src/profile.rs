//! `stria profile`: records a CPU profile or latency histograms of a running server, and compares
//! CPU profiles.

use std::{
    fs,
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Arg, ArgMatches, Command, arg, value_parser};
use stria_api::{PROFILE_SECONDS_MAX, client::AdminError};

use super::with_server_options;
use crate::target::Target;

/// `stria profile` failed.
#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    /// The server cannot be located; the text is the message.
    #[error("{0}")]
    NoServer(String),
    /// The server is unreachable or has rejected the request.
    #[error(transparent)]
    Admin(#[from] AdminError),
    /// A file cannot be read or written.
    #[error("cannot {doing} {}: {error}", path.display())]
    File {
        /// `read` or `write`.
        doing: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The cause.
        #[source]
        error: io::Error,
    },
    /// The profiles cannot be compared.
    #[error(transparent)]
    Draw(#[from] stria_profiler::ProfileError),
}

/// The command line of `stria profile`.
pub(super) fn command() -> Command {
    let output = |help| arg!(-o --output <FILE>).value_parser(value_parser!(PathBuf)).help(help);
    let recording = |name, about, formats: [&'static str; 3]| {
        let seconds = value_parser!(u64).range(1..=PROFILE_SECONDS_MAX);
        with_server_options(Command::new(name).about(about))
            .arg(arg!(--secs <SECONDS> "Record for this long").value_parser(seconds).default_value("10"))
            .arg(
                arg!(--core <CORE> "A core's number, `all` to merge the cores, or `each` to keep them apart")
                    .value_parser(parse_core)
                    .default_value("all"),
            )
            .arg(arg!(--format <FORMAT> "Output format").value_parser(formats).default_value(formats[0]))
    };
    let folded = |name, help| Arg::new(name).help(help).required(true).value_parser(value_parser!(PathBuf));
    Command::new("profile")
        .about("Record a CPU flame graph or latency histograms of the running server")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(
            recording(
                "cpu",
                "Sample call stacks, and write a flame graph or a profile",
                ["svg", "pprof", "folded"],
            )
            .arg(output(
                "Write to this file [default: stria-cpu.FORMAT on a terminal, else standard output]",
            )),
        )
        .subcommand(
            recording("latency", "Show latency percentiles by operation and phase", ["text", "json", "hlog"])
                .arg(output("Write to this file instead of standard output")),
        )
        .subcommand(
            Command::new("diff")
                .about("Draw a differential flame graph of two CPU profiles")
                .arg(folded("BEFORE", "The baseline, from `stria profile cpu --format folded`"))
                .arg(folded("AFTER", "The profile to compare with it"))
                .arg(output(
                    "Write to this file [default: stria-diff.svg on a terminal, else standard output]",
                )),
        )
}

fn parse_core(text: &str) -> Result<String, &'static str> {
    let is_valid = ["all", "each"].contains(&text) || text.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then(|| text.to_owned()).ok_or("use a core's number, `all` or `each`")
}

/// Runs `stria profile cpu` or `stria profile latency`, as `kind` says.
///
/// # Errors
/// See [`ProfileError`].
pub fn record(config: &Target, kind: &str, flags: &ArgMatches) -> Result<(), ProfileError> {
    let text = |name| flags.get_one::<String>(name).expect("it has a default");
    let seconds = *flags.get_one::<u64>("secs").expect("it has a default");
    let (core, format) = (text("core"), text("format"));
    let client = config.admin().map_err(ProfileError::NoServer)?;
    let route = if kind == "cpu" { "flame" } else { "latency" };
    if io::stderr().is_terminal() {
        eprintln!("recording for {seconds} s");
    }
    let path = format!("/debug/{route}?core={core}&format={format}&secs={seconds}");
    let body = client.download("GET", &path, Duration::from_secs(seconds))?;
    write(&body, flags, (kind == "cpu").then(|| format!("stria-cpu.{format}").into()))
}

/// Runs `stria profile diff`.
///
/// # Errors
/// See [`ProfileError`].
pub fn diff(flags: &ArgMatches) -> Result<(), ProfileError> {
    let read = |name| {
        let path = flags.get_one::<PathBuf>(name).expect("clap demands it");
        fs::read_to_string(path).map_err(file_error("read", path))
    };
    let svg = stria_profiler::differential_flame_graph(&read("BEFORE")?, &read("AFTER")?)?;
    write(&svg, flags, Some("stria-diff.svg".into()))
}

/// Writes `body` to the file of `--output`, or else to standard output. If that is a terminal,
/// `instead_of_terminal` is written, if there is one.
fn write(body: &[u8], flags: &ArgMatches, instead_of_terminal: Option<PathBuf>) -> Result<(), ProfileError> {
    let fallback = instead_of_terminal.filter(|_| io::stdout().is_terminal());
    let Some(path) = flags.get_one::<PathBuf>("output").cloned().or(fallback) else {
        return match io::stdout().write_all(body) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => written.map_err(file_error("write", Path::new("standard output"))),
        };
    };
    fs::write(&path, body).map_err(file_error("write", &path))?;
    eprintln!("wrote {}", path.display());
    Ok(())
}

fn file_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ProfileError {
    move |error| ProfileError::File { doing, path: path.to_owned(), error }
}
