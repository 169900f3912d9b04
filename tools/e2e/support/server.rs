//! The server under test: a process with its own ports, data directory and credentials.
//!
//! Invariant: no server process and no data directory is left when the tests end, however they end.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::{
        OnceLock,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread::sleep,
    time::{Duration, Instant},
};

pub const ACCESS_KEY: &str = "e2e-root";
pub const SECRET_KEY: &str = "e2e-secret-of-the-test-server";
/// Domain below which the server takes the bucket from the host name (virtual-host style).
pub const DOMAIN: &str = "s3.test";
/// Domain below which the server serves buckets as websites.
pub const WEBSITE_DOMAIN: &str = "web.s3.test";
const PORTS_FIRST: u16 = 12_000;
const PORTS_COUNT: u32 = 20_000;
const START_SECONDS_MAX: u64 = 120;
const STOP_SECONDS_MAX: u64 = 40;

/// Where a server listens.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    pub s3: u16,
    pub admin: u16,
}

impl Ports {
    /// Returns two free ports. They are below the kernel's ephemeral range, because an outgoing
    /// connection could otherwise take a port before the server binds it.
    pub fn free() -> Self {
        // Concurrent tests hold more connections than the usual soft limit of 1,024 descriptors.
        stria_runtime::raise_descriptor_limit().expect("the descriptor limit can be raised");
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let start = std::process::id().wrapping_mul(97);
        let free = || {
            let tried = (0..PORTS_COUNT).find_map(|_| {
                let step = NEXT.fetch_add(1, Relaxed);
                let port = PORTS_FIRST + (start.wrapping_add(step) % PORTS_COUNT) as u16;
                TcpListener::bind(("127.0.0.1", port)).is_ok().then_some(port)
            });
            tried.expect("a free port")
        };
        Self { s3: free(), admin: free() }
    }
}

/// `stria serve` on these ports and this directory.
pub fn command(ports: Ports, data: &Path) -> Command {
    command_with(ports, data, "2", "256M")
}

/// `stria serve` with this many cores, a memory budget to match, and a hard limit of open files.
pub fn command_with_file_limit(ports: Ports, data: &Path, cores: u16, limit: u32) -> Command {
    let server = command_with(ports, data, &cores.to_string(), &format!("{}M", 128 * u32::from(cores)));
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("ulimit -n {limit}; exec \"$0\" \"$@\"")]);
    shell.arg(server.get_program()).args(server.get_args()).stdout(Stdio::null());
    shell.envs(server.get_envs().map(|(name, value)| (name, value.expect("set, not removed"))));
    shell
}

fn command_with(ports: Ports, data: &Path, cores: &str, memory: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_stria"));
    command.arg("serve").arg("--data").arg(data);
    command.args(["--listen", &format!("127.0.0.1:{}", ports.s3)]);
    command.args(["--admin-listen", &format!("127.0.0.1:{}", ports.admin)]);
    command.args(["--cores", cores, "--pin", "false", "--memory", memory, "--domain", DOMAIN]);
    command.args(["--website-domain", WEBSITE_DOMAIN]);
    if let Ok(backend) = std::env::var("STRIA_TEST_IO_BACKEND") {
        command.args(["--io-backend", &backend]);
    }
    command.env("STRIA_ROOT_ACCESS_KEY", ACCESS_KEY).env("STRIA_ROOT_SECRET_KEY", SECRET_KEY);
    command.env("STRIA_SSEC_OVER_HTTP", "true").env("STRIA_KMS_KEY", "e2e");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    command
}

/// Waits until both ports answer. The admin port answers only once the server handles signals, so a
/// test may stop the server at once.
fn wait_ready(ports: Ports, mut ended: impl FnMut() -> Option<String>) {
    let deadline = Instant::now() + Duration::from_secs(START_SECONDS_MAX);
    while TcpStream::connect(("127.0.0.1", ports.s3)).is_err() || !is_healthy(ports.admin) {
        if let Some(why) = ended() {
            panic!("the server ended at its start: {why}");
        }
        assert!(Instant::now() < deadline, "the server was not ready within {START_SECONDS_MAX} s");
        sleep(Duration::from_millis(20));
    }
}

