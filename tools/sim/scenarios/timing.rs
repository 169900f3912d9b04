//! Tests of the timing mode: the arithmetic of its models, and the product's speed in virtual time.

use bytes::Bytes;
use stria_base::{CoreId, MIB};
use stria_env::{
    Disk, Durability, Net,
    net::{Frame, LinkReceiver, LinkSender},
    sync::join_all,
};
use stria_sim::{
    cluster::address,
    timing::{Experiment, Settings},
    world::{DriveModel, DriveQueue, NetworkModel, SimBuf, SimDisk, SimEnv, SimNetwork, World},
};

const MS_NS: u64 = 1_000_000;
const BLOCK_BYTES: u64 = 4096;

/// An operation on one block, which is given by its volume and its number.
#[derive(Clone, Copy)]
enum Io {
    Read(usize, u64),
    Write(usize, u64, Durability),
    Flush,
}

/// Submits operations at once to a drive with two volumes, and returns when each completes, in ms.
fn completions(model: DriveModel, operations: &[Io]) -> Vec<u64> {
    let world = World::new(0);
    let queue = DriveQueue::new(model);
    let disks = [0, 1].map(|id| SimDisk::new(world.clone(), id, MIB).on_drive(queue.clone()));
    let operations = operations.to_vec();
    let clock = world.clone();
    let all = async move {
        for disk in &disks {
            disk.grow(MIB).await.expect("it fits");
        }
        let complete = async |operation| {
            let buffer = SimBuf::new(BLOCK_BYTES as usize);
            let result = match operation {
                Io::Read(volume, block) => disks[volume].read(block * BLOCK_BYTES, buffer).await.0,
                Io::Write(volume, block, how) => {
                    disks[volume].write(block * BLOCK_BYTES, buffer, how).await.0
                }
                Io::Flush => disks[0].flush().await,
            };
            result.expect("no faults");
            clock.now_ns() / MS_NS
        };
        join_all(operations.iter().map(|operation| complete(*operation))).await
    };
    world.run(all).expect("it ends")
}

#[test]
fn volumes_share_the_tighter_limit_of_their_drive_while_latencies_overlap() {
    let operations = [Io::Read(0, 0), Io::Write(1, 0, Durability::Cached), Io::Read(1, 1)];
    let model = DriveModel {
        bytes_per_s: 100 * BLOCK_BYTES,
        iops: 500,
        latency_ns: 3 * MS_NS,
        ..DriveModel::default()
    };
    assert_eq!(completions(model, &operations), [13, 23, 33]);
    assert_eq!(completions(DriveModel { iops: 50, ..model }, &operations), [23, 43, 63]);
    assert_eq!(completions(DriveModel { throttle_slice_ns: 15 * MS_NS, ..model }, &operations), [3, 3, 8]);
}

#[test]
fn seeks_and_flushes_occupy_a_drive() {
    let model = DriveModel { seek_ns: 10 * MS_NS, flush_ns: MS_NS, ..DriveModel::default() };
    let operations = [
        Io::Read(0, 0),
        Io::Read(0, 1),
        Io::Read(1, 2),
        Io::Flush,
        Io::Write(1, 3, Durability::Durable),
        Io::Read(1, 0),
    ];
    assert_eq!(completions(model, &operations), [10, 10, 20, 21, 22, 32]);
}

/// Sends 1 MiB between each pair of hosts at once, and returns how long that takes, in ms.
fn transfer_ms(model: NetworkModel, pairs: &'static [(usize, usize)]) -> u64 {
    let world = World::with_timing(0, model);
    let network = SimNetwork::new(world.clone());
    let hosts = [0, 1, 2].map(|host| network.join(&SimEnv::on(world.clone(), host, 0), address(host)));
    let clock = world.clone();
    let elapsed_ns = world.run(async move {
        let mut links = Vec::new();
        for (from, to) in pairs {
            let opened = hosts[*from].connect(address(*to as u16), CoreId(0)).await.expect("it listens");
            links.push((opened, hosts[*to].accept().await));
        }
        clock.sleep_until(clock.now_ns() + model.round_trip_ns).await;
        let started_ns = clock.now_ns();
        let transfers = links.iter_mut().map(|((sender, _), (_, receiver))| async move {
            let attached = vec![Bytes::from(vec![0; MIB as usize])];
            let frame = Frame { kind: 1, flags: 0, number: 0, message: Bytes::new(), attached };
            sender.send(frame).await.expect("no faults");
            receiver.recv().await.expect("no faults");
        });
        join_all(transfers).await;
        clock.now_ns() - started_ns
    });
    world.kill_all();
    (elapsed_ns.expect("it ends") + MS_NS / 2) / MS_NS
}

#[test]
fn connections_share_each_direction_of_a_port() {
    let model =
        NetworkModel { bytes_per_s: 10 * MIB, round_trip_ns: 10 * MS_NS, ..NetworkModel::ETHERNET_100G };
    assert_eq!(transfer_ms(model, &[(0, 1)]), 105);
    assert_eq!(transfer_ms(model, &[(0, 1), (1, 0)]), 105);
    assert_eq!(transfer_ms(model, &[(0, 1), (0, 2)]), 205);
    assert_eq!(transfer_ms(model, &[(1, 0), (2, 0)]), 205);
}

#[test]
fn a_connection_sends_one_socket_buffer_per_round_trip() {
    let model = NetworkModel {
        round_trip_ns: 10 * MS_NS,
        socket_buffer_bytes: 110_000,
        ..NetworkModel::ETHERNET_100G
    };
    assert_eq!(transfer_ms(model, &[(0, 1)]), 95);
}

