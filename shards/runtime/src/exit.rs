//! The end of a process whose other threads may still run.

/// Ends the process without running the exit handlers of C libraries or flushing any buffer.
///
/// A server cannot join a thread that hangs on a drive, or that is still opening one. Exit handlers
/// would destroy state that such a thread uses. After that of AWS-LC, for example, a thread's first
/// request for random bytes aborts the process.
pub fn exit_without_handlers(status: u8) -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(status.into()) }
}
