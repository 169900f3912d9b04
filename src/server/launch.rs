//! The entry point of `stria serve`: sets up the log, and starts the host.

use std::io::{IsTerminal, Write};

use stria_api::histogram::Histogram;
use stria_config::{Config, Format};
use stria_gateway::telemetry::logs::{end_server_log, start_server_log};

use crate::drives;

/// The exit status for errors that a restart cannot fix (`EX_CONFIG` in sysexits.h). systemd
/// does not restart on it; see cluster/stria.service.
const EXIT_CONFIG: u8 = 78;

/// Serves until a signal or an error ends the process. Runs on the main thread.
pub fn run(config: Config) -> ! {
    let status = serve(config);
    stria_nvme::spdk::detach_all();
    end_server_log();
    stria_runtime::exit_without_handlers(status)
}

/// Runs the host, reports its error, and returns the exit status.
fn serve(config: Config) -> u8 {
    let is_json = config.telemetry.log_format == Format::Json;
    if let Err(error) = start_server_log(&config.telemetry) {
        report_failure(&error.to_string(), is_json, false);
        return EXIT_CONFIG;
    }
    let has_file = config.telemetry.log_file.is_some();
    Histogram::configure(&config.telemetry.histogram_bounds_us);
    abort_on_panic(has_file);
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
    report_failure(&error.to_string(), is_json, has_file);
    if error.is_permanent() { EXIT_CONFIG } else { 1 }
}

/// Reports the error that ends the server on standard error, and in the log file if there is one.
fn report_failure(error: &str, is_json: bool, has_file: bool) {
    if is_json || has_file {
        tracing::error!("{}", error.replace('\n', "; "));
    }
    if !is_json || has_file {
        complain(&format!("error: {error}"));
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

/// Aborts the process when a core panics, because the other cores would wait for it forever.
/// The panic of a shard is recorded on its drive first, and any panic in the log file.
fn abort_on_panic(has_log_file: bool) {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        crate::serve::panics::record_for_running_shard();
        if has_log_file {
            tracing::error!(thread = std::thread::current().name(), "{panic}");
            end_server_log();
        }
        std::process::abort();
    }));
}