#[test]
fn connections_share_the_time_of_a_core() {
    let model = NetworkModel { cpu_ns_per_kib: 100 * MS_NS / 1024, ..NetworkModel::ETHERNET_100G };
    // A segment of 64 KiB is charged after it was handled, so the last ones are not included.
    let one = transfer_ms(model, &[(0, 1)]);
    let two = transfer_ms(model, &[(0, 1), (0, 2)]);
    assert!((90..=110).contains(&one) && (185..=210).contains(&two), "{one} and {two} ms");
}

/// One host with six slow drives, so that the replacement receives all lost fragments.
fn slow_host(bytes_per_s: u64) -> Settings {
    let drive = DriveModel { bytes_per_s, ..DriveModel::NVME };
    Settings { hosts: 1, drives: 6, cores: 1, shards: 1, pgs: 8, objects: 96, drive, ..Settings::default() }
}

#[test]
fn an_idle_rebuild_starts_at_once_and_follows_the_speed_of_the_drives() {
    for mb_per_s in [5.0, 20.0] {
        let report = Experiment::Replace.run(slow_host((mb_per_s * 1e6) as u64));
        let share = report.get("lost_mb") / report.get("fragments_restored_s") / mb_per_s;
        assert!(report.get("first_repair_s") < 3.0 && (0.3..1.0).contains(&share), "{report:?}");
    }
}

#[test]
fn an_explicit_rate_caps_a_rebuild_on_fast_drives() {
    for shards in [1, 4] {
        let settings = Settings { cores: shards, shards, rebalance_bytes_per_s: 4_000_000, ..slow_host(0) };
        let report = Experiment::Replace.run(settings);
        assert!((3.0..4.6).contains(&report.get("steady_mb_per_s")), "{shards} shards: {report:?}");
    }
}

/// A PG with more rows than its log holds, so that a new replica needs a backfill.
fn backfilling(bytes_per_s: u64) -> Settings {
    Settings { objects: 16_000, log_bytes: MIB, ..slow_host(bytes_per_s) }
}

#[test]
fn one_of_four_shards_backfills_at_the_whole_rate_of_its_drive() {
    let settings =
        Settings { cores: 4, shards: 4, objects: 5_000, rebalance_bytes_per_s: 500_000, ..backfilling(0) };
    // The seed decides whether the backfill begins before its drive has the new map.
    for seed in 1..=3 {
        let report = Experiment::Backfill.run(Settings { seed, ..settings });
        // A row has about 56 bytes.
        assert!((7_000.0..10_000.0).contains(&report.get("rows_per_s")), "seed {seed}: {report:?}");
    }
}

#[test]
fn a_backfill_starts_at_once_and_yields_to_clients() {
    let settings = Settings { requests: 4, request_bytes: 256 << 10, ..backfilling(5_000_000) };
    let [idle, busy] =
        [0, 30].map(|requests_per_s| Experiment::Backfill.run(Settings { requests_per_s, ..settings }));
    assert!(idle.get("first_repair_s") < 1.0 && idle.get("rows_per_s") > 20_000.0, "{idle:?}");
    assert!(busy.get("first_repair_s") < 1.0 && busy.get("rows_per_s") < 18_000.0, "{busy:?}");
}

#[test]
fn spare_memory_lets_one_put_reach_two_gigabytes_per_second_between_zones() {
    let settings = Settings {
        hosts: 12,
        drives: 1,
        objects: 1,
        object_bytes: 128 * MIB,
        network: NetworkModel { round_trip_ns: 2 * MS_NS, ..NetworkModel::ETHERNET_100G },
        ..slow_host(DriveModel::NVME.bytes_per_s)
    };
    for (log_bytes, mb_per_s) in [(2 * MIB, 500.0..1_500.0), (16 * MIB, 2_000.0..8_000.0)] {
        let report = Experiment::Throughput.run(Settings { log_bytes, ..settings });
        assert!(mb_per_s.contains(&report.get("put_mb_per_s")), "{report:?}");
    }
}

/// GETs of four fragments each. With those that warm up, they read 1,200 fragments.
fn reading(bytes_per_s: u64) -> Settings {
    Settings {
        requests: 200,
        requests_per_s: 200,
        request_bytes: 256 << 10,
        put_percent: 0,
        ..slow_host(bytes_per_s)
    }
}

#[test]
fn reads_do_not_wait_for_one_slow_drive() {
    let report = Experiment::Latency.run(Settings { slow_drive_ns: 50 * MS_NS, ..reading(0) });
    assert!(report.get("get_p99_ms") < 10.0 && report.get("requests_failed") < 1.0, "{report:?}");
    assert!((1.0..=300.0).contains(&report.get("hedged_reads")), "{report:?}");
}

#[test]
fn healthy_or_overloaded_drives_get_almost_no_hedged_reads() {
    for (bytes_per_s, hedged_reads_max) in [(0, 0.0), (6_000_000, 24.0)] {
        let report = Experiment::Latency.run(reading(bytes_per_s));
        assert!(report.get("hedged_reads") <= hedged_reads_max, "{report:?}");
    }
}

#[test]
fn a_rebuild_yields_to_clients() {
    let settings = Settings {
        hosts: 4,
        drives: 2,
        objects: 200,
        pause_rebalance: 1,
        requests_per_s: 200,
        requests: 40,
        ..slow_host(DriveModel::NVME.bytes_per_s)
    };
    let report = Experiment::Rebuild.run(settings);
    assert!(
        report.get("during_requests_sent") >= 10.0 && report.get("during_requests_failed") == 0.0,
        "{report:?}"
    );
    // A run that is short enough for CI has too few requests for a p99.
    assert!(report.get("during_get_p50_ms") <= 1.5 * report.get("before_get_p50_ms"), "{report:?}");
    assert!(report.get("mean_drive_percent") < 50.0, "{report:?}");
}
