//! The cluster-wide storage policy: replica count, erasure coding and placement.
//!
//! The automatic erasure profile narrows only when the operator removes drives, so an outage cannot
//! lower the redundancy of new objects. It widens only as far as the drives that are up allow,
//! because a drive that is down may be about to be replaced.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use stria_base::MIB;

use crate::{ClusterMap, DomainLevel, FailureDomains, Feature, PairMode, REPLICATION_FACTOR};

/// Maximum number of fragments of one body.
pub const FRAGMENTS_MAX: usize = 32;
/// The lowest size from which bodies may be erasure coded, in bytes.
pub const ERASURE_THRESHOLD_MIN: u64 = 128 << 10;
/// The replica counts that an operator may choose.
const REPLICA_COUNTS: [u8; 4] = [1, 2, 3, 5];
/// The profiles that [`ErasureSetting::Auto`] tries, in order, as data and parity counts.
const AUTO_PROFILES: [(u8, u8); 7] = [(8, 4), (6, 3), (5, 4), (4, 2), (3, 3), (3, 2), (2, 2)];

/// The shape of a Reed-Solomon code, written as `8+4`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ErasureProfile {
    /// Number of data fragments. Any this many fragments restore the body.
    pub data: u8,
    /// Number of parity fragments.
    pub parity: u8,
}

impl ErasureProfile {
    /// Returns the number of data and parity fragments.
    #[must_use]
    pub fn fragments(self) -> usize {
        usize::from(self.data) + usize::from(self.parity)
    }

    /// Returns the replica count with which rows survive about as much as their fragments.
    #[must_use]
    pub fn recommended_replicas(self) -> u8 {
        if self.parity >= 3 { 5 } else { REPLICATION_FACTOR as u8 }
    }

    fn check_shape(self) -> Result<Self, PolicyError> {
        let is_valid = self.data >= 2 && self.parity >= 1 && self.fragments() <= FRAGMENTS_MAX;
        if is_valid { Ok(self) } else { Err(PolicyError::InvalidProfile) }
    }
}

impl fmt::Display for ErasureProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl FromStr for ErasureProfile {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let counts =
            text.split_once('+').and_then(|(data, parity)| data.parse().ok().zip(parity.parse().ok()));
        let (data, parity) = counts.ok_or(PolicyError::InvalidProfile)?;
        Self { data, parity }.check_shape()
    }
}

/// The operator's choice of erasure coding for new bodies, written as `auto`, `off` or `8+4`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ErasureSetting {
    /// Use the most efficient profile that survives the loss of a failure domain and one more
    /// drive.
    #[default]
    Auto,
    /// Replicate all bodies.
    Off,
    /// Use this profile.
    Fixed(ErasureProfile),
}

impl fmt::Display for ErasureSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Off => f.write_str("off"),
            Self::Fixed(profile) => profile.fmt(f),
        }
    }
}

impl FromStr for ErasureSetting {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        match text {
            "auto" => Ok(Self::Auto),
            "off" => Ok(Self::Off),
            _ => text.parse().map(Self::Fixed),
        }
    }
}

/// The way in which [`crate::Topology::choose`] ranks the drives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PlacementAlgorithm {
    /// Weighted rendezvous hashing. It follows the weights exactly and moves the least data.
    #[default]
    Straw2,
    /// Consistent hashing with virtual nodes. It moves as little, but balances less evenly.
    Ring,
    /// The hash modulo the drive count. It ignores weights, and a new drive moves almost all data.
    Modulo,
}

impl fmt::Display for PlacementAlgorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["straw2", "ring", "modulo"][*self as usize])
    }
}

impl FromStr for PlacementAlgorithm {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let mut all = [Self::Straw2, Self::Ring, Self::Modulo].into_iter();
        all.find(|algorithm| algorithm.to_string() == text).ok_or(PolicyError::InvalidPlacement)
    }
}

