//! The costs of moving large bodies: attachments between hosts, and buffers at a hung drive.

use std::{future::poll_fn, pin::pin};

use stria_engine::{
    EngineError,
    calls::{FoundBody, Lookup, ReadRange},
    object::VersionSelector,
};
use stria_env::sync::join_all;
use stria_pg::{BodySource, ErasureOptions, PlannedRead};
use stria_sim::{
    cluster::clients::{KEYS, get, locator, pg_of, put},
    world::SimBuf,
};
use stria_store::StoreError;

use super::*;

const CHUNK_BYTES: u64 = 256 << 10;

/// Returns the number of attachments that `work` sends between hosts.
async fn attachments_of(cluster: &SimCluster, work: impl Future) -> u64 {
    let before = cluster.network.attachment_count();
    work.await;
    sleep(cluster, SECOND_NS).await;
    cluster.network.attachment_count() - before
}

/// Returns a reader of the large body of [`KEY`].
async fn source_of_key(gateway: &PgClient<SimEnv>) -> BodySource<SimEnv> {
    let lookup = Lookup {
        locator: locator(KEY),
        version: VersionSelector::Current,
        body: true,
        range: ReadRange::All,
    };
    match gateway.call(PG, lookup).await.expect("the key exists").body {
        FoundBody::Extents(body) => BodySource::new(gateway, body, PG, Vec::new),
        FoundBody::Coded(body, set) => BodySource::coded(gateway, body, PG, *set),
        other => panic!("{other:?} is not a large body"),
    }
}

/// The simulator runs requests that arrive together in any order. With a slow primary, a relay has
/// begun before the request to pull its body arrives, as it has on a real core.
fn slow_down_primary(cluster: &SimCluster) {
    cluster.reports_flush_latency.set(false);
    cluster.slow_down(cluster.primary(PG), 100);
}

#[test]
fn a_replicated_body_crosses_the_network_once_for_each_other_host() {
    on_hosts(1, replicated(3, 1), async |cluster| {
        slow_down_primary(&cluster);
        for (drive, chunks) in [(1, 1), (2, 1), (3, 1), (1, 12), (2, 12), (3, 12)] {
            let write = async {
                put(&gateway(&cluster, drive), KEY, 1, chunks * CHUNK_BYTES).await.expect("all are up")
            };
            assert_eq!(attachments_of(&cluster, write).await, 2 * chunks, "through drive {drive}");
        }
    });
}

/// The request to pull a body and its record both wait for the end of the relay to a slow replica.
#[test]
fn a_replica_does_not_pull_a_body_that_its_record_has_claimed() {
    on_hosts(1, replicated(3, 1), async |cluster| {
        slow_down_primary(&cluster);
        let primary = cluster.primary(PG);
        let slow = cluster.acting(PG).into_iter().find(|drive| *drive != primary).expect("three replicas");
        for _ in 0..10 {
            let write = async {
                cluster.set_hung(slow, true);
                put(&gateway(&cluster, primary), KEY, 1, CHUNK_BYTES).await.expect("two replicas work");
                sleep(&cluster, SECOND_NS / 20).await;
                cluster.set_hung(slow, false);
            };
            assert_eq!(attachments_of(&cluster, write).await, 2);
        }
    });
}

#[test]
fn a_coded_read_asks_each_holder_once_even_if_a_drive_is_down() {
    on_hosts(1, coded(3, 2), async |cluster| {
        put(&gateway(&cluster, 1), KEY, 1, 1_100_001).await.expect("all drives are up");
        for stopped in [None, Some(3), Some(4)] {
            if let Some(drive) = stopped {
                cluster.stop(drive).await;
                sleep(&cluster, 2 * SECOND_NS).await;
            }
            let read =
                async { assert_eq!(get(&gateway(&cluster, 1), KEY).await.expect("two hosts are up"), 1) };
            // The cells of the last stripe differ in length, so decoding it may take another round.
            let attachments = attachments_of(&cluster, read).await;
            assert!((1..=6).contains(&attachments), "{attachments} attachments");
        }
    });
}

/// Regression: a client was charged for one cell while the gateway read `k` to decode it. The last
/// stripe has short cells, so even a healthy read of its one block takes several buffers.
#[test]
fn a_coded_read_takes_no_more_buffers_than_it_announces() {
    const CELL_BYTES: u64 = 64 << 10;
    const BODY_BYTES: u64 = 4 * CELL_BYTES + 40_000;
    let cluster = multi_drive::new_cluster(1, coded(1, 6));
    cluster.erasure.update(|options| ErasureOptions { cell_log2: CELL_BYTES.ilog2() as u8, ..options });
    on_cluster(cluster, async |cluster| {
        let gateway = gateway(&cluster, 1);
        put(&gateway, KEY, 1, BODY_BYTES).await.expect("all drives are up");
        let source = source_of_key(&gateway).await;
        for stopped in [None, Some(2), Some(3)] {
            if let Some(drive) = stopped {
                cluster.stop(drive).await;
            }
            sleep(&cluster, 2 * SECOND_NS).await;
            for start in (0..BODY_BYTES).step_by(CELL_BYTES as usize) {
                let range = start..BODY_BYTES.min(start + CELL_BYTES);
                let announced = source.buffer_bytes(range.clone(), |_| 1);
                let plan = PlannedRead::uncached(range);
                let mut read = pin!(source.read(&plan));
                let mut peak = 0;
                let observed = poll_fn(|context| {
                    peak = peak.max(gateway.env().buffers_in_use() as u64);
                    read.as_mut().poll(context)
                });
                observed.await.expect("four fragments are left");
                assert!((1..=announced).contains(&peak), "{peak} of {announced} buffers at {start}");
                assert!(stopped.is_some() || peak == announced, "a healthy read is charged exactly");
            }
        }
    });
}

