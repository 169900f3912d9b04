//! Directed tests on the simulated machine, mostly for bugs that random seeds found or rarely
//! reach.
//!
//! This file holds the helpers that the tests share.

mod backfill;
mod compaction;
mod compaction_order;
mod defrag;
mod discard;
mod early_reads;
mod expiration;
mod history;
mod index_shares;
mod irreversible;
mod log_rollover;
mod metadata_region;
mod no_space;
mod null_version;
mod one_key;
mod outbox;
mod paging;
mod router;
mod scheduler;
mod scrub;
mod store;
mod sweep;
mod wal_tail;

use std::{future::Future, rc::Rc};

use bytes::Bytes;
use stria_base::{DataId, MIB, PgId};
use stria_env::Env;
use stria_sim::{
    drive::{self, Drive, Machine, Starts},
    store::value::{fill_body, is_body},
    world::{SimDisk, World},
};
use stria_store::{
    BodyRef, BodyWriter, Change, FlushMethod, NewBody, StoreConfig, StoreError, SyncPolicy, read_extents,
};

pub(crate) fn machine(disk_segments: u64) -> Machine {
    machine_of(1, disk_segments)
}

pub(crate) fn machine_of(seed: u64, disk_segments: u64) -> Machine {
    let world = World::new(seed);
    let disks = (0..3).map(|i| SimDisk::new(world.clone(), i, 4 * MIB + disk_segments * 2 * MIB)).collect();
    Machine {
        host: 0,
        joining: None,
        world,
        disks,
        formatted: Rc::default(),
        segment_log2: 21,
        starts: Starts::default(),
        traffic: Rc::default(),
    }
}

pub(crate) fn config(shards: u16) -> StoreConfig {
    StoreConfig {
        shards,
        pg_count: 4,
        sync: SyncPolicy::Always,
        flush_method: FlushMethod::Durable,
        index_bytes_max: u64::MAX,
        checkpoint_log_bytes: 1 << 20,
        maintenance_share_percent: 100,
    }
}

pub(crate) fn up(machine: &Machine, shards: u16) -> Drive {
    run(machine, drive::open(machine.clone(), config(shards))).expect("the drive starts")
}

pub(crate) fn run<T: 'static>(machine: &Machine, future: impl Future<Output = T> + 'static) -> T {
    machine.world.run(future).expect("it ends")
}

pub(crate) fn cut(machine: &Machine) {
    machine.world.kill_all();
    machine.disks.iter().for_each(SimDisk::power_cut);
}

pub(crate) fn stop(machine: &Machine, drive: &Drive) {
    let stores = drive.stores.clone();
    run(machine, async move {
        for store in stores {
            store.shutdown().await.expect("no faults");
        }
    });
    cut(machine);
}

/// Writes a checkpoint of shard 0.
pub(crate) fn checkpoint(machine: &Machine, drive: &Drive) {
    let store = drive.stores[0].clone();
    run(machine, async move { store.checkpoint().await }).expect("no faults");
}

/// Puts a small row; `number` is its body.
pub(crate) fn put(
    machine: &Machine,
    drive: &Drive,
    pg: u16,
    key: &'static [u8],
    number: u64,
) -> Result<(), StoreError> {
    let store = drive.store_of(PgId(pg)).clone();
    let mut body = vec![0; 100];
    fill_body(number, 0, &mut body);
    let body = NewBody::Inline { id: DataId(u128::from(number)), bytes: Bytes::from(body) };
    run(machine, async move {
        let _held = store.resolve(PgId(pg), &[key]).await?;
        let put = Change::Put { key: key.into(), meta: Box::default(), body };
        store.commit(PgId(pg), vec![put])?.wait().await.map(drop)
    })
}

/// Puts a row into PG 0 whose body, `number`, is in extents; the key is the number.
pub(crate) fn put_large(machine: &Machine, drive: &Drive, number: u64) -> Result<(), StoreError> {
    put_large_in(machine, drive, PgId(0), number)
}

pub(crate) fn put_large_in(
    machine: &Machine,
    drive: &Drive,
    pg: PgId,
    number: u64,
) -> Result<(), StoreError> {
    put_sized(machine, drive, pg, number, 500_000)
}

pub(crate) fn put_sized(
    machine: &Machine,
    drive: &Drive,
    pg: PgId,
    number: u64,
    bytes: u64,
) -> Result<(), StoreError> {
    let (store, volumes, env) = (drive.store_of(pg).clone(), drive.volumes[0].clone(), drive.envs[0].clone());
    run(machine, async move {
        let mut writer = BodyWriter::new(volumes, DataId(u128::from(number)), Some(bytes));
        writer.add_extents(store.allocate(bytes).await?.extents);
        let mut buf = env.buf(bytes as usize).expect("none is refused");
        fill_body(number, 0, &mut buf);
        writer.push(buf).await?;
        let (body, _) = writer.finish().await.map_err(|(error, _)| error)?;
        let key = number.to_be_bytes();
        let put =
            Change::Put { key: key.into(), meta: Box::default(), body: NewBody::Extents(Box::new(body)) };
        store.commit(pg, vec![put])?.wait().await.map(drop)
    })
}

fn is_there(drive: &Drive, pg: u16, key: &[u8]) -> bool {
    drive.store_of(PgId(pg)).row(PgId(pg), key, |row| row.is_some())
}

/// Whether a body of [`put_large_in`] is there and right.
pub(crate) fn read_back(machine: &Machine, drive: &Drive, pg: PgId, number: u64) -> bool {
    let body = drive.store_of(pg).row(pg, &number.to_be_bytes(), |row| row.map(|row| row.body()));
    let Some(BodyRef::Extents(body)) = body else { return false };
    let volumes = drive.volumes[0].clone();
    let read = async move {
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < body.bytes {
            bytes.extend_from_slice(&read_extents(&volumes, &body, bytes.len() as u64, 1 << 20).await?);
        }
        Ok::<_, StoreError>(bytes)
    };
    run(machine, read).is_ok_and(|bytes| is_body(number, 0, &bytes))
}

/// The number of the body that a key has, read as a client would read it; `None` when there is no
/// row.
pub(crate) fn body_of(machine: &Machine, drive: &Drive, pg: u16, key: &'static [u8]) -> Option<u128> {
    let store = drive.store_of(PgId(pg)).clone();
    run(machine, async move {
        let _held = store.resolve(PgId(pg), &[key]).await.expect("no faults");
        store.row(PgId(pg), key, |row| match row?.body() {
            BodyRef::Inline(inline) => Some(inline.id.0),
            other => panic!("{other:?}"),
        })
    })
}
