//! Lists the threads of this process.

use std::fs;

use crate::ProfileError;

/// A thread of this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Thread {
    /// The kernel's id of the thread.
    pub id: i32,
    /// The name of the thread, at most 15 bytes.
    pub name: String,
}

/// Returns the threads that can be profiled. That excludes the workers of io_uring, which run only
/// in the kernel and receive no signals.
///
/// # Errors
/// [`ProfileError::Proc`].
pub fn threads() -> Result<Vec<Thread>, ProfileError> {
    let thread = |entry: fs::DirEntry| {
        let name = fs::read_to_string(entry.path().join("comm")).ok()?.trim_end().to_owned();
        Some(Thread { id: entry.file_name().to_str()?.parse().ok()?, name })
    };
    let entries = fs::read_dir("/proc/self/task").map_err(ProfileError::Proc)?;
    Ok(entries.flatten().filter_map(thread).filter(|thread| !thread.name.starts_with("iou-")).collect())
}
