//! The part of the cluster map that concerns erasure-coded bodies: the settings of single buckets,
//! and the evacuation of fragments from drives that are being removed.
//!
//! The map does not know where fragments are. A leaving drive is therefore removed only after the
//! primary of every PG has reported that none of its layouts names such a drive.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use serde::{Deserialize, Serialize};
use stria_base::BucketId;

use crate::{
    ClusterMap, DriveId, DriveState, ERASURE_THRESHOLD_MIN, ErasureProfile, ErasureSetting, FailureDomains,
    Feature, PolicyError,
};

/// For this long after its request, a compaction is assumed to have someone waiting for it.
const COMPACTION_AWAITED_MS: u64 = 24 * 3_600_000;
/// A compaction also covers this long after its request, because the primaries date deletions by
/// their own clocks.
pub const COMPACTION_SKEW_MS: u64 = 5_000;

/// The erasure state of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureState {
    /// The buckets that have settings of their own, by id.
    pub buckets: BTreeMap<u64, BucketErasure>,
    /// Set while some drive is leaving.
    pub evacuation: Option<Evacuation>,
}

impl ErasureState {
    /// Returns the settings of `bucket` itself.
    #[must_use]
    pub fn of_bucket(&self, bucket: BucketId) -> BucketErasure {
        self.buckets.get(&bucket.0).copied().unwrap_or_default()
    }

    /// Whether compaction of `bucket` was requested so shortly before `now_ms` that its progress is
    /// reported.
    #[must_use]
    pub fn is_compacting(&self, bucket: BucketId, now_ms: u64) -> bool {
        let requested_ms = self.of_bucket(bucket).compaction_ms;
        requested_ms.is_some_and(|requested_ms| now_ms < requested_ms.saturating_add(COMPACTION_AWAITED_MS))
    }
}

/// The erasure settings of one bucket. `None` stands for the cluster's setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketErasure {
    /// The erasure coding of new bodies.
    pub erasure: Option<ErasureSetting>,
    /// The size from which bodies are coded, in bytes.
    pub threshold: Option<u64>,
    /// The form into which existing bodies are rewritten. It applies only for as long as new bodies
    /// get the same form, so a later change of the settings rewrites nothing by itself.
    pub reencode: Option<BodyForm>,
    /// Whether small bodies are packed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packing: Option<bool>,
    /// When compaction was last requested, in milliseconds since 1970. Bodies from before then are
    /// packed whatever their age, and bytes that were deleted before then must leave their packs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compaction_ms: Option<u64>,
}

/// The form in which a bucket stores its large bodies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BodyForm {
    /// The erasure profile, or `None` if all bodies are replicated.
    pub profile: Option<ErasureProfile>,
    /// The size from which bodies are coded, in bytes.
    pub threshold: u64,
}

/// The progress of moving all fragments away from the leaving drives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evacuation {
    /// The [`ClusterMap::topology`] in which the last of these drives began to leave.
    pub topology: u64,
    /// The PGs that have no fragments on them.
    pub pgs: BTreeSet<u16>,
}

/// A change of the [`ErasureState`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErasureChange {
    /// Replaces the settings of a bucket.
    SetBucket {
        /// The id of the bucket.
        bucket: u64,
        /// See [`BucketErasure::erasure`].
        erasure: Option<ErasureSetting>,
        /// See [`BucketErasure::threshold`].
        threshold: Option<u64>,
        /// Whether to rewrite the existing bodies in the resulting form.
        reencode: bool,
        /// See [`BucketErasure::packing`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        packing: Option<bool>,
        /// See [`BucketErasure::compaction_ms`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        compaction_ms: Option<u64>,
        /// Deleted buckets, whose settings are dropped.
        deleted: Vec<u64>,
    },
    /// Reports PGs whose layouts name no leaving drive. A report for an earlier evacuation is
    /// ignored.
    Evacuated {
        /// The [`Evacuation::topology`] that the primary has seen.
        topology: u64,
        /// The ids of the PGs.
        pgs: Vec<u16>,
    },
}

impl ErasureChange {
    /// Returns the change that requests a compaction of `bucket` at `now_ms`, and keeps its
    /// settings.
    #[must_use]
    pub fn compaction(map: &ClusterMap, bucket: BucketId, now_ms: u64) -> Self {
        let BucketErasure { erasure, threshold, packing, .. } = map.erasure.of_bucket(bucket);
        Self::SetBucket {
            bucket: bucket.0,
            erasure,
            threshold,
            reencode: map.is_reencoding(bucket),
            packing,
            compaction_ms: Some(now_ms + COMPACTION_SKEW_MS),
            deleted: Vec::new(),
        }
    }
}

