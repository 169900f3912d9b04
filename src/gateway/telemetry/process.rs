//! Process statistics from /proc.
//!
//! A value that the kernel does not provide is omitted, never reported as zero. Runs on the control
//! thread.

use std::{collections::BTreeMap, fs};

use prometheus_client::metrics::MetricType::{self, Counter, Gauge};

/// `USER_HZ`, the unit of CPU times in /proc. It is the same on all supported architectures.
pub(super) const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the standard Prometheus process metrics, as name, help text, type and value.
#[must_use]
pub fn metrics() -> Vec<(&'static str, &'static str, MetricType, f64)> {
    let read = |file: &str| fs::read_to_string(format!("/proc/{file}")).unwrap_or_default();
    let (stat, status) = (read("self/stat"), read("self/status"));
    let stat = |nth: usize| field_of_stat(&stat, nth);
    let cpu_ticks = stat(14).zip(stat(15)).map(|(user, system)| user + system);
    let boot_s = value_of(&read("stat"), "btime");
    let resident_kib = value_of(&status, "VmRSS:");
    let files = fs::read_dir("/proc/self/fd").map(|files| files.count().saturating_sub(1) as f64).ok();
    let files_max = value_of(&read("self/limits"), "Max open files");
    let all = [
        (
            "process_cpu_seconds_total",
            "CPU time used by the process.",
            Counter,
            cpu_ticks.map(|n| n / TICKS_PER_SECOND),
        ),
        (
            "process_resident_memory_bytes",
            "Resident memory size.",
            Gauge,
            resident_kib.map(|kib| kib * 1024.0),
        ),
        ("process_virtual_memory_bytes", "Virtual memory size.", Gauge, stat(23)),
        ("process_threads", "Number of threads.", Gauge, stat(20)),
        ("process_open_fds", "Open file descriptors.", Gauge, files),
        ("process_max_fds", "Limit of open file descriptors.", Gauge, files_max),
        (
            "process_start_time_seconds",
            "Start time of the process, as a Unix timestamp.",
            Gauge,
            boot_s.zip(stat(22)).map(|(boot_s, ticks)| boot_s + ticks / TICKS_PER_SECOND),
        ),
    ];
    all.into_iter().filter_map(|(name, help, kind, value)| Some((name, help, kind, value?))).collect()
}

/// Seconds since this process started; `None` when the kernel does not say.
#[must_use]
pub fn uptime_s() -> Option<u64> {
    let [uptime, stat] = ["uptime", "self/stat"].map(|file| fs::read_to_string(format!("/proc/{file}")).ok());
    let machine_s: f64 = uptime?.split_ascii_whitespace().next()?.parse().ok()?;
    Some((machine_s - field_of_stat(&stat?, 22)? / TICKS_PER_SECOND).max(0.0) as u64)
}

/// The CPU time of the threads in seconds, by name. Of several threads with one name, one is
/// listed.
#[must_use]
pub fn cpu_by_thread() -> BTreeMap<String, f64> {
    let cpu = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("stat")).ok()?;
        let name = stat.split_once('(')?.1.rsplit_once(')')?.0;
        Some((name.to_owned(), (field_of_stat(&stat, 14)? + field_of_stat(&stat, 15)?) / TICKS_PER_SECOND))
    };
    fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(cpu).collect()
}

/// Whether the process has a terminal that can still be reached.
#[must_use]
pub fn has_terminal() -> bool {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    field_of_stat(&stat, 7).is_some_and(|device| device != 0.0)
}

/// The field of /proc/self/stat with this number, from 1, as proc(5) counts them.
fn field_of_stat(text: &str, nth: usize) -> Option<f64> {
    // The name of the program is the second field, and may contain anything, also spaces and
    // brackets.
    let (_, rest) = text.rsplit_once(')')?;
    rest.split_ascii_whitespace().nth(nth - 3)?.parse().ok()
}

/// The first number behind `name`, with which a line of `text` begins.
pub(super) fn value_of(text: &str, name: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 100 0 0 0 250 50 0 0 20 0 9 0 12345 1000000 321";
        assert_eq!(
            [14, 15, 20, 22, 23].map(|nth| field_of_stat(stat, nth)),
            [250.0, 50.0, 9.0, 12345.0, 1e6].map(Some)
        );
        assert_eq!((field_of_stat("", 14), field_of_stat(stat, 90)), (None, None));
        let limits =
            "Limit           Soft Limit  Hard Limit  Units\nMax open files  1024        4096        files\n";
        assert_eq!((value_of(limits, "Max open files"), value_of(limits, "Max x")), (Some(1024.0), None));
        let metrics = metrics();
        assert_eq!(metrics.len(), 7, "{metrics:?}");
        assert!(metrics.iter().all(|(.., value)| *value >= 0.0));
    }
}
