//! `limits` puts load on the server, then opens many idle connections. The server must stay within
//! its memory budget and keep responding.
//!
//! Invariant: memory is measured by the kernel (VmHWM), not by the server.

use std::{
    fmt, io,
    net::TcpStream,
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use stria_bench::Random;

use crate::{
    client::Client,
    journal::Content,
    options::Options,
    server::{Server, Setup, launch},
};

/// Memory budget that the server gets: the smallest one there is.
pub const BUDGET: &str = "256M";
/// The same budget in KiB.
pub const BUDGET_KIB: u64 = 256 << 10;
/// Number of connections, and size of their bodies in bytes: first few connections with large
/// bodies, then more connections than the server has buffers for.
const LOADS: &[(usize, usize)] = &[(64, 16 << 20), (1_000, 1 << 20)];
/// How many different bodies there are. When there are more connections, several use the same.
const BODIES: u64 = 16;
const LOAD: Duration = Duration::from_secs(15);
const IDLE_CONNECTIONS: usize = 10_000;

/// How many responses of each kind the load got.
#[derive(Default)]
pub struct ResponseCounts {
    puts: AtomicU64,
    gets: AtomicU64,
    slow_downs: AtomicU64,
    others: AtomicU64,
    broken: AtomicU64,
}

impl ResponseCounts {
    /// Whether objects were stored and read, and no response was wrong. Requests to slow down and
    /// broken connections are allowed.
    #[must_use]
    pub fn are_good(&self) -> bool {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        count(&self.others) == 0 && count(&self.puts) > 0 && count(&self.gets) > 0
    }
}

impl fmt::Display for ResponseCounts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (puts, gets, slow_downs) = (count(&self.puts), count(&self.gets), count(&self.slow_downs));
        let (others, broken) = (count(&self.others), count(&self.broken));
        write!(out, "{puts} PUT, {gets} GET, {slow_downs} SlowDown, {others} other, {broken} broken")
    }
}

/// The command `limits`. Returns whether the server kept to its memory and served, under load and
/// with idle connections.
///
/// # Errors
/// When the server cannot be run.
pub fn run(options: &Options) -> io::Result<bool> {
    let home = options.data.join(format!("limits-{}", options.seed));
    std::fs::create_dir_all(&home)?;
    let mut setup = Setup::new(&options.binary, &home.join("data"))?;
    setup.flags = ["--memory", BUDGET].map(str::to_owned).to_vec();
    let log = home.join("server.log");
    let (mut server, _) = launch(&setup, 2, &log)?;
    println!("limits: budget {BUDGET}, fresh server RSS {} MiB", server.status_kib("VmRSS") / 1024);
    Client::new(setup.listen).request("PUT", "/bucket", b"")?;
    let mut large = true;
    for (connections, bytes) in LOADS {
        large &= under_load(&setup, &mut server, options.seed, *connections, *bytes);
    }
    drop(server);
    std::fs::remove_dir_all(&home)?;
    std::fs::create_dir_all(&home)?;
    let (mut server, _) = launch(&setup, 2, &log)?;
    let idle = idle_connections(&setup, &mut server)?;
    drop(server);
    std::fs::remove_dir_all(&home)?;
    Ok(large && idle)
}

/// Opens connections that put and get bodies of `bytes` bytes as fast as the server allows, until
/// `end`.
pub fn press(setup: &Setup, seed: u64, connections: usize, bytes: usize, end: Instant) -> ResponseCounts {
    let answers = ResponseCounts::default();
    let bodies: Vec<_> = (0..BODIES).map(|nth| Random::new(seed ^ nth).bytes(bytes)).collect();
    thread::scope(|scope| {
        for connection in 0..connections {
            let (answers, body) = (&answers, &bodies[connection % bodies.len()]);
            scope.spawn(move || put_and_get(setup, connection, body, end, answers));
        }
    });
    answers
}

