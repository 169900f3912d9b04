//! The acknowledged changes, and the safety checks against them. A violation panics.

use std::collections::BTreeMap;

use stria_meta::Snapshot;
use stria_pg::peering::{PgSeq, epoch_of};
use stria_placement::{DriveId, HostId};
use stria_supervisor::StateDigests;

/// The lasting effect of an acknowledged command.
#[derive(Clone, Debug, Hash)]
pub enum Fact {
    BucketExists(String),
    AccountExists(String),
    KeyIsRevoked(String),
}

impl Fact {
    fn holds_in(&self, state: &Snapshot) -> bool {
        match self {
            Self::BucketExists(name) => state.buckets.get(name.as_str()).is_some(),
            Self::AccountExists(id) => state.accounts.account(id).is_some(),
            Self::KeyIsRevoked(id) => state.accounts.key(id).is_none(),
        }
    }
}

/// Everything that was acknowledged up to some time.
pub struct Acknowledged {
    facts: usize,
    records: BTreeMap<u16, PgSeq>,
}

/// The knowledge of an observer who sees all hosts at once.
#[derive(Default)]
pub struct Oracle {
    facts: Vec<Fact>,
    /// The number of commands that each host has acknowledged.
    pub commands: BTreeMap<HostId, u64>,
    /// The last acknowledged record of each PG.
    pub records: BTreeMap<u16, PgSeq>,
    /// The epoch and the number of facts at the last check of each host.
    checked: BTreeMap<HostId, (u64, usize)>,
    /// The digest at each log index, and the first drive that has had it.
    digests: BTreeMap<u64, (u64, DriveId)>,
}

impl Oracle {
    pub fn acknowledge(&mut self, host: HostId, fact: Fact) {
        *self.commands.entry(host).or_default() += 1;
        self.facts.push(fact);
    }

    pub fn fact_count(&self) -> usize {
        self.facts.len()
    }

    pub fn acknowledged(&self) -> Acknowledged {
        Acknowledged { facts: self.facts.len(), records: self.records.clone() }
    }

    /// Forgets what was acknowledged after `earlier`.
    pub fn return_to(&mut self, earlier: Acknowledged) {
        self.facts.truncate(earlier.facts);
        self.records = earlier.records;
        self.checked.clear();
    }

    /// Forgets what an operator gives up by continuing from `state`: the later commands, and the
    /// records of epochs that were activated later. A PG may have re-formed on lost drives.
    pub fn accept_loss(&mut self, state: &Snapshot) {
        self.facts.retain(|fact| fact.holds_in(state));
        self.records.retain(|pg, seq| {
            let mapping = &state.cluster.pgs[usize::from(*pg)];
            let is_activated = mapping.acting == mapping.last_acting;
            epoch_of(*seq) < mapping.epoch + u32::from(is_activated)
        });
        self.checked.clear();
    }

    /// Checks the state from which `host` would serve a request now.
    pub fn check_serving_host(&mut self, host: HostId, state: &Snapshot) {
        let version = (state.epoch, self.facts.len());
        if self.checked.insert(host, version) == Some(version) {
            return;
        }
        match self.facts.iter().find(|fact| !fact.holds_in(state)) {
            Some(Fact::KeyIsRevoked(key)) => panic!("host {host} accepts the revoked key {key}"),
            Some(fact) => panic!("host {host} serves without an acknowledged command: {fact:?}"),
            None => {}
        }
    }

    /// Checks that all drives have the same state after the same log entry.
    pub fn check_digests(&mut self, drive: DriveId, digests: StateDigests) {
        for digest in digests.into_iter().flatten() {
            let (hash, first) = *self.digests.entry(digest.index).or_insert((digest.hash, drive));
            assert!(hash == digest.hash, "drives {first} and {drive} differ after entry {}", digest.index);
        }
    }
}
