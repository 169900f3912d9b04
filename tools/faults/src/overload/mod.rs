//! `overload` attacks the server with a thousand connections from one address, while one innocent
//! client sends requests from another. That client must be served, the server must keep to its
//! memory budget, and `/health` must answer.
//!
//! Invariant: an attack that could not open its connections counts as a failure, and so does a
//! single failed request of the innocent client. Further attacks are rows of
//! [`attackers::ATTACKS`].

mod attackers;
mod proxy;

use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    thread,
    time::{Duration, Instant},
};

use stria_bench::{LatencyHistogram, Random};

use self::{
    attackers::{ATTACKS, Attack, Attackers},
    proxy::Proxy,
};
use crate::{
    client::Client,
    limits::{BUDGET, BUDGET_KIB},
    options::Options,
    server::{Server, Setup, launch},
};

const CONNECTIONS: usize = 1_000;
/// Address of the innocent client; the attackers have 127.0.0.1.
const NEIGHBOUR: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
/// Sizes of the innocent client's objects, in bytes.
const SIZES: [usize; 2] = [1 << 10, 1 << 20];
/// With `--nightly`, the p99 latency may be at most this many times that without an attack, or
/// [`SLOW_ENOUGH`] if that is longer.
const SLOWER_MAX: u32 = 5;
const SLOW_ENOUGH: Duration = Duration::from_millis(50);
/// No single request of the innocent client may take longer, with `--nightly` or without.
const REQUEST_MAX: Duration = Duration::from_secs(15);
/// Timeout for `/health`, shorter than that of typical monitoring.
const HEALTH_MAX: Duration = Duration::from_secs(10);

/// How long the innocent client's requests of one kind took.
struct Seen {
    method: &'static str,
    bytes: usize,
    took: LatencyHistogram,
    /// Where the time of the slowest request went, as the server explains it.
    slowest: String,
}

impl Seen {
    fn p99(&self) -> Duration {
        if self.took.samples() == 0 { Duration::MAX } else { self.took.percentile(99.0) }
    }
}

/// The command `overload`. Returns whether the server withstood every attack.
///
/// # Errors
/// When the server cannot be run.
pub fn run(options: &Options) -> io::Result<bool> {
    let home = options.data.join(format!("overload-{}", options.seed));
    std::fs::create_dir_all(&home)?;
    let mut setup = Setup::new(&options.binary, &home.join("data"))?;
    setup.flags = ["--memory", BUDGET, "--pin", "false"].map(str::to_owned).to_vec();
    setup.flags.extend(if options.is_behind_nginx { Proxy::trusted().to_vec() } else { Vec::new() });
    let (mut server, _) = launch(&setup, 2, &home.join("server.log"))?;
    // If there is a proxy, all clients connect to it; only the admin port is used directly.
    let proxy = if options.is_behind_nginx { Some(Proxy::start(&home, setup.listen)?) } else { None };
    setup.listen = proxy.as_ref().map_or(setup.listen, |(_, listen)| *listen);
    attackers::prepare(&setup)?;
    let time = Duration::from_secs(if options.is_quick { 3 } else { 30 });
    let bodies = SIZES.map(|bytes| Random::new(options.seed).bytes(bytes));
    let usual = ask(&setup, &bodies, Instant::now() + time.min(Duration::from_secs(10)))?;
    let way = if proxy.is_some() { ", behind nginx" } else { "" };
    println!(
        "overload: budget {BUDGET}, {CONNECTIONS} connections of one address, {} s each{way}",
        time.as_secs()
    );
    print_seen("no attack", &usual);
    let mut is_good = true;
    let is_asked = |attack: &&Attack| options.attack.as_ref().is_none_or(|name| attack.name == name);
    if !ATTACKS.iter().any(|attack| is_asked(&attack)) {
        let names: Vec<_> = ATTACKS.iter().map(|attack| attack.name).collect();
        return Err(io::Error::other(format!("--attack takes one of: {}", names.join(", "))));
    }
    for attack in ATTACKS.iter().filter(is_asked) {
        let outcome = withstand(&setup, &mut server, attack, &bodies, time);
        let (seen, peak_kib) = match outcome {
            Ok(seen) => (seen, server.status_kib("VmHWM")),
            Err(error) => {
                println!("overload: {}: FAILED: {error}", attack.name);
                is_good = false;
                continue;
            }
        };
        print_seen(attack.name, &seen);
        let is_small = peak_kib <= BUDGET_KIB;
        let is_fast = !options.is_gate || is_fast(&usual, &seen);
        println!(
            "overload: {}: RSS peak {} MiB{}{}",
            attack.name,
            peak_kib >> 10,
            if is_small { "" } else { ", ABOVE THE BUDGET" },
            if is_fast { "" } else { ", TOO SLOW" }
        );
        is_good &= is_small && is_fast;
    }
    server.stop()?;
    std::fs::remove_dir_all(&home)?;
    Ok(is_good)
}

