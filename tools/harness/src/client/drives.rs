//! A server under test with several drives, which are directories of one temporary folder.

use std::{fs, net::SocketAddr, path::PathBuf};

use stria_api::{
    client,
    cluster::ClusterStatus,
    drives::{DriveCondition, LocalDriveStatus},
};

use crate::{
    Connection, Request, Response, Scratch, Server,
    server::{self, Ports, Setup, Topology, must},
    wait_for,
};

/// A server for the tests of drive management. It keeps the default erasure-coding threshold, and
/// may start with failed drives.
pub struct DriveServer {
    pub ports: Ports,
    /// The setup of the next start.
    pub setup: Setup,
    server: Option<Server>,
    _folder: Scratch,
}

impl DriveServer {
    /// Prepares a server without starting it.
    pub fn new(drives: usize, flags: &[&str]) -> Self {
        let folder = must(Scratch::new());
        let mut setup = server::setup_in(Topology::Drives, folder.path()).with_flags(flags);
        setup.drive_count = drives;
        Self { ports: Ports::of(&setup), setup, server: None, _folder: folder }
    }

    /// Starts a new server, and waits until all its drives serve.
    pub fn start(drives: usize, flags: &[&str]) -> Self {
        let mut server = Self::new(drives, flags);
        server.restart();
        server
    }

    /// The directory of a drive, counting from 0. Drive `nth` of a new server has the id
    /// `1 + 256 * nth`.
    pub fn path(&self, nth: usize) -> PathBuf {
        self.setup.drive(nth)
    }

    /// Starts the stopped server, and waits for its banner.
    pub fn restart(&mut self) {
        must(self.server.insert(must(Server::spawn(&self.setup))).wait_for_banner());
    }

    /// Starts the stopped server, and does not wait for it.
    pub fn spawn(&mut self) {
        self.server = Some(must(Server::spawn(&self.setup)));
    }

    /// Stops the server with SIGTERM, as an operator does.
    pub fn stop(&mut self) {
        must(self.server.as_mut().expect("started").shut_down());
    }

    /// The process of the last start.
    pub fn running(&self) -> &Server {
        self.server.as_ref().expect("started")
    }

    /// Everything that the server has printed and logged since its last start.
    pub fn log(&self) -> String {
        self.running().log()
    }

    pub fn admin(&self) -> SocketAddr {
        self.setup.admin
    }

    /// Runs a `stria` command against the admin port. Returns its output, as an error if it fails.
    pub fn run(&self, words: &[&str]) -> Result<String, String> {
        self.setup.run(words).map_err(|error| error.to_string())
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
    pub fn wait_for_drive(&self, nth: usize, state: DriveCondition) -> LocalDriveStatus {
        wait_for(&format!("drive {nth} that is {state}"), || {
            let drives = client::call(self.admin(), "GET", "/drives").expect("a response");
            let drives: Vec<LocalDriveStatus> = serde_json::from_str(&drives).expect("JSON");
            drives.into_iter().find(|drive| drive.path == Some(self.path(nth)) && drive.state == state)
        })
    }

    /// Returns the drives that `/health` reports as down, whatever its status is.
    pub fn drives_down(&self) -> Vec<PathBuf> {
        let (_, health) =
            client::ApiClient::unsigned(self.admin()).request("GET", "/health").expect("a response");
        let mut health: serde_json::Value = serde_json::from_str(&health).expect("JSON");
        serde_json::from_value(health["drives_down"].take()).expect("a list of paths")
    }

    /// Waits until a drive is up, and returns the id of its metadata process. SIGKILL of that
    /// process restarts the drive, and SIGSTOP hangs its metadata.
    #[track_caller]
    pub fn metadata_pid(&self, nth: usize) -> u32 {
        self.wait_for_drive(nth, DriveCondition::Up).pid.expect("a process")
    }

    /// Destroys working drives at the same moment, and leaves their mount points empty.
    pub fn destroy(&self, drives: &[usize]) {
        let pids: Vec<u32> = drives.iter().map(|nth| self.metadata_pid(*nth)).collect();
        pids.iter().for_each(|pid| server::signal(*pid, "STOP"));
        for nth in drives {
            fs::remove_dir_all(self.path(*nth)).expect("removed");
            fs::create_dir(self.path(*nth)).expect("created");
        }
        // The server may have noticed the loss and ended the process already.
        pids.iter().for_each(|pid| drop(crate::signal(*pid, "KILL")));
        drives.iter().for_each(|nth| drop(self.wait_for_drive(*nth, DriveCondition::Failed)));
    }
}
