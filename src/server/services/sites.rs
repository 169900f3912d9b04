//! The background work of a site: polls the other sites, and expires tombstones and conflicts.

mod dead_sites;

use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

use stria_api::{link::PollResponse, routes::PollSite};
use stria_base::{SiteName, Throttle};
use stria_drive::jobs::{Job, JobError, Priority, Schedule};
use stria_engine::bucket_replication::ExpireSiteRows;
use stria_env::Env;
use stria_gateway::context::{
    CoreState, ShardState,
    link::SiteLink,
    peer_health::{DOWN_AFTER_MS, PeerStatus},
};
use stria_meta::services::SitePosition;

use self::dead_sites::DeadSiteDetector;

/// The longest time for which a site holds a poll, and the pause after a failed one.
pub(super) const POLL_NS: u64 = 1_000_000_000;
/// The number of days for which tombstones and conflicts are kept.
const RETENTION_DAYS: u64 = 30;

/// Decides from repeated looks at a site's backlog when it has no versions of unknown age left.
///
/// The jobs that a scan or a retry adds have the time of that moment, however old their versions
/// are. All jobs that exist when the last scan, gap or failed job disappears must be sent as well.
#[derive(Default)]
pub(super) struct CatchUp {
    /// The time of the first look since which there were no scans, gaps or failed jobs.
    all_queued_ms: Option<u64>,
    /// Whether the jobs of that time have been sent. It stays set if the sender's clock steps back.
    has_caught_up: bool,
}

impl CatchUp {
    /// Takes a look that has ended at `now_ms`. `is_incomplete` is as in a [`PollResponse`], and
    /// `oldest_ms` is the time of the oldest job. Both times are by the clock of the sending site.
    pub(super) fn is_done(&mut self, is_incomplete: bool, oldest_ms: Option<u64>, now_ms: u64) -> bool {
        if is_incomplete {
            *self = Self::default();
            return false;
        }
        let all_queued_ms = *self.all_queued_ms.get_or_insert(now_ms);
        self.has_caught_up |= oldest_ms.is_none_or(|oldest_ms| oldest_ms > all_queued_ms);
        self.has_caught_up
    }
}

/// Measures how far this site is behind another, from the responses to its polls. Times are in
/// milliseconds since 1970. Until a site has caught up once, its lag is unbounded.
#[derive(Default)]
struct LagMeter {
    catch_up: CatchUp,
    /// The last time at which the other site owed no versions of unknown age.
    complete_ms: u64,
    /// The oldest shared state of the other site that this one lacks, and when it was first seen.
    awaited: Option<(SitePosition, u64)>,
}

impl LagMeter {
    /// Returns the lag in milliseconds. `position` is that of this site's shared state.
    fn measure(&mut self, response: &PollResponse, position: SitePosition, now_ms: u64) -> u64 {
        let oldest_ms = (response.behind_ms > 0).then(|| response.time_ms.saturating_sub(response.behind_ms));
        if self.catch_up.is_done(response.is_incomplete, oldest_ms, response.time_ms) {
            self.complete_ms = now_ms;
        }
        self.awaited.take_if(|(awaited, _)| *awaited <= position);
        if response.position > position {
            self.awaited.get_or_insert((response.position, now_ms));
        }
        let current_ms = self.awaited.map_or(now_ms, |(_, since_ms)| since_ms).min(self.complete_ms);
        response.behind_ms.max(now_ms.saturating_sub(current_ms))
    }
}

/// Keeps one polling task running for each other site, and notes which of them are presumed dead.
/// Runs on the first core of every host.
pub(super) async fn poll_peers(state: Rc<CoreState>) {
    let detector: Rc<RefCell<DeadSiteDetector>> = Rc::default();
    while !state.stopping.get() {
        let now_ms = state.now_ms();
        let dead = detector.borrow_mut().detect(now_ms.saturating_sub(DOWN_AFTER_MS));
        for (site, status) in state.peer_statuses() {
            if dead.contains(&site) {
                state.record_peer_status(site, PeerStatus { presumed_dead_ms: now_ms, ..status });
            }
            if !state.snapshot.borrow().cluster.is_from_copies && detector.borrow_mut().watch(site, now_ms) {
                let (task_state, detector) = (state.clone(), detector.clone());
                state.env.spawn(async move {
                    poll_peer(&task_state, site, &detector).await;
                    detector.borrow_mut().forget(site);
                });
            }
        }
        state.env.next_poll(POLL_NS / 4).await;
    }
}