fn withstand(
    setup: &Setup,
    server: &mut Server,
    attack: &'static Attack,
    bodies: &[Vec<u8>],
    time: Duration,
) -> io::Result<Vec<Seen>> {
    let attackers = Attackers::begin(setup, attack, CONNECTIONS)?;
    // Gives the attackers time to open their connections and send their bytes.
    thread::sleep(Duration::from_secs(1));
    let seen = ask(setup, bodies, Instant::now() + time);
    let begun = Instant::now();
    let health = Client::new(setup.admin).request("GET", "/health", b"");
    let health_took = begun.elapsed();
    let report = attackers.end();
    let seen = seen?;
    println!(
        "overload: {}: {} connections open at the end, {} made, {} MiB sent",
        attack.name,
        report.open,
        report.made,
        report.bytes >> 20
    );
    if report.made < CONNECTIONS as u64 {
        return Err(io::Error::other("the attack did not take place"));
    }
    if !health?.is_success() || health_took > HEALTH_MAX || !server.is_alive() {
        return Err(io::Error::other(format!("/health did not return 200 within {health_took:?}")));
    }
    Ok(seen)
}

/// The innocent client: it puts and gets objects until `end`, one request at a time.
fn ask(setup: &Setup, bodies: &[Vec<u8>], end: Instant) -> io::Result<Vec<Seen>> {
    let mut client = Client::new(setup.listen).from(NEIGHBOUR);
    let seen = |body: &Vec<u8>| {
        ["PUT", "GET"].map(|method| Seen {
            method,
            bytes: body.len(),
            took: LatencyHistogram::default(),
            slowest: String::new(),
        })
    };
    let mut all: Vec<Seen> = bodies.iter().flat_map(seen).collect();
    while Instant::now() < end {
        for seen in &mut all {
            let body = bodies.iter().find(|body| body.len() == seen.bytes).expect("of these");
            let (is_put, target) = (seen.method == "PUT", format!("/overload/mine-{}", seen.bytes));
            let begun = Instant::now();
            let explain = Some(("x-stria-explain", "1"));
            let response =
                client.request_with(explain, seen.method, &target, if is_put { body } else { b"" })?;
            let took = begun.elapsed();
            if !response.is_success() || (!is_put && response.body != *body) || took > REQUEST_MAX {
                let what = format!("{} of {} bytes", seen.method, seen.bytes);
                let explained = response.header("x-stria-explained").unwrap_or_default();
                let text = format!("{what}: {} after {took:?} {explained}", response.status);
                return Err(io::Error::other(text));
            }
            if seen.took.percentile(100.0) < took {
                seen.slowest = response.header("x-stria-explained").unwrap_or_default().to_owned();
            }
            seen.took.record(took);
        }
    }
    Ok(all)
}

fn is_fast(usual: &[Seen], seen: &[Seen]) -> bool {
    usual.iter().zip(seen).all(|(usual, seen)| seen.p99() <= SLOW_ENOUGH.max(usual.p99() * SLOWER_MAX))
}

fn print_seen(during: &str, seen: &[Seen]) {
    let one = |seen: &Seen| {
        let (size, ms) = (seen.bytes >> 10, seen.p99().as_secs_f64() * 1e3);
        format!("{} {size} KiB {ms:.1} ms (n={})", seen.method, seen.took.samples())
    };
    println!("overload: {during}: p99 {}", seen.iter().map(one).collect::<Vec<_>>().join(", "));
    let slowest = seen.iter().max_by_key(|seen| seen.took.percentile(100.0));
    if let Some(Seen { method, bytes, took, slowest }) = slowest {
        let slow = took.percentile(100.0);
        println!("overload: {during}: slowest: {method} {} KiB, {slow:.1?}: {slowest}", bytes >> 10);
    }
}
