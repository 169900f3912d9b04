//! `stria tools profile`: records a CPU profile or latency histograms of a running server, and
//! compares CPU profiles.

use std::{
    fs,
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, Subcommand, value_parser};
use stria_api::{
    PROFILE_SECONDS_MAX,
    routes::{Call, RecordCpuProfile, RecordLatencies},
};

use crate::{flags::AdminFlags, output::Outcome};

/// The time that the server may need after a recording to encode its result.
const ENCODING_TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Subcommand)]
pub enum ProfileVerb {
    /// Sample call stacks, and write a flame graph or a profile
    Cpu {
        #[command(flatten)]
        recording: Recording,
        /// Output format
        #[arg(long, default_value = "svg", value_parser = ["svg", "pprof", "folded"])]
        format: String,
        /// Write to this file [default: stria-cpu.FORMAT on a terminal, else standard output]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Show latency percentiles by operation and phase
    Latency {
        #[command(flatten)]
        recording: Recording,
        /// Output format
        #[arg(long, default_value = "text", value_parser = ["text", "json", "hlog"])]
        format: String,
        /// Like --format json
        #[arg(long, conflicts_with = "format")]
        json: bool,
        /// Write to this file instead of standard output
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Draw a differential flame graph of two CPU profiles
    Diff {
        /// The baseline, from `stria tools profile cpu --format folded`
        before: PathBuf,
        /// The profile to compare with it
        after: PathBuf,
        /// Write to this file [default: stria-diff.svg on a terminal, else standard output]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
}

#[derive(Args)]
pub struct Recording {
    /// Record for this long
    #[arg(long, value_name = "SECONDS", default_value = "10")]
    #[arg(value_parser = value_parser!(u64).range(1..=PROFILE_SECONDS_MAX))]
    secs: u64,
    /// A core's number, `all` to merge the cores, or `each` to keep them apart
    #[arg(long, default_value = "all", value_parser = parse_core)]
    core: String,
    #[command(flatten)]
    server: AdminFlags,
}

fn parse_core(text: &str) -> Result<String, &'static str> {
    let is_valid = ["all", "each"].contains(&text) || text.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then(|| text.to_owned()).ok_or("use a core's number, `all` or `each`")
}

impl ProfileVerb {
    pub fn run(self) -> Outcome<()> {
        let on_terminal = |name: String| io::stdout().is_terminal().then(|| PathBuf::from(name));
        match self {
            Self::Cpu { recording, format, output } => {
                let body = recording.record::<RecordCpuProfile>(&format)?;
                write(&body, output.or_else(|| on_terminal(format!("stria-cpu.{format}"))))
            }
            Self::Latency { recording, format, json, output } => {
                write(&recording.record::<RecordLatencies>(if json { "json" } else { &format })?, output)
            }
            Self::Diff { before, after, output } => {
                let read = |path: &Path| fs::read_to_string(path).map_err(file_error("read", path));
                let svg = stria_profiler::differential_flame_graph(&read(&before)?, &read(&after)?)?;
                write(&svg, output.or_else(|| on_terminal("stria-diff.svg".to_owned())))
            }
        }
    }
}

impl Recording {
    fn record<C: Call>(self, format: &str) -> Outcome<Vec<u8>> {
        let Self { secs, core, server } = self;
        let mut client = server.target()?.admin()?;
        if io::stderr().is_terminal() {
            eprintln!("recording for {secs} s");
        }
        client.timeout += Duration::from_secs(secs) + ENCODING_TIMEOUT;
        let request = C::request(&[]).query("core", &core).query("format", format);
        Ok(client.send(&request.query("secs", &secs.to_string()))?.body)
    }
}

/// Writes `body` to a file, or else to standard output.
fn write(body: &[u8], path: Option<PathBuf>) -> Outcome<()> {
    let Some(path) = path else {
        return match io::stdout().write_all(body) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => Ok(written.map_err(file_error("write", Path::new("standard output")))?),
        };
    };
    fs::write(&path, body).map_err(file_error("write", &path))?;
    eprintln!("wrote {}", path.display());
    Ok(())
}

fn file_error(doing: &str, path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("cannot {doing} {}: {error}", path.display())
}
