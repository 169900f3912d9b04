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
    /// Whether the binary was built without optimization.
    pub is_development: bool,
}

static INSTALLED: OnceLock<BuildInfo> = OnceLock::new();

impl BuildInfo {
    /// Describes a development build and its remedy. It completes a sentence such as "this is".
    pub const DEVELOPMENT_NOTICE: &str =
        "a development build, which is up to ten times slower; for a release build, pass --release to cargo";
    /// The `Server` header of a development build, by which `stria bench` recognizes one.
    pub const DEVELOPMENT_SERVER: &str = "Stria (development build)";

    /// Returns the `Server` header of the S3 port.
    #[must_use]
    pub fn server_header(self) -> &'static str {
        if self.is_development { Self::DEVELOPMENT_SERVER } else { "Stria" }
    }

    /// Makes this the identity of the process. `main` calls it once, before anything else.
    pub fn install(self) {
        INSTALLED.set(self).expect("the build information is installed once");
    }

    /// Returns the identity of the process. A test program has only the release number.
    #[must_use]
    pub fn current() -> Self {
        INSTALLED.get().copied().unwrap_or(Self {
            version: env!("CARGO_PKG_VERSION"),
            commit: "",
            is_development: false,
        })
    }
}
