//! Changes of a mesh's membership and of its primary site.

use std::{collections::BTreeSet, sync::Arc};

use stria_base::SiteName;

use super::{SITES_MAX, ServiceError, Site, SiteMode, SitePlacement, SitePosition, ledger_names};
use crate::state::{Bucket, BucketRecord, Compile, Snapshot};

pub(super) fn add_site(
    state: &mut Snapshot,
    name: SiteName,
    site: &Site,
    compile: Compile,
) -> Result<(), ServiceError> {
    let sites = state.sites_mut()?;
    let (home, was_alone) = (sites.local, sites.mesh.members.len() == 1);
    sites.mesh.members.insert(name, site.clone());
    sites.mesh.removed.remove(&name);
    if sites.mesh.members.len() > SITES_MAX {
        return Err(ServiceError::Conflict("A mesh has at most 8 sites."));
    }
    if was_alone {
        let ledgers = ledger_names::needed_reservations(state);
        state.sites_mut()?.mesh.ledgers = ledgers;
        state.place_all(compile, |placement| {
            placement.or(Some(SitePlacement { mode: SiteMode::Active, home }))
        });
    }
    state.request_site_resync()
}

pub(super) fn removable_site(state: &mut Snapshot, name: SiteName) -> Result<&mut Site, ServiceError> {
    let sites = state.sites_mut()?;
    if name == sites.local {
        return Err(ServiceError::Conflict("The primary site cannot be removed. Promote another one first."));
    }
    sites.mesh.members.get_mut(&name).ok_or(ServiceError::NoSuchSite)
}

pub(super) fn remove_site(
    state: &mut Snapshot,
    name: SiteName,
    compile: Compile,
) -> Result<(), ServiceError> {
    let public_key = removable_site(state, name)?.public_key.clone();
    let sites = state.sites_mut()?;
    sites.mesh.members.remove(&name);
    sites.mesh.removed.insert(name, public_key);
    let (primary, is_alone) = (sites.local, sites.mesh.members.len() == 1);
    sites.mesh.ledgers.retain(|_, reservation| !is_alone && reservation.site != name);
    let moved =
        |it: SitePlacement| SitePlacement { home: if it.home == name { primary } else { it.home }, ..it };
    state.place_all(compile, |placement| {
        placement.filter(|it| !is_alone || it.is_kept_without_peers()).map(moved)
    });
    // The removed site may have reached only some of the others with its last versions.
    state.request_site_resync()
}

/// Makes `next` the primary, and the home of the present primary's replicated buckets.
pub(super) fn promote(state: &mut Snapshot, next: SiteName, compile: Compile) -> Result<(), ServiceError> {
    state.check_member(next)?;
    let sites = state.sites_mut()?;
    let SitePosition { term, primary, version } = sites.mesh.position;
    (sites.mesh.position, sites.handover) = (SitePosition { term: term + 1, primary: next, version }, None);
    sites.mesh.members.entry(next).and_modify(|site| site.is_leaving = false);
    let is_moved = |it: &SitePlacement| it.home == primary && it.mode != SiteMode::Local;
    state.place_all(compile, |it| {
        it.map(|it| if is_moved(&it) { SitePlacement { home: next, ..it } } else { it })
    });
    // A deletion that the old primary began will never end.
    let is_abandoned = |bucket: &&Arc<Bucket>| bucket.is_deleting && bucket.services.placement.is_some();
    for bucket in state.buckets.clone().values().filter(is_abandoned) {
        state.put_bucket(bucket.with_record(BucketRecord { is_deleting: false, ..bucket.record().clone() }));
    }
    Ok(())
}

pub(super) fn force_promotion(state: &mut Snapshot, compile: Compile) -> Result<(), ServiceError> {
    let local = state.sites_mut()?.local;
    promote(state, local, compile)?;
    let sites = state.sites_mut()?;
    if std::mem::take(&mut sites.is_removed) {
        for peer in Vec::from_iter(sites.peers().map(|(name, _)| name)) {
            remove_site(state, peer, compile)?;
        }
        // A site that has not learned of the removal yet must not think that it was removed.
        state.sites_mut()?.mesh.removed.clear();
    }
    state.request_site_resync()
}

/// Logs the records that a primary site has lost when it stepped down after a forced promotion, so
/// that the operator can repeat its changes. They cannot be told from those of the new primary.
pub(super) fn log_replaced_records(before: &Snapshot, after: &Snapshot) {
    // In a planned promotion, the primary has given up its role before it gets another's state.
    if !before.services.sites.iter().any(|sites| sites.is_primary()) {
        return;
    }
    for (record, _) in after.accounts.changed_since(&before.accounts) {
        tracing::warn!(%record, "the new primary site has replaced an IAM record");
    }
    for old in before.buckets.values() {
        let Some(new) = after.buckets.get(&old.name) else { continue };
        let names = BTreeSet::from_iter(old.configs.keys().chain(new.configs.keys()).map(String::as_str));
        let configs = names.into_iter().filter(|name| old.configs.get(*name) != new.configs.get(*name));
        for setting in configs.chain((old.quota != new.quota).then_some("quota")) {
            tracing::warn!(bucket = %old.name, %setting, "the new primary site has replaced a setting");
        }
    }
}
