//! The rules by which two states of one version are merged, as pure functions.

use super::{Stamp, Stamps, Tombstone};
use crate::{lock::Retention, object::ObjectMeta};

/// The stamps of a version's registers.
#[must_use]
pub fn stamps_of(meta: &ObjectMeta) -> Stamps {
    meta.replication.as_ref().map(|replication| replication.stamps).unwrap_or_default()
}

/// The effect of [`merge_registers`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Merged {
    /// Whether the local version has changed.
    pub is_changed: bool,
    /// Whether the other sites may lack the result. One of the two states is from before the
    /// version survived a deletion, so sites with the tombstone have ignored its changes.
    pub is_for_peers: bool,
}

/// Orders the values of the retention register. A compliance period beats a shorter one, and every
/// other change that was made before it ends. The order does not depend on the time of the merge,
/// or sites that merge before and after the end of the period would disagree.
fn retention_rank(retention: Option<Retention>, stamp: Stamp) -> (u64, Stamp) {
    let compliance_ms = retention.filter(|it| it.is_compliance).map_or(0, |it| it.until_ms);
    (compliance_ms.max(stamp.hlc().wall_ms()), stamp)
}

/// Merges the registers of `incoming` into `local`, another state of the same version.
pub fn merge_registers(local: &mut ObjectMeta, incoming: &ObjectMeta) -> Merged {
    let (before, theirs) = (stamps_of(local), stamps_of(incoming));
    let mut stamps = Stamps { existence: before.existence.max(theirs.existence), ..before };
    if theirs.tags > before.tags {
        (local.tags, stamps.tags) = (incoming.tags.clone(), theirs.tags);
    }
    if theirs.acl > before.acl {
        (local.acl, stamps.acl) = (incoming.acl.clone(), theirs.acl);
    }
    if theirs.hold > before.hold {
        (local.lock.hold, stamps.hold) = (incoming.lock.hold, theirs.hold);
    }
    if retention_rank(incoming.lock.retention, theirs.retention)
        > retention_rank(local.lock.retention, before.retention)
    {
        assert_keeps_compliance(local, incoming);
        (local.lock.retention, stamps.retention) = (incoming.lock.retention, theirs.retention);
    }
    let is_changed = stamps != before;
    if is_changed {
        local.replication.get_or_insert_default().stamps = stamps;
    }
    Merged {
        is_changed,
        is_for_peers: is_changed && theirs.existence != before.existence && stamps != theirs,
    }
}

/// Asserts that the retention of `incoming` does not cut a compliance period of `local` short.
fn assert_keeps_compliance(local: &ObjectMeta, incoming: &ObjectMeta) {
    let changed_ms = stamps_of(incoming).retention.hlc().wall_ms();
    assert!(
        local.lock.allows_retention(incoming.lock.retention, changed_ms, true),
        "a merge shortens the compliance period of {:?}",
        local.lock
    );
}

/// Whether `tombstone` deletes a version that arrives with these stamps.
#[must_use]
pub fn is_deleted_by(stamps: &Stamps, tombstone: &Tombstone) -> bool {
    tombstone.stamp > stamps.existence
}

/// The outcome for a version that meets a tombstone from another site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionVerdict {
    /// The version is removed.
    Remove,
    /// The version has survived this deletion already. It is sent to all sites again.
    Outdated,
    /// A hold or retention that the author had not seen protects the version, or it has expired as
    /// noncurrent but is current here. It gets an existence stamp above the tombstone's, and is
    /// sent to all sites again.
    Protected,
}

/// Decides whether `tombstone` removes the local version `meta`.
#[must_use]
pub fn decide_deletion(
    meta: &ObjectMeta,
    is_current: bool,
    tombstone: &Tombstone,
    now_ms: u64,
) -> DeletionVerdict {
    let stamps = stamps_of(meta);
    let is_held = meta.lock.hold == Some(true) && stamps.hold > tombstone.seen.hold;
    let is_retained = meta.lock.retention.is_some_and(|retention| {
        retention.until_ms > now_ms
            && (retention.is_compliance || stamps.retention > tombstone.seen.retention)
    });
    match is_deleted_by(&stamps, tombstone) {
        false => DeletionVerdict::Outdated,
        true if is_held || is_retained || tombstone.is_expiry && is_current => DeletionVerdict::Protected,
        true => DeletionVerdict::Remove,
    }
}