/// The settings that decide how the cluster stores data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoragePolicy {
    /// Number of replicas of each PG, if the cluster has that many storage drives.
    pub replicas: u8,
    /// Whether `replicas` stays as it is. Otherwise it rises to what the erasure profile
    /// recommends. It never falls by itself, because bodies with the earlier profile remain.
    pub are_replicas_fixed: bool,
    /// The erasure coding of new bodies.
    pub erasure: ErasureSetting,
    /// The profile that [`ErasureSetting::Auto`] stands for with the current drives.
    pub auto_profile: Option<ErasureProfile>,
    /// The size from which bodies are erasure coded, in bytes.
    pub erasure_threshold: u64,
    /// Bytes per second that each drive may receive for rebalancing and repair. `None` leaves this
    /// to each host's `--rebalance-rate`.
    pub rebalance_bytes_per_s: Option<u64>,
    /// The ranking of drives for PGs and fragments.
    pub placement: PlacementAlgorithm,
    /// The operator's choice of [`crate::PgRedundancy::min_copies`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_copies: Option<u8>,
    /// Whether the cluster is a pair of hosts.
    #[serde(default, skip_serializing_if = "PairMode::is_off")]
    pub pair: PairMode,
    /// The operator's choice of whether small bodies are packed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packing: Option<bool>,
}

impl StoragePolicy {
    /// Whether small bodies are packed in the buckets that have no setting of their own.
    #[must_use]
    pub fn packs(&self) -> bool {
        self.packing.unwrap_or(true)
    }
}

impl Default for StoragePolicy {
    fn default() -> Self {
        Self {
            replicas: REPLICATION_FACTOR as u8,
            are_replicas_fixed: false,
            erasure: ErasureSetting::Auto,
            auto_profile: None,
            erasure_threshold: 256 << 10,
            rebalance_bytes_per_s: None,
            placement: PlacementAlgorithm::Straw2,
            min_copies: None,
            pair: PairMode::Off,
            packing: None,
        }
    }
}

/// A change of one setting of the [`StoragePolicy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyChange {
    /// Fixes the replica count, or lets it follow the erasure profile (`None`).
    Replicas(Option<u8>),
    /// Sets [`StoragePolicy::erasure`].
    Erasure(ErasureSetting),
    /// Sets [`StoragePolicy::erasure_threshold`].
    ErasureThreshold(u64),
    /// Sets [`StoragePolicy::rebalance_bytes_per_s`].
    RebalanceRate(Option<u64>),
    /// Sets [`StoragePolicy::placement`].
    Placement(PlacementAlgorithm),
    /// Sets [`StoragePolicy::min_copies`].
    MinCopies(Option<u8>),
    /// Sets [`StoragePolicy::pair`]. It goes from `On` to `Off` only through `Leaving`.
    Pair(PairMode),
    /// Sets [`StoragePolicy::packing`].
    Packing(bool),
}

/// The reason why a setting is impossible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// The profile is malformed or out of range.
    #[error(
        "invalid erasure profile\nhint: write DATA+PARITY, such as 8+4, with at least 2 data fragments, at least 1 parity fragment and at most {FRAGMENTS_MAX} in all"
    )]
    InvalidProfile,
    /// Each replica or fragment needs a drive of its own.
    #[error(
        "this setting needs {needed} storage drives, but the cluster has {drives}\nhint: add hosts or drives, or choose a smaller value"
    )]
    TooFewDrives {
        /// Number of replicas or fragments.
        needed: usize,
        /// Number of storage drives.
        drives: usize,
    },
    /// Some failure domain would hold more fragments of a body than it has parity.
    #[error(
        "with {profile}, one {level} would hold more than {} fragments of an object, so its loss would lose data\nhint: choose more parity or fewer data fragments, or add a {level}",
        profile.parity
    )]
    TooFewDomains {
        /// The refused profile.
        profile: ErasureProfile,
        /// The level of the cluster's failure domains.
        level: DomainLevel,
    },
    /// The replica count is not supported.
    #[error("invalid replica count\nhint: use 1, 2, 3, 5 or auto")]
    InvalidReplicas,
    /// The threshold is below [`ERASURE_THRESHOLD_MIN`].
    #[error("the fragments of such small objects would waste space\nhint: use a threshold of at least 128K")]
    ThresholdTooLow,
    /// The rate is below 1 MiB per second.
    #[error("the rate is too low\nhint: use at least 1M, or pause rebalancing instead")]
    RateTooLow,
    /// The name of the placement algorithm is unknown.
    #[error("unknown placement algorithm\nhint: use straw2, ring or modulo")]
    InvalidPlacement,
    /// The minimum number of copies is 0, or exceeds the replica count.
    #[error(
        "a PG has {replicas} replicas\nhint: set min-copies to auto, or to a number from 1 to {replicas}"
    )]
    InvalidMinCopies {
        /// The replica count.
        replicas: u8,
    },
    /// The change would leave a pair with another number of hosts, or with data on only one.
    #[error(
        "the cluster is a pair, which keeps all data on each of exactly two hosts\nhint: run `stria cluster set pair off` first"
    )]
    IsPair,
    /// Only two hosts can be a pair.
    #[error(
        "a pair consists of exactly two hosts, neither of which is a witness\nhint: three hosts, or two with a witness, continue by themselves when one fails"
    )]
    NotTwoHosts,
    /// One host of a pair might have too few fragments of a body.
    #[error(
        "a pair cannot store erasure-coded objects\nhint: turn erasure coding off, and rewrite the existing objects; see docs/how-to/erasure-coding.md"
    )]
    PairIsCoded,
    /// Some PGs lack a replica that is in sync on one of the hosts.
    #[error(
        "{pgs} placement groups have no replica in sync on one of the hosts\nhint: retry once `stria cluster status` shows no misplaced PGs and no missing replicas; the hosts need different names, and at least 2 replicas"
    )]
    PairOutOfSync {
        /// Their number.
        pgs: usize,
    },
}

