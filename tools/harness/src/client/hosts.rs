//! A cluster of up to four hosts with one drive each, and calls to their admin ports.

use std::thread;

pub use crate::CLUSTER_SECRET as SECRET;
use crate::server::{ACCESS_KEY, Ports, SECRET_KEY, Server, admin, stria_command};

/// The data directories of up to four hosts, and the ports of their links.
pub struct Hosts {
    pub folder: tempfile::TempDir,
    pub links: [u16; 4],
}

impl Hosts {
    pub fn new() -> Self {
        let links = [(); 4].map(|()| Ports::free().s3);
        Self { folder: tempfile::tempdir().expect("a directory"), links }
    }

    /// Starts a host, and waits until it serves.
    pub fn start(&self, id: usize) -> Server {
        let flags = self.flags(id);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        Server::start_with(&self.folder.path().join(id.to_string()), &flags)
    }

    /// Starts the first three hosts, and waits until they serve.
    pub fn start_three(&self) -> [Server; 3] {
        self.start_three_with(|id| self.start(id))
    }

    /// Starts a host through a command that becomes the server after it has prepared its process.
    pub fn start_through(&self, through: &[&str], id: usize) -> Server {
        let flags = self.flags(id);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        Server::start_through(through, &self.folder.path().join(id.to_string()), &flags)
    }

    /// Starts the first three hosts at the same time, each by calling `start` with its id.
    pub fn start_three_with(&self, start: impl Fn(usize) -> Server + Sync) -> [Server; 3] {
        thread::scope(|scope| {
            let start = &start;
            let starting = [1, 2, 3].map(|id| scope.spawn(move || start(id)));
            starting.map(|started| started.join().expect("a host"))
        })
    }

    /// The first three hosts bootstrap the cluster. Any other host lists itself and the hosts it
    /// knows.
    pub fn flags(&self, id: usize) -> [String; 5] {
        let peers = self.links.map(|port| ([127, 0, 0, 1], port).into());
        let [name, listen, seeds, secret] = crate::cluster_flags(id, &peers[..id.max(3)], SECRET);
        [name, listen, seeds, secret, "--pg-count=64".to_owned()]
    }
}

/// Returns the status of drive `id` as reported by `asked`; null if it is not in the cluster.
pub fn drive_status(id: usize, asked: &Server) -> serde_json::Value {
    let status: serde_json::Value =
        serde_json::from_str(&admin(asked.ports, "/cluster/status").expect(200).text()).expect("JSON");
    let drives = status["drives"].as_array().expect("a list");
    drives.iter().find(|drive| drive["drive_id"] == id).cloned().unwrap_or_default()
}

/// Runs `stria cluster` on the data directory of a running server. Returns its output.
pub fn cluster(of: &Server, words: &[&str]) -> String {
    let mut command = stria_command();
    command.env("STRIA_ROOT_ACCESS_KEY", ACCESS_KEY).env("STRIA_ROOT_SECRET_KEY", SECRET_KEY);
    let ended = command.arg("cluster").args(words).arg("--data").arg(of.data()).output().expect("it runs");
    String::from_utf8([ended.stdout, ended.stderr].concat()).expect("text")
}

/// Sends a request to a host's admin port as root. Returns the status and the JSON body.
pub fn ask(host: &Server, method: &'static str, path: &str) -> (u16, serde_json::Value) {
    let (status, text) = crate::wait_for("metadata lease", || {
        let (status, text) = crate::cluster::ask(host.setup(), method, path).expect("a response");
        let is_refused = status == 503 && text.contains("partitioned from its cluster");
        (!is_refused).then_some((status, text))
    });
    (status, serde_json::from_str(&text).unwrap_or_else(|_| text.into()))
}