/// Draws whether this host fetches a newer shared state now. One host applies it for all, and
/// applying it twice has no effect. No host is elected, because that one might be unable to reach
/// the other site.
fn is_turn_to_sync(state: &CoreState) -> bool {
    let hosts: BTreeSet<_> = state.snapshot.borrow().cluster.participating_processes().collect();
    state.env.random().is_multiple_of(hosts.len().max(1) as u64)
}

async fn poll_peer(state: &CoreState, site: SiteName, detector: &RefCell<DeadSiteDetector>) {
    let (link, mut last_error, mut is_first) = (SiteLink(state), None, true);
    let mut lag = LagMeter::default();
    while !state.stopping.get() && state.peer_statuses().iter().any(|(name, _)| *name == site) {
        let polling = async {
            // The first poll has no position, so it returns at once and the site shows as up.
            let (sent_ns, position) = (state.env.mono_ns(), (!is_first).then_some(link.position()));
            let response = link.call::<PollSite>(site, &position).await?;
            let rtt_us = ((state.env.mono_ns() - sent_ns) / 1000).saturating_sub(response.held_us);
            let clock_offset_ms = (response.time_ms + rtt_us / 2000) as i64 - state.site_clock_ms() as i64;
            let status = PeerStatus {
                responded_ms: state.now_ms(),
                rtt_us,
                clock_offset_ms,
                behind_ms: lag.measure(&response, link.position(), state.now_ms()),
                presumed_dead_ms: 0,
            };
            state.record_peer_status(site, status);
            detector.borrow_mut().on_response(site, response.reachable, status.responded_ms);
            match response.position > link.position() {
                true if is_turn_to_sync(state) => link.sync_with(site).await?,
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
                    next = match state.gateway.call(pg, expire).await {
                        // The PG's next primary does the rest.
                        Err(stria_engine::EngineError::WrongShard) => None,
                        result => result?,
                    };
                    state.env.sleep(self.budget().pause_ns(state.env.mono_ns() - begun_ns)).await;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(version: u64) -> SitePosition {
        SitePosition { version, ..SitePosition::default() }
    }

    fn response(version: u64, is_incomplete: bool) -> PollResponse {
        PollResponse {
            position: at(version),
            time_ms: 0,
            held_us: 0,
            behind_ms: 0,
            is_incomplete,
            reachable: Vec::new(),
        }
    }

    #[test]
    fn a_shared_state_that_is_not_applied_counts_as_lag() {
        let mut lag = LagMeter::default();
        assert_eq!(lag.measure(&response(2, false), at(1), 1_000), 0);
        assert_eq!(lag.measure(&response(3, false), at(1), 9_000), 8_000);
        assert_eq!(lag.measure(&response(4, false), at(3), 9_500), 0);
    }

    #[test]
    fn scans_and_failed_jobs_count_as_lag() {
        let mut lag = LagMeter::default();
        assert_eq!(lag.measure(&response(1, true), at(1), 50_000), 50_000, "a new site lacks everything");
        assert_eq!(lag.measure(&response(1, false), at(1), 51_000), 0);
        assert_eq!(lag.measure(&response(1, true), at(1), 54_000), 3_000);
    }

    #[test]
    fn the_last_jobs_of_a_scan_count_as_lag_until_they_are_sent() {
        let mut lag = LagMeter::default();
        let mut measure = |time_ms, behind_ms| {
            lag.measure(&PollResponse { time_ms, behind_ms, ..response(1, false) }, at(1), time_ms)
        };
        assert_eq!(measure(50_000, 10), 50_000);
        assert_eq!(measure(52_000, 2_010), 52_000);
        assert_eq!(measure(53_000, 500), 500);
    }

    #[test]
    fn a_site_stays_caught_up_when_the_clock_of_the_sender_steps_back() {
        let mut catch_up = CatchUp::default();
        assert!(catch_up.is_done(false, None, 9_000));
        assert!(catch_up.is_done(false, Some(1_000), 1_010));
        assert!(!catch_up.is_done(true, None, 1_020));
        assert!(!catch_up.is_done(false, Some(1_025), 1_030));
    }

    #[test]
    fn a_handover_waits_for_the_jobs_that_a_scan_has_added_since_its_start() {
        let mut catch_up = CatchUp::default();
        assert!(!catch_up.is_done(false, Some(900), 1_000));
        assert!(!catch_up.is_done(true, None, 1_100));
        assert!(!catch_up.is_done(false, Some(1_150), 1_200));
        assert!(catch_up.is_done(false, Some(1_250), 1_300));
    }
}
