//! An LDAP directory, an OpenID Connect provider, a key service and an S3 endpoint whose responses
//! are mutated, endless or stalled.
//!
//! A proxy in front of a correct endpoint applies the faults in turn, while clients keep the server
//! calling that endpoint. The server must keep serving within its memory budget, return no wrong
//! bytes, and work with the endpoint again afterwards. Each test takes `HOSTILE_SECONDS`, by
//! default 300.

#![expect(clippy::disallowed_types, reason = "the threads of a test share its results")]

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{IpAddr, Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use stria_harness::{
    iam::{account, iam},
    oidc::{self, Login},
    server::{Server, Topology},
    store::{Store, enable_versioning},
    tier::{Port, in_class},
    *,
};
use tempfile::TempDir;

use super::{
    directory_faults::{sign_in_from, start_directory},
    kms::under,
    replica_access::admit_own_account,
    replication::{MARKERS, rule},
};

/// The `--memory` of the server, and the limit of an LDAP client.
const MEMORY_KIB: u64 = 256 << 10;
const CHILD_MEMORY_KIB: u64 = 96 << 10;
/// The LDAP clients of all logins, of the idle ones, and of the periodic check.
const CHILDREN_MAX: usize = 16 + 4 + 1;
const CLIENTS: usize = 8;
/// The server gives up on every response well within this time.
const TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Clone, Copy)]
enum Fault {
    None,
    Mutated,
    Endless,
    Stalled,
}

/// The faults of consecutive responses. Many exchanges need several good ones to get anywhere.
const FAULTS: [Fault; 23] = {
    let mut faults = [Fault::None; 23];
    (faults[1], faults[2], faults[8], faults[14], faults[22]) =
        (Fault::Mutated, Fault::Mutated, Fault::Mutated, Fault::Mutated, Fault::Mutated);
    (faults[3], faults[15], faults[9]) = (Fault::Endless, Fault::Endless, Fault::Stalled);
    faults
};

/// The beginning of an endless response, and the part that is repeated.
type EndlessResponse = (&'static [u8], &'static [u8]);

