//! The entry point of `stria serve`: sets up the log, and starts a node or a drive supervisor.

use std::{
    io::{IsTerminal, Write},
    process::ExitCode,
};

use stria_api::histogram::Histogram;
use stria_config::{Config, Format, LogLevel};
use stria_gateway::telemetry::logs::{EscapingWriter, JsonFormat};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    fmt::{
        format::Writer,
        time::{FormatTime, SystemTime},
    },
    layer::SubscriberExt,
    util::SubscriberInitExt,
};

use crate::{
    drives,
    serve::{self, EXIT_CONFIG},
};

/// Serves until a signal stops the process, and returns its exit status. Runs on the main thread.
///
/// # Errors
/// The message of an error that has not been printed or logged yet.
pub fn run(config: Config) -> Result<ExitCode, String> {
    // The nodes of a drive supervisor share its standard error, so each line names its node.
    let node = config.assignment.as_ref().and(config.cluster.as_ref()).map(|cluster| cluster.node.0);
    let is_json = config.telemetry.log_format == Format::Json;
    start_log(config.log_level, is_json, node);
    Histogram::configure(&config.telemetry.histogram_bounds_us);
    abort_on_panic();
    config.notes.iter().filter(|_| node.is_none()).for_each(|note| tracing::warn!("{note}"));
    // Keep standard output machine-readable if the request log goes there.
    let mut say = match node {
        Some(_) => |_: &str| {},
        None if is_json && !std::io::stdout().is_terminal() => log_line,
        None if config.telemetry.takes_output() => complain,
        None => show,
    };
    if let Some(options) = config.drives.clone() {
        return match drives::serve(config, options, &mut say) {
            Err(error) if is_json => {
                tracing::error!("{error}");
                Ok(ExitCode::FAILURE)
            }
            served => served.map(|()| ExitCode::SUCCESS).map_err(|error| error.to_string()),
        };
    }
    match serve::serve(config, &mut say) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error) if node.is_some() || is_json => {
            tracing::error!("{}", error.to_string().replace('\n', "; "));
            Ok(if error.is_permanent() { ExitCode::from(EXIT_CONFIG) } else { ExitCode::FAILURE })
        }
        Err(error) if error.is_permanent() => {
            eprintln!("error: {error}");
            Ok(ExitCode::from(EXIT_CONFIG))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Prints a line. Ignores a closed standard output, which must not stop the server.
fn show(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Logs a line of the start banner.
fn log_line(line: &str) {
    if !line.trim().is_empty() {
        tracing::info!("{}", line.trim());
    }
}

/// Prints a line to standard error.
fn complain(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Starts each log line with the time, and with the node's id if it is given.
struct LinePrefix(Option<u16>);

impl FormatTime for LinePrefix {
    fn format_time(&self, out: &mut Writer<'_>) -> std::fmt::Result {
        SystemTime.format_time(out)?;
        self.0.map_or(Ok(()), |node| write!(out, " [node {node}]"))
    }
}

fn start_log(level: LogLevel, is_json: bool, node: Option<u16>) {
    let level = match level {
        LogLevel::Error => tracing::Level::ERROR,
        LogLevel::Warn => tracing::Level::WARN,
        LogLevel::Info => tracing::Level::INFO,
        LogLevel::Debug => tracing::Level::DEBUG,
    };
    // openraft logs every election and unreachable node. The cluster code logs what an operator
    // needs.
    let shown = Targets::new().with_default(level).with_target("openraft", LevelFilter::OFF);
    let log = tracing_subscriber::fmt().with_max_level(level);
    if is_json {
        let log = log.event_format(JsonFormat { drive_node: node }).with_writer(std::io::stderr);
        return log.finish().with(shown).init();
    }
    let log =
        log.with_target(false).with_timer(LinePrefix(node)).with_writer(|| EscapingWriter(std::io::stderr()));
    log.finish().with(shown).init();
}

/// Aborts the process when a core panics, because the other cores would wait for it forever.
/// Release builds always abort; this covers the builds that tests run.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}
