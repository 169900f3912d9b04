//! CPU time and drive reads of processes, and a description of the machine, from /proc.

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

/// The resources that some processes have used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProcessUsage {
    /// The CPU time of each process; empty if one of them has ended.
    pub cpu: Vec<Duration>,
    /// The bytes that all have read from block devices, which excludes hits in the page cache.
    /// `None` if the kernel does not tell, as for the processes of another user.
    pub read_bytes: Option<u64>,
}

impl ProcessUsage {
    /// Returns the usage of `pids` since they started.
    pub fn sample(pids: &[u32]) -> Self {
        let read_bytes = |pid: &u32| {
            let counters = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
            counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse::<u64>().ok())
        };
        Self {
            cpu: pids.iter().map(|pid| cpu_time(*pid)).collect::<io::Result<_>>().unwrap_or_default(),
            read_bytes: if pids.is_empty() { None } else { pids.iter().map(read_bytes).sum() },
        }
    }

    /// Returns the usage since an earlier sample of the same processes.
    pub fn since(&self, earlier: &Self) -> Self {
        let cpu = self.cpu.iter().zip(&earlier.cpu).map(|(now, then)| now.checked_sub(*then));
        Self {
            cpu: cpu.collect::<Option<_>>().unwrap_or_default(),
            read_bytes: self.read_bytes.zip(earlier.read_bytes).and_then(|(now, then)| now.checked_sub(then)),
        }
    }

    pub fn cpu_seconds(&self) -> Vec<f64> {
        self.cpu.iter().map(Duration::as_secs_f64).collect()
    }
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
