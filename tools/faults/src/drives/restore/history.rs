//! The load of the restore drill, and the check of a restored store against its history.
//!
//! Invariant: only one writer changes a key, so the key's changes are ordered. A body is derived
//! from the number of its change, and no two bodies are equal.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    ops::Range,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use stria_bench::Random;

use crate::{
    client::{Client, Response},
    drives::{REQUEST_TIMEOUT, wait_for},
    faults::ensure,
};

const PLAIN: &str = "plain";
const ENCRYPTED: &str = "encrypted";
const VERSIONED: &str = "versioned";
pub const BUCKETS: [&str; 3] = [PLAIN, ENCRYPTED, VERSIONED];
/// The snapshot of each bucket, which has the first change of each key.
const SNAPSHOT: &str = "filled";
/// Bodies in the WAL, in extents, and in fragments.
const SIZES: [usize; 6] = [100, 1_000, 20_000, 60_000, 200_000, 600_000];
/// The keys of a writer in each bucket. Some stay unchanged while the drives are copied.
const KEYS: u64 = 40;
const WRITE_PAUSE: Duration = Duration::from_millis(100);

/// A PUT or DELETE that a writer has sent.
struct Change {
    /// The seed of the body, or `None` for a deletion.
    body_seed: Option<u64>,
    sent: Instant,
    /// `None` if the request has failed, and its outcome is unknown.
    acknowledged: Option<Instant>,
    version_id: Option<String>,
}

impl Change {
    fn is_result_of(&self, response: &Response) -> bool {
        match self.body_seed {
            Some(seed) => response.status == 200 && response.body == body(seed),
            None => response.status == 404,
        }
    }

    fn was_acknowledged_before(&self, time: Instant) -> bool {
        self.acknowledged.is_some_and(|acknowledged| acknowledged < time)
    }
}

fn body(seed: u64) -> Vec<u8> {
    Random::new(seed).bytes(SIZES[(seed % SIZES.len() as u64) as usize])
}

/// Creates the buckets that the writers use.
pub fn create_buckets(address: SocketAddr) -> io::Result<()> {
    let mut client = Client::new(address);
    let mut put = |target: String, body: &[u8]| {
        wait_for(&target, || client.request("PUT", &target, body).ok().filter(Response::is_success)).map(drop)
    };
    BUCKETS.into_iter().try_for_each(|bucket| put(format!("/{bucket}"), b""))?;
    let enabled = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    put(format!("/{VERSIONED}?versioning"), enabled)
}