impl ClusterMap {
    /// Returns the form that `bucket` gives to new bodies. A fixed profile that has more fragments
    /// than the cluster has drives is replaced by the automatic one.
    #[must_use]
    pub fn body_form(&self, bucket: BucketId) -> BodyForm {
        let own = self.erasure.of_bucket(bucket);
        let profile = match self.resolve_erasure(own.erasure.unwrap_or(self.policy.erasure)) {
            Some(profile) if self.storage_drives().nth(profile.fragments() - 1).is_none() => {
                self.policy.auto_profile
            }
            profile => profile,
        };
        BodyForm { profile, threshold: self.erasure_threshold_of(bucket) }
    }

    /// Returns the profile for a new body of `bytes` in `bucket`, or `None` if it is replicated.
    #[must_use]
    pub fn erasure_profile_for(&self, bucket: BucketId, bytes: u64) -> Option<ErasureProfile> {
        (bytes >= self.erasure_threshold_of(bucket)).then(|| self.body_form(bucket).profile)?
    }

    fn erasure_threshold_of(&self, bucket: BucketId) -> u64 {
        self.erasure
            .buckets
            .get(&bucket.0)
            .and_then(|own| own.threshold)
            .unwrap_or(self.policy.erasure_threshold)
    }

    /// Whether any bucket may code a new body of `bytes`.
    #[must_use]
    pub fn may_code(&self, bytes: u64) -> bool {
        let threshold = self.policy.erasure_threshold;
        self.erasure_profile().is_some() && bytes >= threshold
            || self.erasure.buckets.values().any(|own| bytes >= own.threshold.unwrap_or(threshold))
    }

    /// Whether the existing bodies of `bucket` are to be rewritten in the form of new ones.
    #[must_use]
    pub fn is_reencoding(&self, bucket: BucketId) -> bool {
        self.erasure
            .buckets
            .get(&bucket.0)
            .and_then(|own| own.reencode)
            .is_some_and(|form| form == self.body_form(bucket))
    }

    /// Whether an operator may be waiting for some bucket to be re-encoded or compacted.
    #[must_use]
    pub fn is_rewriting_any(&self, now_ms: u64) -> bool {
        let mut buckets = self.erasure.buckets.keys().copied().map(BucketId);
        buckets.any(|bucket| self.is_reencoding(bucket) || self.erasure.is_compacting(bucket, now_ms))
    }

    /// Returns the number of PGs that may still have fragments on leaving drives.
    #[must_use]
    pub fn unevacuated_pgs(&self) -> usize {
        let placed = (0..).zip(&self.pgs).filter(|(_, mapping)| !mapping.acting.is_empty());
        self.erasure
            .evacuation
            .as_ref()
            .map_or(0, |evacuation| placed.filter(|(pg, _)| !evacuation.pgs.contains(pg)).count())
    }
}

/// Returns the profile with which the small bodies of `bucket` are packed, if they are.
#[must_use]
pub fn packing_profile(map: &ClusterMap, bucket: BucketId) -> Option<ErasureProfile> {
    let packs = map.erasure.of_bucket(bucket).packing.unwrap_or(map.policy.packs());
    (packs && map.supports(Feature::Packs)).then(|| map.body_form(bucket).profile)?
}

/// Whether any bucket may pack its small bodies.
#[must_use]
pub fn may_pack(map: &ClusterMap) -> bool {
    map.policy.packs() && map.erasure_profile().is_some()
        || map.erasure.buckets.values().any(|own| own.packing.unwrap_or(map.policy.packs()))
}

/// The margins by which bodies are counted. The first and the last include all beyond them.
pub const MARGINS: RangeInclusive<i8> = -1..=4;

/// The state of the coded bodies of some primaries, and of the fragments of some holders. The
/// *margin* of a body is the number of its readable fragments minus `k`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErasureStats {
    /// The bytes of the bodies with each of the [`MARGINS`].
    pub bytes_by_margin: [u64; 6],
    /// The number of whole failure domains that every body can lose. `None` without bodies.
    pub domain_margin: Option<u8>,
    /// The bytes of the bodies that lack some readable fragment.
    pub degraded_bytes: u64,
    /// The number of bodies with a negative margin. A pack counts as its live members.
    pub unreadable_bodies: u64,
    /// The bytes of the fragments that are going to be rebuilt or moved.
    pub repair_bytes: u64,
    /// The recent rate of those repairs, in bytes per second.
    pub repair_bytes_per_s: u64,
    /// The part of `repair_bytes` that restores redundancy.
    pub rebuild_bytes: u64,
    /// The bytes of the fragments that should be rebuilt or moved, but for which there is no drive.
    pub unplaced_bytes: u64,
    /// The bytes of the bodies that are known to be in another form than their bucket asks for.
    pub unconverted_bytes: u64,
    /// The bytes of the live members of packs.
    pub packed_bytes: u64,
    /// The bytes of the deleted members of packs.
    pub dead_bytes: u64,
    /// The bytes of the bodies that are known to wait for packing.
    pub unpacked_bytes: u64,
    /// The number of packs that disagree with the rows of their members.
    pub inconsistent_packs: u64,
    /// The number of fragments held.
    pub fragments: u64,
    /// The bytes of the fragments held.
    pub fragment_bytes: u64,
    /// The work done since the start of the process.
    pub counters: ErasureCounters,
}