fn is_healthy(admin: u16) -> bool {
    let Ok(mut stream) = TcpStream::connect(("127.0.0.1", admin)) else { return false };
    let _ = stream.set_read_timeout(Some(Duration::from_secs(START_SECONDS_MAX)));
    let asked = stream.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    asked.is_ok() && stream.read(&mut [0; 64]).is_ok_and(|bytes| bytes > 0)
}

/// The S3 port of the server that all tests share which do not need to stop it.
///
/// A shell starts this server. When the test process ends, in whatever way, the shell's input ends,
/// and the shell kills the server and removes its data directory.
pub fn shared() -> u16 {
    static SHARED: OnceLock<(u16, Child)> = OnceLock::new();
    SHARED
        .get_or_init(|| {
            let ports = Ports::free();
            let data = tempfile::tempdir().expect("a directory").keep();
            let server = command(ports, &data);
            let mut shell = Command::new("sh");
            shell.args(["-c", r#"data=$1; shift; "$@" & cat; kill -9 $!; wait; rm -rf "$data""#, "sh"]);
            shell.arg(&data).arg(server.get_program()).args(server.get_args());
            for (name, value) in server.get_envs() {
                shell.env(name, value.expect("set, not removed"));
            }
            let shell = shell.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("sh");
            wait_ready(ports, || None);
            (ports.s3, shell)
        })
        .0
}

/// A server of one test, killed when dropped.
pub struct Server {
    pub ports: Ports,
    data: PathBuf,
    child: Child,
}

impl Server {
    /// Starts a server on a data directory, which may hold a store already.
    pub fn start(data: &Path) -> Self {
        Self::start_with(data, &[])
    }

    /// Starts a server with further flags.
    pub fn start_with(data: &Path, flags: &[&str]) -> Self {
        Self::start_quietly(Ports::free(), data, flags)
    }

    /// Starts a server with `text` as its configuration file. The file and the data directory are
    /// in `folder`.
    pub fn configured(folder: &Path, text: &str, flags: &[&str]) -> Self {
        let file = folder.join("stria.toml");
        std::fs::write(&file, text).expect("written");
        let flags = [&["--config", file.to_str().expect("UTF-8")], flags].concat();
        Self::start_with(&folder.join("data"), &flags)
    }

    /// Starts a server on these ports.
    pub fn start_on(ports: Ports, data: &Path) -> Self {
        Self::start_quietly(ports, data, &[])
    }

    /// Starts a server that writes its messages into the file `log`.
    pub fn start_logged(data: &Path, log: &Path) -> Self {
        Self::start_logged_with(data, log, &[])
    }

    /// Starts a server with further flags that writes its messages into the file `log`.
    pub fn start_logged_with(data: &Path, log: &Path, flags: &[&str]) -> Self {
        let log = std::fs::File::create(log).expect("a log");
        let more = log.try_clone().expect("a descriptor");
        Self::start_as(Ports::free(), data, flags, [log.into(), more.into()])
    }

    /// Starts a server with this many cores.
    pub fn start_on_cores(data: &Path, cores: &str) -> Self {
        let ports = Ports::free();
        Self::run(ports, data, command_with(ports, data, cores, "256M").stderr(Stdio::null()))
    }

    /// Starts a server with this many cores and a hard limit of open files.
    pub fn start_with_file_limit(data: &Path, cores: u16, limit: u32) -> Self {
        let ports = Ports::free();
        Self::run(ports, data, command_with_file_limit(ports, data, cores, limit).stderr(Stdio::null()))
    }

    /// Starts a server with a terminal of its own. The value stands for that terminal: when it is
    /// killed, the terminal is closed.
    pub fn start_in_terminal(data: &Path) -> Self {
        let ports = Ports::free();
        let server = command(ports, data);
        let words = std::iter::once(server.get_program()).chain(server.get_args());
        let words = words.map(|word| format!("'{}'", word.to_str().expect("UTF-8")));
        let line = format!("exec {}", words.collect::<Vec<_>>().join(" "));
        assert!(
            Command::new("script").arg("--version").output().is_ok(),
            "this test needs the program script"
        );
        let mut terminal = Command::new("script");
        terminal.args(["--quiet", "--command", &line, "/dev/null"]);
        for (name, value) in server.get_envs() {
            terminal.env(name, value.expect("set, not removed"));
        }
        Self::run(ports, data, terminal.stdin(Stdio::null()).stdout(Stdio::null()))
    }

    /// Starts a server through a command that becomes the server after it has prepared its process.
    pub fn start_through(through: &[&str], data: &Path, flags: &[&str]) -> Self {
        let (ports, mut whole) = (Ports::free(), Command::new(through[0]));
        let server = command(ports, data);
        whole.args(&through[1..]).arg(server.get_program()).args(server.get_args()).args(flags);
        whole.envs(server.get_envs().map(|(name, value)| (name, value.expect("set, not removed"))));
        Self::run(ports, data, whole.stdout(Stdio::null()).stderr(Stdio::null()))
    }

    /// Starts a server on these ports with further flags, and discards its messages.
    pub fn start_quietly(ports: Ports, data: &Path, flags: &[&str]) -> Self {
        Self::start_as(ports, data, flags, [Stdio::null(), Stdio::null()])
    }

    fn start_as(ports: Ports, data: &Path, flags: &[&str], [out, log]: [Stdio; 2]) -> Self {
        Self::run(ports, data, command(ports, data).args(flags).stdout(out).stderr(log))
    }

    fn run(ports: Ports, data: &Path, command: &mut Command) -> Self {
        let child = command.spawn().expect("the server");
        let mut server = Self { ports, data: data.to_owned(), child };
        let child = &mut server.child;
        wait_ready(ports, || child.try_wait().expect("a child").map(|status| status.to_string()));
        server
    }

    /// The id of the server's process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The server's data directory.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Sends a signal to the server, by its name, such as `TERM`.
    pub fn signal(&self, name: &str) {
        signal(self.child.id(), name);
    }

    /// Waits until the server has ended.
    pub fn wait(&mut self) -> ExitStatus {
        wait(&mut self.child)
    }

    /// Stops the server with SIGTERM, as an operator does.
    pub fn stop(mut self) {
        self.signal("TERM");
        assert!(self.wait().success(), "a graceful shutdown");
    }
}

/// Waits until a process has ended.
pub fn wait(child: &mut Child) -> ExitStatus {
    let deadline = Instant::now() + Duration::from_secs(STOP_SECONDS_MAX);
    loop {
        if let Some(status) = child.try_wait().expect("a child") {
            return status;
        }
        if Instant::now() >= deadline {
            let _ = child.kill();
            panic!("the server did not end within {STOP_SECONDS_MAX} s");
        }
        sleep(Duration::from_millis(10));
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

/// Runs a server that must refuse to start. Returns what it wrote to stderr.
pub fn refused(command: &mut Command) -> String {
    let mut child = command.stderr(Stdio::piped()).spawn().expect("the server");
    let status = wait(&mut child);
    let mut output = String::new();
    child.stderr.take().expect("piped").read_to_string(&mut output).expect("text");
    // 78 where another start would not help.
    assert!(matches!(status.code(), Some(1 | 78)), "{status}: {output}");
    output
}

/// Runs a server that must refuse to start with these flags. Returns what it wrote to stderr.
pub fn refused_with(data: &Path, flags: &[String]) -> String {
    refused(command(Ports::free(), data).args(flags))
}

/// Sends a signal such as `TERM`. Uses the shell's built-in, because minimal systems lack `kill`.
pub fn signal(pid: u32, name: &str) {
    let status = Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status();
    assert!(status.expect("sh").success());
}

/// Fails the test unless this user may create a mount namespace.
pub fn require_mount_namespace() {
    let status = Command::new("unshare").args(["--mount", "true"]).status();
    assert!(status.is_ok_and(|status| status.success()), "this test needs `unshare --mount`; run it as root");
}
