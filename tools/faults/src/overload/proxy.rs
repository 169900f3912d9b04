//! nginx between the clients and the server, with the configuration that
//! `docs/how-to/tls-and-proxies.md` recommends.
//!
//! Invariant: nginx ends when its [`Proxy`] is dropped.

use std::{
    fs, io,
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use stria_harness::{free_address, signal};

const CONFIGURATION: &str = include_str!("../../../../docs/how-to/proxies/nginx.conf");
/// The limits that the guide adds for untrusted clients.
const SOCKET_BUFFERS: &str = "rcvbuf=128k sndbuf=128k";
/// Connections that nginx may have: two for each client.
const CONNECTIONS: usize = 8_192;

/// A running nginx.
pub struct Proxy(Child);

impl Proxy {
    /// Starts nginx in front of the server at `server`, with its files in `home`. Returns the
    /// address on which nginx listens.
    ///
    /// # Errors
    /// When nginx is not installed, or does not listen within 5 seconds.
    pub fn start(home: &Path, server: SocketAddr) -> io::Result<(Self, SocketAddr)> {
        let listen = free_address()?;
        let site = CONFIGURATION
            .replace("127.0.0.1:9000", &server.to_string())
            .replace("listen 8000", &format!("listen {listen} {SOCKET_BUFFERS}"));
        let folder = home.display();
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {folder}/{kind};"))
            .concat();
        let whole = format!(
            "daemon off; worker_processes auto; pid {folder}/nginx.pid; error_log {folder}/nginx.log; worker_rlimit_nofile {limit};\n\
             events {{ worker_connections {CONNECTIONS}; }}\nhttp {{ access_log off; {temporary}\n{site} }}\n",
            limit = 2 * CONNECTIONS
        );
        let file = home.join("nginx.conf");
        fs::write(&file, whole)?;
        let mut command = Command::new("nginx");
        command.arg("-c").arg(&file).stdin(Stdio::null()).stdout(Stdio::null());
        let proxy = Self(command.spawn()?);
        for _ in 0..100 {
            if TcpStream::connect(listen).is_ok() {
                return Ok((proxy, listen));
            }
            thread::sleep(Duration::from_millis(50));
        }
        Err(io::Error::other("nginx does not listen"))
    }

    /// Flags of the server that make it trust the proxy, so that it learns the addresses of the
    /// proxy's clients.
    #[must_use]
    pub fn trusted() -> [String; 2] {
        ["--trusted-proxies".to_owned(), format!("{}/32", Ipv4Addr::LOCALHOST)]
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // nginx is stopped with SIGTERM, because its worker processes would survive SIGKILL.
        let _ = signal(self.0.id(), "TERM");
        let _ = self.0.wait();
    }
}
