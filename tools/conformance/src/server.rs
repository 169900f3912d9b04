//! Starts a Stria server for the tests when the command line names no endpoint, or a cluster of
//! several.
//!
//! Invariant: neither a server's process nor its data directory outlives the tests. Any thread, one
//! owner.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use crate::{iam, target::Target};

/// Access key and secret key of the operator, used only to create the administrator of the IAM
/// cases. The operator may do everything in every bucket, so no case could test a denial with these
/// credentials.
const OPERATOR: (&str, &str) = ("conformance-operator", "conformance-operator-secret");
const ACCESS_KEY: &str = "conformance-first";
const SECRET: &str = "conformance-first-secret";
const ALT: (&str, &str) = ("conformance-alt", "conformance-alt-secret");
const ALT_EMAIL: &str = "second@s3.test";
const DOMAIN: &str = "s3.test";
/// The secret with which the nodes of a cluster authenticate each other.
const CLUSTER_SECRET: &str = "16692741e9651d38cd070d2a1013916d982f1b85ca97c7f992fd91aac0f3f93a";
const START_S_MAX: u64 = 60;

/// A running server, or the nodes of a running cluster.
pub struct Server {
    children: Vec<Child>,
    data: PathBuf,
    /// Where the server listens, and the credentials of its accounts.
    pub target: Target,
}

fn free_port() -> Result<u16, String> {
    let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
    bound.map(|address| address.port()).map_err(|error| error.to_string())
}

impl Server {
    /// Starts `nodes` servers on free ports with new data directories, as one cluster if there are
    /// several, and waits until they serve.
    ///
    /// # Errors
    /// Why a server does not serve.
    pub fn start(binary: &Path, nodes: u16) -> Result<Self, String> {
        let data = std::env::temp_dir().join(format!("stria-conformance-{}", std::process::id()));
        std::fs::create_dir_all(&data).map_err(|error| error.to_string())?;
        let (alt, alt_secret) = ALT;
        let text = format!(
            "[[identity]]\nname = \"first\"\naccess_key = \"{ACCESS_KEY}\"\nsecret_key = \"{SECRET}\"\naccount = \"111122223333\"\n\n[[identity]]\nname = \"second\"\naccess_key = \"{alt}\"\nsecret_key = \"{alt_secret}\"\naccount = \"222233334444\"\nemail = \"{ALT_EMAIL}\"\n"
        );
        std::fs::write(data.join("stria.toml"), text).map_err(|error| error.to_string())?;
        let addresses = |_| free_port().map(|port| format!("127.0.0.1:{port}"));
        let target = Target {
            addresses: (0..nodes).map(addresses).collect::<Result<_, _>>()?,
            access_key: ACCESS_KEY.into(),
            secret: SECRET.into(),
            region: "us-east-1".into(),
            alt: Some((alt.into(), alt_secret.into())),
            administrator: None,
            alt_email: Some(ALT_EMAIL.into()),
            domain: Some(DOMAIN.into()),
        };
        let links: Vec<String> = (0..nodes).map(addresses).collect::<Result<_, _>>()?;
        let mut server = Self { children: Vec::new(), data, target };
        for (node, address) in server.target.addresses.iter().enumerate() {
            let mut command = serve(binary, &server.data, (node, address))?;
            if nodes > 1 {
                command.args(["--node-id", &(node + 1).to_string(), "--seeds", &links.join(",")]);
                command.args(["--node-listen", &links[node]]).env("CLUSTER_SECRET", CLUSTER_SECRET);
            }
            let child = command.spawn().map_err(|error| format!("{}: {error}", binary.display()))?;
            server.children.push(child);
        }
        server.wait()?;
        let (access_key, secret) = (OPERATOR.0.into(), OPERATOR.1.into());
        let operator = Target { access_key, secret, ..server.target.clone() };
        server.target.administrator = Some(iam::make_administrator(&operator)?);
        Ok(server)
    }

    fn wait(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + Duration::from_secs(START_S_MAX);
        while !self.target.addresses.iter().all(|address| is_ready(address)) {
            for child in &mut self.children {
                if let Ok(Some(status)) = child.try_wait() {
                    return Err(format!("the server ended at its start: {status}"));
                }
            }
            if Instant::now() > deadline {
                return Err(format!("not ready within {START_S_MAX} s"));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }
}

/// The command that starts a server whose S3 port is `address`.
fn serve(binary: &Path, data: &Path, (node, address): (usize, &str)) -> Result<Command, String> {
    let mut command = Command::new(binary);
    command.arg("serve").arg("--config").arg(data.join("stria.toml"));
    command.arg("--data").arg(data.join(format!("store-{node}")));
    command.args(["--listen", address, "--admin-listen", &format!("127.0.0.1:{}", free_port()?)]);
    command.args(["--cores", "2", "--pin", "false", "--memory", "512M", "--domain", DOMAIN]);
    command.args(["--ssec-over-http", "true"]);
    command.env("STRIA_ROOT_ACCESS_KEY", OPERATOR.0).env("STRIA_ROOT_SECRET_KEY", OPERATOR.1);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    Ok(command)
}

/// Whether a server reports that it is ready.
fn is_ready(address: &str) -> bool {
    let call = || -> std::io::Result<bool> {
        let mut stream = TcpStream::connect(address)?;
        stream.write_all(b"GET /-/health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response.starts_with("HTTP/1.1 200"))
    };
    call().unwrap_or(false)
}

impl Drop for Server {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
        let _ = std::fs::remove_dir_all(&self.data);
    }
}
