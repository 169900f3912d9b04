//! The entry point of `stria serve`: sets up the log, and starts the host.

use std::io::{IsTerminal, Write};

use stria_api::histogram::Histogram;
use stria_config::{Config, Format, LogLevel};
use stria_gateway::telemetry::logs::{EscapingWriter, JsonFormat, TextFormat};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    layer::SubscriberExt,
    util::SubscriberInitExt,
};

use crate::drives;

/// The exit status for errors that a restart cannot fix (`EX_CONFIG` in sysexits.h). systemd
/// does not restart on it; see cluster/stria.service.
const EXIT_CONFIG: u8 = 78;

/// Serves until a signal or an error ends the process. Runs on the main thread.
pub fn run(config: Config) -> ! {
    let status = serve(config);
    stria_nvme::spdk::detach_all();
    stria_runtime::exit_without_handlers(status)
}

/// Runs the host, reports its error, and returns the exit status.
fn serve(config: Config) -> u8 {
    let is_json = config.telemetry.log_format == Format::Json;
    start_log(config.log_level, is_json);
    Histogram::configure(&config.telemetry.histogram_bounds_us);
    abort_on_panic();
    config.notes.iter().for_each(|note| tracing::warn!("{note}"));
    if let Some(cluster) = &config.cluster {
        if let Some(name) = &cluster.name {
            tracing::info!(host = %name, host_id = %cluster.id, "the name of this host stands for this id");
        }
        if cluster.bootstraps && cluster.is_pair {
            tracing::warn!("with --bootstrap, an empty host of a pair still waits for the other host");
        }
    }
    if stria_placement::acts_as_next_release() {
        let (variable, _) = stria_placement::TEST_NEXT_RELEASE;
        tracing::warn!(variable, "acting as a release that does not exist; use this only for testing");
    }
    // Keep standard output machine-readable if the request log goes there.
    let mut say = match () {
        () if is_json && !std::io::stdout().is_terminal() => log_line,
        () if config.telemetry.takes_output() => complain,
        () => show,
    };
    let Err(error) = drives::serve(config, &mut say) else { return 0 };
    if is_json {
        tracing::error!("{}", error.to_string().replace('\n', "; "));
    } else {
        complain(&format!("error: {error}"));
    }
    if error.is_permanent() { EXIT_CONFIG } else { 1 }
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

fn start_log(level: LogLevel, is_json: bool) {
    let level = match level {
        LogLevel::Error => tracing::Level::ERROR,
        LogLevel::Warn => tracing::Level::WARN,
        LogLevel::Info => tracing::Level::INFO,
        LogLevel::Debug => tracing::Level::DEBUG,
        LogLevel::Trace => tracing::Level::TRACE,
    };
    // openraft logs every election and unreachable drive. The cluster code logs what an operator
    // needs. The trace events of other libraries may contain messages with credentials.
    let shown = Targets::new()
        .with_default(level.min(tracing::Level::DEBUG))
        .with_target("stria", level)
        .with_target("openraft", LevelFilter::OFF);
    // The report of a failed write would go to standard error too, and panic if that is closed.
    let log = tracing_subscriber::fmt().log_internal_errors(false).with_max_level(level);
    if is_json {
        let log = log.event_format(JsonFormat).with_writer(std::io::stderr);
        return log.finish().with(shown).init();
    }
    let log = log.event_format(TextFormat).with_writer(|| EscapingWriter(std::io::stderr()));
    log.finish().with(shown).init();
}

/// Aborts the process when a core panics, because the other cores would wait for it forever.
/// The panic of a shard is recorded on its drive first.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        crate::serve::panics::record_for_running_shard();
        std::process::abort();
    }));
}
