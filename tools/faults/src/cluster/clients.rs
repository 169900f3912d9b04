//! Cluster clients that write and read the same keys, switch to the next host after an error, and
//! record all operations in one history.
//!
//! Invariant: every request of which any bytes were sent is in the history, except reads without a
//! response. Each client has its own thread.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fmt, io,
    net::SocketAddr,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant, SystemTime},
};

use stria_base::date::format_iso_ms;
use stria_bench::Random;
use stria_harness::linearizable::{Call, Operation};

use crate::{
    client::{Client, Response},
    journal::Content,
    options::Options,
    worker::{BUCKET, Findings, unexpected},
};

/// The number of clients.
pub const CLIENTS: u64 = 8;
/// The number of keys, and of those among them that get half of all requests.
const KEYS: u64 = 64;
const HOT_KEYS: u64 = 8;
/// Sizes of bodies in bytes, all taken equally often. Bodies of up to 32 KiB are stored in the log,
/// larger ones in extents.
const SIZES: [usize; 12] =
    [0, 1, 100, 100, 1_000, 1_000, 4_096, 20_000, 32 << 10, 40 << 10, 300_000, 1 << 20];
/// How many of them are taken when there are to be many writes.
const SMALL: usize = 7;
/// Half of the clients abandon a request after this time or after an error, and continue with
/// another key. The others retry until they succeed, as most SDKs do, so they all end up waiting
/// for the same few PGs when a host dies.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(1);
/// The default of [`Record::long_call`].
const LONG_CALL: Duration = Duration::from_secs(15);
/// Attempts that fail sooner are not reported, because a dead host causes many of them.
const SOON_NS: u64 = 500_000_000;
/// Pause of a client after an error.
const PAUSE: Duration = Duration::from_millis(50);

/// The content of a key; `None` when it has no object.
pub type KeyContent = Option<Content>;

/// The time that a call took, all its attempts together: nanoseconds since the record began.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    /// When the first attempt began.
    pub begun: u64,
    /// When the response arrived.
    pub ended: u64,
}

/// The operations of all clients.
#[derive(Default)]
pub struct History {
    /// The operations on each key.
    pub keys: BTreeMap<String, Vec<Operation<KeyContent>>>,
    /// Acknowledged writes.
    pub writes: Vec<Wait>,
    /// Completed reads.
    pub reads: Vec<Wait>,
    /// Calls that took long, in words.
    pub long: Vec<String>,
    /// The most attempts that one call has needed.
    pub attempts_max: u64,
    /// Responses that a correct server never sends.
    pub findings: Findings,
}

/// The history that the clients share, and its clock.
pub struct Record {
    /// Sizes of the bodies that clients write, in bytes.
    sizes: &'static [usize],
    /// A call that takes longer is reported with all its attempts.
    long_call: Duration,
    since: Instant,
    history: Mutex<History>,
    /// When each client under load began its present call, by its seed.
    calls_begun: Mutex<BTreeMap<u64, u64>>,
}

impl Record {
    /// An empty record, which begins now.
    #[must_use]
    pub fn new(options: &Options) -> Self {
        let sizes = if options.has_small_objects { &SIZES[..SMALL] } else { &SIZES };
        let (history, calls_begun) = Default::default();
        Self { sizes, long_call: LONG_CALL, since: Instant::now(), history, calls_begun }
    }

    /// Makes the record describe every call that takes `long_call` or more.
    #[must_use]
    pub fn with_long_call(self, long_call: Duration) -> Self {
        Self { long_call, ..self }
    }

    /// Nanoseconds since the record began.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.since.elapsed().as_nanos() as u64
    }

    /// Whether all calls that were in progress at the time `ns` have ended.
    #[must_use]
    pub fn have_all_called_since(&self, ns: u64) -> bool {
        self.calls_begun.lock().unwrap_or_else(PoisonError::into_inner).values().all(|begun| *begun > ns)
    }

    fn note_attempts(&self, attempts: u64) {
        let mut history = self.history();
        history.attempts_max = history.attempts_max.max(attempts);
    }

    /// The history so far.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A client, and the hosts that it knows.
pub struct Caller<'a> {
    hosts: Vec<Client>,
    /// The host that receives the next request.
    at: usize,
    /// Whether the client retries until it succeeds.
    retries: bool,
    /// The attempts of the present call that failed after [`SOON_NS`], in words.
    failed: Vec<String>,
    /// Number of failed attempts of the present call.
    failures: u64,
    seed: u64,
    random: Random,
    record: &'a Record,
}

impl<'a> Caller<'a> {
    /// Creates a client that starts with the first of these hosts. `seed` determines its random
    /// choices.
    #[must_use]
    pub fn new(hosts: &[SocketAddr], seed: u64, record: &'a Record) -> Self {
        let hosts = hosts.iter().copied().map(Client::new).collect();
        Self {
            hosts,
            at: 0,
            retries: true,
            failed: Vec::new(),
            failures: 0,
            seed,
            random: Random::new(seed),
            record,
        }
    }

    /// Makes the client abandon slow or failed requests instead of retrying them.
    #[must_use]
    pub fn without_retries(self) -> Self {
        let hosts = self.hosts.into_iter().map(|host| host.within(ABANDON_TIMEOUT)).collect();
        Self { hosts, retries: false, ..self }
    }

