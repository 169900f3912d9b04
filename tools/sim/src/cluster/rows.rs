//! Compares the rows and bodies on the disks of each PG's replicas.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow},
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{Hlc, PgId};
use stria_pg::peering::epoch_of;
use stria_store::{BodyRef, Row, StoreError, read_extents};

use super::{COMMIT_POINT_NS_MAX, SimCluster, erasure::sleep};
use crate::drive::Drive;

/// Number of comparisons of one PG that background writes may disturb.
const ATTEMPTS_MAX: u32 = 100;

/// Interval at which [`check_catch_ups`] looks at the drives, in nanoseconds.
const CATCH_UP_POLL_NS: u64 = 20_000_000;

/// The timestamp, metadata and body of each row of a PG, by key.
type Rows = BTreeMap<Vec<u8>, (Hlc, Vec<u8>, Bytes)>;

/// Compares a drive's rows with those of its primaries soon after each of its catch-ups, before
/// later writes hide a mistake. Counts the catch-ups in `total`. Never returns.
///
/// # Panics
/// If the rows differ.
pub(super) async fn check_catch_ups(cluster: Rc<SimCluster>, total: Rc<Cell<u64>>) {
    let mut counts = BTreeMap::new();
    let mut unchecked = BTreeSet::new();
    loop {
        sleep(&cluster, CATCH_UP_POLL_NS).await;
        for drive in 1..=cluster.count() {
            let routers = cluster.routers(drive);
            let shards = routers.iter().filter_map(|router| router.cluster());
            let count: u64 = shards.map(|shard| shard.repair_stats().catch_ups).sum();
            let new = count.saturating_sub(counts.insert(drive, count).unwrap_or(0));
            if new > 0 {
                total.update(|total| total + new);
                unchecked.extend((0..cluster.config.pg_count).map(|pg| (drive, PgId(pg))));
            }
        }
        unchecked.retain(|(drive, pg)| !try_compare_with_primary(&cluster, *drive, *pg));
    }
}

/// Compares the rows of a replica and its primary, without their bodies. Returns false unless both
/// are in memory and reflect the same record of the newest epoch.
fn try_compare_with_primary(cluster: &SimCluster, drive: u16, pg: PgId) -> bool {
    let primary = cluster.primary(pg);
    if !cluster.serves(drive) || !cluster.is_serving(primary, pg) {
        return false;
    }
    let stores = [primary, drive].map(|drive| cluster.drive(drive).store_of(pg).clone());
    let visible = stores[0].published_seq(pg);
    let is_comparable = stores
        .iter()
        .all(|store| store.published_seq(pg) == visible && store.is_resident(pg) && !store.is_incomplete(pg));
    if !is_comparable || epoch_of(visible) != cluster.map.borrow().pgs[usize::from(pg.0)].epoch {
        return false;
    }
    let [expected, found] = stores.map(|store| {
        let mut rows = Vec::new();
        store.scan(pg, Bound::Unbounded, |key, row| {
            rows.push((key.to_vec(), row.hlc, row.meta.to_vec()));
            ControlFlow::Continue(())
        });
        rows
    });
    assert!(found == expected, "drive {drive} differs in PG {} after a catch-up{}", pg.0, cluster.describe());
    true
}

/// Compares all rows and bodies of each PG's replicas. The cluster must be clean and have no
/// clients.
///
/// # Panics
/// If two replicas differ.
pub async fn compare(cluster: &SimCluster, pg_count: u16) {
    for pg in (0..pg_count).map(PgId) {
        let last_record = || cluster.drive(cluster.primary(pg)).store_of(pg).last_record(pg);
        let (mut settled_at, mut attempts) = (None, 0);
        // The conversion of a body may just have changed a row, which replicas show a little later.
        while let Some(difference) = first_difference(cluster, pg).await {
            attempts += 1;
            let is_disturbed = settled_at.replace(last_record()) != settled_at;
            assert!(is_disturbed && attempts < ATTEMPTS_MAX, "{difference}{}", cluster.describe());
            sleep(cluster, COMMIT_POINT_NS_MAX).await;
        }
    }
}

/// Describes the first row in which two replicas of `pg` differ.
async fn first_difference(cluster: &SimCluster, pg: PgId) -> Option<String> {
    let mut first: Option<(u16, Rows)> = None;
    for drive in cluster.acting(pg) {
        let rows = rows_of(&cluster.drive(drive), pg).await.expect("the drives are intact");
        let Some((other, expected)) = &first else {
            first = Some((drive, rows));
            continue;
        };
        if let Some(key) = expected.keys().chain(rows.keys()).find(|key| expected.get(*key) != rows.get(*key))
        {
            let [there, here] =
                [expected, &rows].map(|rows| rows.get(key).map(|(hlc, meta, body)| (hlc, meta, body.len())));
            return Some(format!(
                "placement group {}, key {key:?}: drive {other} has {there:?}, drive {drive} has {here:?}",
                pg.0
            ));
        }
    }
    None
}

/// Corrupts one byte of every body on a drive, and returns the number of bodies.
pub async fn corrupt_bodies(cluster: &SimCluster, drive: u16, pg_count: u16) -> u64 {
    let mut bodies = Vec::new();
    for pg in (0..pg_count).map(PgId) {
        let each = |_: &[u8], row: stria_store::RowView<'_>| {
            bodies.extend(match row.body() {
                BodyRef::None | BodyRef::Coded(_) => None,
                BodyRef::Inline(inline) => Some((inline.volume, inline.offset)),
                BodyRef::Extents(body) => Some((body.extents[0].volume, body.extents[0].offset)),
            });
            ControlFlow::Continue(())
        };
        let store = cluster.drive(drive).store_of(pg).clone();
        store.scan_rows(pg, Bound::Unbounded, each).await.expect("the drives are intact");
    }
    for (volume, offset) in &bodies {
        let disk = cluster.disk(drive, *volume);
        disk.poke(*offset, &[!disk.peek(*offset, 1)[0]]);
    }
    bodies.len() as u64
}

async fn rows_of(drive: &Drive, pg: PgId) -> Result<Rows, StoreError> {
    let store = drive.store_of(pg);
    let mut found: Vec<(Vec<u8>, Row)> = Vec::new();
    let each = |key: &[u8], row: stria_store::RowView<'_>| {
        found.push((key.to_vec(), row.to_row()));
        ControlFlow::Continue(())
    };
    store.scan_rows(pg, Bound::Unbounded, each).await?;
    let mut rows = Rows::new();
    for (key, row) in found {
        let body = match &row.body {
            BodyRef::None => Bytes::new(),
            BodyRef::Coded(body) => body.encode().into(),
            BodyRef::Inline(inline) => store.read_inline(inline).await?,
            BodyRef::Extents(body) => {
                let volumes = &drive.volumes[usize::from(pg.owner(drive.shards()).0)];
                let mut whole = Vec::new();
                while (whole.len() as u64) < body.bytes {
                    whole.extend_from_slice(&read_extents(volumes, body, whole.len() as u64, 1 << 20).await?);
                }
                whole.into()
            }
        };
        rows.insert(key, (row.hlc, row.meta.to_vec(), body));
    }
    Ok(rows)
}