/// Gives one bucket an undelete window, and takes a snapshot of each.
pub fn keep_history(address: SocketAddr) -> io::Result<()> {
    let mut client = Client::new(address);
    let mut put = |target: String, body: &[u8]| {
        let is_done = |response: &Response| response.is_success() || response.status == 409;
        wait_for(&target, || client.request("PUT", &target, body).ok().filter(is_done)).map(drop)
    };
    put(format!("/-/v1/history/{PLAIN}/window"), br#"{"seconds": 3600}"#)?;
    BUCKETS.into_iter().try_for_each(|bucket| put(format!("/-/v1/snapshots/{bucket}/{SNAPSHOT}"), b""))
}

/// The result of [`Writer::audit`].
#[derive(Default)]
pub struct Audit {
    /// The keys and versions that had to survive, and did.
    pub promised: usize,
    /// The keys that were changed while the drives were copied, and have some earlier state.
    pub unsettled: usize,
    /// The paths of such keys that cannot be read. The cluster must report them as damaged.
    pub unreadable: Vec<String>,
}

/// One client, with all changes that it has sent.
pub struct Writer {
    number: usize,
    address: SocketAddr,
    random: Random,
    /// The changes by the path of their key, oldest first.
    changes: BTreeMap<String, Vec<Change>>,
}

impl Writer {
    pub fn new(number: usize, address: SocketAddr, seed: u64) -> Self {
        Self { number, address, random: Random::new(seed), changes: BTreeMap::new() }
    }

    /// Writes every key once.
    pub fn fill(&mut self) {
        let mut client = Client::new(self.address);
        for bucket in BUCKETS {
            for key in 0..KEYS {
                self.change(&mut client, bucket, key, false);
            }
        }
    }

    /// Overwrites and deletes random keys until `stop` is set.
    pub fn load(&mut self, stop: &AtomicBool) {
        let mut client = Client::new(self.address).within(REQUEST_TIMEOUT);
        while !stop.load(SeqCst) {
            let bucket = BUCKETS[self.random.below(BUCKETS.len() as u64) as usize];
            let key = self.random.below(KEYS);
            let is_deletion = self.random.below(8) == 0;
            self.change(&mut client, bucket, key, is_deletion);
            thread::sleep(WRITE_PAUSE);
        }
    }

    fn change(&mut self, client: &mut Client, bucket: &str, key: u64, is_deletion: bool) {
        let path = format!("/{bucket}/{}-{key}", self.number);
        let body_seed = (!is_deletion).then(|| self.random.next_u64());
        let encryption = (bucket == ENCRYPTED).then_some(("x-amz-server-side-encryption", "AES256"));
        let sent = Instant::now();
        let response = match body_seed {
            Some(seed) => client.request_with(encryption, "PUT", &path, &body(seed)),
            None => client.request("DELETE", &path, b""),
        };
        let response = response.ok().filter(Response::is_success);
        let acknowledged = response.is_some().then(Instant::now);
        let version_id = response.and_then(|it| it.header("x-amz-version-id").map(str::to_owned));
        self.changes.entry(path).or_default().push(Change { body_seed, sent, acknowledged, version_id });
    }

    /// Checks a store that was restored from copies.
    ///
    /// The store must have every change that was acknowledged before `uncertain`, unless the key
    /// was changed again before the end of `uncertain`. If that range is empty, the copies show
    /// one instant, and no key may be unreadable or older than its last acknowledged change.
    /// `is_reported` tells whether the cluster lists the object with this path as damaged.
    ///
    /// # Errors
    /// The first key that violates this.
    pub fn audit(
        &self,
        uncertain: &Range<Instant>,
        is_reported: &dyn Fn(&str) -> bool,
        audit: &mut Audit,
    ) -> io::Result<()> {
        let mut client = Client::new(self.address);
        for (path, changes) in &self.changes {
            let copied = &changes[..changes.partition_point(|change| change.sent < uncertain.end)];
            let last_durable = copied.iter().rposition(|it| it.was_acknowledged_before(uncertain.start));
            let is_settled =
                last_durable.is_some_and(|last| uncertain.is_empty() || last + 1 == copied.len());
            let response = read(&mut client, path, || !is_settled && is_reported(path))?;
            let status = response.status;
            match last_durable {
                Some(last) if is_settled => {
                    let is_kept = copied[last..].iter().any(|change| change.is_result_of(&response));
                    ensure(is_kept, || format!("{path} has lost an acknowledged change: GET gave {status}"))?;
                    audit.promised += 1;
                }
                _ if status >= 500 => audit.unreadable.push(path.clone()),
                _ => {
                    let is_known =
                        status == 404 || copied.iter().any(|change| change.is_result_of(&response));
                    ensure(is_known, || format!("GET {path} gave {status}, with bytes that it never had"))?;
                    audit.unsettled += 1;
                }
            }
            let durable = copied.iter().filter(|it| it.was_acknowledged_before(uncertain.start));
            for change in durable.filter(|change| change.body_seed.is_some()) {
                let Some(version_id) = &change.version_id else { continue };
                let response = read(&mut client, &format!("{path}?versionId={version_id}"), || false)?;
                ensure(change.is_result_of(&response), || format!("{path} has lost version {version_id}"))?;
                audit.promised += 1;
            }
        }
        Ok(())
    }

    /// Checks that the snapshots have the objects of [`Self::fill`]. As in the live buckets, a key
    /// that was changed during `uncertain` may be unreadable.
    ///
    /// # Errors
    /// The first key that violates this.
    pub fn audit_snapshots(&self, uncertain: &Range<Instant>, audit: &mut Audit) -> io::Result<()> {
        let mut client = Client::new(self.address);
        for (path, changes) in self.changes.iter().filter(|(_, changes)| changes[0].acknowledged.is_some()) {
            let (bucket, key) = path.rsplit_once('/').expect("a bucket and a key");
            let target = format!("{bucket}--{SNAPSHOT}-s3alias/{key}");
            let is_uncertain =
                |it: &Change| it.sent < uncertain.end && !it.was_acknowledged_before(uncertain.start);
            let is_settled = uncertain.is_empty() || !changes.iter().any(is_uncertain);
            let response = read(&mut client, &target, || !is_settled)?;
            let is_kept = changes[0].is_result_of(&response);
            ensure(is_kept || !is_settled && response.status >= 500, || {
                format!("{target} is not what the snapshot had: GET gave {}", response.status)
            })?;
            audit.promised += usize::from(is_settled);
        }
        Ok(())
    }
}

/// Reads an object. A store that is still recovering gets a few seconds, unless `is_damaged`.
fn read(client: &mut Client, target: &str, is_damaged: impl Fn() -> bool) -> io::Result<Response> {
    for _ in 0..10 {
        match client.request("GET", target, b"") {
            Ok(response) if response.status != 503 || is_damaged() => return Ok(response),
            _ => thread::sleep(Duration::from_secs(1)),
        }
    }
    client.request("GET", target, b"")
}
