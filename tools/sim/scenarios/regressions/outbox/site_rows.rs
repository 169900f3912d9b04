//! The expiry of the conflicts and tombstones of linked sites.

use stria_base::{BucketStates, Hlc, SiteName, Versioning};
use stria_bucket::outbox::Destination;
use stria_engine::{
    ObjectMeta,
    bucket_replication::{ExpireSiteRows, ListConflicts, PutReplica},
    calls::DeleteVersion,
    keys::RowKind,
    object::{Version, VersionId, VersionSelector},
    outbox::PAGE_JOBS,
    precondition::WriteCondition,
};
use stria_store::{Change, NewBody};

use super::{BUCKET, EngineError, PG, Subject, locator, replicating, run};

fn site(name: &str) -> SiteName {
    SiteName::parse(name).expect("valid")
}

fn new_store() -> Subject {
    let subject = Subject::new(20, replicating(vec![Destination::Site(site("b"))]), 100);
    let mut states = BucketStates::default();
    states.set_versioning(BUCKET, Versioning::Enabled);
    drop(subject.engine.set_bucket_states(&states.into()));
    subject
}

fn receive(subject: &Subject, key: u64, id: VersionId) -> Result<(), EngineError> {
    let mut meta = ObjectMeta::new(0, [0; 16]);
    meta.version = Some(Version { id, is_null: false });
    meta.replication.get_or_insert_default().is_from_peer = true;
    let (locator, body) = (locator(key), NewBody::None);
    subject.call(PutReplica { locator, meta, body, upload: None, reservation: None })
}

/// Writes `key` at two sites, and deletes one of the versions, whose id it returns.
fn write_concurrently(subject: &Subject, key: u64) -> VersionId {
    let now = Hlc::new(subject.machine.world.wall_ms(), 0);
    let ids = ["b", "c"].map(|name| VersionId::at_site(now, site(name)));
    ids.into_iter().for_each(|id| receive(subject, key, id).expect("there is room"));
    let delete = DeleteVersion {
        locator: locator(key),
        condition: WriteCondition::Always,
        version: VersionSelector::Id(ids[0]),
        mode: Versioning::Enabled,
        bypass: false,
        owner: Box::default(),
    };
    assert!(subject.call(delete).expect("it is not locked").existed);
    ids[0]
}

/// Runs a whole pass, and returns its number of pages.
fn expire(subject: &Subject, conflicts_before_ms: u64, tombstones_before_ms: u64) -> usize {
    let page = |cursor: &[u8]| {
        let (bucket, cursor) = (BUCKET, cursor.into());
        let call = ExpireSiteRows { bucket, pg: PG, cursor, conflicts_before_ms, tombstones_before_ms };
        subject.call(call).expect("no faults")
    };
    std::iter::successors(Some(Box::<[u8]>::default()), |cursor| page(cursor)).count()
}

#[test]
fn only_old_conflicts_and_tombstones_expire() {
    let subject = new_store();
    let conflicts = |limit| {
        let listed = subject.call(ListConflicts { bucket: BUCKET, pgs: vec![PG], limit }).expect("no faults");
        Vec::from_iter(listed.into_iter().map(|conflict| conflict.key))
    };
    let old = Vec::from_iter((0..PAGE_JOBS as u64).map(|key| write_concurrently(&subject, key)));
    subject.wait(60);
    let between_ms = subject.machine.world.wall_ms();
    subject.wait(60);
    let new = write_concurrently(&subject, 1_000);
    assert_eq!(conflicts(1), [locator(1_000).key]);
    assert_eq!(conflicts(1_000).len(), PAGE_JOBS + 1);

    expire(&subject, between_ms, 0);
    assert_eq!(conflicts(1_000), [locator(1_000).key]);
    assert!(matches!(receive(&subject, 0, old[0]), Err(EngineError::VersionExists)));

    expire(&subject, between_ms, between_ms);
    for (key, id) in (0..).zip(old) {
        receive(&subject, key, id).expect("no tombstone is left");
    }
    assert!(matches!(receive(&subject, 1_000, new), Err(EngineError::VersionExists)));
}

/// Regression: each daily pass also read all the ledger rows and the history of its bucket.
#[test]
fn a_pass_ends_after_the_tombstones() {
    let subject = new_store();
    write_concurrently(&subject, 0);
    let row = |number: usize| {
        let key = [&BUCKET.0.to_be_bytes()[..], &[RowKind::LedgerHash as u8], &number.to_be_bytes()].concat();
        Change::Put { key: key.into(), meta: Box::default(), body: NewBody::None }
    };
    let (store, rows) = (subject.drive.stores[0].clone(), (0..2 * PAGE_JOBS).map(row).collect());
    run(&subject.machine, async move { store.commit(PG, rows)?.wait().await }).expect("there is room");
    assert_eq!(expire(&subject, 0, 0), 1);
}
