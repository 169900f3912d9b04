//! Starts programs in the top folder of the checkout, and builds those of the workspace.
//!
//! Invariant: builds select the workspace, never one package of it: Cargo unifies features over
//! the packages that a command selects, and would build dependencies again for each selection.

use std::{
    path::{Path, PathBuf},
    process::{Command, ExitCode, ExitStatus},
};

/// The program that is running now, even after a build has replaced its file.
pub fn own_program() -> String {
    format!("/proc/{}/exe", std::process::id())
}

/// The top folder of the checkout.
pub fn top() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().nth(2).expect("tools/xtask is two folders deep").to_path_buf()
}

/// Cargo's target directory.
pub fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| top().join("target"), |path| top().join(path))
}

/// A command that will run in the top folder of the checkout.
pub fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).current_dir(top());
    // `cargo run` sets these for this tool. The build script of `ring` watches them, so they would
    // rebuild everything that uses TLS whenever a script or this tool and plain Cargo take turns.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|it| it.starts_with("CARGO_PKG_") || it.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    command
}

/// A command of the same Cargo that started this tool. It will run in the top folder of the
/// checkout.
pub fn cargo(arguments: &[&str]) -> Command {
    command(&std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()), arguments)
}

/// Runs a command to its end, with its output shown. Returns whether it succeeded.
pub fn succeeds(command: &mut Command) -> bool {
    status(command).is_some_and(|status| status.success())
}

/// Like [`succeeds`], for a program that may skip checks. Its skips become those of this process.
pub fn has_no_failure(command: &mut Command) -> bool {
    status(command).is_some_and(stria_harness::skip::inherit)
}

fn status(command: &mut Command) -> Option<ExitStatus> {
    command.status().inspect_err(|error| eprintln!("cannot start {:?}: {error}", command.get_program())).ok()
}

/// Runs a command to its end, and returns what it printed, or `None` if it failed.
pub fn output(command: &mut Command) -> Option<String> {
    let output = command.output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The exit code of a command of this tool.
pub fn exit(passed: bool) -> ExitCode {
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// How programs are built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Without optimisation, as for tests. It leaves out the simulator.
    Dev,
    /// Like `Dev`, but only the simulator, and with [`OPTIMIZED_DATA_CORE`].
    Simulator,
    /// Optimised, as users get them.
    Release,
}

/// Cargo's options that optimize the code in which the simulator and the model checker spend their
/// time. Unlike a profile of its own, they reuse the libraries of the development build. Cargo
/// keeps both variants of these crates.
pub const OPTIMIZED_DATA_CORE: [&str; 3] = [
    "--config=profile.dev.package.stria-engine.opt-level=2",
    "--config=profile.dev.package.stria-pg.opt-level=2",
    "--config=profile.dev.package.stria-store.opt-level=2",
];

impl Profile {
    /// Returns a command such as `cargo build` with this profile. The caller names the targets.
    pub fn cargo(self, subcommand: &str) -> Command {
        let mut command = cargo(&[subcommand, "--workspace", "--quiet"]);
        match self {
            Self::Dev => command.args(["--exclude=stria-sim", "--exclude=stria-scenarios"]),
            Self::Simulator => command.args(OPTIMIZED_DATA_CORE),
            Self::Release => command.arg("--release"),
        };
        command
    }
}

/// The programs that a build with this profile has made.
#[derive(Clone, Copy, Debug)]
pub struct Programs(Profile);

impl Programs {
    /// The programs of a build that was made before.
    pub const fn built(profile: Profile) -> Self {
        Self(profile)
    }

    /// Builds all programs. `None` when one does not build.
    pub fn build(profile: Profile) -> Option<Self> {
        let targets = if profile == Profile::Simulator { "--bin=stria-sim" } else { "--bins" };
        succeeds(profile.cargo("build").arg(targets)).then_some(Self(profile))
    }

    /// The path of a program.
    pub fn path(self, name: &str) -> String {
        let folder = match self.0 {
            Profile::Dev | Profile::Simulator => "debug",
            Profile::Release => "release",
        };
        target().join(folder).join(name).display().to_string()
    }
}
