//! Hosts with several drives: their transport, their gateways, and drives that fail alone.

mod downloads;
mod gateways;
mod history;
mod in_sync;
mod listings;
mod re_forming;
mod stops;
mod sweeps;
mod transfers;
mod transport;

use std::rc::Rc;

use stria_base::PgId;
use stria_pg::PgClient;
use stria_sim::{
    cluster::{
        HostLayout, SimCluster,
        erasure::{self, sleep},
        multi_drive::{self, ClusterLayout},
    },
    world::SimEnv,
};

const SECOND_NS: u64 = 1_000_000_000;
/// The key that most tests use, and its PG.
const KEY: u64 = 0;
const PG: PgId = PgId(0);
/// The size of a body that is stored in extents, or coded.
const LARGE_BYTES: u64 = 100_000;

/// Returns hosts with three cores each, whose bodies are replicated.
fn replicated(hosts: u16, drives: u16) -> ClusterLayout {
    ClusterLayout { hosts, host: HostLayout { cores: 3, drives }, shards_max: 2, is_coded: false }
}

fn coded(hosts: u16, drives: u16) -> ClusterLayout {
    ClusterLayout { is_coded: true, ..replicated(hosts, drives) }
}

fn all_layouts() -> [ClusterLayout; 4] {
    [replicated(1, 4), coded(1, 6), replicated(3, 2), coded(3, 2)]
}

/// Starts a cluster and runs a test on it.
fn on_hosts(seed: u64, layout: ClusterLayout, test: impl AsyncFnOnce(Rc<SimCluster>) + 'static) {
    on_cluster(multi_drive::new_cluster(seed, layout), test);
}

/// Like [`on_hosts`], for a cluster whose options the caller has changed.
fn on_cluster(cluster: Rc<SimCluster>, test: impl AsyncFnOnce(Rc<SimCluster>) + 'static) {
    // With this budget, chunks stay in their I/O buffers.
    cluster.log_bytes_max.set(4 << 20);
    let world = cluster.world.clone();
    let all = async move {
        erasure::start(&cluster).await;
        assert!(cluster.wait_until_clean(10).await, "{}", cluster.describe());
        test(cluster).await;
    };
    world.run(all).expect("it ends");
    world.kill_all();
}

/// Returns the gateway of the first core on the host of `drive`.
fn gateway(cluster: &SimCluster, drive: u16) -> PgClient<SimEnv> {
    cluster.gateways(drive).remove(0)
}

/// Returns the gateways of all cores of all hosts.
fn all_gateways(cluster: &SimCluster) -> Vec<PgClient<SimEnv>> {
    let hosts = (1..=cluster.count()).filter(|drive| cluster.drives_on_host(*drive).start() == drive);
    hosts.flat_map(|drive| cluster.gateways(drive)).collect()
}
