//! The `stria` binary. It joins the command line (`stria-cli`) and the server (`stria-server`),
//! neither of which depends on the other.

use std::process::ExitCode;

use stria_config::BuildInfo;

/// Index rows are many small allocations on their core's thread. With ten million rows, glibc's
/// allocator spends a quarter of a LIST searching free lists, and grows its heaps with one system
/// call per page.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let version = concat!(env!("CARGO_PKG_VERSION"), " (", env!("STRIA_BUILD"), ")");
    let is_development = env!("STRIA_BUILD").starts_with("development");
    BuildInfo { version, commit: env!("STRIA_COMMIT"), is_development }.install();
    let code = stria_cli::run(stria_server::run);
    stria_nvme::spdk::detach_all();
    code
}
