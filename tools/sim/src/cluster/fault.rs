//! The kinds of faults of a simulated cluster, and how each begins and ends.

use std::rc::Rc;

use stria_base::PgId;

use super::{Reachability, SimCluster, erasure::sleep, wal::corrupt_last_frame};
use crate::world::SimDisk;

const SECOND_NS: u64 = 1_000_000_000;

/// A temporary fault of one node, or of its whole host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The process is killed.
    Crash,
    /// The power is cut.
    PowerCut,
    /// The process is killed, and the last frame of this PG's WAL is corrupted.
    Corruption(PgId),
    /// The process is suspended and later resumed.
    Pause,
    /// The node can reach neither its peers nor the control plane.
    Isolated,
    /// The node and the control plane cannot reach each other, but peers can reach the node.
    NoControlPlane,
    /// The node receives no new maps, but is considered up.
    StaleMap,
    /// The node is wrongly marked down, and learns of it.
    FalseDown,
    /// The node cannot reach its peers, but the control plane reaches all of them.
    NoPeers,
    /// The node's drives are slow.
    Slow,
    /// The host stops the node's drive, and starts it again later.
    Stop,
    /// The node's I/O hangs. The host may stop the drive meanwhile.
    Hang,
}

impl Fault {
    /// Whether the fault spares the other drives of the host.
    pub(super) fn hits_one_drive(self) -> bool {
        matches!(self, Self::StaleMap | Self::FalseDown | Self::Slow | Self::Stop | Self::Hang)
    }

    /// Causes the fault, apart from its effect on the control plane.
    pub(super) async fn begin(self, nodes: &Rc<SimCluster>, node: u16) {
        let world = &nodes.world;
        match self {
            Self::Crash | Self::PowerCut => nodes.kill(node, self == Self::PowerCut),
            Self::Corruption(pg) => {
                nodes.kill(node, false);
                corrupt_last_frame(nodes, node, pg).await;
            }
            Self::Pause => {
                // Responses that were in flight arrive when the process resumes.
                nodes.cut_links(node, true, false);
                sleep(nodes, world.rng(|rng| rng.below(SECOND_NS / 2))).await;
                world.pause(nodes.host(node).id());
                nodes.cut_links(node, false, false);
            }
            Self::Isolated | Self::NoPeers => nodes.cut_links(node, true, true),
            Self::Slow => {
                nodes.slow_down(node, world.rng(|rng| *rng.pick(&[30, 300, 1_000])));
                if world.rng(|rng| rng.chance(2, 3)) {
                    nodes.mark_slow(node, true);
                }
            }
            Self::Stop => {
                // A drive that drops off its bus also loses its write cache.
                if nodes.stop(node).await && world.rng(|rng| rng.chance(1, 2)) {
                    nodes.disks(node).iter().for_each(SimDisk::power_cut);
                }
            }
            Self::Hang => nodes.set_hung(node, true),
            Self::NoControlPlane | Self::StaleMap | Self::FalseDown => {}
        }
    }

    /// Removes the cause of a fault that began in the host's process number `process`.
    pub(super) async fn end(self, nodes: &Rc<SimCluster>, node: u16, process: u64) {
        let world = &nodes.world;
        match self {
            Self::Pause => world.resume(nodes.host(node).id()),
            Self::Isolated | Self::NoPeers => nodes.cut_links(node, false, true),
            Self::Slow => {
                nodes.slow_down(node, 1);
                nodes.mark_slow(node, false);
            }
            Self::Hang => {
                if nodes.host(node).runs(process) && world.rng(|rng| rng.chance(2, 3)) {
                    nodes.stop(node).await;
                    sleep(nodes, world.rng(|rng| rng.below(2 * SECOND_NS))).await;
                }
                nodes.set_hung(node, false);
            }
            _ => {}
        }
    }

    /// Returns the connectivity to the control plane during a fault.
    pub(super) fn reachability(self) -> Reachability {
        match self {
            Self::Crash | Self::PowerCut | Self::Corruption(_) | Self::NoPeers => Reachability::GOOD,
            Self::Slow | Self::Stop | Self::Hang => Reachability::GOOD,
            Self::Pause | Self::Isolated | Self::NoControlPlane => {
                Reachability { receives_maps: false, sends_heartbeats: false }
            }
            Self::StaleMap => Reachability { receives_maps: false, sends_heartbeats: true },
            Self::FalseDown => Reachability { receives_maps: true, sends_heartbeats: false },
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Crash => "node crashes",
            Self::PowerCut => "node loses power",
            Self::Corruption(_) => "node dies with a corrupt last frame",
            Self::Pause => "node is paused",
            Self::Isolated => "node is isolated",
            Self::NoControlPlane => "node loses contact with the control plane",
            Self::StaleMap => "node receives no new maps",
            Self::FalseDown => "node is wrongly marked down",
            Self::NoPeers => "node cannot reach its peers",
            Self::Slow => "node has slow drives",
            Self::Stop => "drive is stopped",
            Self::Hang => "drive hangs",
        }
    }
}
