//! The server that the clients are tested with, or three hosts behind nginx.
//!
//! Invariant: it has an empty store and ports of its own; the tests pass only if it
//! stops in time and has logged no error.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use stria_harness::{Process, Setup, Topology, free_address};

use super::programs::debian;
use crate::run::top;

const REGION: &str = "us-east-1";

/// A server with an empty store, its own ports and credentials; or one that runs already.
pub struct Server {
    /// `None` for an external server.
    started: Option<stria_harness::Server>,
    proxy: Option<Process>,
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
        Ok(Self {
            started: None,
            proxy: None,
            folder,
            endpoint: endpoint.into(),
            credentials,
            authority: None,
        })
    }

    /// Starts a server whose files lie below `folder`. The last word of `program` is the binary.
    pub fn start(program: &Command, folder: &Path, tls: bool, flags: &[&str]) -> io::Result<Self> {
        let words = [program.get_program()].into_iter().chain(program.get_args());
        let mut through: Vec<String> = words.map(|word| word.display().to_string()).collect();
        let binary = through.pop().expect("at least the program");
        let mut setup = Setup { through, ..setup(binary.as_ref(), folder)? }.with_flags(flags);
        let certificates = top().join("tools/e2e/fixtures/tls");
        if tls {
            setup.flags.push(format!("--tls-cert={}/first.pem", certificates.display()));
            setup.flags.push(format!("--tls-key={}/first.key", certificates.display()));
        }
        Ok(Self {
            authority: tls.then(|| certificates.join("authority.pem")),
            ..Self::launch(setup, folder)?
        })
    }

    /// Starts three hosts, and nginx, which sends each request to the next of them.
    pub fn start_cluster(binary: &Path, folder: &Path) -> io::Result<Self> {
        debian("nginx", "nginx").map_err(|why| io::Error::other(format!("nginx: {why}")))?;
        let setup = Setup { topology: Topology::Hosts, ..setup(binary, folder)? };
        let hosts = setup.hosts();
        let server = Self::launch(setup, folder)?;
        let front = free_address()?;
        let mut proxy = nginx(&server.folder, front, &hosts)?;
        proxy.wait_for_port(front)?;
        Ok(Self { proxy: Some(proxy), endpoint: format!("http://{front}"), ..server })
    }

    fn launch(setup: Setup, folder: &Path) -> io::Result<Self> {
        let folder = folder.join("run");
        let _ = std::fs::remove_dir_all(&folder);
        std::fs::create_dir_all(&folder)?;
        Ok(Self {
            started: Some(setup.start()?),
            proxy: None,
            folder,
            endpoint: setup.endpoint(),
            credentials: [setup.access_key, setup.secret_key],
            authority: None,
        })
    }

    /// Returns the output of the server so far.
    pub fn log(&self) -> String {
        self.started.iter().map(|server| server.log()).chain(self.proxy.iter().map(Process::log)).collect()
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

    /// Stops the server, checks its log, and removes its data.
    pub fn stop(mut self) -> Result<(), String> {
        let Some(server) = &mut self.started else { return Ok(()) };
        let stopped = self.proxy.iter_mut().try_for_each(Process::stop).and_then(|()| server.shut_down());
        stopped.map_err(|error| error.to_string())?;
        if self.log().contains(" ERROR ") {
            return Err(format!("it logged an error:\n{}", self.log()));
        }
        let _ = std::fs::remove_dir_all(&self.folder);
        Ok(())
    }
}

fn setup(binary: &Path, folder: &Path) -> io::Result<Setup> {
    let mut setup = Setup::new(binary, &folder.join("run/data"))?;
    setup.access_key = "clients".into();
    setup.memory_mib = Some(1024);
    setup.log = Some(folder.join("run/server.log"));
    Ok(setup.with_flags(&["--region", REGION, "--kms-key=clients", "--ssec-over-http=true"]))
}

/// Starts nginx at `front`, as docs/how-to/tls-and-proxies.md configures it.
fn nginx(folder: &Path, front: SocketAddr, hosts: &[Setup]) -> io::Result<Process> {
    let site = std::fs::read_to_string(top().join("docs/how-to/proxies/nginx.conf")).unwrap_or_default();
    // A host that fails is not passed over: the clients have to see it.
    let servers: String = hosts.iter().map(|host| format!("server {} max_fails=0;", host.listen)).collect();
    let site = site.replace("server 127.0.0.1:9000;", &servers);
    let site = site.replace("listen 8000;", &format!("listen {front}; proxy_next_upstream off;"));
    let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let paths = kinds.map(|kind| format!("{kind}_temp_path {kind};")).concat();
    // s5cmd has 256 requests in flight, and each takes two connections.
    let events = "events { worker_connections 4096; }";
    // After a response that precedes the end of the request body, nginx closes the connection
    // although it has announced keep-alive. The clients do not retry, so none may reuse one.
    let http = format!("http {{ access_log off; keepalive_timeout 0; {paths} {site} }}");
    let whole = format!("daemon off; master_process off; pid pid; error_log stderr warn; {events} {http}");
    std::fs::write(folder.join("nginx.conf"), whole)?;
    let mut start = Command::new("/usr/sbin/nginx");
    Process::spawn(start.arg("-p").arg(folder).args(["-c", "nginx.conf"]), Some(&folder.join("nginx.log")))
}
