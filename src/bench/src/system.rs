//! CPU time of processes and a description of the machine, from /proc.

use std::{fs, io, time::Duration};

/// `USER_HZ`, the unit of CPU times in /proc. It is the same on all supported architectures.
const TICK: Duration = Duration::from_millis(10);

/// Returns the user and system time of all threads of a process, with a resolution of 10 ms. It
/// includes threads that have ended, such as the kernel's io_uring workers.
///
/// # Errors
/// If there is no such process.
pub fn cpu_time(pid: u32) -> io::Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // Fields 14 and 15 of proc_pid_stat(5). Field 2 is in parentheses and may contain anything.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
    let ticks: u64 =
        fields.map(|field| field.parse::<u64>().map_err(io::Error::other)).sum::<io::Result<_>>()?;
    Ok(TICK.mul_f64(ticks as f64))
}

/// Describes this machine, such as `2 × AMD EPYC, Linux 6.18.4`.
pub(crate) fn describe_machine() -> String {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let cpus = read("/proc/cpuinfo");
    let count = cpus.lines().filter(|line| line.starts_with("processor")).count();
    let model =
        cpus.lines().find_map(|line| Some(line.strip_prefix("model name")?.split_once(':')?.1.trim()));
    let kernel = read("/proc/sys/kernel/osrelease");
    let release = kernel.trim().split('-').next().unwrap_or_default();
    format!("{count} × {}, Linux {release}", model.unwrap_or(std::env::consts::ARCH))
}
