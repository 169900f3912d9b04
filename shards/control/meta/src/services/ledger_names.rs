//! Reserves the names of ledgers among linked sites.
//!
//! A ledger exists at one site only, where a shared bucket of the same name could have no copy. Its
//! site therefore has the primary reserve the name before it creates the ledger, and releases the
//! name after the deletion. Each reservation belongs to one ledger, so a late release cannot free
//! the name of a successor. A crash or a forced promotion can leave the two out of step, which
//! [`ledger_name_repairs`] corrects.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stria_base::SiteName;

use super::{ServiceError, SiteChange, ledgers};
use crate::state::{BucketRecord, Command, MetaError, Snapshot};

/// The ledger for which a name is reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerReservation {
    /// The site of the ledger.
    pub site: SiteName,
    /// The creation time of its bucket, in milliseconds since 1970.
    pub created_ms: u64,
}

/// Returns the reservations that the ledgers of this store need, by name.
pub(super) fn needed_reservations(state: &Snapshot) -> BTreeMap<String, LedgerReservation> {
    let Some(sites) = state.services.linked_sites() else { return BTreeMap::new() };
    let reservations = ledgers(state).map(|(bucket, _)| {
        (bucket.name.clone(), LedgerReservation { site: sites.local, created_ms: bucket.created_ms })
    });
    reservations.collect()
}

/// Returns the reservation of a ledger of this store, if it has one.
fn reservation_of(state: &Snapshot, ledger: &BucketRecord) -> Option<LedgerReservation> {
    let sites = state.services.sites.as_ref()?;
    let reservation = LedgerReservation { site: sites.local, created_ms: ledger.created_ms };
    (sites.mesh.ledgers.get(&ledger.name) == Some(&reservation)).then_some(reservation)
}

pub(crate) fn check_name_is_not_reserved(state: &Snapshot, name: &str) -> Result<(), ServiceError> {
    let is_reserved = state.services.sites.iter().any(|sites| sites.mesh.ledgers.contains_key(name));
    if is_reserved { Err(ServiceError::NameReserved) } else { Ok(()) }
}

pub(super) fn check_has_reservation(state: &Snapshot, ledger: &BucketRecord) -> Result<(), ServiceError> {
    if state.services.linked_sites().is_some() && reservation_of(state, ledger).is_none() {
        return Err(ServiceError::Conflict("The sites have changed meanwhile. Try again."));
    }
    Ok(())
}

pub(super) fn reserve(
    state: &mut Snapshot,
    name: &str,
    reservation: LedgerReservation,
) -> Result<(), MetaError> {
    check_name_is_not_reserved(state, name)?;
    let is_local = state.sites_mut()?.local == reservation.site;
    if let Some(bucket) = state.buckets.get(name) {
        let is_that_ledger =
            is_local && bucket.services.ledger.is_some() && bucket.created_ms == reservation.created_ms;
        if !is_that_ledger {
            return Err(MetaError::BucketExists { owner: bucket.owner.clone() });
        }
    }
    state.check_member(reservation.site)?;
    state.sites_mut()?.mesh.ledgers.insert(name.to_owned(), reservation);
    Ok(())
}

pub(super) fn release(
    state: &mut Snapshot,
    name: &str,
    reservation: LedgerReservation,
) -> Result<(), ServiceError> {
    let reserved = &mut state.sites_mut()?.mesh.ledgers;
    if reserved.get(name) == Some(&reservation) {
        reserved.remove(name);
    }
    Ok(())
}

/// Returns the command that frees the name of a deleted bucket, if that name is reserved for it.
#[must_use]
pub fn ledger_name_release(state: &Snapshot, deleted: &BucketRecord) -> Option<Command> {
    Some(SiteChange::ReleaseName(deleted.name.clone(), reservation_of(state, deleted)?).into())
}

