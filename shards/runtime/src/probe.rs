//! Finds out whether this machine has io_uring with which features, or why it has none.
//!
//! Invariant: features are found out by trying them, never by version numbers, and nothing stays
//! open afterwards. Used at start-up only, by any thread.

use crate::uring::build_ring;
use io_uring::opcode;
use std::io;
use stria_base::ErrorClass;

const PROBE_ENTRIES: u32 = 8;

/// Features of this kernel's io_uring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UringFeatures {
    /// Whether the kernel has DEFER_TASKRUN and SINGLE_ISSUER (since 6.1). Without them a request
    /// costs about 45 % more CPU.
    pub defer_taskrun: bool,
    /// Whether the kernel has COOP_TASKRUN (since 5.19).
    pub coop_taskrun: bool,
    /// Whether the kernel can leave a core's waits out of its statistics for I/O pressure (since
    /// 6.15).
    pub no_iowait: bool,
    /// Whether the kernel has zero-copy send (since 6.0).
    pub send_zc: bool,
    /// Whether the kernel has messages between rings (since 5.18).
    pub msg_ring: bool,
    /// Whether the kernel has device commands, for NVMe passthrough (since 5.19).
    pub uring_cmd: bool,
}

/// Why io_uring cannot be used. Each variant displays the cause and the remedy in one line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UringMissing {
    /// The kernel has no io_uring (ENOSYS).
    #[error("io_uring: the kernel has no such call (ENOSYS); use Linux 6.1 or later with CONFIG_IO_URING")]
    NoSyscall,
    /// io_uring is refused (EPERM or EACCES). `sysctl` is the value of kernel.io_uring_disabled, if
    /// there is one.
    #[error("io_uring: {}", blocked_reason(*.sysctl))]
    Blocked {
        /// The value of kernel.io_uring_disabled: 0 points at a seccomp filter; 1 and 2 at the
        /// sysctl itself.
        sysctl: Option<u8>,
    },
    /// The locked-memory limit is too small (ENOMEM).
    #[error("io_uring: the locked-memory limit of {} KiB is too small; raise it (ulimit -l, LimitMEMLOCK=infinity)", .limit_bytes / 1024)]
    Memlock {
        /// The soft limit of locked memory in bytes; `u64::MAX` when unlimited.
        limit_bytes: u64,
    },
    /// The kernel lacks something indispensable (EINVAL): provided buffer rings need 5.19.
    #[error("io_uring: the kernel is too old (EINVAL); use Linux 6.1 or later")]
    TooOld,
    /// The kernel returned any other error.
    #[error("io_uring: {}", io::Error::from_raw_os_error(*.errno))]
    Other {
        /// The errno that the kernel returned.
        errno: i32,
    },
}

/// Explains why `io_uring` is blocked, given the value of `kernel.io_uring_disabled`.
fn blocked_reason(sysctl: Option<u8>) -> String {
    let note = match sysctl {
        Some(value @ 1..) => {
            return format!(
                "blocked by sysctl kernel.io_uring_disabled={value}; set it to 0, or start as a member of kernel.io_uring_group when it is 1"
            );
        }
        Some(0) => "sysctl kernel.io_uring_disabled=0 allows it",
        None => "no sysctl forbids it",
    };
    format!(
        "blocked by a seccomp filter ({note}); start the container with a profile that allows io_uring_setup, io_uring_enter and io_uring_register"
    )
}

impl UringMissing {
    /// Finds the cause in the error of an attempt to set up io_uring.
    pub(crate) fn from_error(error: &io::Error) -> Self {
        match error.raw_os_error().unwrap_or(libc::EIO) {
            // A seccomp filter may return ENOSYS, too.
            libc::ENOSYS if kernel_has_io_uring() && is_filtered() => Self::Blocked { sysctl: read_sysctl() },
            libc::ENOSYS => Self::NoSyscall,
            libc::EPERM | libc::EACCES => Self::Blocked { sysctl: read_sysctl() },
            libc::ENOMEM => Self::Memlock { limit_bytes: memlock_limit_bytes() },
            libc::EINVAL => Self::TooOld,
            errno => Self::Other { errno },
        }
    }

    /// The class of the error. A missing io_uring is no passing failure: another start fails again
    /// until the machine is changed.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::NoSyscall | Self::Blocked { .. } | Self::TooOld | Self::Other { .. } => ErrorClass::Client,
            Self::Memlock { .. } => ErrorClass::Full,
        }
    }
}

/// Tries to set up io_uring on this thread. Returns the features of the kernel's io_uring.
///
/// # Errors
/// The reason why io_uring cannot be used.
pub fn probe() -> Result<UringFeatures, UringMissing> {
    let (ring, defer_taskrun, coop_taskrun) =
        build_ring(PROBE_ENTRIES).map_err(|error| UringMissing::from_error(&error))?;
    let mut known = io_uring::Probe::new();
    ring.submitter().register_probe(&mut known).map_err(|error| UringMissing::from_error(&error))?;
    Ok(UringFeatures {
        defer_taskrun,
        coop_taskrun,
        no_iowait: ring.params().is_feature_no_iowait(),
        send_zc: known.is_supported(opcode::SendZc::CODE),
        msg_ring: known.is_supported(opcode::MsgRingData::CODE),
        uring_cmd: known.is_supported(opcode::UringCmd80::CODE),
    })
}

#[expect(clippy::disallowed_methods, reason = "start-up code reads one sysctl; no core runs yet")]
fn read_sysctl() -> Option<u8> {
    let text = std::fs::read("/proc/sys/kernel/io_uring_disabled").ok()?;
    std::str::from_utf8(&text).ok()?.trim().parse().ok()
}

/// Whether a seccomp filter decides about this thread's calls.
fn is_filtered() -> bool {
    let status = std::fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    status.lines().filter_map(|line| line.strip_prefix("Seccomp:")).any(|mode| mode.trim() == "2")
}

/// Whether the kernel was built with io_uring: its sysctl is there from 6.6 on, its symbols before.
fn kernel_has_io_uring() -> bool {
    read_sysctl().is_some()
        || std::fs::read_to_string("/proc/kallsyms")
            .is_ok_and(|symbols| symbols.contains("sys_io_uring_setup\n"))
}

fn memlock_limit_bytes() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel writes one `rlimit`, for which `limit` has space.
    let rc = unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &mut limit) };
    if rc < 0 { 0 } else { limit.rlim_cur }
}