impl ClusterMap {
    /// Returns the configured number of replicas of each PG.
    #[must_use]
    pub fn replicas(&self) -> usize {
        usize::from(self.policy.replicas)
    }

    /// Returns the profile for new bodies, or `None` if they are replicated. Takes constant time.
    #[must_use]
    pub fn erasure_profile(&self) -> Option<ErasureProfile> {
        self.resolve_erasure(self.policy.erasure)
    }

    /// Returns the profile that `setting` stands for in this cluster. Takes constant time.
    #[must_use]
    pub fn resolve_erasure(&self, setting: ErasureSetting) -> Option<ErasureProfile> {
        match setting {
            ErasureSetting::Auto => self.policy.auto_profile,
            ErasureSetting::Off => None,
            ErasureSetting::Fixed(profile) => Some(profile),
        }
    }

    /// Checks that the storage drives can hold one fragment each, such that a body survives the
    /// loss of any failure domain. Drives that are down count.
    ///
    /// # Errors
    /// If the profile is invalid or does not fit.
    pub fn check_profile(&self, profile: ErasureProfile) -> Result<(), PolicyError> {
        check_drive_count(self, profile.check_shape()?.fragments())?;
        if self.is_pair() {
            return Err(PolicyError::IsPair);
        }
        let domains = FailureDomains::of(self);
        if domains.capacity(profile.parity.into()) < profile.fragments() {
            return Err(PolicyError::TooFewDomains { profile, level: domains.level() });
        }
        Ok(())
    }

