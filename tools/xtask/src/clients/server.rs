//! The server that the clients are tested with, or three nodes behind nginx.
//!
//! Invariant: it has an empty store, ports and credentials of its own; the tests pass only if it
//! stops in time and has logged no error.

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    process::Command,
};

use super::{process::Process, programs::debian};
use crate::run::top;

const REGION: &str = "us-east-1";
/// Words of the last line that a server prints at its start. It listens earlier, before it handles
/// signals.
const READY: &str = "ready after";

/// A server with an empty store, its own ports and credentials; or one that runs already.
pub struct Server {
    /// The server's processes in start order. Empty for an external server.
    processes: Vec<Process>,
    /// Folder of the server's data, its log, and files that the clients need for a while.
    pub folder: PathBuf,
    endpoint: String,
    credentials: [String; 2],
    /// File with the authority that signed the server's certificate; `None` without HTTPS.
    authority: Option<PathBuf>,
}

impl Server {
    /// A server that runs already, such as a cluster behind a proxy. `AWS_ACCESS_KEY_ID` and
    /// `AWS_SECRET_ACCESS_KEY` are its root credentials.
    pub fn running(endpoint: &str, folder: &Path) -> Result<Self, String> {
        let folder = folder.join("run");
        std::fs::create_dir_all(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
        let read =
            |name| std::env::var(name).map_err(|_| format!("--endpoint needs {name} in the environment"));
        let credentials = [read("AWS_ACCESS_KEY_ID")?, read("AWS_SECRET_ACCESS_KEY")?];
        Ok(Self { processes: Vec::new(), folder, endpoint: endpoint.into(), credentials, authority: None })
    }

    /// Starts a server whose files lie below `folder`, and waits until it serves; an error is a
    /// message for the user.
    pub fn start(mut start: Command, folder: &Path, tls: bool) -> Result<Self, String> {
        let [listen, admin] = free_ports()?;
        let mut server = Self::empty(folder, listen, tls)?;
        server.serve(&mut start, "data", [listen, admin]);
        let certificates = top().join("tools/e2e/fixtures/tls");
        if tls {
            start.arg("--tls-cert").arg(certificates.join("first.pem"));
            start.arg("--tls-key").arg(certificates.join("first.key"));
            server.authority = Some(certificates.join("authority.pem"));
        }
        let mut process = Process::spawn(&mut start, server.folder.join("server.log"))?;
        process.wait_ready(READY, listen)?;
        server.processes.push(process);
        Ok(server)
    }

    /// As [`Server::start`], but three nodes of `program`, and nginx, which sends each request to
    /// the next of them.
    pub fn start_cluster(program: &Path, folder: &Path) -> Result<Self, String> {
        debian("nginx", "nginx").map_err(|why| format!("nginx: {why}"))?;
        let [front, ports @ ..] = free_ports::<10>()?;
        let (mut server, (nodes, _)) = (Self::empty(folder, front, false)?, ports.as_chunks::<3>());
        let seeds: Vec<String> = nodes.iter().map(|[.., links]| format!("127.0.0.1:{links}")).collect();
        for (([listen, admin, _], links), id) in nodes.iter().zip(&seeds).zip(1..) {
            let mut start = Command::new(program);
            server.serve(&mut start, &format!("node-{id}"), [*listen, *admin]);
            start.args(["--node-id", &format!("{id}"), "--node-listen", links, "--seeds", &seeds.join(",")]);
            start.args([
                "--cluster-secret",
                "7410b5c5c45ebeea14a804a164ec7c4328a6289c5c994b005f4727a344e98a1c",
            ]);
            server.processes.push(Process::spawn(&mut start, server.folder.join(format!("node-{id}.log")))?);
        }
        for (process, [listen, ..]) in server.processes.iter_mut().zip(nodes) {
            process.wait_ready(READY, *listen)?;
        }
        let mut nginx = nginx(&server.folder, front, nodes.iter().map(|[listen, ..]| *listen))?;
        nginx.wait_ready("", front)?;
        server.processes.push(nginx);
        Ok(server)
    }

    /// Prepares an empty folder and credentials for a server that clients will reach at `port`.
    fn empty(folder: &Path, port: u16, tls: bool) -> Result<Self, String> {
        let folder = folder.join("run");
        let _ = std::fs::remove_dir_all(&folder);
        std::fs::create_dir_all(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
        let endpoint = format!("{}://127.0.0.1:{port}", if tls { "https" } else { "http" });
        let credentials = ["clients".into(), format!("clients-{:x}-{port}", std::process::id())];
        Ok(Self { processes: Vec::new(), folder, endpoint, credentials, authority: None })
    }

    /// Adds what a server and a node have in common to their command line.
    fn serve(&self, start: &mut Command, data: &str, ports: [u16; 2]) {
        let [listen, admin] = ports.map(|port| format!("127.0.0.1:{port}"));
        start.arg("serve").arg("--data").arg(self.folder.join(data));
        start.args(["--listen", &listen, "--admin-listen", &admin, "--memory", "1G", "--region", REGION]);
        start.args(["--kms-key", "clients", "--ssec-over-http", "true"]);
        start.env("STRIA_ROOT_ACCESS_KEY", &self.credentials[0]);
        start.env("STRIA_ROOT_SECRET_KEY", &self.credentials[1]);
    }

    /// Returns the output of the server so far.
    pub fn log(&self) -> String {
        self.processes.iter().map(Process::log).collect()
    }

    /// Sets what a client's program needs to reach the server.
    pub fn environment(&self, program: &mut Command) {
        program
            .env("STRIA_ENDPOINT", &self.endpoint)
            .env("AWS_ACCESS_KEY_ID", &self.credentials[0])
            .env("AWS_SECRET_ACCESS_KEY", &self.credentials[1])
            .env("AWS_DEFAULT_REGION", REGION)
            .env("AWS_EC2_METADATA_DISABLED", "true")
            // Some set-ups point every client at a proxy's certificate; plain HTTP needs none.
            .env_remove("AWS_CA_BUNDLE")
            .env("AWS_CONFIG_FILE", "/dev/null")
            .env("AWS_SHARED_CREDENTIALS_FILE", "/dev/null")
            .env("NO_PROXY", "127.0.0.1")
            .env("no_proxy", "127.0.0.1");
        if let Some(authority) = &self.authority {
            /// Variables that tell clients of further authorities: those of AWS, Python, OpenSSL
            /// and Go, curl, and Node.
            const NAMES: [&str; 5] = [
                "AWS_CA_BUNDLE",
                "REQUESTS_CA_BUNDLE",
                "SSL_CERT_FILE",
                "CURL_CA_BUNDLE",
                "NODE_EXTRA_CA_CERTS",
            ];
            program.envs(NAMES.map(|name| (name, authority)));
        }
    }

    /// Stops all processes, see [`Process::stop`], and removes their data.
    pub fn stop(self) -> Result<(), String> {
        if !self.processes.is_empty() {
            self.processes.into_iter().rev().try_for_each(Process::stop)?;
            let _ = std::fs::remove_dir_all(&self.folder);
        }
        Ok(())
    }
}

/// Starts nginx as docs/how-to/tls-and-proxies.md configures it, on the port `front` and with a
/// server on each of the ports `behind`.
fn nginx(folder: &Path, front: u16, behind: impl Iterator<Item = u16>) -> Result<Process, String> {
    let site = std::fs::read_to_string(top().join("docs/how-to/proxies/nginx.conf")).unwrap_or_default();
    // A node that fails is not passed over: the clients have to see it.
    let servers: String = behind.map(|port| format!("server 127.0.0.1:{port} max_fails=0;")).collect();
    let site = site.replace("server 127.0.0.1:9000;", &servers);
    let site = site.replace("listen 8000;", &format!("listen 127.0.0.1:{front}; proxy_next_upstream off;"));
    let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let paths = kinds.map(|kind| format!("{kind}_temp_path {kind};")).concat();
    let whole = format!(
        "daemon off; master_process off; pid pid; error_log stderr; events {{}} http {{ access_log off; {paths} {site} }}"
    );
    std::fs::write(folder.join("nginx.conf"), whole).map_err(|error| error.to_string())?;
    let mut start = Command::new("/usr/sbin/nginx");
    Process::spawn(start.arg("-p").arg(folder).args(["-c", "nginx.conf"]), folder.join("nginx.log"))
}

/// Returns distinct ports that are currently free.
fn free_ports<const COUNT: usize>() -> Result<[u16; COUNT], String> {
    // All are held until the last one is found.
    let held = [(); COUNT].map(|()| TcpListener::bind(("127.0.0.1", 0)));
    let port = |listener: &TcpListener| listener.local_addr().ok().map(|address| address.port());
    let ports: Vec<u16> = held.iter().flatten().filter_map(port).collect();
    ports.try_into().map_err(|_| "no free port".to_owned())
}