/// Returns the commands that make this site's reservations match its ledgers. They also release the
/// name of a ledger that is just being created, so the caller must give that time to finish.
#[must_use]
pub fn ledger_name_repairs(state: &Snapshot) -> Vec<Command> {
    let Some(sites) = state.services.sites.as_ref().filter(|sites| !sites.is_removed) else {
        return Vec::new();
    };
    let mut missing = needed_reservations(state);
    let mut repairs = Vec::new();
    for (name, reservation) in sites.mesh.ledgers.iter().filter(|(_, it)| it.site == sites.local) {
        if missing.get(name) == Some(reservation) {
            missing.remove(name);
        } else {
            repairs.push(SiteChange::ReleaseName(name.clone(), *reservation));
        }
    }
    repairs.extend(missing.into_iter().map(|(name, it)| SiteChange::ReserveName(name, it)));
    repairs.into_iter().map(Command::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::{Ledger, LedgerChange, Site, SiteMesh, SitePosition};

    fn site(name: &str) -> SiteName {
        SiteName::parse(name).expect("a valid name")
    }

    fn run(state: &Snapshot, command: impl Into<Command>) -> Result<Snapshot, MetaError> {
        state.apply(&command.into(), |_, _, _, _| {})
    }

    fn create_ledger(name: &str) -> LedgerChange {
        let mut bucket = Command::create(name, "o");
        if let Command::CreateBucket { pgs, .. } = &mut bucket {
            *pgs = 1;
        }
        LedgerChange::Create(Box::new(bucket), Ledger::default())
    }

    fn at(name: &str) -> LedgerReservation {
        LedgerReservation { site: site(name), created_ms: 5 }
    }

    /// Returns the primary `east`, which had the ledger `old` before it was linked to `west`.
    fn linked_primary() -> Snapshot {
        let mesh = SiteMesh {
            position: SitePosition { term: 1, primary: site("east"), version: 0 },
            members: [(site("east"), Site::default())].into(),
            removed: BTreeMap::new(),
            ledgers: BTreeMap::new(),
            resyncs: 0,
            operator_account: String::new(),
            operator_id: String::new(),
        };
        let alone = run(&Snapshot::default(), create_ledger("old")).expect("the name is free");
        let founded = run(&alone, SiteChange::Found(mesh, String::new())).expect("it has no sites");
        run(&founded, SiteChange::Add(site("west"), Site::default())).expect("it is the primary")
    }

    #[test]
    fn a_reserved_name_is_taken_until_its_own_ledger_or_site_releases_it() {
        let reserve = |site| SiteChange::ReserveName("log".into(), at(site));
        let state = run(&linked_primary(), reserve("west")).expect("the name is free");
        let taken = Some(MetaError::Service(ServiceError::NameReserved));
        assert_eq!(run(&state, Command::create("log", "o")).err(), taken);
        assert_eq!(run(&state, reserve("east")).err(), taken);
        assert_eq!(run(&state, SiteChange::ReserveName("old".into(), at("west"))).err(), taken);
        assert!(run(&state, create_ledger("log")).is_err());
        for (change, is_freed) in [
            (SiteChange::ReleaseName("log".into(), LedgerReservation { created_ms: 4, ..at("west") }), false),
            (SiteChange::ReleaseName("log".into(), at("west")), true),
            (SiteChange::Remove(site("west")), true),
        ] {
            let changed = run(&state, change).expect("it is the primary");
            assert_eq!(run(&changed, Command::create("log", "o")).is_ok(), is_freed);
        }
        let with_bucket = run(&linked_primary(), Command::create("log", "o")).expect("the name is free");
        assert!(matches!(run(&with_bucket, reserve("west")), Err(MetaError::BucketExists { .. })));
    }

    #[test]
    fn repairs_release_an_unused_name_and_reserve_that_of_an_existing_ledger() {
        let intact = linked_primary();
        assert!(ledger_name_repairs(&intact).is_empty());
        let mut state = run(&intact, SiteChange::ReserveName("unborn".into(), at("east"))).expect("free");
        state = run(&state, SiteChange::ReleaseName("old".into(), at("east"))).expect("it is the primary");
        for repair in ledger_name_repairs(&state) {
            state = run(&state, repair).expect("nothing has taken the name");
        }
        let reserved = &state.services.sites.as_ref().expect("it is linked").mesh.ledgers;
        assert_eq!(*reserved, BTreeMap::from([("old".to_owned(), at("east"))]));
    }
}
