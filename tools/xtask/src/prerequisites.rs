//! Runs the tests that need privileges or programs that a machine may lack.
//!
//! Such a test is marked `#[ignore = "needs ..."]`, so `cargo test` reports it as ignored, and it
//! fails when it is run without its prerequisite. This module reads the reasons from the test
//! programs, probes the machine, and runs the tests that it can. A reason that names no
//! [tier](crate::suites::Tests) and has no probe is an error.

use std::process::Command;

use stria_harness::skip;

use crate::{
    clients::programs::debian,
    rotation::Turn,
    run::{command, output, succeeds, target},
    suites::Suite,
};

/// Traces a process that is not a descendant of the tracer, which Yama may forbid.
const PTRACE: &str = r#"sleep 120 >/dev/null 2>&1 & python3 -c "
import ctypes, sys
sys.exit(ctypes.CDLL(None).ptrace(0x4206, $!, None, None) != 0)"; status=$?; kill $!; exit $status"#;

/// Calls `io_uring_setup` (system call 425), and locks more memory than the usual limit of 8 MiB.
const URING: &str = r#"python3 -c "
import ctypes, sys
libc, memory = ctypes.CDLL(None), ctypes.create_string_buffer(64 << 20)
sys.exit(libc.syscall(425, 8, memory) < 0 or libc.mlock(memory, ctypes.c_size_t(64 << 20)) != 0)""#;

/// Each reason for `#[ignore]`, with a shell command that succeeds if the machine can run the test.
const PROBES: &[(&str, &str)] = &[
    ("needs a mount namespace (root)", "unshare --mount true"),
    ("needs root and python3", r#"[ "$(id -u)" = 0 ] && /usr/bin/python3 --version"#),
    ("needs loop devices (root)", r#"[ -w "$(losetup --find)" ]"#),
    ("needs loop devices (root) and btrfs-progs", r#"[ -w "$(losetup --find)" ] && mkfs.btrfs --version"#),
    ("needs loop devices (root) and xfsprogs", r#"[ -w "$(losetup --find)" ] && mkfs.xfs -V"#),
    ("needs FUSE (root) and mergerfs", "[ -w /dev/fuse ] && unshare --mount true && command -v mergerfs"),
    ("needs network namespaces (root) and iproute2", "unshare --net ip link"),
    ("needs network namespaces (root), iproute2 and curl", "unshare --net ip link && curl --version"),
    (
        "needs network namespaces (root), iproute2 and nftables",
        "unshare --net sh -c 'ip link && nft list tables'",
    ),
    ("needs python3 and ptrace", PTRACE),
    ("needs io_uring and 64 MiB of locked memory", URING),
    (
        "needs 4 KiB pages and no file size limit",
        r#"[ "$(getconf PAGESIZE)" = 4096 ] && [ "$(ulimit -f)" = unlimited ]"#,
    ),
    (
        "needs a kernel with Landlock",
        r#"python3 -c "import ctypes; exit(ctypes.CDLL(None).syscall(444, 0, 0, 1) < 1)""#,
    ),
    ("needs OpenLDAP and mc", "/usr/sbin/slapd -VV && ldapmodify -VV && mc --version"),
    ("needs the program minio", "minio --version"),
    ("needs the program moto_server", "moto_server --help"),
    ("needs the program vault", "vault version"),
    ("needs the program patch", "patch --version"),
    ("needs the program script", "script --version"),
];

/// Installs MinIO, `mc`, Vault and moto below the target directory, where [`pass`] finds them.
pub fn install_servers() -> bool {
    // Without Debian's OpenLDAP, its tests are reported as skipped.
    let _ = debian("slapd", "slapd").and(debian("ldap-utils", "ldapmodify"));
    install(&[])
}

/// Installs the named programs below the target directory. Without names, it installs all.
pub fn install(programs: &[&str]) -> bool {
    succeeds(command("bash", &["tools/scripts/install-test-servers.sh"]).args(programs))
}

/// Returns a `PATH` that includes the programs of [`install`].
pub fn search_path() -> String {
    format!("{}:{}", target().join("tools/bin").display(), std::env::var("PATH").unwrap_or_default())
}

/// Runs the ignored tests of `suites` whose prerequisites this machine meets, and reports each
/// other one as skipped. The other arguments are those of [`crate::suites::pass`].
/// Returns whether no test of `turn` failed, and the tests of all turns have a probe.
pub fn pass(suites: &[Suite], under: &[String], environment: &[(&str, &str)], turn: Turn) -> bool {
    let path = search_path();
    let mut passed = true;
    for suite in suites {
        let Some(tests) = suite.tests() else {
            println!("cannot list the ignored tests of {} {}", suite.package, suite.name);
            passed = false;
            continue;
        };
        let mut runnable = Vec::new();
        for (position, (test, reason)) in tests.with_prerequisite.iter().enumerate() {
            match PROBES.iter().find(|(known, _)| *known == reason) {
                Some(_) if !turn.has(position) => {}
                Some((_, probe))
                    if output(Command::new("sh").args(["-c", probe]).env("PATH", &path)).is_some() =>
                {
                    runnable.push(test);
                }
                Some(_) => skip::report(test, reason),
                None => {
                    println!("{test}: no probe for '{reason}'; add one to {}", file!());
                    passed = false;
                }
            }
        }
        if !runnable.is_empty() {
            let mut tests = suite.command(under);
            tests.args(["--ignored", "--exact"]).args(runnable).envs(environment.iter().copied());
            passed &= succeeds(tests.env("PATH", &path));
        }
    }
    passed
}
