//! The checks of the options and the machine that precede every write to a drive.

use std::{os::unix::fs::PermissionsExt, path::Path};

use stria_config::{Config, IoBackend, machine};

use super::{
    ServeError,
    memory::{MemoryPlan, shards_per_drive},
};

/// Lowers an automatic number of cores until the sum of all memory limits fits the memory that is
/// available to the process. A container often has all CPUs of its host, but little of its memory.
pub fn fit_cores_to_memory(config: &mut Config) {
    // The banner reports a budget that is too large by itself.
    let Some(spare_bytes) = machine::memory_bytes().checked_sub(config.memory_bytes) else { return };
    let cores = MemoryPlan::of(config).cores_within(spare_bytes);
    if config.are_cores_automatic && cores < config.cores && has_buffers(config, cores, config.planned_drives)
    {
        tracing::warn!(
            cores,
            cpus = config.cores,
            "using fewer cores than CPUs, because more could exhaust the available memory; to override this, set --cores"
        );
        config.cores = cores;
    }
}

fn shard_count(cores: u16, drives: usize) -> usize {
    drives * usize::from(shards_per_drive(cores, drives))
}

/// Whether each of `cores` cores would get enough I/O buffers for its shards.
fn has_buffers(config: &Config, cores: u16, drives: usize) -> bool {
    let shares = MemoryPlan::of(config).with_cores(cores).shares();
    shares.suffices_for(shard_count(cores, drives).div_ceil(cores.into()))
}

/// Checks that the memory budget and the open file limit suffice for the cores and `drives`.
///
/// # Errors
/// [`ServeError::Memory`] or [`ServeError::Descriptors`].
pub fn check_budget(config: &Config, drives: usize) -> Result<(), ServeError> {
    let fits = |config: &Config, cores| has_buffers(config, cores, drives);
    if !fits(config, config.cores) {
        let cores_max = (1..config.cores).rfind(|cores| fits(config, *cores)).unwrap_or(0);
        let mut larger = config.clone();
        // The I/O buffers of a core have an upper limit, so it may be that no budget suffices.
        let needed_mib = (64..=(256u64 << 10)).step_by(64).find(|mib| {
            larger.memory_bytes = *mib << 20;
            larger.reserve_memory_for_drives(drives);
            fits(&larger, config.cores)
        });
        return Err(ServeError::Memory { cores: config.cores, cores_max, needed_mib });
    }
    let needed = machine::descriptors_needed(config.cores, drives, shard_count(config.cores, drives));
    match stria_runtime::raise_descriptor_limit() {
        Ok(limit) if limit < needed => Err(ServeError::Descriptors { cores: config.cores, needed, limit }),
        _ => Ok(()),
    }
}

/// Warns if others than its owner may read `path`, which contains secrets.
pub(super) fn warn_if_accessible(path: &Path) {
    let mode = std::fs::metadata(path).map_or(0, |found| found.permissions().mode() & 0o777);
    if mode & 0o077 != 0 {
        let path = path.display();
        tracing::warn!(
            "{path} contains secrets but is accessible to other users (mode {mode:04o}); run `chmod 600 {path}`"
        );
    }
}

/// Turns core dumps off, because they would contain the root keys. `prlimit --core` turns them on
/// again for a running server.
pub(super) fn disable_core_dumps() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    // Lowering a soft limit cannot fail.
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), ..getrlimit(Resource::Core) });
}

/// Turns transparent huge pages off if they are larger than 2 MiB, also for child processes. With
/// pages of 16 or 64 KiB they have 32 or 512 MiB, and one for each heap and buffer pool would
/// exceed the memory budget.
pub(super) fn avoid_oversized_huge_pages() {
    let size = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size");
    if size.is_ok_and(|size| size.trim().parse().is_ok_and(|bytes: u64| bytes > 2 << 20))
        && let Err(error) = rustix::thread::disable_transparent_huge_pages(true)
    {
        tracing::warn!(%error, "cannot disable transparent huge pages; memory may exceed the budget");
    }
}

/// Why io_uring is not used although the option `io-backend` allows it; `None` when it is used, or
/// not wanted.
pub(super) fn check_backend(config: &Config) -> Result<Option<String>, ServeError> {
    match (config.io_backend, stria_runtime::probe()) {
        (IoBackend::Epoll, _) | (_, Ok(_)) => Ok(None),
        (IoBackend::Uring, Err(missing)) => Err(ServeError::Uring(missing)),
        (IoBackend::Auto, Err(missing)) => Ok(Some(missing.to_string())),
    }
}