#[test]
fn a_hung_drive_keeps_few_of_the_buffers_that_are_sent_to_it() {
    const REQUESTS: u64 = 80;
    for is_reading in [false, true] {
        // With this seed the index stays in memory, so lookups do not need the drive.
        on_hosts(2, replicated(1, 3), async move |cluster| {
            cluster.reports_flush_latency.set(false);
            let gateway = gateway(&cluster, 1);
            let key =
                (0..KEYS).find(|key| cluster.primary(pg_of(*key)) == 1).expect("each drive has primaries");
            // The volume grows now, so that later writes get as far as the drive.
            put(&gateway, key, 1, REQUESTS * CHUNK_BYTES).await.expect("all drives are up");
            put(&gateway, key, 1, CHUNK_BYTES).await.expect("all drives are up");
            sleep(&cluster, SECOND_NS).await;
            let before = SimBuf::in_use();
            cluster.set_hung(1, true);
            let request = async |_| match is_reading {
                true => assert_eq!(get(&gateway, key).await.expect("another replica serves"), 1),
                false => assert!(put(&gateway, key, 2, CHUNK_BYTES).await.is_err()),
            };
            join_all((0..REQUESTS).map(request)).await;
            sleep(&cluster, 40 * SECOND_NS).await;
            // The budget of 4 MiB holds 16 chunks.
            let kept = SimBuf::in_use() - before;
            assert!((16..32).contains(&kept), "{kept} buffers");
        });
    }
}

#[test]
fn a_replicated_read_is_hedged_twice_and_then_avoids_the_late_drive() {
    // With this seed the index stays in memory, so lookups do not need the drive.
    on_hosts(2, replicated(1, 3), async |cluster| {
        cluster.reports_flush_latency.set(false);
        let gateway = gateway(&cluster, 1);
        put(&gateway, KEY, 1, 16 * CHUNK_BYTES).await.expect("all drives are up");
        sleep(&cluster, SECOND_NS).await;
        for (is_hung, hedged_reads) in [(false, 0), (true, 2)] {
            cluster.set_hung(cluster.primary(PG), is_hung);
            let started_ns = cluster.world.now_ns();
            assert_eq!(get(&gateway, KEY).await.expect("two replicas work"), 1);
            assert!(cluster.world.now_ns() - started_ns < SECOND_NS, "the read has waited for its timeout");
            assert_eq!(gateway.hedged_reads(), hedged_reads);
        }
    });
}

/// Regression: each shard of the drive filled its own budget with the buffers of one gateway.
#[test]
fn all_shards_of_a_hung_drive_together_keep_few_buffers_of_one_gateway() {
    // With this seed the index stays in memory, so lookups do not need the drive.
    on_hosts(2, replicated(1, 3), async |cluster| {
        cluster.reports_flush_latency.set(false);
        let gateway = gateway(&cluster, 1);
        let key_on = |drive, shard| {
            let is_there =
                |pg: PgId| cluster.primary(pg) == drive && pg.owner(cluster.shards(drive)).0 == shard;
            (0..KEYS).find(|key| is_there(pg_of(*key)))
        };
        let hung = (1..=3).find_map(|drive| Some((drive, [key_on(drive, 0)?, key_on(drive, 1)?])));
        let (hung, keys) = hung.expect("some drive has primaries on two shards");
        for key in keys {
            put(&gateway, key, 1, CHUNK_BYTES).await.expect("all drives are up");
        }
        sleep(&cluster, SECOND_NS).await;
        cluster.set_hung(hung, true);
        let read = async |key| assert_eq!(get(&gateway, key).await.expect("another replica serves"), 1);
        join_all(keys.repeat(20).into_iter().map(read)).await;
        sleep(&cluster, 40 * SECOND_NS).await;
        // The budget of 4 MiB holds 16 chunks.
        let kept = gateway.env().buffers_in_use();
        assert!((1..=16).contains(&kept), "{kept} buffers");
    });
}

/// Only the gateway can evict the stalled clients that hold the buffers.
#[test]
fn a_reader_learns_that_its_core_has_no_buffer() {
    for layout in [replicated(1, 4), coded(1, 6)] {
        on_hosts(1, layout, async |cluster| {
            let gateway = gateway(&cluster, 1);
            put(&gateway, KEY, 1, LARGE_BYTES).await.expect("all drives are up");
            let source = source_of_key(&gateway).await;
            gateway.env().refuse_buffers(1);
            let read = source.read(&PlannedRead::uncached(0..LARGE_BYTES)).await;
            assert!(matches!(read, Err(EngineError::Store(StoreError::NoBuffer))));
        });
    }
}

/// Regression: a moment without a free buffer failed a whole backup, or the transfer of an object
/// to a tier or another site.
#[test]
fn a_background_reader_waits_for_a_buffer() {
    for layout in [replicated(1, 4), coded(1, 6)] {
        on_hosts(1, layout, async |cluster| {
            let gateway = gateway(&cluster, 1);
            put(&gateway, KEY, 1, LARGE_BYTES).await.expect("all drives are up");
            let source = source_of_key(&gateway).await;
            gateway.env().refuse_buffers(1);
            let read = gateway.env().run(async move { source.read_range(0, LARGE_BYTES).await });
            sleep(&cluster, SECOND_NS / 10).await;
            gateway.env().refuse_buffers(0);
            let body = read.await.expect("the task runs").expect("buffers are free again");
            assert_eq!(body.len() as u64, LARGE_BYTES);
        });
    }
}
