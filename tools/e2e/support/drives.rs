//! A server under test with several drives, which are directories of one temporary folder.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use stria_api::{
    client,
    cluster::ClusterStatus,
    drives::{DriveState, DriveStatus},
};

use super::{
    client::{Connection, Request, Response, wait_for},
    server::{self, ACCESS_KEY, Ports, SECRET_KEY},
};

/// `stria serve --drive ...` with one core per drive. It is killed when dropped, which also ends
/// its nodes. Its output is printed if the test fails.
pub struct DriveServer {
    pub ports: Ports,
    /// Number of drives on the command line of the next start.
    pub drives: usize,
    /// Further flags of the next start.
    pub flags: Vec<String>,
    child: Option<Child>,
    folder: tempfile::TempDir,
}

impl DriveServer {
    /// Prepares a server with 32 PGs, unless `flags` set `--pg-count=N`.
    pub fn new(drives: usize, flags: &[&str]) -> Self {
        let (flags, folder) = (flags.iter().map(|flag| (*flag).to_owned()).collect(), tempfile::tempdir());
        Self { ports: Ports::free(), drives, flags, child: None, folder: folder.expect("a directory") }
    }

    /// Starts a new server, and waits until all its drives serve.
    pub fn start(drives: usize, flags: &[&str]) -> Self {
        let mut server = Self::new(drives, flags);
        server.restart();
        server
    }

    /// The directory of a drive, counting from 0. Drive `nth` of a new server is node
    /// `1 + 256 * nth`.
    pub fn path(&self, nth: usize) -> PathBuf {
        self.folder.path().join(format!("d{nth}"))
    }

    /// Returns the command that starts the server.
    pub fn command(&self) -> Command {
        // The nodes need a range of ports, so each server gets a loopback address of its own.
        let [high, low] = self.ports.s3.to_be_bytes();
        let mut command = self.stria(&["serve"]);
        command.args(["--listen", &format!("127.0.0.1:{}", self.ports.s3)]);
        command.args(["--node-listen", &format!("127.77.{high}.{low}:7000")]);
        command.args(["--cores=1", "--pin=false", "--allow-shared-drives=true"]).args(&self.flags);
        command.env("STRIA_MEMORY", format!("{}M", 256 * self.drives)).env("STRIA_PG_COUNT", "32");
        command.envs(std::env::var("STRIA_TEST_IO_BACKEND").map(|name| ("STRIA_IO_BACKEND", name)));
        command.args(self.drive_flags()).stdin(Stdio::null());
        command
    }

    /// Returns the `--drive` flags of the server.
    pub fn drive_flags(&self) -> Vec<String> {
        (0..self.drives).map(|nth| format!("--drive={}", self.path(nth).display())).collect()
    }

    fn stria(&self, words: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_stria"));
        command.args(words).arg(format!("--admin-listen={}", self.admin()));
        command.env("STRIA_ROOT_ACCESS_KEY", ACCESS_KEY).env("STRIA_ROOT_SECRET_KEY", SECRET_KEY);
        command
    }

    /// Starts the stopped server, and waits for its banner.
    pub fn restart(&mut self) {
        let log = fs::File::create(self.folder.path().join("log")).expect("a log");
        let output = log.try_clone().expect("a descriptor");
        assert!(self.child.is_none(), "the server is running");
        self.child = Some(self.command().stdout(output).stderr(log).spawn().expect("the server"));
        wait_for("banner", || {
            let ended = self.child.as_mut()?.try_wait().expect("a child");
            assert!(ended.is_none(), "the server ended at its start");
            self.log().contains("ready after").then_some(())
        });
    }

    /// Stops the server with SIGTERM, as an operator does.
    pub fn stop(&mut self) {
        let mut child = self.child.take().expect("the server is running");
        server::signal(child.id(), "TERM");
        assert!(server::wait(&mut child).success(), "a graceful shutdown");
    }

    /// Everything that the server has printed and logged since its last start.
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    pub fn admin(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports.admin).into()
    }

    /// Runs a `stria` command against the admin port. Returns its output, as an error if it fails.
    pub fn run(&self, words: &[&str]) -> Result<String, String> {
        let ended = self.stria(words).output().expect("it runs");
        let text = String::from_utf8([ended.stdout, ended.stderr].concat()).expect("text");
        if ended.status.success() { Ok(text) } else { Err(text) }
    }

    /// Sends a request until it gets a response other than 503, as an SDK would during a failover.
    pub fn send(&self, request: &Request) -> Response {
        wait_for("response", || {
            let mut connection = Connection::try_open_to(self.ports.s3)?;
            connection.write(&request.bytes());
            connection.try_response(request.method).filter(|response| response.status != 503)
        })
    }

    /// Waits for a cluster status that satisfies `condition`.
    #[track_caller]
    pub fn wait_for_status(&self, what: &str, condition: impl Fn(&ClusterStatus) -> bool) -> ClusterStatus {
        let status =
            || serde_json::from_str(&client::call(self.admin(), "GET", "/cluster/status").ok()?).ok();
        wait_for(what, || {
            std::thread::sleep(std::time::Duration::from_millis(50));
            status().filter(&condition)
        })
    }

    /// Waits until a drive is in `state`, and returns its status.
    #[track_caller]
    pub fn wait_for_drive(&self, nth: usize, state: DriveState) -> DriveStatus {
        wait_for(&format!("drive {nth} that is {state}"), || {
            let drives = client::call(self.admin(), "GET", "/drives").expect("a response");
            let drives: Vec<DriveStatus> = serde_json::from_str(&drives).expect("JSON");
            drives.into_iter().find(|drive| drive.path == Some(self.path(nth)) && drive.state == state)
        })
    }

    /// Destroys working drives at the same moment, and leaves their mount points empty.
    pub fn destroy(&self, drives: &[usize]) {
        let pid = |nth: &usize| self.wait_for_drive(*nth, DriveState::Up).pid.expect("a process");
        let pids: Vec<u32> = drives.iter().map(pid).collect();
        pids.iter().for_each(|pid| server::signal(*pid, "STOP"));
        for nth in drives {
            fs::remove_dir_all(self.path(*nth)).expect("removed");
            fs::create_dir(self.path(*nth)).expect("created");
        }
        pids.iter().for_each(|pid| server::signal(*pid, "KILL"));
        let has_ended = |pid: &u32| !std::path::Path::new(&format!("/proc/{pid}")).exists();
        wait_for("end of the nodes", || pids.iter().all(has_ended).then_some(()));
    }
}

impl Drop for DriveServer {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}
