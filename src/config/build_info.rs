//! The identity of the running binary.
//!
//! Only `main.rs` is compiled with the commit id, and it passes the id here. A new commit therefore
//! recompiles no library.

use std::sync::OnceLock;

/// The release and the commit from which the binary was built.
#[derive(Clone, Copy, Debug)]
pub struct BuildInfo {
    /// The text of `stria --version`: the release, the build profile and the commit.
    pub version: &'static str,
    /// The abbreviated commit id; empty in development builds.
    pub commit: &'static str,
}

static INSTALLED: OnceLock<BuildInfo> = OnceLock::new();

impl BuildInfo {
    /// Makes this the identity of the process. `main` calls it once, before anything else.
    pub fn install(self) {
        INSTALLED.set(self).expect("the build information is installed once");
    }

    /// Returns the identity of the process. A test program has only the release number.
    #[must_use]
    pub fn current() -> Self {
        INSTALLED.get().copied().unwrap_or(Self { version: env!("CARGO_PKG_VERSION"), commit: "" })
    }
}
