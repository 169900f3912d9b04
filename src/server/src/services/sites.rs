//! The background work of a site: polls the other sites, and expires tombstones and conflicts.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

use serde::{Deserialize, Serialize};
use stria_base::{PgId, SiteName, Throttle};
use stria_engine::replica::ExpireSiteRows;
use stria_env::Env;
use stria_gateway::context::{CoreState, ShardState, link::SiteLink, peer_health::PeerStatus};
use stria_jobs::{Job, JobError, Priority, Schedule};
use stria_meta::services::SitePosition;

/// The longest time for which a site holds a poll, and the pause after a failed one.
pub(super) const POLL_NS: u64 = 1_000_000_000;
/// The number of days for which tombstones and conflicts are kept.
const RETENTION_DAYS: u64 = 30;

/// A site's response to a poll. It is sent once the site has a newer state than the caller, or
/// after [`POLL_NS`].
#[derive(Serialize, Deserialize)]
pub(super) struct PollResponse {
    /// The position of the site's shared state.
    pub(super) position: SitePosition,
    /// Its clock, in milliseconds since 1970.
    pub(super) time_ms: u64,
    /// The time for which it has held the poll.
    pub(super) held_us: u64,
    /// The age of the oldest change that it has yet to send to the caller.
    pub(super) behind_ms: u64,
}

/// Keeps one polling task running for each other site. Runs on the first core of every host.
pub(super) async fn poll_peers(state: Rc<CoreState>) {
    let polled: Rc<RefCell<BTreeSet<SiteName>>> = Rc::default();
    while !state.stopping.get() {
        for (site, _) in state.peer_statuses() {
            if polled.borrow_mut().insert(site) {
                let (task_state, polled) = (state.clone(), polled.clone());
                state.env.spawn(async move {
                    poll_peer(&task_state, site).await;
                    polled.borrow_mut().remove(&site);
                });
            }
        }
        state.env.next_poll(POLL_NS / 4).await;
    }
}

async fn poll_peer(state: &CoreState, site: SiteName) {
    let (link, mut last_error, mut is_first) = (SiteLink(state), None, true);
    while !state.stopping.get() && state.peer_statuses().iter().any(|(name, _)| *name == site) {
        let polling = async {
            // The first poll has no position, so it returns at once and the site shows as up.
            let (sent_ns, position) = (state.env.mono_ns(), Some(link.position()).filter(|_| !is_first));
            let response: PollResponse = link.call(site, "poll", &position).await?;
            let rtt_us = ((state.env.mono_ns() - sent_ns) / 1000).saturating_sub(response.held_us);
            let clock_offset_ms = (response.time_ms + rtt_us / 2000) as i64 - state.site_clock_ms() as i64;
            let status = PeerStatus {
                responded_ms: state.now_ms(),
                rtt_us,
                clock_offset_ms,
                behind_ms: response.behind_ms,
            };
            state.record_peer_status(site, status);
            match response.position > link.position() {
                // One node of a cluster applies the state for all.
                true if state.open_shards().iter().any(|shard| shard.router.is_serving(PgId(0))) => {
                    link.sync_with(site).await?
                }
                true => state.env.sleep(POLL_NS / 10).await,
                false => {}
            }
            Ok::<(), stria_remote::RemoteError>(())
        };
        let error = polling.await.err().map(|error| error.message);
        match &error {
            Some(error) if last_error.as_ref() != Some(error) => {
                tracing::warn!(%site, %error, "cannot reach a site")
            }
            None if is_first => tracing::info!(%site, "connected to a site"),
            _ => {}
        }
        (is_first, last_error) = (error.is_some(), error);
        if is_first {
            state.env.sleep(POLL_NS).await;
        }
    }
}

/// Removes old tombstones and conflicts from the PGs that this shard serves, once a day.
pub(super) struct SiteRowExpiry {
    state: Rc<ShardState>,
}

impl SiteRowExpiry {
    pub(super) fn new(state: Rc<ShardState>) -> Self {
        Self { state }
    }
}

impl Job for SiteRowExpiry {
    fn name(&self) -> &'static str {
        "tombstone expiry"
    }

    fn priority(&self) -> Priority {
        Priority::Background
    }

    fn budget(&self) -> Throttle {
        Throttle::time_share(10)
    }

    fn schedule(&self) -> Schedule {
        let day_ns = self.state.shared.services.day_ms * 1_000_000;
        Schedule { initial_delay_ns: day_ns / 24, interval_ns: day_ns, retry_ns: 0 }
    }

    fn is_due(&self) -> bool {
        let snapshot = self.state.snapshot.borrow();
        (snapshot.services.sites.is_some() || !snapshot.outbox.is_empty()) && !stria_peer::clock::is_wrong()
    }

    async fn run(&mut self) -> Result<(), JobError> {
        let (state, day_ms) = (&self.state, self.state.shared.services.day_ms);
        let (snapshot, now_ms) = (state.snapshot.borrow().clone(), state.now_ms());
        let conflicts_before_ms = now_ms.saturating_sub(RETENTION_DAYS * day_ms);
        // A site that is far behind may still send a version that only the tombstone keeps deleted.
        let is_caught_up = state.peer_statuses().iter().all(|(_, status)| status.lag_ms(now_ms) < day_ms);
        let tombstones_before_ms = if is_caught_up { conflicts_before_ms } else { 0 };
        for bucket in
            snapshot.buckets.values().filter(|bucket| bucket.settings.versioning != Default::default())
        {
            for pg in state.pgs_of(bucket).filter(|pg| state.router.is_serving(*pg)) {
                let mut next = Some(Box::default());
                while let Some(cursor) = next.take().filter(|_| !state.stopping.get()) {
                    let (begun_ns, bucket) = (state.env.mono_ns(), bucket.bucket_id());
                    let expire =
                        ExpireSiteRows { bucket, pg, cursor, conflicts_before_ms, tombstones_before_ms };
                    next = state.gateway.call(pg, expire).await?;
                    state.env.sleep(self.budget().pause_ns(state.env.mono_ns() - begun_ns)).await;
                }
            }
        }
        Ok(())
    }
}
