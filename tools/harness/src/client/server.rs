//! The options that the servers of these tests share, and a wrapper of the harness that panics
//! instead of returning errors.

use std::{
    env::{self, VarError},
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    sync::OnceLock,
};

pub use crate::{ACCESS_KEY, SECRET_KEY, Setup, Topology, must};
use crate::{Response, Scratch, free_address, get};

/// Domain below which the server takes the bucket from the host name (virtual-host style).
pub const DOMAIN: &str = "s3.test";
/// Domain below which the server serves buckets as websites.
pub const WEBSITE_DOMAIN: &str = "web.s3.test";

/// Returns the path of the tested binary. Cargo names it when it runs a test program. Otherwise it
/// is the one in the build directory of the test program.
fn binary() -> PathBuf {
    if let Some(path) = env::var_os("CARGO_BIN_EXE_stria") {
        return path.into();
    }
    let program = must(env::current_exe());
    let mut candidates = program.ancestors().map(|folder| folder.join("stria"));
    candidates.find(|path| path.is_file()).expect("a built `stria` above the test program")
}

/// Returns a command of the tested binary that cannot reach a developer's own store.
pub fn stria_command() -> Command {
    crate::isolated_command(&binary())
}

/// Returns the topology that `STRIA_TEST_TOPOLOGY` selects; one drive by default.
pub fn topology() -> Topology {
    match env::var("STRIA_TEST_TOPOLOGY") {
        Err(VarError::NotPresent) => Topology::Drive,
        name => name.expect("UTF-8").parse().expect("STRIA_TEST_TOPOLOGY"),
    }
}

/// Where a server listens on 127.0.0.1.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    pub s3: u16,
    pub admin: u16,
}

impl Ports {
    pub fn free() -> Self {
        Self { s3: must(free_address()).port(), admin: must(free_address()).port() }
    }

    pub fn of(setup: &Setup) -> Self {
        Self { s3: setup.listen.port(), admin: setup.admin.port() }
    }
}

/// Describes a server with one drive.
pub fn setup(data: &Path) -> Setup {
    setup_in(Topology::Drive, data)
}

/// Describes a server in any topology.
pub fn setup_in(topology: Topology, data: &Path) -> Setup {
    // Concurrent tests hold more connections than the usual soft limit of 1,024 descriptors.
    must(stria_runtime::raise_descriptor_limit());
    let mut setup = must(Setup::small(&binary(), data, topology));
    setup.is_temporary = true;
    // The default of 1,024 PGs doubles the CPU time of a start. An existing store keeps its number.
    if !data.join("store.json").exists() {
        setup = setup.with_env("STRIA_PG_COUNT", "32");
    }
    if let Ok(backend) = env::var("STRIA_TEST_IO_BACKEND") {
        setup = setup.with_env("STRIA_IO_BACKEND", &backend);
    }
    setup
        .with_flags(&["--domain", DOMAIN, "--website-domain", WEBSITE_DOMAIN])
        .with_env("STRIA_SSEC_OVER_HTTP", "true")
        .with_env("STRIA_KMS_KEY", "e2e")
}

/// The S3 port of the server that most tests share. It has the selected [`topology`].
pub fn shared() -> u16 {
    static SHARED: OnceLock<(Server, Scratch)> = OnceLock::new();
    let (server, _) = SHARED.get_or_init(|| {
        let data = must(Scratch::new());
        // Each of the concurrent tests may run a query.
        let mut setup = setup_in(topology(), data.path()).with_flags(&["--select-workers=8"]);
        if setup.topology == Topology::Drive {
            // This server starts only once, so it can test the default.
            setup.env.remove("STRIA_PG_COUNT");
        }
        (Server::launch(&setup), data)
    });
    server.ports.s3
}

/// A server of one test, killed when dropped. It has one drive unless it is given a topology.
pub struct Server {
    pub ports: Ports,
    pub running: crate::Server,
}

impl Server {
    /// Starts a server, whose data directory may hold a store already.
    pub fn launch(setup: &Setup) -> Self {
        Self { ports: Ports::of(setup), running: must(setup.start()) }
    }

