//! Compares the rows and bodies on the disks of each PG's replicas. The cluster must be clean and
//! have no clients.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use stria_base::{Hlc, PgId};
use stria_store::{BodyRef, Row, StoreError, read_extents};

use super::{COMMIT_POINT_NS_MAX, SimCluster, erasure::sleep};
use crate::drive::Drive;

/// Number of comparisons of one PG that background writes may disturb.
const ATTEMPTS_MAX: u32 = 100;

/// The timestamp, metadata and body of each row of a PG, by key.
type Rows = BTreeMap<Vec<u8>, (Hlc, Vec<u8>, Bytes)>;

/// Compares all rows and bodies of each PG's replicas.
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
            std::ops::ControlFlow::Continue(())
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
        std::ops::ControlFlow::Continue(())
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
