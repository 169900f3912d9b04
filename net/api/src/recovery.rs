//! The JSON response of `/cluster/recover`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stria_placement::{ClusterMap, DriveId};

use crate::erasure::Damage;

/// The consequences of giving up some drives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RecoveryReport {
    /// The drives that are given up.
    pub lost_drives: Vec<u16>,
    /// The PGs that have no quorum without them.
    pub pgs: Vec<RecoveredPg>,
    /// The buckets that use one of these PGs, up to 1,000 of them.
    pub buckets: Vec<String>,
    /// The survivors that may be out of sync, each with a time up to which it has all acknowledged
    /// writes, in milliseconds since the Unix epoch. `None` if no such time is known.
    pub outdated_survivors: BTreeMap<u16, Option<u64>>,
    /// The erasure profiles in use that have fewer parity fragments than drives are lost, as `K+M`.
    pub exceeded_profiles: Vec<String>,
    /// The coded objects that are unreadable now, as far as their PGs have a quorum. `None` if
    /// that is unknown.
    pub damage: Option<Damage>,
    /// Whether the lost drives are those of one host of a pair.
    pub is_pair: bool,
    /// Whether the recovery was carried out, and not just planned.
    pub is_committed: bool,
}

impl RecoveryReport {
    /// Describes a plan that gives up the drives `lost`, and restarts `pgs`. `before` is the map
    /// that still has those drives. The caller adds the buckets and the damage.
    #[must_use]
    pub fn new(before: &ClusterMap, lost: &[DriveId], pgs: Vec<RecoveredPg>) -> Self {
        let outdated = pgs.iter().filter(|pg| pg.loss == PgLoss::LatestWrites).flat_map(|pg| {
            let replicas = before.pgs[usize::from(pg.pg)].last_acting.iter().copied();
            replicas.filter(|id| !lost.contains(id) && pg.survivor.is_none_or(|survivor| survivor == id.0))
        });
        let in_sync_ms = |id| Some(before.drives.get(&id)?.position.in_sync_ms).filter(|ms| *ms > 0);
        let settings = before.erasure.buckets.values().filter_map(|bucket| bucket.erasure);
        let profiles =
            settings.filter_map(|setting| before.resolve_erasure(setting)).chain(before.erasure_profile());
        let exceeded = profiles.filter(|profile| usize::from(profile.parity) < lost.len());
        let exceeded = BTreeSet::from_iter(exceeded.map(|profile| profile.to_string()));
        Self {
            lost_drives: lost.iter().map(|id| id.0).collect(),
            outdated_survivors: outdated.map(|id| (id.0, in_sync_ms(id))).collect(),
            exceeded_profiles: exceeded.into_iter().collect(),
            is_pair: before.pair().is_host_of_pair(lost),
            pgs,
            ..Self::default()
        }
    }
}

/// A PG that restarts from a single drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RecoveredPg {
    /// The PG's id.
    pub pg: u16,
    /// The drive from which it restarts; `None` if that is chosen when the drives have started.
    pub survivor: Option<u16>,
    /// The data that is lost.
    pub loss: PgLoss,
}

/// The data that a recovered PG loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum PgLoss {
    /// A replica that was in sync survives. It has every write that was acknowledged at the default
    /// consistency level.
    Nothing,
    /// A replica survives. It lacks only the writes that had not reached it.
    LatestWrites,
    /// Only the copy on a former replica survives. It lacks all writes since the PG moved away.
    WritesSinceMove,
    /// The only copy was being backfilled, so any object may be missing or outdated.
    SomeObjects,
    /// No copy survives.
    AllObjects,
}

/// The consequences of starting a store from copies of its drives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CopiesReport {
    /// The copies that take part.
    pub drives: Vec<CopiedDrive>,
    /// The drives that are given up.
    pub lost_drives: Vec<u16>,
    /// The drive whose metadata is kept. It is 0 on a standalone server.
    pub metadata_drive: u16,
    /// Whether the volumes have changed after the last metadata was copied.
    pub is_metadata_outdated: bool,
    /// The number of PGs in which the newest copy overwrites older replicas.
    pub differing_pgs: usize,
    /// The PGs that may lack writes from before the first copy was taken.
    pub pgs: Vec<RecoveredPg>,
    /// Whether the recovery was carried out, and not just planned.
    pub is_committed: bool,
}

/// The copy of one drive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CopiedDrive {
    /// The drive's id.
    pub drive_id: u16,
    /// The host and the path of the copy.
    pub name: String,
    /// The time of its last write, in milliseconds since the Unix epoch.
    pub last_write_ms: Option<u64>,
    /// False if its metadata is missing or corrupt. The drive then gets that of the others.
    pub has_metadata: bool,
}
