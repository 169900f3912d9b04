//! The signals that stop the server.

use stria_gateway::telemetry::{logs, logs::Writers, process};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives SIGTERM, SIGINT and SIGHUP.
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    /// Whether the server should stop when its terminal is closed.
    ends_with_terminal: bool,
    logs: Writers,
}

impl StopSignals {
    pub(crate) fn install(logs: Writers) -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            ends_with_terminal: !ignores_hangup() && process::has_terminal(),
            logs,
        })
    }

    /// Waits for a signal that stops the server. SIGHUP counts only if the terminal was closed;
    /// otherwise it reopens the log files, for external log rotation.
    pub(crate) async fn recv(&mut self) {
        let terminal_closed = async {
            while self.hangup.recv().await.is_some() && (!self.ends_with_terminal || process::has_terminal())
            {
                self.logs.all().for_each(logs::Writer::reopen);
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            () = terminal_closed => {}
        }
    }
}

/// Whether the process was started with SIGHUP ignored, as by `nohup`, so that it should outlive
/// its terminal.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is signal 1, the lowest bit.
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}