const ENDLESS_HTTP: &[EndlessResponse] = &[
    (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n", b"8\r\n[[[[[[[[\r\n"),
    (b"HTTP/1.1 500 X\r\ntransfer-encoding: chunked\r\n\r\n", b"7\r\n<Error>\r\n"),
    (b"HTTP/1.1 200 OK\r\ncontent-length: 1000000000000\r\n\r\n", b" "),
    (b"HTTP/1.1 206 OK\r\nconnection: close\r\n\r\n", b"<a>"),
    (b"HTTP/1.1 200 OK\r\nx: ", b"x"),
    (b"HTTP/1.1 200 OK\r\n", b"x: y\r\n"),
    (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1;", b"x"),
    (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n", b"x: y\r\n"),
    (b"", b"HTTP/1.1 100 Continue\r\n\r\n"),
];
const ENDLESS_LDAP: &[EndlessResponse] = &[
    (b"\x30\x85\x01\x00\x00\x00\x00", b"\x00"),
    (b"", b"\x30\x84\x7f\xff\xff\xff"),
    // Entries for the first search, and then for a request that was never sent.
    (b"", b"\x30\x0c\x02\x01\x01\x64\x07\x04\x03o=x\x30\x00"),
    (b"", b"\x30\x0c\x02\x01\x7f\x64\x07\x04\x03o=x\x30\x00"),
];

/// A proxy that spoils responses while it is hostile.
struct HostileProxy {
    port: u16,
    endless: &'static [EndlessResponse],
    is_hostile: AtomicBool,
    responses: AtomicUsize,
    /// The number of responses with each [`Fault`].
    faults: [AtomicUsize; 4],
    /// The number of endless or stalled responses in progress.
    unfinished: AtomicUsize,
    /// The number of endless or stalled responses on which the server has not given up.
    outlasted: AtomicUsize,
}

impl HostileProxy {
    fn start(upstream: u16, endless: &'static [EndlessResponse]) -> Arc<Self> {
        let listener = must(TcpListener::bind("127.0.0.1:0"));
        let proxy = Arc::new(Self {
            port: must(listener.local_addr()).port(),
            endless,
            is_hostile: false.into(),
            responses: 0.into(),
            faults: Default::default(),
            unfinished: 0.into(),
            outlasted: 0.into(),
        });
        let this = proxy.clone();
        thread::spawn(move || {
            for server in listener.incoming().flatten() {
                let (this, endpoint) = (this.clone(), must(TcpStream::connect(("127.0.0.1", upstream))));
                thread::spawn(move || this.relay(&server, &endpoint));
            }
        });
        proxy
    }

    fn relay(&self, mut server: &TcpStream, mut endpoint: &TcpStream) {
        let is_closed = &AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(move || {
                let _ = io::copy(&mut server, &mut endpoint);
                is_closed.store(true, SeqCst);
                let _ = endpoint.shutdown(Shutdown::Both);
            });
            let mut buffer = vec![0; 256 << 10];
            while let Ok(length @ 1..) = endpoint.read(&mut buffer)
                && self.pass(&buffer[..length], server, is_closed).is_ok()
            {}
            let _ = server.shutdown(Shutdown::Both);
        });
    }

    fn pass(&self, response: &[u8], mut server: &TcpStream, is_closed: &AtomicBool) -> io::Result<()> {
        if !self.is_hostile.load(SeqCst) {
            return server.write_all(response);
        }
        let mut fault = FAULTS[self.responses.fetch_add(1, SeqCst) % FAULTS.len()];
        // Otherwise all clients would spend their time waiting.
        if matches!(fault, Fault::Endless | Fault::Stalled) && self.unfinished.load(SeqCst) >= CLIENTS / 2 {
            fault = Fault::Mutated;
        }
        let nth = self.faults[fault as usize].fetch_add(1, SeqCst);
        let (start, repeated, pause) = match fault {
            Fault::None => return server.write_all(response),
            Fault::Mutated => return server.write_all(&mutated(response, nth)),
            Fault::Endless => {
                let (start, part) = self.endless[nth % self.endless.len()];
                (start, part.repeat((64 << 10) / part.len()), Duration::from_millis(1))
            }
            Fault::Stalled => match nth % 3 {
                0 => (&response[..0], Vec::new(), Duration::from_millis(100)),
                1 => (&response[..response.len() - 1], Vec::new(), Duration::from_millis(100)),
                _ => {
                    let (start, part) = self.endless[nth / 3 % self.endless.len()];
                    (start, part.to_vec(), Duration::from_secs(1))
                }
            },
        };
        server.set_write_timeout(Some(TIMEOUT))?;
        server.write_all(start)?;
        self.unfinished.fetch_add(1, SeqCst);
        let begun = Instant::now();
        while self.is_hostile.load(SeqCst) && !is_closed.load(SeqCst) {
            if begun.elapsed() > TIMEOUT {
                println!(
                    "the server still reads {:?}",
                    String::from_utf8_lossy(&start[..start.len().min(80)])
                );
                self.outlasted.fetch_add(1, SeqCst);
                break;
            }
            if server.write_all(&repeated).is_err() {
                break;
            }
            thread::sleep(pause);
        }
        self.unfinished.fetch_sub(1, SeqCst);
        Err(io::ErrorKind::ConnectionAborted.into())
    }
}

/// Returns the `nth` mutation of `response`.
fn mutated(response: &[u8], nth: usize) -> Vec<u8> {
    let random = body(16, nth as u64);
    let at = u32::from_le_bytes([random[0], random[1], random[2], 0]) as usize % response.len();
    let mut bytes = response.to_vec();
    // Most mutations keep the length, so that they reach the parser of the body.
    match nth % 8 {
        0 => bytes[at] ^= 1 << (random[3] % 8),
        1 => bytes[at] = random[3],
        2 => bytes[at] = b"\"<>[]{}&%-9\0\x80\xff"[usize::from(random[3]) % 14],
        3 => bytes[at..].iter_mut().zip(&random).for_each(|(byte, other)| *byte = *other),
        4 => bytes[at..].iter_mut().filter(|byte| byte.is_ascii_digit()).take(20).for_each(|it| *it = b'9'),
        // A key or a signature in base64 stays well-formed.
        5 => bytes.iter_mut().rev().skip(8).take(1).for_each(|byte| *byte = b'A'),
        6 => drop(bytes.splice(at..at, b"99999999999999999999".iter().copied())),
        _ => bytes.rotate_left(at),
    }
    bytes
}

/// Starts an HTTP server that responds with the JSON for each path and body. Returns its port.
fn serve_json(respond: impl Fn(&str, &[u8]) -> Value + Send + Sync + 'static) -> u16 {
    let (listener, respond) = (must(TcpListener::bind("127.0.0.1:0")), Arc::new(respond));
    let port = must(listener.local_addr()).port();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let respond = respond.clone();
            thread::spawn(move || {
                let mut reader = BufReader::new(&stream);
                let head = Vec::from_iter(
                    reader.by_ref().lines().map_while(Result::ok).take_while(|it| !it.is_empty()),
                );
                let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                let mut body = vec![0; length.unwrap_or(0)];
                reader.read_exact(&mut body).ok()?;
                let json = respond(head.first()?.split(' ').nth(1)?, &body).to_string();
                (&stream).write_all(scripted::response(200, "", &json).as_bytes()).ok()
            });
        }
    });
    port
}

/// A server with the bucket `docs`.
struct Target {
    server: Server,
    port: u16,
    _folder: TempDir,
}

impl Target {
    fn start(flags: &[&str]) -> Self {
        let folder = must(tempfile::tempdir());
        let server = Server::start_with(folder.path(), &[flags, &["--create-bucket=docs"]].concat());
        Self { port: server.ports.s3, server, _folder: folder }
    }

    /// Returns the body of a successful response, which may have been cut short.
    fn fetch(&self, request: Request) -> Option<Vec<u8>> {
        let mut stream = must(TcpStream::connect(("127.0.0.1", self.port)));
        must(stream.set_read_timeout(Some(2 * TIMEOUT)));
        let _ = stream.write_all(&request.unsigned("connection", "close").bytes());
        let mut response = Vec::new();
        let ended = stream.read_to_end(&mut response);
        assert!(!ended.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock), "a request hangs");
        let head_bytes = response.windows(4).position(|window| window == b"\r\n\r\n")?;
        response.starts_with(b"HTTP/1.1 2").then(|| response.split_off(head_bytes + 4))
    }

    /// Checks the bytes of `path` that the server returns. Returns whether those are all.
    fn reads(&self, path: &str, content: &[u8]) -> bool {
        let read = self.fetch(get(path)).unwrap_or_default();
        assert!(content.starts_with(&read), "{path} has wrong bytes");
        read.len() == content.len()
    }

    /// Calls `work` with rising numbers from several threads while `proxy` is hostile. Meanwhile
    /// checks that the server serves other requests, and its memory.
    fn endure(&self, proxy: &HostileProxy, work: impl Fn(usize) + Sync) {
        let seconds = std::env::var("HOSTILE_SECONDS").map_or(300, |text| text.parse().expect("a number"));
        let end = Instant::now() + Duration::from_secs(seconds);
        let (calls, mut peak_kib, mut served) = (AtomicUsize::new(0), 0, 0);
        proxy.is_hostile.store(true, SeqCst);
        thread::scope(|scope| {
            for _ in 0..CLIENTS {
                scope.spawn(|| {
                    while Instant::now() < end {
                        work(calls.fetch_add(1, SeqCst));
                        thread::sleep(Duration::from_millis(20));
                    }
                });
            }
            while Instant::now() < end {
                let content = body(10_000, served);
                put("/docs/plain", content.clone()).send_to(self.port).expect(200);
                get("/docs/plain").send_to(self.port).expect(200).expect_body(&content);
                served += 1;
                peak_kib = self.server.running.status_kib("RssAnon").max(peak_kib);
                assert!(peak_kib <= MEMORY_KIB, "the server has {peak_kib} KiB");
                self.check_children();
                thread::sleep(Duration::from_millis(100));
            }
            proxy.is_hostile.store(false, SeqCst);
        });
        let [_, faults @ ..] = proxy.faults.each_ref().map(|count| count.load(SeqCst));
        let peak_rss_kib = self.server.running.status_kib("VmHWM");
        println!(
            "{calls:?} calls, {faults:?} mutated, endless and stalled responses, {served} other requests"
        );
        println!("at most {peak_kib} KiB of anonymous memory, and {peak_rss_kib} KiB in all");
        assert!(faults.iter().all(|count| *count > 0) && peak_rss_kib <= MEMORY_KIB);
        assert_eq!(proxy.outlasted.load(SeqCst), 0, "the server did not give up on some responses");
    }

    fn check_children(&self) {
        let children = self.server.running.child_pids();
        assert!(children.len() <= CHILDREN_MAX, "{children:?}");
        let mut sizes = children.into_iter().filter_map(|pid| status_field(pid, "RssAnon"));
        assert!(sizes.all(|kib| kib <= CHILD_MEMORY_KIB));
    }
}

#[test]
#[ignore = "nightly: five minutes of faults"]
fn the_server_endures_a_hostile_directory() {
    let mut flags = start_directory(Arc::default());
    let directory = flags[0].rsplit(':').next().unwrap().parse().unwrap();
    let proxy = HostileProxy::start(directory, ENDLESS_LDAP);
    flags[0] = format!("--ldap-url=ldap://127.0.0.1:{}", proxy.port).leak();
    let target = Target::start(&[&flags[..4], &["--ldap-starttls=false"]].concat());
    iam("Action=CreateGroup&GroupName=staff").send_to(target.port).expect(200);
    // Mutations look like wrong passwords, which are limited for each address and person.
    let log_in = |nth: usize, name: &str| {
        sign_in_from(IpAddr::from([127, 1, (nth / 250) as u8, (nth % 250) as u8 + 1]), target.port, name)
    };
    log_in(0, "ann").expect(200);
    target.endure(&proxy, |nth| drop(log_in(nth, &format!("user{}", nth % 200))));
    wait_for("a login", || (log_in(0, "ann").status == 200).then_some(()));
}

#[test]
#[ignore = "nightly: five minutes of faults"]
fn the_server_endures_a_hostile_provider() {
    let real = oidc::start_provider("realm");
    let real_port = real.rsplit([':', '/']).nth(1).unwrap().parse().unwrap();
    let keys = store::json_of(&get("/realm/keys").send_anonymously_to(real_port));
    let origin = Arc::new(Mutex::new(String::new()));
    let known_origin = origin.clone();
    let provider = serve_json(move |path, _| {
        let origin = known_origin.lock().unwrap().clone();
        match path.strip_suffix("/.well-known/openid-configuration") {
            Some(realm) => json!({
                "issuer": format!("{origin}{realm}"),
                "jwks_uri": format!("{origin}/keys"),
                "token_endpoint": format!("{origin}/token"),
            }),
            None if path == "/keys" => keys.clone(),
            None => json!({ "id_token": "a.b.c" }),
        }
    });
    let proxy = HostileProxy::start(provider, ENDLESS_HTTP);
    let url = format!("http://127.0.0.1:{}", proxy.port);
    origin.lock().unwrap().clone_from(&url);
    let issuer = format!("{url}/main");
    let target =
        Target::start(&["--oidc-issuer", &issuer, "--oidc-client=app", "--oidc-client-secret=secret"]);
    let (port, account) = (target.port, account(target.port));
    let grant = json!({ "code": "code", "redirect_uri": url, "code_verifier": "verifier" }).to_string();
    let redeem = || post("/-/v1/oidc/token", grant.as_str()).send_anonymously_to(port);
    redeem().expect(200);
    oidc::sign_in(port, &issuer).expect(200);
    target.endure(&proxy, |nth| {
        redeem();
        // Keys are cached, so each fetch needs a new provider.
        let (url, role_arn) = (format!("{url}/{nth}"), format!("arn:aws:iam::{account}:role/none"));
        let create = format!("Action=CreateOpenIDConnectProvider&Url={url}&ClientIDList.member.1=app");
        let arn = iam(&create).send_to(port).expect(200).element("OpenIDConnectProviderArn").unwrap();
        assert_ne!(Login { port, url, role_arn }.send(&json!({})).status, 200);
        iam(&format!("Action=DeleteOpenIDConnectProvider&OpenIDConnectProviderArn={arn}"))
            .send_to(port)
            .expect(200);
        oidc::sign_in(port, &issuer).expect(200);
    });
    redeem().expect(200);
}

#[test]
#[ignore = "nightly: five minutes of faults"]
fn the_server_endures_a_hostile_key_service() {
    let vault = serve_json(|_, request| {
        let request: Value = serde_json::from_slice(request).unwrap_or_default();
        match (request["plaintext"].as_str(), request["ciphertext"].as_str()) {
            (Some(text), _) => json!({ "data": { "ciphertext": format!("vault:v1:{text}") } }),
            (_, Some(text)) => json!({ "data": { "plaintext": text.strip_prefix("vault:v1:") } }),
            _ => json!({ "data": { "ttl": 0, "renewable": false, "expire_time": null } }),
        }
    });
    let proxy = HostileProxy::start(vault, ENDLESS_HTTP);
    let target = Target::start(&["--kms-cache=1s"]);
    let remote =
        json!({ "url": format!("vault+http://127.0.0.1:{}/transit", proxy.port), "secret": "token" });
    put("/-/v1/remotes/vault", remote.to_string()).send_to(target.port).expect(200);
    for key in 0..CLIENTS {
        let settings = json!({ "remote": "vault", "key": "master" }).to_string();
        put(&format!("/-/v1/kms/key{key}"), settings).send_to(target.port).expect(200);
    }
    let written = Mutex::new(Vec::new());
    target.endure(&proxy, |nth| {
        let (key, path, content) =
            (format!("key{}", nth % CLIENTS), format!("/docs/{nth}"), body(1000, nth as u64));
        target.fetch(post("/-/v1/remotes/vault/test", ""));
        if nth % 9 == 0 {
            target.fetch(post(&format!("/-/v1/kms/{key}/rotate"), ""));
        }
        if target.fetch(under(&key, put(&path, content.clone()))).is_some() {
            written.lock().unwrap().push(nth);
        }
        target.reads(&format!("/docs/{}", nth / 2), &body(1000, nth as u64 / 2));
    });
    let written = written.into_inner().unwrap();
    assert!(!written.is_empty());
    for nth in written {
        let path = format!("/docs/{nth}");
        wait_for(&path, || target.reads(&path, &body(1000, nth as u64)).then_some(()));
    }
}

#[test]
#[ignore = "nightly: five minutes of faults"]
fn the_server_endures_a_hostile_s3_endpoint() {
    const OBJECTS: usize = 16;
    let far = Store::start_in(Topology::Drive, &["--create-bucket=cold"]);
    far.create_versioned("docs");
    admit_own_account(&far);
    let proxy = HostileProxy::start(far.ports.s3, ENDLESS_HTTP);
    let target = Target::start(&["--create-bucket=source"]);
    let near = Port(target.port);
    near.set_tier(Port(proxy.port), &["STANDARD_IA"]);
    near.ok(enable_versioning("source"));
    near.ok(rule("source", "far::docs", "", MARKERS));
    let content = |nth: usize| body(200_000, nth as u64);
    let write = |nth| near.ok(in_class("STANDARD_IA", put(&format!("/docs/{nth}"), content(nth))));
    (0..OBJECTS).for_each(|nth| drop(write(nth)));
    near.run_pass("docs");
    assert!(!far.ok(get("/cold")).element("Key").unwrap_or_default().is_empty());
    target.endure(&proxy, |nth| {
        let object = nth % OBJECTS;
        target.reads(&format!("/docs/{object}"), &content(object));
        match nth % 10 {
            0 => {
                write(nth / 10 % OBJECTS);
                target.fetch(post("/-/v1/tiering/docs/run", ""));
            }
            1 => drop(target.fetch(post("/-/v1/remotes/far/test", ""))),
            2..5 => drop(near.ok(put(&format!("/source/{nth}"), "text"))),
            _ => {}
        }
    });
    for object in 0..OBJECTS {
        wait_for("a tiered object", || {
            target.reads(&format!("/docs/{object}"), &content(object)).then_some(())
        });
    }
    wait_for("the endpoint", || target.fetch(post("/-/v1/remotes/far/test", "")));
}
