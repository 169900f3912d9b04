//! Each host of a pair is killed, and the two are partitioned, during overwrites and revocations.
//!
//! A pair may show a write that it has not acknowledged, so its histories need not be linearizable.
//! Each host must serve at least what was acknowledged, and acknowledge nothing by itself.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use stria_harness::cluster::Cluster;

use super::{POLL, WAIT_MAX, setup, wait_for_status, wait_until_settled};
use crate::{
    client::Client,
    cluster::{
        harness::{Report, form},
        network::Network,
    },
    faults::ensure,
    options::Options,
    worker::BUCKET,
};

const KEYS: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which each host is watched once it serves by itself.
const WATCH_TIME: Duration = Duration::from_secs(10);

/// The last acknowledged version of each key, and of the bucket policy. Version `n` of the policy
/// lets anyone read the prefix `n/`, and so revokes all earlier versions.
#[derive(Default)]
struct Acknowledged {
    objects: [AtomicU64; KEYS],
    policy: AtomicU64,
}

fn policy(version: u64) -> String {
    let resource = format!("arn:aws:s3:::{BUCKET}/{version}/*");
    let statement = serde_json::json!({ "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resource });
    serde_json::json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string()
}

fn put(host: SocketAddr, target: &str, body: &str) -> bool {
    let response = Client::new(host).within(REQUEST_TIMEOUT).request("PUT", target, body.as_bytes());
    response.is_ok_and(|response| response.is_success())
}

/// Calls `write` with rising versions, through both hosts in turn. A version that has failed is
/// repeated through the same host, so that no late attempt can follow a newer version.
fn write_versions(
    hosts: &[SocketAddr],
    acknowledged: &AtomicU64,
    is_over: &AtomicBool,
    write: impl Fn(SocketAddr, u64) -> bool,
) {
    while !is_over.load(SeqCst) {
        let version = acknowledged.load(SeqCst) + 1;
        if write(hosts[version as usize % hosts.len()], version) {
            acknowledged.store(version, SeqCst);
        }
        thread::sleep(POLL / 4);
    }
}

/// Returns the status line of the response to an anonymous GET.
fn get_anonymously(host: SocketAddr, key: &str) -> io::Result<String> {
    let (mut stream, mut response) = (TcpStream::connect(host)?, String::new());
    stream.set_read_timeout(Some(WAIT_MAX))?;
    write!(stream, "GET /{BUCKET}/{key} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")?;
    stream.read_to_string(&mut response)?;
    Ok(response.lines().next().unwrap_or_default().to_owned())
}

impl Acknowledged {
    /// Checks that `host` serves nothing older. Returns whether it has served every key.
    fn check_reads(&self, host: SocketAddr) -> io::Result<bool> {
        for (key, acknowledged) in self.objects.iter().enumerate() {
            let (acknowledged, mut client) = (acknowledged.load(SeqCst), Client::new(host));
            let response = client.request("GET", &format!("/{BUCKET}/k{key}"), b"")?;
            if response.status == 503 {
                return Ok(false);
            }
            let version = String::from_utf8_lossy(&response.body).parse::<u64>().ok();
            ensure(version >= Some(acknowledged), || {
                format!("{host} serves version {version:?} of key {key} after {acknowledged}")
            })?;
        }
        let revoked = self.policy.load(SeqCst) - 1;
        let status = get_anonymously(host, &format!("{revoked}/key"))?;
        ensure(status.contains(" 403 ") || status.contains(" 503 "), || {
            format!("{host} responds to a revoked permission with {status}")
        })?;
        Ok(status.contains(" 403 "))
    }

    fn total(&self) -> u64 {
        self.objects.iter().chain([&self.policy]).map(|version| version.load(SeqCst)).sum()
    }

    /// Waits until each key and the policy have been written twice more.
    fn wait_for_writes(&self) -> io::Result<()> {
        let begun = Instant::now();
        for version in self.objects.iter().chain([&self.policy]) {
            let wanted = version.load(SeqCst) + 2;
            while version.load(SeqCst) < wanted {
                ensure(begun.elapsed() < WAIT_MAX, || "writes do not resume".to_owned())?;
                thread::sleep(POLL);
            }
        }
        Ok(())
    }

    /// Checks that each of `hosts` serves reads by itself, and that no write is acknowledged.
    fn expect_only_reads(&self, hosts: &[SocketAddr], fault: &str) -> io::Result<()> {
        let begun = Instant::now();
        let do_all_serve =
            || hosts.iter().try_fold(true, |all, host| self.check_reads(*host).map(|it| it && all));
        // The leases of the moment of the fault also permit reads, for a few seconds.
        thread::sleep(stria_placement::METADATA_LEASE);
        while !do_all_serve()? {
            ensure(begun.elapsed() < WAIT_MAX, || format!("no reads after: {fault}"))?;
            thread::sleep(POLL);
        }
        println!("{fault}: reads are served after at most {:.1?}", begun.elapsed());
        let (watched, total) = (Instant::now(), self.total());
        while watched.elapsed() < WATCH_TIME {
            ensure(do_all_serve()?, || format!("reads have ended after: {fault}"))?;
            thread::sleep(POLL);
        }
        ensure(self.total() == total, || format!("one host has acknowledged a write after: {fault}"))
    }
}

fn inject_faults(hosts: &mut Cluster, network: &Network, acknowledged: &Acknowledged) -> io::Result<()> {
    for (nth, other) in [(0, 1), (1, 0)] {
        acknowledged.wait_for_writes()?;
        hosts.kill(nth)?;
        acknowledged.expect_only_reads(&hosts.live_hosts(), &format!("host {} is killed", nth + 1))?;
        hosts.start(nth)?;
        hosts.wait(nth)?;
        wait_until_settled(hosts)?;

        acknowledged.wait_for_writes()?;
        network.cut(&[(nth, other)])?;
        acknowledged.expect_only_reads(&hosts.live_hosts(), &format!("host {} is cut off", nth + 1))?;
        network.cut(&[])?;
        wait_until_settled(hosts)?;
    }
    acknowledged.wait_for_writes()
}

pub(super) fn run(options: &Options, home: &Path) -> io::Result<bool> {
    let Some(network) = Network::unless_refused(2) else { return Ok(true) };
    let mut hosts = Cluster::new(setup(options, home, 1, 2)?, &[], network.places());
    form(&mut hosts, &mut Report::default())?;
    let unblock = format!("/{BUCKET}?publicAccessBlock");
    let response = Client::new(hosts.endpoints()[0]).request("DELETE", &unblock, b"")?;
    ensure(response.is_success(), || format!("public policies stay blocked: {}", response.status))?;
    wait_until_settled(&hosts)?;
    hosts.command(0, &["set", "pair", "on"])?;
    wait_for_status(&hosts, 0, "four voters", |status| status.voters.len() == 4)?;

    let (acknowledged, is_over) = (&Acknowledged::default(), &AtomicBool::new(false));
    let endpoints = &hosts.endpoints();
    let outcome = thread::scope(|scope| {
        for (key, version) in acknowledged.objects.iter().enumerate() {
            let write =
                move |host, version: u64| put(host, &format!("/{BUCKET}/k{key}"), &version.to_string());
            scope.spawn(move || write_versions(endpoints, version, is_over, write));
        }
        let revoke = |host, version| put(host, &format!("/{BUCKET}?policy"), &policy(version));
        scope.spawn(move || write_versions(endpoints, &acknowledged.policy, is_over, revoke));
        let outcome = inject_faults(&mut hosts, &network, acknowledged);
        is_over.store(true, SeqCst);
        outcome
    });
    hosts.keep_pages(home);
    match &outcome {
        Ok(()) => println!("completed     {} overwrites and revocations", acknowledged.total()),
        Err(error) => println!("wrong         {error}"),
    }
    hosts.stop().map(|()| outcome.is_ok())
}