    /// Sends random requests until `stop` is set.
    pub fn load(&mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::SeqCst) {
            let calls_begun = &self.record.calls_begun;
            calls_begun.lock().unwrap_or_else(PoisonError::into_inner).insert(self.seed, self.record.now());
            let (retries, is_first) = (self.retries, Cell::new(true));
            let should_try = || !stop.load(Ordering::SeqCst) && (is_first.replace(false) || retries);
            let keys = if self.random.below(2) == 0 { HOT_KEYS } else { KEYS };
            let key = format!("k{}", self.random.below(keys));
            match self.random.below(100) {
                0..45 => drop(self.read(&key, &should_try)),
                45..55 => self.write(&key, None, &should_try),
                _ => {
                    let sizes = self.record.sizes;
                    let bytes = sizes[self.random.below(sizes.len() as u64) as usize];
                    self.write(&key, Some(bytes), &should_try);
                }
            }
            if self.random.below(20) == 0 {
                // Without this, no client would return to a host that has restarted.
                self.at = self.random.below(self.hosts.len() as u64) as usize;
            }
        }
    }

    /// Writes a new body of `bytes` bytes, or deletes the object. Retries until a host acknowledges
    /// or `should_try` returns false.
    fn write(&mut self, key: &str, bytes: Option<usize>, should_try: &dyn Fn() -> bool) {
        let first = self.record.now();
        (self.failed, self.failures) = (Vec::new(), 0);
        while should_try() {
            // Each attempt has a different body, so that a read identifies the attempt that it
            // sees.
            let body = bytes.map(|bytes| self.random.bytes(bytes));
            let call = Call::Write(body.as_deref().map(Content::of));
            let method = if body.is_some() { "PUT" } else { "DELETE" };
            let begun = self.record.now();
            let outcome = self.ask(method, key, body.as_deref().unwrap_or_default());
            let ended = self.record.now();
            let is_done = outcome.as_ref().is_ok_and(Response::is_success);
            if !outcome.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
                let operation = Operation { begun, ended: is_done.then_some(ended), call };
                self.record.history().keys.entry(key.to_owned()).or_default().push(operation);
            }
            if is_done {
                let size = bytes.unwrap_or(0);
                let wait = self.answered(format_args!("{method} {key} ({size} bytes)"), first, ended);
                self.record.history().writes.push(wait);
                return;
            }
            self.turn(key, begun, outcome);
        }
    }

    /// Reads a key, retrying until a host responds or `should_try` returns false. Returns `None`
    /// without a response.
    pub fn read(&mut self, key: &str, should_try: &dyn Fn() -> bool) -> Option<KeyContent> {
        let first = self.record.now();
        (self.failed, self.failures) = (Vec::new(), 0);
        while should_try() {
            let begun = self.record.now();
            let outcome = self.ask("GET", key, b"");
            let ended = self.record.now();
            let held = match &outcome {
                Ok(response) if response.status == 200 => Some(Content::of(&response.body)),
                Ok(response) if is_no_key(response) => None,
                _ => {
                    self.turn(key, begun, outcome);
                    continue;
                }
            };
            let wait = self.answered(format_args!("GET {key}"), first, ended);
            let mut history = self.record.history();
            let operation = Operation { begun, ended: Some(ended), call: Call::Read(held) };
            history.keys.entry(key.to_owned()).or_default().push(operation);
            history.reads.push(wait);
            return Some(held);
        }
        None
    }

    fn ask(&mut self, method: &str, key: &str, body: &[u8]) -> io::Result<Response> {
        self.hosts[self.at].request(method, &format!("/{BUCKET}/{key}"), body)
    }

    /// The attempts of the last call that failed after some time, in words.
    #[must_use]
    pub fn failed(&self) -> String {
        self.failed.join(", ")
    }

    /// Returns the latency of a call that has finally succeeded.
    fn answered(&mut self, call: fmt::Arguments<'_>, begun: u64, ended: u64) -> Wait {
        let took = Duration::from_nanos(ended - begun);
        if took >= self.record.long_call {
            let (from, host, failed) = (begun as f64 / 1e9, self.at + 1, self.failed());
            let now = format_iso_ms(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
            let until = String::from_utf8_lossy(&now);
            let text =
                format!("{call} took {took:.2?}, from {from:.1} s until {until}, by host {host} ({failed})");
            self.record.history().long.push(text);
        }
        Wait { begun, ended }
    }

    /// Switches to the next host after a failed attempt.
    fn turn(&mut self, key: &str, begun: u64, outcome: io::Result<Response>) {
        let took = self.record.now() - begun;
        self.failures += 1;
        self.record.note_attempts(self.failures + 1);
        if took >= SOON_NS {
            let why = match &outcome {
                Ok(response) => response.status.to_string(),
                Err(error) => error.kind().to_string(),
            };
            self.failed.push(format!("host {} {:.1} s {why}", self.at + 1, took as f64 / 1e9));
        }
        if let Ok(response) = outcome {
            unexpected(&response, key, &mut self.record.history().findings);
        }
        self.at = (self.at + 1) % self.hosts.len();
        thread::sleep(PAUSE);
    }
}

fn is_no_key(response: &Response) -> bool {
    response.status == 404 && response.body.windows(9).any(|word| word == b"NoSuchKey")
}
