//! A server of one test, with the requests and commands that these tests share.

use std::process::{Command, Stdio};

use serde_json::Value;
use stria_s3::checksum::{Algorithm, Hasher};
use tempfile::TempDir;

use crate::{
    iam::{Key, iam},
    multipart::{PART_BYTES, complete},
    server::{ACCESS_KEY, Ports, SECRET_KEY, Server, Setup, Topology, setup_in, topology},
    tls, *,
};

pub const ROOT: Key = Key(ACCESS_KEY, SECRET_KEY);

pub struct Store {
    server: Option<Server>,
    pub ports: Ports,
    pub setup: Setup,
    pub folder: TempDir,
}

impl Store {
    pub fn start(flags: &[&str]) -> Self {
        Self::start_in(topology(), flags)
    }

    pub fn start_with_tls() -> Self {
        let file = |suffix| format!("{}/first.{suffix}", tls::FIXTURES);
        Self::start(&["--tls-cert", &file("pem"), "--tls-key", &file("key")])
    }

    pub fn start_in(topology: Topology, flags: &[&str]) -> Self {
        let mut store = Self::new(topology, flags);
        store.restart();
        store
    }

    /// Prepares a server without starting it.
    pub fn new(topology: Topology, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a directory");
        let setup = setup_in(topology, &folder.path().join("data")).with_flags(flags);
        Self { server: None, ports: Ports::of(&setup), setup, folder }
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        self.server = None;
    }

    /// Shuts the server down in order.
    pub fn stop(&mut self) {
        self.server.take().expect("it runs").stop();
    }

    /// Kills the server if it runs, and starts it on the same ports.
    pub fn restart(&mut self) {
        self.kill();
        self.server = Some(Server::launch(&self.setup));
    }

    pub fn url(&self) -> String {
        self.setup.endpoint()
    }

    pub fn send(&self, request: Request) -> Response {
        let open = if self.url().starts_with("https:") { tls::connect } else { Connection::open_to };
        request.send_when_leased(|| open(self.ports.s3))
    }

    /// Sends a request that must succeed.
    #[track_caller]
    pub fn ok(&self, request: Request) -> Response {
        let response = self.send(request);
        assert!((200..300).contains(&response.status), "{} {}", response.status, response.text());
        response
    }

    /// Sends a write that must succeed, and returns the new version's id.
    #[track_caller]
    pub fn version_of(&self, request: Request) -> String {
        self.ok(request).must("x-amz-version-id").to_owned()
    }

    pub fn create_versioned(&self, bucket: &str) {
        self.ok(put(&format!("/{bucket}"), ""));
        self.ok(enable_versioning(bucket));
    }

    /// Uploads an object in two parts; `create` is its CreateMultipartUpload. Returns the body.
    pub fn upload_in_parts(&self, create: Request) -> Vec<u8> {
        let (path, whole) = (create.path.clone(), body(PART_BYTES + 1000, 3));
        let id = self.ok(create).element("UploadId").expect("an upload id");
        let etags = [(1, &whole[..PART_BYTES]), (2, &whole[PART_BYTES..])].map(|(number, data)| {
            let part = put(&format!("{path}?partNumber={number}&uploadId={id}"), data);
            self.ok(part.payload(Payload::Unsigned)).must("etag").to_owned()
        });
        self.ok(complete(&path, &id, &[(1, &etags[0]), (2, &etags[1])]));
        whole
    }

    /// Returns the key, id, time, ETag and size of each version and delete marker, in order.
    pub fn versions(&self, bucket: &str) -> Vec<String> {
        let page = self.send(get(&format!("/{bucket}?versions"))).text().replace("DeleteMarker>", "Version>");
        let describe = |entry: &String| {
            ["Key", "VersionId", "IsLatest", "LastModified", "ETag", "Size"]
                .map(|name| elements(entry, name).concat())
        };
        elements(&page, "Version").iter().map(|entry| describe(entry).join(" ")).collect()
    }

    /// Returns the command `stria LINE`. Words are separated by single spaces.
    pub fn command(&self, key: Key, line: &str) -> Command {
        let mut command = isolated_command(&self.setup.binary);
        command.args(line.split(' ')).stdin(Stdio::null());
        command.env("AWS_ENDPOINT_URL", self.url()).env("SSL_CERT_FILE", authority());
        command.env("AWS_ACCESS_KEY_ID", key.0).env("AWS_SECRET_ACCESS_KEY", key.1);
        command
    }

    /// Runs a command, and returns its output or its error message.
    pub fn try_run(&self, key: Key, line: &str) -> Result<String, String> {
        let ended = self.command(key, line).output().expect("it runs");
        let text = |bytes| String::from_utf8(bytes).expect("text");
        if ended.status.success() { Ok(text(ended.stdout)) } else { Err(text(ended.stderr)) }
    }

    /// Runs a command as the operator. It must succeed.
    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        match self.try_run(ROOT, line) {
            Ok(output) => output,
            Err(error) => panic!("stria {line}: {error}"),
        }
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json"))).expect("JSON")
    }

    /// Creates an account or a user with `line`, and returns its access key.
    pub fn new_key(&self, line: &str) -> Key {
        let created = self.json(line);
        let part = |name: &str| &*created[name].as_str().expect("a text").to_owned().leak();
        Key(part("access_key"), part("secret_key"))
    }

    /// Returns the id of the operator's account.
    pub fn account(&self) -> String {
        self.ok(iam("Action=GetCallerIdentity")).element("Account").expect("an account")
    }

    /// Returns the sum of a field over all queues.
    pub fn queued(&self, field: &str) -> u64 {
        let listed = json_of(&self.ok(get("/-/v1/queues")));
        listed["queues"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|queue| queue[field].as_u64().expect("a number"))
            .sum()
    }

    /// Waits until no queue has pending work.
    #[track_caller]
    pub fn drain(&self) {
        wait_for("empty queues", || (self.queued("pending") == 0).then_some(()));
    }
}

pub fn authority() -> String {
    format!("{}/authority.pem", tls::FIXTURES)
}

#[track_caller]
pub fn json_of(response: &Response) -> Value {
    serde_json::from_slice(&response.body).unwrap_or_else(|_| panic!("not JSON: {}", response.text()))
}

/// Returns a PUT of an XML document with its `Content-MD5`.
pub fn document(target: &str, xml: &str) -> Request {
    put(target, xml).with("content-md5", &Hasher::of(Algorithm::Md5, xml.as_bytes()).to_base64())
}

/// Returns a DeleteObjects request.
pub fn delete_keys(bucket: &str, keys: &[&str]) -> Request {
    let objects = String::from_iter(keys.iter().map(|key| format!("<Object><Key>{key}</Key></Object>")));
    let request = document(&format!("/{bucket}?delete"), &format!("<Delete>{objects}</Delete>"));
    Request { method: "POST", ..request }
}

pub fn enable_versioning(bucket: &str) -> Request {
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    document(&format!("/{bucket}?versioning"), enabled)
}

/// Returns a PutObjectTagging that sets the one tag `state`.
pub fn tagging(target: &str, value: &str) -> Request {
    document(
        target,
        &format!("<Tagging><TagSet><Tag><Key>state</Key><Value>{value}</Value></Tag></TagSet></Tagging>"),
    )
}

pub fn legal_hold(target: &str, status: &str) -> Request {
    document(target, &format!("<LegalHold><Status>{status}</Status></LegalHold>"))
}
