//! The attacking side of the overload test: connections that send hostile requests and never read a
//! response.
//!
//! Invariant: a connection that the server closes is replaced, so the attack continues. One thread
//! drives all connections.

use std::{
    io::{self, Write},
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rustix::net::sockopt;

use crate::{client::Client, server::Setup};

/// Time between two bytes on a connection that sends single bytes.
const TRICKLE: Duration = Duration::from_millis(400);
const TURN: Duration = Duration::from_millis(20);
/// How many new connections replace closed ones in one turn at most. With more, the machine would
/// be busy with opening connections, and the server's part could not be seen.
const REMADE_PER_TURN: usize = 50;
/// Size of an attacker's socket send buffer. Real attackers run on other machines, so their unsent
/// bytes must not use up the socket memory of the server's machine.
const SEND_BUFFER: usize = 16 << 10;
const LARGE: &str = "/overload/large";
const SMALL: &str = "/overload/small";
/// A bucket whose policy is expensive to evaluate.
const COSTLY: &str = "/overload-costly";
/// Number of patterns in the policy of [`COSTLY`], close to the size limit of a policy.
const PATTERNS: usize = 350;
/// Number of keys in one batch of deletions.
const KEYS: usize = 1_000;
/// Rules in each document of lifecycle rules; a document may have 1,000.
const RULES: usize = 300;

/// One way to disturb a server.
pub struct Attack {
    /// Name of the attack in the report.
    pub name: &'static str,
    /// Makes the bytes that every connection sends first, as fast as the server takes them.
    first: fn(&mut Client) -> io::Result<Vec<u8>>,
    /// Whether `first` is sent again and again.
    repeats: bool,
    /// Whether single bytes follow, one every [`TRICKLE`].
    trickles: bool,
}

/// Every attack.
pub const ATTACKS: &[Attack] = &[
    Attack {
        name: "readers that do not read",
        first: |client| client.signed_head("GET", LARGE, 0),
        repeats: false,
        trickles: false,
    },
    Attack {
        name: "pipelining without reading",
        first: |client| client.signed_head("GET", SMALL, 0),
        repeats: true,
        trickles: false,
    },
    Attack {
        name: "writers that trickle",
        first: |client| {
            let mut bytes = client.signed_head("PUT", "/overload/slow", 64 << 20)?;
            bytes.resize(bytes.len() + 300_000, b'x');
            Ok(bytes)
        },
        repeats: false,
        trickles: true,
    },
    Attack {
        name: "half heads",
        first: |_| Ok(format!("GET / HTTP/1.1\r\nhost: x\r\nx: {}", "x".repeat(12_000)).into_bytes()),
        repeats: false,
        trickles: true,
    },
    Attack {
        name: "large unauthenticated bodies",
        first: |_| {
            let kind = "content-type: application/x-www-form-urlencoded; charset=utf-8";
            let head = format!("POST / HTTP/1.1\r\nhost: x\r\n{kind}\r\ncontent-length: 2000000\r\n\r\n");
            let mut bytes = head.into_bytes();
            bytes.resize(bytes.len() + 1_999_000, b'x');
            Ok(bytes)
        },
        repeats: false,
        trickles: true,
    },
    Attack {
        name: "costly policies",
        first: |client| {
            // Every pattern of the policy matches this key except for its end, so the server has to
            // try every position in the key.
            let key = "a".repeat(200);
            let entries = format!("<Object><Key>{key}</Key></Object>").repeat(KEYS);
            let body = format!("<Delete><Quiet>true</Quiet>{entries}</Delete>");
            client.signed_request("POST", &format!("{COSTLY}?delete="), body.as_bytes())
        },
        repeats: true,
        trickles: false,
    },
    Attack {
        name: "costly documents",
        first: |client| {
            let rule = |id| {
                let expiration = "<Status>Enabled</Status><Expiration><Days>9</Days></Expiration>";
                format!("<Rule><ID>{id}</ID><Filter><Prefix>{id}/</Prefix></Filter>{expiration}</Rule>")
            };
            let rules: String = (0..RULES).map(rule).collect();
            let body = format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>");
            client.signed_request("PUT", &format!("{COSTLY}?lifecycle="), body.as_bytes())
        },
        repeats: true,
        trickles: false,
    },
    Attack { name: "idle connections", first: |_| Ok(Vec::new()), repeats: false, trickles: false },
];

/// Creates the buckets and objects that the attacks use.
///
/// # Errors
/// When the server refuses one of them.
pub fn prepare(setup: &Setup) -> io::Result<()> {
    let mut client = Client::new(setup.listen);
    let pattern = |nth| format!("\"arn:aws:s3:::overload-costly/*a*a*a*a*b{nth}\"");
    let patterns = (0..PATTERNS).map(pattern).collect::<Vec<_>>().join(",");
    let policy = format!(
        r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Deny","Principal":"*","Action":"s3:*","Resource":[{patterns}]}}]}}"#
    );
    let puts = [
        ("/overload", Vec::new()),
        (LARGE, vec![b'x'; 16 << 20]),
        (SMALL, vec![b'x'; 30 << 10]),
        (COSTLY, Vec::new()),
        (&format!("{COSTLY}?policy="), policy.into_bytes()),
    ];
    for (target, body) in &puts {
        let response = client.request("PUT", target, body)?;
        if !response.is_success() {
            return Err(io::Error::other(format!("PUT {target}: {}", response.status)));
        }
    }
    Ok(())
}

/// Statistics of a finished attack.
#[derive(Default)]
pub struct Report {
    /// Number of connections that were open at the end.
    pub open: usize,
    /// Number of connections that were opened in all.
    pub made: u64,
    /// Bytes that the server, or the kernel for it, took.
    pub bytes: u64,
}

/// A running attack.
pub struct Attackers {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Report>,
}

impl Attackers {
    /// Begins an attack with this many connections.
    ///
    /// # Errors
    /// When the request cannot be signed.
    pub fn begin(setup: &Setup, attack: &'static Attack, connections: usize) -> io::Result<Self> {
        let first = (attack.first)(&mut Client::new(setup.listen))?;
        let (address, is_over) = (setup.listen, Arc::new(AtomicBool::new(false)));
        let over = is_over.clone();
        let thread = thread::spawn(move || press(address, attack, &first, connections, &over));
        Ok(Self { is_over, thread })
    }

    /// Ends the attack.
    ///
    /// # Panics
    /// When the thread of the attack panicked.
    pub fn end(self) -> Report {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.join().expect("the attackers' thread does not panic")
    }
}

struct Connection {
    stream: TcpStream,
    sent: usize,
    trickled: Instant,
}

/// Gives the calling thread the lowest priority. Real attackers run on other machines, and use the
/// server's CPU only through their requests.
fn yield_processor() {
    const LOWEST: i32 = 19;
    rustix::process::nice(LOWEST).expect("every thread may lower its priority");
}

fn press(
    address: SocketAddr,
    attack: &Attack,
    first: &[u8],
    connections: usize,
    is_over: &AtomicBool,
) -> Report {
    yield_processor();
    let (mut report, mut held) = (Report::default(), Vec::with_capacity(connections));
    while !is_over.load(Ordering::Relaxed) {
        let missing = connections - held.len();
        for _ in 0..if report.made < connections as u64 { missing } else { missing.min(REMADE_PER_TURN) } {
            let connected = TcpStream::connect_timeout(&address, Duration::from_millis(200));
            let Ok(stream) = connected else { break };
            let is_bounded = sockopt::set_socket_send_buffer_size(&stream, SEND_BUFFER).is_ok();
            if is_bounded && stream.set_nonblocking(true).is_ok() {
                report.made += 1;
                held.push(Connection { stream, sent: 0, trickled: Instant::now() });
            }
        }
        held.retain_mut(|connection| match connection.advance(attack, first) {
            Ok(bytes) => {
                report.bytes += bytes;
                true
            }
            Err(_) => false,
        });
        thread::sleep(TURN);
    }
    report.open = held.iter().filter(|connection| connection.is_open()).count();
    report
}

impl Connection {
    /// Sends as much as the server takes now. An error means that the server has closed the
    /// connection.
    fn advance(&mut self, attack: &Attack, first: &[u8]) -> io::Result<u64> {
        let mut bytes = 0;
        while self.sent < first.len() {
            match self.stream.write(&first[self.sent..]) {
                Ok(sent) => {
                    (self.sent, bytes) = (self.sent + sent, bytes + sent as u64);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(bytes),
                Err(error) => return Err(error),
            }
            // A connection sends about 64 KiB in one turn, so that the others have their turns.
            if attack.repeats && self.sent == first.len() && bytes < 64 << 10 {
                self.sent = 0;
            }
        }
        if attack.repeats {
            self.sent = 0;
        }
        if attack.trickles && self.trickled.elapsed() >= TRICKLE {
            self.trickled = Instant::now();
            match self.stream.write(b"x") {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => bytes += 1,
            }
        }
        // A connection that sends nothing notices only here that the server has closed it.
        if self.is_open() { Ok(bytes) } else { Err(io::ErrorKind::ConnectionReset.into()) }
    }

    fn is_open(&self) -> bool {
        match self.stream.peek(&mut [0]) {
            Ok(bytes) => bytes > 0,
            Err(error) => error.kind() == io::ErrorKind::WouldBlock,
        }
    }
}
