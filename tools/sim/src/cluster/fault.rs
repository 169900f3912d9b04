//! The kinds of faults of a simulated cluster, and how each begins and ends.

use std::rc::Rc;

use stria_base::PgId;

use super::{Reachability, SimCluster, erasure::sleep, wal::corrupt_last_frame};
use crate::world::SimDisk;

const SECOND_NS: u64 = 1_000_000_000;

/// A temporary fault of one drive, or of its whole host.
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
    /// The host can reach neither its peers nor the control plane.
    Isolated,
    /// The host and the control plane cannot reach each other, but peers can reach the host.
    NoControlPlane,
    /// The drive receives no new maps, but is considered up.
    StaleMap,
    /// The drive is wrongly marked down, and learns of it.
    FalseDown,
    /// The host cannot reach its peers, but the control plane reaches all of them.
    NoPeers,
    /// The drive is slow.
    Slow,
    /// The host stops the drive, and starts it again later.
    Stop,
    /// The drive's I/O hangs. The host may stop it meanwhile.
    Hang,
}

impl Fault {
    /// Whether the fault spares the other drives of the host.
    pub(super) fn hits_one_drive(self) -> bool {
        matches!(self, Self::StaleMap | Self::FalseDown | Self::Slow | Self::Stop | Self::Hang)
    }

    /// Causes the fault, apart from its effect on the control plane.
    pub(super) async fn begin(self, cluster: &Rc<SimCluster>, drive: u16) {
        let world = &cluster.world;
        match self {
            Self::Crash | Self::PowerCut => cluster.kill(drive, self == Self::PowerCut),
            Self::Corruption(pg) => {
                cluster.kill(drive, false);
                corrupt_last_frame(cluster, drive, pg).await;
            }
            Self::Pause => {
                // Responses that were in flight arrive when the process resumes.
                cluster.cut_links(drive, true, false);
                sleep(cluster, world.rng(|rng| rng.below(SECOND_NS / 2))).await;
                world.pause(cluster.host(drive).id());
                cluster.cut_links(drive, false, false);
            }
            Self::Isolated | Self::NoPeers => cluster.cut_links(drive, true, true),
            Self::Slow => {
                cluster.slow_down(drive, world.rng(|rng| *rng.pick(&[30, 300, 1_000])));
                if world.rng(|rng| rng.chance(2, 3)) {
                    cluster.mark_slow(drive, true);
                }
            }
            Self::Stop => {
                // A drive that drops off its bus also loses its write cache.
                if cluster.stop(drive).await && world.rng(|rng| rng.chance(1, 2)) {
                    cluster.disks(drive).iter().for_each(SimDisk::power_cut);
                }
            }
            Self::Hang => cluster.set_hung(drive, true),
            Self::NoControlPlane | Self::StaleMap | Self::FalseDown => {}
        }
    }

    /// Removes the cause of a fault that began in the host's process number `process`.
    pub(super) async fn end(self, cluster: &Rc<SimCluster>, drive: u16, process: u64) {
        let world = &cluster.world;
        match self {
            Self::Pause => world.resume(cluster.host(drive).id()),
            Self::Isolated | Self::NoPeers => cluster.cut_links(drive, false, true),
            Self::Slow => {
                cluster.slow_down(drive, 1);
                cluster.mark_slow(drive, false);
            }
            Self::Hang => {
                if cluster.host(drive).runs(process) && world.rng(|rng| rng.chance(2, 3)) {
                    cluster.stop(drive).await;
                    sleep(cluster, world.rng(|rng| rng.below(2 * SECOND_NS))).await;
                }
                cluster.set_hung(drive, false);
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
            Self::Crash => "host crashes",
            Self::PowerCut => "host loses power",
            Self::Corruption(_) => "host dies with a corrupt last frame",
            Self::Pause => "host is paused",
            Self::Isolated => "host is isolated",
            Self::NoControlPlane => "host loses contact with the control plane",
            Self::StaleMap => "drive receives no new maps",
            Self::FalseDown => "drive is wrongly marked down",
            Self::NoPeers => "host cannot reach its peers",
            Self::Slow => "drive is slow",
            Self::Stop => "drive is stopped",
            Self::Hang => "drive hangs",
        }
    }
}
