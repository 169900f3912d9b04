//! `stria select-worker`, the hidden subcommand with which the server runs one S3 Select query.

use std::{collections::BTreeMap, io, os::fd::AsFd};

use clap::Args;
use rustix::process::{self, DumpableBehavior, Resource, Rlimit};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};

/// The niceness of a worker, so that queries take CPU time from the data cores only sparingly.
const NICENESS: i32 = 10;

/// The system calls that a worker needs for its socket, its memory, and to abort.
const ALLOWED_CALLS: [libc::c_long; 24] = [
    libc::SYS_read,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_recvfrom,
    libc::SYS_sendto,
    libc::SYS_close,
    libc::SYS_brk,
    libc::SYS_mmap,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_mprotect,
    libc::SYS_madvise,
    libc::SYS_futex,
    libc::SYS_clock_gettime,
    libc::SYS_getrandom,
    libc::SYS_getpid,
    libc::SYS_gettid,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sigaltstack,
    libc::SYS_restart_syscall,
    libc::SYS_exit,
    libc::SYS_exit_group,
];

#[derive(Args)]
pub struct WorkerArgs {
    /// Memory limit in bytes
    memory: u64,
    /// CPU time limit in seconds
    cpu: u64,
}

/// Restricts this process, and then runs the query that the server sends.
///
/// # Errors
/// If a limit cannot be set, or the server has closed the socket.
pub fn run(args: &WorkerArgs) -> io::Result<()> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    // A core dump would contain decrypted data.
    process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // This fails only if the server already has a lower priority.
    let _ = process::setpriority_process(None, NICENESS);
    let limits = [
        (Resource::Data, args.memory),
        (Resource::Cpu, args.cpu),
        (Resource::Core, 0),
        (Resource::Fsize, 0),
        (Resource::Nofile, 0),
        (Resource::Nproc, 0),
    ];
    for (resource, wanted) in limits {
        let inherited = process::getrlimit(resource).maximum.unwrap_or(u64::MAX);
        // The kernel sends SIGXCPU, which identifies the cause, only below the hard limit.
        let maximum = inherited.min(wanted.saturating_add(u64::from(resource == Resource::Cpu)));
        process::setrlimit(resource, Rlimit { current: Some(wanted.min(maximum)), maximum: Some(maximum) })?;
    }
    restrict_system_calls().map_err(io::Error::other)?;
    stria_select::worker::run(socket.into())
}

/// Makes all other system calls fail with `EPERM`, so that a parser that has been exploited can
/// reach neither the server's files nor its process. The worker may signal only itself.
fn restrict_system_calls() -> Result<(), seccompiler::Error> {
    let mut rules = BTreeMap::from(ALLOWED_CALLS.map(|call| (call, Vec::new())));
    let own_pid = u64::from(std::process::id());
    let is_own = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, own_pid)?;
    rules.insert(libc::SYS_tgkill, vec![SeccompRule::new(vec![is_own])?]);
    let refusal = SeccompAction::Errno(libc::EPERM as u32);
    let filter =
        SeccompFilter::new(rules, refusal, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?)
}
