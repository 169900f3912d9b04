//! The results of this host's polls of the other sites. One core writes them, and all read them.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};

use stria_base::{SiteName, hlc::HLC_SKEW_MS_MAX};

use super::CoreState;

/// The time after the last response at which a site counts as down, in milliseconds.
pub const DOWN_AFTER_MS: u64 = 3_000;

/// The last poll of one site. The fields are independent, so a reader may mix two polls.
#[derive(Default)]
pub struct PeerHealth {
    site: AtomicU64,
    responded_ms: AtomicU64,
    rtt_us: AtomicU64,
    clock_offset_ms: AtomicI64,
    behind_ms: AtomicU64,
    presumed_dead_ms: AtomicU64,
}

/// A copy of a [`PeerHealth`].
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerStatus {
    /// The time of the site's last response, in milliseconds since 1970; 0 if there was none.
    pub responded_ms: u64,
    /// The round-trip time, in microseconds.
    pub rtt_us: u64,
    /// The lead of the site's clock over ours, in milliseconds.
    pub clock_offset_ms: i64,
    /// The time for which this site had lacked versions or settings of it, in milliseconds.
    pub behind_ms: u64,
    /// The last time since its response at which the site was presumed dead; 0 if it was not.
    pub presumed_dead_ms: u64,
}

impl PeerStatus {
    /// Whether the site has responded recently.
    #[must_use]
    pub fn is_up(&self, now_ms: u64) -> bool {
        now_ms < self.responded_ms + DOWN_AFTER_MS
    }

    /// Whether the clocks differ by more than replication tolerates.
    #[must_use]
    pub fn is_skewed(&self) -> bool {
        self.clock_offset_ms.unsigned_abs() > HLC_SKEW_MS_MAX
    }

    /// How far this site may be behind that one, in milliseconds. It grows while that one is down.
    #[must_use]
    pub fn lag_ms(&self, now_ms: u64) -> u64 {
        self.behind_ms + now_ms.saturating_sub(self.responded_ms + DOWN_AFTER_MS)
    }

    /// Like [`Self::lag_ms`], but assumes that the site accepted no writes while it was presumed
    /// dead. That is good enough to route clients, but not to delete anything.
    #[must_use]
    pub fn presumed_lag_ms(&self, now_ms: u64) -> u64 {
        Self { responded_ms: self.responded_ms.max(self.presumed_dead_ms), ..*self }.lag_ms(now_ms)
    }
}

impl CoreState {
    /// The status of each other site.
    #[must_use]
    pub fn peer_statuses(&self) -> Vec<(SiteName, PeerStatus)> {
        let status = |name: SiteName| {
            let slot =
                self.shared.services.peers.iter().filter(|slot| slot.site.load(Relaxed) == name.code());
            let recency =
                |slot: &&PeerHealth| (slot.responded_ms.load(Relaxed), slot.presumed_dead_ms.load(Relaxed));
            slot.max_by_key(recency).map_or_else(PeerStatus::default, |slot| PeerStatus {
                responded_ms: slot.responded_ms.load(Relaxed),
                rtt_us: slot.rtt_us.load(Relaxed),
                clock_offset_ms: slot.clock_offset_ms.load(Relaxed),
                behind_ms: slot.behind_ms.load(Relaxed),
                presumed_dead_ms: slot.presumed_dead_ms.load(Relaxed),
            })
        };
        let snapshot = self.snapshot.borrow();
        snapshot
            .services
            .sites
            .iter()
            .flat_map(|sites| sites.peers())
            .map(|(name, _)| (name, status(name)))
            .collect()
    }

    /// Stores the result of a poll.
    pub fn record_peer_status(&self, name: SiteName, status: PeerStatus) {
        let Some(at) = self.peer_statuses().iter().position(|(peer, _)| *peer == name) else { return };
        let slot = &self.shared.services.peers[at];
        slot.responded_ms.store(status.responded_ms, Relaxed);
        slot.rtt_us.store(status.rtt_us, Relaxed);
        slot.clock_offset_ms.store(status.clock_offset_ms, Relaxed);
        slot.behind_ms.store(status.behind_ms, Relaxed);
        slot.presumed_dead_ms.store(status.presumed_dead_ms, Relaxed);
        slot.site.store(name.code(), Relaxed);
    }
}