/// Totals of erasure work since the start of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErasureCounters {
    /// The bytes that reads and repairs had to decode from parity.
    pub decoded_bytes: u64,
    /// The bytes of the fragments that were rebuilt or moved.
    pub repaired_bytes: u64,
    /// The bytes of the bodies that were rewritten in another form.
    pub converted_bytes: u64,
    /// The number of unused fragments that were deleted.
    pub deleted_fragments: u64,
    /// The number of layouts that surveys, repairs and packing have read.
    pub scanned_layouts: u64,
    /// The number of fragment rows that scans for orphans have read.
    pub scanned_fragments: u64,
}

impl ErasureStats {
    /// Returns the sum of `parts`.
    pub fn sum<'a>(parts: impl Iterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        parts.for_each(|part| sum.merge(part));
        sum
    }

    /// Returns the least margins with which a body of the cluster's profile may be acknowledged
    /// now. They are `None` if the cluster has no profile.
    #[must_use]
    pub fn of_new_body(map: &ClusterMap) -> Self {
        let (mut stats, domains) = (Self::default(), FailureDomains::of(map));
        if let Some(profile) = map.erasure_profile() {
            let fits = |per_domain: &usize| domains.capacity(*per_domain) >= profile.fragments();
            let per_domain = (1..profile.fragments()).find(fits).unwrap_or(profile.fragments());
            let up = || map.storage_drives().filter(|(_, drive)| drive.is_up);
            let lagging = up().filter(|(id, _)| !map.sync.is_in_sync(*id)).count();
            let absent = lagging + profile.fragments().saturating_sub(up().count());
            let margin = usize::from(profile.parity).saturating_sub(absent);
            stats.add_body(margin as i8, 1);
            stats.domain_margin = Some((margin / per_domain) as u8);
        }
        stats
    }

    /// Counts a body of `bytes` with this margin.
    pub fn add_body(&mut self, margin: i8, bytes: u64) {
        *self.bytes_with_margin(margin) += bytes;
    }

    /// Reverts [`Self::add_body`].
    pub fn remove_body(&mut self, margin: i8, bytes: u64) {
        let sum = self.bytes_with_margin(margin);
        *sum = sum.saturating_sub(bytes);
    }

    /// Assumes that every body has a fragment on each further failed drive, `drives` in all.
    /// That is only an upper bound, so no body becomes unreadable by it.
    pub fn assume_failures(&mut self, drives: usize) {
        if drives == 0 {
            return;
        }
        let before = std::mem::take(&mut self.bytes_by_margin);
        for (margin, bytes) in MARGINS.zip(before) {
            self.add_body((margin - drives.min(i8::MAX as usize) as i8).max(margin.min(0)), bytes);
        }
        self.degraded_bytes = before.iter().sum();
    }

    fn bytes_with_margin(&mut self, margin: i8) -> &mut u64 {
        &mut self.bytes_by_margin[(margin.clamp(*MARGINS.start(), *MARGINS.end()) - MARGINS.start()) as usize]
    }

    /// Returns the lowest margin of any body, or `None` without bodies.
    #[must_use]
    pub fn margin(&self) -> Option<i8> {
        MARGINS.zip(self.bytes_by_margin).find(|(_, bytes)| *bytes > 0).map(|(margin, _)| margin)
    }

    /// Returns how many of `domains` may fail, whichever they are, without a body becoming
    /// unreadable. `map` is the cluster map. Returns `None` without bodies.
    #[must_use]
    pub fn tolerated_failures(&self, map: &ClusterMap, domains: &FailureDomains) -> Option<usize> {
        let largest =
            (1..).find(|drives| domains.capacity(*drives) == domains.capacity(drives + 1)).unwrap_or(1);
        let by_drives = self.margin()?.max(0) as usize / largest;
        let by_domains = self.domain_margin.filter(|_| domains.level() >= FailureDomains::of(map).level());
        Some(by_drives.max(by_domains.map_or(0, usize::from)))
    }

    /// Whether every body certainly stays readable without the drives in `stopped`.
    #[must_use]
    pub fn survives_without(&self, map: &ClusterMap, stopped: &BTreeSet<DriveId>) -> bool {
        let domains = FailureDomains::of(map);
        let holders = stopped.iter().filter(|id| {
            map.drives.get(id).is_some_and(|drive| drive.is_up && drive.state != DriveState::Witness)
        });
        let stopped_domains: BTreeSet<usize> = holders.clone().map(|id| domains.domain(*id)).collect();
        self.margin().is_none_or(|margin| holders.count() <= margin.max(0) as usize)
            || stopped_domains.len() <= self.domain_margin.unwrap_or(0).into()
    }

    /// Adds the numbers of other primaries and holders.
    pub fn merge(&mut self, other: &Self) {
        MARGINS.zip(other.bytes_by_margin).for_each(|(margin, bytes)| self.add_body(margin, bytes));
        self.domain_margin = self.domain_margin.into_iter().chain(other.domain_margin).min();
        self.degraded_bytes += other.degraded_bytes;
        self.unreadable_bodies += other.unreadable_bodies;
        self.repair_bytes += other.repair_bytes;
        self.rebuild_bytes += other.rebuild_bytes;
        self.repair_bytes_per_s += other.repair_bytes_per_s;
        self.unplaced_bytes += other.unplaced_bytes;
        self.unconverted_bytes += other.unconverted_bytes;
        self.packed_bytes += other.packed_bytes;
        self.dead_bytes += other.dead_bytes;
        self.unpacked_bytes += other.unpacked_bytes;
        self.inconsistent_packs += other.inconsistent_packs;
        self.fragments += other.fragments;
        self.fragment_bytes += other.fragment_bytes;
        self.counters.decoded_bytes += other.counters.decoded_bytes;
        self.counters.repaired_bytes += other.counters.repaired_bytes;
        self.counters.converted_bytes += other.counters.converted_bytes;
        self.counters.deleted_fragments += other.counters.deleted_fragments;
        self.counters.scanned_layouts += other.counters.scanned_layouts;
        self.counters.scanned_fragments += other.counters.scanned_fragments;
    }
}