fn under_load(setup: &Setup, server: &mut Server, seed: u64, connections: usize, bytes: usize) -> bool {
    let answers = press(setup, seed, connections, bytes, Instant::now() + LOAD);
    let peak_kib = server.status_kib("VmHWM");
    let (mib, seconds) = (bytes >> 20, LOAD.as_secs());
    println!("limits: {connections} connections of {mib} MiB for {seconds} s: {answers}");
    println!("limits: RSS peak {} MiB of {} MiB", peak_kib / 1024, BUDGET_KIB / 1024);
    let alive = server.is_alive() && serves(setup);
    println!("limits: afterwards {}", if alive { "alive and serving" } else { "NOT SERVING" });
    alive && answers.are_good() && peak_kib <= BUDGET_KIB
}

fn put_and_get(setup: &Setup, connection: usize, body: &[u8], end: Instant, answers: &ResponseCounts) {
    let mut client = Client::new(setup.listen);
    let expected = Content::of(body);
    let (target, mut stored) = (format!("/bucket/{connection}"), false);
    let mut nth = 0;
    while Instant::now() < end {
        nth += 1;
        let get = stored && nth % 2 == 0;
        let outcome =
            if get { client.request("GET", &target, b"") } else { client.request("PUT", &target, body) };
        let counter = match outcome {
            Ok(response) if response.is_success() && get => {
                let same = Content::of(&response.body) == expected;
                if same { &answers.gets } else { &answers.others }
            }
            Ok(response) if response.is_success() => {
                stored = true;
                &answers.puts
            }
            Ok(response) if response.status == 503 => {
                // Like any S3 client, this one waits when it is asked to slow down.
                thread::sleep(Duration::from_millis(20));
                &answers.slow_downs
            }
            Ok(_) => &answers.others,
            // A refusal in the middle of a body may reach the client as a reset.
            Err(_) => &answers.broken,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// Whether a small object comes back within a second.
pub fn serves(setup: &Setup) -> bool {
    let mut client = Client::new(setup.listen);
    let begun = Instant::now();
    let put = client.request("PUT", "/bucket/small", b"small").is_ok_and(|response| response.is_success());
    let got = client.request("GET", "/bucket/small", b"").is_ok_and(|response| response.body == b"small");
    put && got && begun.elapsed() < Duration::from_secs(1)
}

/// Opens 10,000 connections that send nothing, and checks that another one is served.
fn idle_connections(setup: &Setup, server: &mut Server) -> io::Result<bool> {
    Client::new(setup.listen).request("PUT", "/bucket", b"")?;
    let before_kib = server.status_kib("VmRSS");
    let begun = Instant::now();
    let mut held = Vec::with_capacity(IDLE_CONNECTIONS);
    while held.len() < IDLE_CONNECTIONS {
        match TcpStream::connect(setup.listen) {
            Ok(stream) => held.push(stream),
            Err(error) => {
                println!("limits: connection {} failed: {error}", held.len());
                break;
            }
        }
    }
    println!("limits: {} idle connections after {} ms", held.len(), begun.elapsed().as_millis());
    thread::sleep(Duration::from_millis(500));
    let open = held.iter().filter(|stream| is_open(stream)).count();
    let alive = server.is_alive() && serves(setup);
    let per_connection = (server.status_kib("VmRSS") - before_kib) * 1024 / open.max(1) as u64;
    println!(
        "limits: {open} still open, RSS {} MiB ({per_connection} B per connection), {}",
        server.status_kib("VmRSS") / 1024,
        if alive { "serving" } else { "NOT SERVING" }
    );
    drop(held);
    thread::sleep(Duration::from_millis(500));
    let after = server.is_alive() && serves(setup);
    let peak_kib = server.status_kib("VmHWM");
    println!(
        "limits: after they left {}, RSS peak {} MiB",
        if after { "serving" } else { "NOT SERVING" },
        peak_kib / 1024
    );
    Ok(open == IDLE_CONNECTIONS && alive && after && peak_kib <= BUDGET_KIB)
}

/// Whether the server has not closed the connection.
fn is_open(stream: &TcpStream) -> bool {
    let mut byte = [0];
    let silent = |error: io::Error| error.kind() == io::ErrorKind::WouldBlock;
    stream.set_nonblocking(true).is_ok() && stream.peek(&mut byte).is_err_and(silent)
}
