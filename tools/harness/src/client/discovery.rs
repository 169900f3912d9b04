//! Hosts that find each other by name, each on a loopback address of its own.

use std::{path::Path, thread, time::Duration};

use crate::{
    hosts::SECRET,
    server::{Ports, Server},
};

/// The options of a host that takes links on `127.0.0.last:port`.
pub fn flags(id: usize, (last, port): (usize, u16), seeds: &str) -> [String; 5] {
    [
        format!("--node-id={id}"),
        format!("--node-listen=127.0.0.{last}:{port}"),
        format!("--seeds={seeds}"),
        format!("--cluster-secret={SECRET}"),
        "--pg-count=64".to_owned(),
    ]
}

/// Hosts with mounts of their own, in which files of the test stand for DNS: it has the name `all`.
pub struct FakeDns {
    pub folder: tempfile::TempDir,
    pub port: u16,
}

impl FakeDns {
    pub fn new() -> Self {
        crate::server::require_mount_namespace();
        Self { folder: tempfile::tempdir().expect("a directory"), port: Ports::free().s3 }
    }

    /// Makes the name resolve to the addresses `127.0.0.N` for all hosts that use the hosts file
    /// `view`.
    pub fn show(&self, view: &str, addresses: &[usize]) {
        let lines: String = addresses.iter().map(|last| format!("127.0.0.{last} all\n")).collect();
        std::fs::write(self.folder.path().join(view), lines + "::1 all\n").expect("written");
    }

    pub fn start_with(&self, view: &str, data: &Path, flags: &[&str]) -> Server {
        let mount = r#"mount --bind "$0" /etc/hosts && RESOLV_MULTI=on exec "$@""#;
        let hosts = self.folder.path().join(view);
        Server::start_through(
            &["unshare", "--mount", "sh", "-c", mount, hosts.to_str().expect("UTF-8")],
            data,
            flags,
        )
    }

    /// Starts hosts at the same time, each by its number, address and view, and waits until they
    /// serve. `meanwhile` is called when they have looked for each other for some seconds.
    pub fn start<const N: usize>(
        &self,
        hosts: [(usize, usize, &str); N],
        meanwhile: impl FnOnce(),
    ) -> [Server; N] {
        let start = |(id, last, view): (usize, usize, &str)| {
            let flags = flags(id, (last, self.port), "dns:3:all");
            self.start_with(
                view,
                &self.folder.path().join(id.to_string()),
                &flags.each_ref().map(String::as_str),
            )
        };
        thread::scope(|scope| {
            let starting = hosts.map(|host| scope.spawn(move || start(host)));
            thread::sleep(Duration::from_secs(4));
            meanwhile();
            starting.map(|started| started.join().expect("a host"))
        })
    }
}
