//! The host that the supervisor has taken out of service, because a link to it is broken.
//!
//! An *excluded* host fails its health check, so that load balancers send its clients elsewhere.
//! Its drives give up their primaries, so that the other hosts need not reach it to serve those
//! clients. Whether the drives are also marked down is a separate decision. At most one host is
//! excluded, and a restart ends its exclusion.

use serde::{Deserialize, Serialize};

use crate::{ClusterMap, Drive, DriveId, DriveState, PgMapping, ProcessId};

/// The exclusion of one host. The map stores it in [`Drive::broken_links`] of that host's drives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostExclusion {
    /// The process of the excluded host.
    pub process: ProcessId,
    /// One drive of each host at the other end of a broken link. The list is not empty.
    pub broken_links: Vec<DriveId>,
}

impl HostExclusion {
    /// Returns the exclusion that `map` records, if there is one.
    #[must_use]
    pub fn of(map: &ClusterMap) -> Option<Self> {
        let drive = map.drives.values().find(|drive| drive.is_excluded())?;
        Some(Self { process: drive.process_id, broken_links: drive.broken_links.clone() })
    }

    /// Whether the host that runs `process` is excluded.
    #[must_use]
    pub fn applies_to(map: &ClusterMap, process: ProcessId) -> bool {
        map.drives.values().any(|drive| drive.process_id == process && drive.is_excluded())
    }

    /// Whether the entries of all drives agree with `exclusion`.
    #[must_use]
    pub fn is_recorded(map: &ClusterMap, exclusion: Option<&Self>) -> bool {
        map.drives.values().all(|drive| drive.broken_links == broken_links_of(drive, exclusion))
    }
}

fn broken_links_of<'a>(drive: &Drive, exclusion: Option<&'a HostExclusion>) -> &'a [DriveId] {
    let applies = |it: &&HostExclusion| it.process == drive.process_id && drive.state != DriveState::Removed;
    exclusion.filter(applies).map_or(&[], |exclusion| &exclusion.broken_links)
}

/// Applies [`MapChange::SetExclusion`](crate::MapChange::SetExclusion).
pub(crate) fn set_exclusion(map: &mut ClusterMap, exclusion: Option<&HostExclusion>) {
    for drive in map.drives.values_mut() {
        drive.broken_links = broken_links_of(drive, exclusion).to_vec();
    }
}

/// Returns the first replica in `preference` that can take over from an excluded primary at once.
///
/// A transfer would not start in a degraded PG, and would never end across a broken link. The
/// successor must reach the former primary, because it may need that drive for its quorum.
pub(crate) fn successor_of_excluded_primary(
    map: &ClusterMap,
    mapping: &PgMapping,
    preference: &[DriveId],
) -> Option<DriveId> {
    let primary = map.drives.get(&mapping.primary).filter(|drive| drive.is_excluded())?;
    let is_cut_off = |drive: &Drive| {
        let mut far_ends = primary.broken_links.iter().filter_map(|id| map.drives.get(id));
        far_ends.any(|far_end| far_end.process_id == drive.process_id)
    };
    let is_suitable = |drive: &Drive| drive.is_up && drive.is_preferred_primary() && !is_cut_off(drive);
    let mut replicas = preference.iter().chain(&mapping.acting).filter(|id| mapping.acting.contains(id));
    replicas.find(|id| map.sync.is_in_sync(**id) && map.drives.get(id).is_some_and(is_suitable)).copied()
}
