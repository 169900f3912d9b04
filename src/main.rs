//! The `stria` binary. It joins the command line (`stria-cli`) and the server (`stria-server`),
//! neither of which depends on the other.

use std::process::ExitCode;

use stria_config::BuildInfo;
use stria_profiler::CountingAllocator;

/// Index rows are many small allocations on their core's thread. With ten million rows, glibc's
/// allocator spends a quarter of a LIST searching free lists, and grows its heaps with one system
/// call per page.
#[global_allocator]
static ALLOCATOR: CountingAllocator<mimalloc::MiMalloc> = CountingAllocator(mimalloc::MiMalloc);

fn main() -> ExitCode {
    if let Some(path) = std::env::var_os("STRIA_TEST_HEAP_COUNTERS")
        && let Err(error) = stria_profiler::count_allocations(path.as_ref())
    {
        eprintln!("error: cannot count allocations in {}: {error}", path.display());
        eprintln!("hint: unset STRIA_TEST_HEAP_COUNTERS");
        return ExitCode::FAILURE;
    }
    let version = concat!(env!("CARGO_PKG_VERSION"), " (", env!("STRIA_BUILD"), ")");
    let is_development = env!("STRIA_BUILD").starts_with("development");
    BuildInfo { version, commit: env!("STRIA_COMMIT"), is_development }.install();
    let code = stria_cli::run(stria_server::run);
    stria_nvme::spdk::detach_all();
    code
}