    pub(crate) fn change_policy(&mut self, change: PolicyChange) -> Result<(), PolicyError> {
        let rate_min = if self.supports(Feature::TestOnly) { MIB / 2 } else { MIB };
        match change {
            PolicyChange::Replicas(None) => {
                (self.policy.replicas, self.policy.are_replicas_fixed) = (REPLICATION_FACTOR as u8, false);
            }
            PolicyChange::Replicas(Some(1)) if self.is_pair() => return Err(PolicyError::IsPair),
            PolicyChange::Replicas(Some(count)) if REPLICA_COUNTS.contains(&count) => {
                // A cluster that one drive creates alone gets its other drives later.
                if self.has_mappings() || self.drives.len() != 1 {
                    check_drive_count(self, count.into())?;
                }
                (self.policy.replicas, self.policy.are_replicas_fixed) = (count, true);
            }
            PolicyChange::Replicas(Some(_)) => return Err(PolicyError::InvalidReplicas),
            PolicyChange::Erasure(setting) => {
                if let ErasureSetting::Fixed(profile) = setting {
                    self.check_profile(profile)?;
                }
                self.policy.erasure = setting;
            }
            PolicyChange::ErasureThreshold(..ERASURE_THRESHOLD_MIN) => {
                return Err(PolicyError::ThresholdTooLow);
            }
            PolicyChange::ErasureThreshold(bytes) => self.policy.erasure_threshold = bytes,
            PolicyChange::RebalanceRate(Some(rate)) if rate < rate_min => {
                return Err(PolicyError::RateTooLow);
            }
            PolicyChange::RebalanceRate(rate) => self.policy.rebalance_bytes_per_s = rate,
            PolicyChange::Placement(algorithm) => self.policy.placement = algorithm,
            PolicyChange::MinCopies(Some(count)) if !(1..=self.policy.replicas).contains(&count) => {
                return Err(PolicyError::InvalidMinCopies { replicas: self.policy.replicas });
            }
            PolicyChange::MinCopies(count) => {
                check_drive_count(self, count.map_or(0, usize::from))?;
                self.policy.min_copies = count;
            }
            PolicyChange::Pair(mode) => crate::pair::set_pair_mode(self, mode)?,
            PolicyChange::Packing(packs) => self.policy.packing = Some(packs),
        }
        Ok(())
    }

    /// Recomputes the automatic settings after a change of the topology.
    pub(crate) fn update_automatic_settings(&mut self) {
        self.policy.auto_profile = best_auto_profile(self);
        if !self.policy.are_replicas_fixed {
            // The order in which the initial drives register must not matter.
            let floor = if self.has_mappings() { self.policy.replicas } else { REPLICATION_FACTOR as u8 };
            let recommended = self.erasure_profile().map_or(0, ErasureProfile::recommended_replicas);
            self.policy.replicas = floor.max(recommended);
        }
    }
}

fn check_drive_count(map: &ClusterMap, needed: usize) -> Result<(), PolicyError> {
    let drives = map.storage_drives().count();
    if drives < needed { Err(PolicyError::TooFewDrives { needed, drives }) } else { Ok(()) }
}

/// Returns the best automatic profile. One that ranks above the present one must fit the storage
/// drives that are up; for the others, all storage drives count.
fn best_auto_profile(map: &ClusterMap) -> Option<ErasureProfile> {
    if map.is_pair() {
        return None;
    }
    let all = FailureDomains::of(map);
    let up = all.restricted_to(map.storage_drives().filter(|(_, drive)| drive.is_up).map(|(id, _)| id));
    let mut is_widening = map.has_mappings();
    let mut profiles = AUTO_PROFILES.into_iter().map(|(data, parity)| ErasureProfile { data, parity });
    profiles.find(|profile| {
        is_widening &= Some(*profile) != map.policy.auto_profile;
        let domains = if is_widening { &up } else { &all };
        domains.capacity(usize::from(profile.parity) - 1) >= profile.fragments()
    })
}