    pub fn start_in(topology: Topology, data: &Path, flags: &[&str]) -> Self {
        Self::launch(&setup_in(topology, data).with_flags(flags))
    }

    pub fn start(data: &Path) -> Self {
        Self::launch(&setup(data))
    }

    pub fn start_with(data: &Path, flags: &[&str]) -> Self {
        Self::start_in(Topology::Drive, data, flags)
    }

    /// Starts a server with `text` as its configuration file. The file and the data directory are
    /// in `folder`.
    pub fn configured(folder: &Path, text: &str, flags: &[&str]) -> Self {
        let file = folder.join("stria.toml");
        fs::write(&file, text).expect("written");
        let flags = [&["--config", file.to_str().expect("UTF-8")], flags].concat();
        Self::start_with(&folder.join("data"), &flags)
    }

    /// Starts a server whose output replaces the file `log`.
    pub fn start_logged(data: &Path, log: &Path) -> Self {
        Self::start_logged_with(data, log, &[])
    }

    pub fn start_logged_with(data: &Path, log: &Path, flags: &[&str]) -> Self {
        fs::write(log, "").expect("an empty log");
        Self::launch(&Setup { log: Some(log.to_owned()), ..setup(data).with_flags(flags) })
    }

    pub fn start_on_cores(data: &Path, cores: &str) -> Self {
        Self::start_with(data, &["--cores", cores])
    }

    /// Starts a server through a command that becomes the server after it has prepared its process.
    pub fn start_through(through: &[&str], data: &Path, flags: &[&str]) -> Self {
        let through = through.iter().map(|word| (*word).to_owned()).collect();
        Self::launch(&Setup { through, ..setup(data).with_flags(flags) })
    }

    pub fn pid(&self) -> u32 {
        self.running.pid()
    }

    pub fn setup(&self) -> &Setup {
        self.running.setup()
    }

    pub fn data(&self) -> &Path {
        &self.setup().data
    }

    /// Sends a signal such as `TERM`.
    pub fn signal(&self, name: &str) {
        must(self.running.signal(name));
    }

    /// Waits until the server has ended.
    pub fn wait(&mut self) -> ExitStatus {
        must(self.running.wait())
    }

    /// Stops the server with SIGTERM, as an operator does.
    pub fn stop(self) {
        must(self.running.stop());
    }
}

/// Runs a server that must refuse to start, and returns its error output.
pub fn refused(setup: &Setup) -> String {
    must(setup.refusal())
}

/// Like [`refused`], for a server with one drive and these flags.
pub fn refused_with(data: &Path, flags: &[String]) -> String {
    refused(&setup(data).with_flags(flags))
}

/// Sums the series of a metric whose labels contain `label`, over all hosts.
pub fn metric(setup: &Setup, name: &str, label: &str) -> u64 {
    let page = |host: &Setup| stria_api::client::call(host.admin, "GET", "/metrics").expect("metrics");
    let pages: String = setup.hosts().iter().map(page).collect();
    let series = pages
        .lines()
        .filter_map(|line| line.strip_prefix(name).filter(|it| it.starts_with(['{', ' ']))?.rsplit_once(' '));
    series
        .filter(|(labels, _)| labels.contains(label))
        .map(|(_, value)| value.parse::<u64>().expect("a number"))
        .sum()
}

/// Returns the content of the file of root encryption keys.
pub fn read_root_keys(setup: &Setup) -> String {
    must(fs::read_to_string(setup.drive(0).join("encryption.keys")))
}

/// Replaces the root encryption keys on every drive.
pub fn write_root_keys(setup: &Setup, text: &str) {
    setup.drives().iter().for_each(|drive| must(fs::write(drive.join("encryption.keys"), text)));
}

/// Sends a signal such as `TERM`.
pub fn signal(pid: u32, name: &str) {
    must(crate::signal(pid, name));
}

/// Fails the test unless this user may create a mount namespace.
pub fn require_mount_namespace() {
    let status = Command::new("unshare").args(["--mount", "true"]).status();
    assert!(status.is_ok_and(|status| status.success()), "this test needs `unshare --mount`; run it as root");
}

pub fn admin(ports: Ports, path: &str) -> Response {
    get(path).for_admin().send_to(ports.admin)
}