pub(crate) fn change_erasure(map: &mut ClusterMap, change: &ErasureChange) -> Result<(), PolicyError> {
    match *change {
        ErasureChange::SetBucket { threshold: Some(..ERASURE_THRESHOLD_MIN), .. } => {
            return Err(PolicyError::ThresholdTooLow);
        }
        ErasureChange::SetBucket {
            bucket,
            erasure,
            threshold,
            reencode,
            packing,
            compaction_ms,
            ref deleted,
        } => {
            // A bucket can be compacted even if its own profile no longer fits.
            let old = map.erasure.of_bucket(BucketId(bucket));
            let is_compaction = compaction_ms != old.compaction_ms && erasure == old.erasure;
            if let Some(ErasureSetting::Fixed(profile)) = erasure.filter(|_| !is_compaction) {
                map.check_profile(profile)?;
            }
            let own = BucketErasure { erasure, threshold, reencode: None, packing, compaction_ms };
            map.erasure.buckets.insert(bucket, own);
            let reencode = reencode.then(|| map.body_form(BucketId(bucket)));
            map.erasure.buckets.insert(bucket, BucketErasure { reencode, ..own });
            map.erasure.buckets.retain(|id, own| !deleted.contains(id) && *own != BucketErasure::default());
            map.topology += 1;
        }
        ErasureChange::Evacuated { topology, ref pgs } => {
            let current =
                map.erasure.evacuation.iter_mut().filter(|evacuation| evacuation.topology == topology);
            current.for_each(|evacuation| evacuation.pgs.extend(pgs));
        }
    }
    Ok(())
}

/// Starts the evacuation again if a drive has begun to leave since the map `before`, and ends
/// it once no drive is leaving.
pub(crate) fn update_evacuation(map: &mut ClusterMap, before: &ClusterMap) {
    let mut leaving = map.drives.iter().filter(|(_, drive)| drive.state == DriveState::Leaving).peekable();
    let is_new = |id| before.drives.get(id).is_none_or(|drive| drive.state != DriveState::Leaving);
    if leaving.peek().is_none() {
        map.erasure.evacuation = None;
    } else if leaving.any(|(id, _)| is_new(id)) {
        map.erasure.evacuation = Some(Evacuation { topology: map.topology, pgs: BTreeSet::new() });
    }
}