/// Whether a drive that has come up since the map `before` allows a wider automatic profile.
pub(crate) fn can_widen_since(map: &ClusterMap, before: &ClusterMap) -> bool {
    let mut pairs = map.drives.values().zip(before.drives.values());
    pairs.any(|(drive, was)| drive.is_up && !was.is_up) && best_auto_profile(map) != map.policy.auto_profile
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Drive, DriveId, DriveState, MapChange, MapError, initial_mappings, topology::tests::hosts};

    fn settings(map: &ClusterMap) -> (String, usize) {
        (map.erasure_profile().map_or("none".into(), |profile| profile.to_string()), map.replicas())
    }

    #[test]
    fn auto_survives_a_failure_domain_and_one_more_drive() {
        for (host_count, drives, profile, replicas) in [
            (1, 3, "none", 3),
            (3, 1, "none", 3),
            (2, 12, "none", 3),
            (1, 4, "2+2", 3),
            (1, 5, "3+2", 3),
            (1, 8, "4+2", 3),
            (1, 9, "6+3", 5),
            (1, 12, "8+4", 5),
            (3, 2, "3+3", 5),
            (3, 8, "5+4", 5),
            (4, 3, "8+4", 5),
        ] {
            let expected = (profile.into(), replicas);
            assert_eq!(settings(&hosts(host_count, drives)), expected, "{host_count} x {drives}");
        }
    }

    #[test]
    fn auto_follows_the_operator_and_ignores_failures() {
        let mut map = hosts(1, 9);
        let drive = DriveId(9);
        let topology = map.topology;
        for change in [
            MapChange::SetMappings(initial_mappings(&map, 4)),
            MapChange::SetLiveness { drive, incarnation: 0, is_up: false },
            MapChange::SetState(drive, DriveState::Out),
        ] {
            map = map.apply(&change).expect("accepted");
            assert_eq!(settings(&map), ("6+3".into(), 5));
        }
        assert_eq!(map.topology, topology + 1, "only the state counts");
        map = map.apply(&MapChange::SetState(drive, DriveState::Leaving)).expect("accepted");
        assert_eq!(settings(&map), ("4+2".into(), 5), "bodies with three parity fragments remain");
        map = map.apply(&MapChange::SetPolicy(PolicyChange::Replicas(None))).expect("accepted");
        assert_eq!(map.replicas(), 3);
    }

    /// Adds a drive to a single host. It registers and then comes up.
    fn with_new_drive(map: &ClusterMap, drive: DriveId) -> ClusterMap {
        let entry = Drive { is_up: false, ..map.drives[&DriveId(1)].clone() };
        let joined = map.apply(&MapChange::RegisterDrive(drive, entry)).expect("a new drive");
        assert_eq!(settings(&joined), settings(map), "the drive is not up yet");
        joined.apply(&MapChange::SetLiveness { drive, incarnation: 0, is_up: true }).expect("it exists")
    }

    /// The replacement joins before the dead drive is removed. Counting both gave the bodies of
    /// that moment more fragments than there are drives, and raised the replica count permanently.
    #[test]
    fn replacing_a_dead_drive_never_changes_the_automatic_settings() {
        for drives in [3, 4, 5, 8, 11] {
            let (map, dead) = (hosts(1, drives), DriveId(2));
            let map = map.apply(&MapChange::SetMappings(initial_mappings(&map, 4))).expect("accepted");
            let before = settings(&map);
            let set_up = |is_up| MapChange::SetLiveness { drive: dead, incarnation: 0, is_up };
            let both = with_new_drive(&map.apply(&set_up(false)).expect("accepted"), DriveId(99));
            assert_eq!(settings(&both), before, "{drives} drives");
            let replaced = both.apply(&MapChange::SetState(dead, DriveState::Leaving)).expect("accepted");
            assert_eq!(settings(&replaced), before, "{drives} drives");

            let returned = both.apply(&set_up(true)).expect("accepted");
            assert_eq!(settings(&returned), settings(&hosts(1, drives + 1)), "it was not dead after all");
            assert_eq!(returned.topology, both.topology + 1);
        }
    }

    #[test]
    fn impossible_settings_are_refused() {
        let erasure = |text: &str| PolicyChange::Erasure(text.parse().expect(text));
        let profile = ErasureProfile { data: 3, parity: 1 };
        let map = hosts(2, 2);
        for (change, error) in [
            (erasure("4+2"), PolicyError::TooFewDrives { needed: 6, drives: 4 }),
            (erasure("3+1"), PolicyError::TooFewDomains { profile, level: DomainLevel::Host }),
            (PolicyChange::Replicas(Some(5)), PolicyError::TooFewDrives { needed: 5, drives: 4 }),
            (PolicyChange::Replicas(Some(4)), PolicyError::InvalidReplicas),
            (PolicyChange::ErasureThreshold(4096), PolicyError::ThresholdTooLow),
            (PolicyChange::RebalanceRate(Some(0)), PolicyError::RateTooLow),
        ] {
            assert_eq!(map.apply(&MapChange::SetPolicy(change)), Err(MapError::Policy(error)));
        }
        let map = map.apply(&MapChange::SetPolicy(erasure("2+2"))).expect("fits");
        assert_eq!(settings(&map), ("2+2".into(), 3));
        for text in ["", "8", "1+1", "4+0", "30+3", "256+1", "a+b"] {
            assert_eq!(text.parse::<ErasureSetting>(), Err(PolicyError::InvalidProfile), "{text}");
        }
    }
}
