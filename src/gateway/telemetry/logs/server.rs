//! The server log of this process: its levels, its format and its destination.
//!
//! Events go to standard error on the thread that logs them, or through a bounded queue to the
//! thread that writes the log file. No other thread ever waits for that file.

use std::{
    io::{self, Write},
    sync::OnceLock,
    thread::JoinHandle,
};

use stria_config::{Format, LogLevels, ServerLogFile, TelemetryConfig};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    layer::SubscriberExt,
    util::SubscriberInitExt,
};

use super::{
    Batch, LogError, LogFile, Target, Writer,
    drive::{DRIVE_SPAN_TARGET, TextFormat},
    escape::EscapingWriter,
    json::JsonFormat,
};

/// The number of events that may wait for the file. Peering logs thousands at once.
const QUEUED_EVENTS_MAX: usize = 16_384;

/// The queue and the thread of the log file. Like the subscriber, they belong to the process.
static FILE: OnceLock<(Writer, JoinHandle<()>)> = OnceLock::new();

/// The destination of events. Each `write` must be one whole event.
struct EventOutput;

impl Write for EventOutput {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        match server_log_writer() {
            Some(writer) => writer.take(Batch { bytes: event.to_vec(), lines: 1 }),
            None => io::stderr().write_all(event)?,
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The log file. The lines that it does not take go to standard error, where the operator then
/// also finds the reason.
struct FileWithFallback(LogFile);

impl Target for FileWithFallback {
    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        self.0.write(lines).inspect_err(|_| drop(io::stderr().write_all(lines)))
    }

    fn reopen(&mut self) -> io::Result<()> {
        self.0.reopen()
    }
}

/// Returns the highest level of `module`. The trace events of libraries may contain credentials.
fn level_max(module: &str) -> LevelFilter {
    if module.starts_with(LogLevels::OWN_MODULES) { LevelFilter::TRACE } else { LevelFilter::DEBUG }
}

fn filter(levels: &LogLevels) -> Targets {
    // openraft logs every election and unreachable drive. The cluster code logs what an operator
    // needs.
    let defaults = Targets::new()
        .with_default(levels.default.min(level_max("")))
        .with_target(LogLevels::OWN_MODULES, levels.default)
        .with_target("openraft", LevelFilter::OFF);
    let modules = levels.modules.iter().map(|(module, level)| (module, level_max(module).min(*level)));
    defaults.with_targets(modules).with_target(DRIVE_SPAN_TARGET, LevelFilter::ERROR)
}

fn open(ServerLogFile { path, rotation }: &ServerLogFile, format: Format) -> Result<(), LogError> {
    let file = LogFile::open(path, *rotation);
    let file = file.map_err(|error| LogError::Open { option: "log-file", path: path.clone(), error })?;
    let target = Box::new(FileWithFallback(file));
    let started = Writer::start_with_capacity("server log", format, target, QUEUED_EVENTS_MAX);
    assert!(FILE.set(started.map_err(LogError::Thread)?).is_ok(), "the server log starts once");
    Ok(())
}

/// Starts the server log. Call it once, before any other thread runs.
///
/// # Errors
/// If the log file cannot be opened. Events then go to standard error.
pub fn start_server_log(config: &TelemetryConfig) -> Result<(), LogError> {
    let levels = &config.log_levels;
    let highest = levels.modules.iter().map(|(_, level)| *level).fold(levels.default, LevelFilter::max);
    // The report of a failed write would go to standard error too, and panic if that is closed.
    let log = tracing_subscriber::fmt().log_internal_errors(false).with_max_level(highest);
    match config.log_format {
        Format::Json => {
            log.event_format(JsonFormat).with_writer(|| EventOutput).finish().with(filter(levels)).init();
        }
        Format::Text => {
            let log = log.event_format(TextFormat).with_writer(|| EscapingWriter(EventOutput));
            log.finish().with(filter(levels)).init();
        }
    }
    config.log_file.as_ref().map_or(Ok(()), |file| open(file, config.log_format))?;
    for (module, _) in levels.modules.iter().filter(|(module, level)| *level > level_max(module)) {
        tracing::warn!(%module, "logging a library at debug, because its trace events may contain credentials");
    }
    Ok(())
}

/// Returns the queue of the log file, if there is one.
pub(super) fn server_log_writer() -> Option<&'static Writer> {
    FILE.get().map(|(writer, _)| writer)
}

/// Writes the queued events to the log file, if there is one. Call it just before the process
/// ends. Waits for at most five seconds.
pub fn end_server_log() {
    if let Some((writer, thread)) = FILE.get() {
        writer.end(thread);
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn the_longest_module_decides_and_libraries_never_trace() {
        let modules = [("stria_pg", Level::TRACE), ("stria_pg::rpc", Level::ERROR), ("hyper", Level::TRACE)];
        let modules = modules.map(|(module, level)| (module.to_owned(), level.into())).to_vec();
        let mut levels = LogLevels { default: LevelFilter::WARN, modules };
        let level_of = |levels: &LogLevels, module| {
            let all = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
            all.into_iter().find(|level| filter(levels).would_enable(module, level))
        };
        assert_eq!(level_of(&levels, "stria_pg::recovery"), Some(Level::TRACE));
        assert_eq!(level_of(&levels, "stria_pg::rpc::transport"), Some(Level::ERROR));
        assert_eq!(level_of(&levels, "stria_store"), Some(Level::WARN));
        assert_eq!(level_of(&levels, "hyper::client"), Some(Level::DEBUG));
        assert_eq!(level_of(&levels, "openraft::core"), None);
        levels.modules.push(("openraft".to_owned(), LevelFilter::INFO));
        assert_eq!(level_of(&levels, "openraft::core"), Some(Level::INFO));
    }
}
