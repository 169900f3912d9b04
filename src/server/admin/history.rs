//! The load of the whole cluster during the last hour, for the console's charts.
//!
//! Time is divided into slots of [`SLOT_MS`] on the wall clock, so all hosts use the same ones. At
//! the end of each, a host samples the counters of its cores. Shortly afterwards it fetches the new
//! samples of every other host over the control connections. It thus still has the past of a host
//! that has failed, and a request for the history causes no work on a core or on another host.
//!
//! A slot without a sample is missing, which differs from a sample without activity. Samples are
//! kept only in memory. Runs on the control thread, and only if the console is on.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{http::StatusCode, response::Response};
use serde::{Deserialize, Serialize};
use stria_api::{
    histogram::Histogram,
    history::{HistoryHost, HistoryPoint, Load, LoadHistory},
    routes::GetHistory,
};
use stria_gateway::telemetry::metrics::CoreReport;
use stria_linux::io_queue::IoKind;
use stria_peer::{MessageKind, clock};
use stria_placement::{DRIVE_ID_STRIDE, DriveId, DriveNames, HostId};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{AdminState, ClusterHandle, drives, reply, text};

const SLOT_MS: u64 = 10_000;
/// The number of slots between the first and the last point of a response.
const SLOTS_SHOWN: u64 = 3_600_000 / SLOT_MS;
/// This many of the newest slots are not shown while a sample may still be on its way.
const SLOTS_PENDING: u64 = 2;
/// A timer that fires this much before the end of a slot counts as punctual.
const EARLY_MS: u64 = 1_000;
/// The time that other hosts get to take their samples, and then again to send them.
const PEER_WAIT: Duration = Duration::from_secs(2);

/// Counters since a start, or their increase.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Activity {
    requests: u64,
    errors: u64,
    received_bytes: u64,
    sent_bytes: u64,
    read_bytes: u64,
    written_bytes: u64,
    first_bytes: Histogram,
}

impl Activity {
    fn add_increase(&mut self, earlier: &Self, later: &Self) {
        self.requests += later.requests.saturating_sub(earlier.requests);
        self.errors += later.errors.saturating_sub(earlier.errors);
        self.received_bytes += later.received_bytes.saturating_sub(earlier.received_bytes);
        self.sent_bytes += later.sent_bytes.saturating_sub(earlier.sent_bytes);
        self.read_bytes += later.read_bytes.saturating_sub(earlier.read_bytes);
        self.written_bytes += later.written_bytes.saturating_sub(earlier.written_bytes);
        self.first_bytes.add(&later.first_bytes.since(&earlier.first_bytes));
    }
}

/// The counters of the gateways (`None`) and of each drive. They are kept apart because
/// those of a drive begin at zero when it restarts.
type Totals = BTreeMap<Option<DriveId>, Activity>;

fn totals_of(reports: &[CoreReport]) -> Totals {
    let mut totals = Totals::new();
    for report in reports {
        let total = totals.entry(None).or_default();
        for (_, count) in &report.operations {
            total.requests +=
                count.ok + count.client_errors + count.slowed + count.server_errors + count.gone;
            total.errors += count.server_errors;
            total.received_bytes += count.received_bytes;
            total.sent_bytes += count.sent_bytes;
            total.first_bytes.add(&count.first_bytes);
        }
        for shard in &report.shards {
            let total = totals.entry(Some(shard.drive.id)).or_default();
            for (_, io) in &shard.io {
                total.read_bytes += io.bytes[IoKind::Read as usize];
                total.written_bytes += io.bytes[IoKind::Write as usize];
            }
        }
    }
    totals
}

/// The activity of one host since its previous sample.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct HostSample {
    activity: Activity,
    elapsed_ms: u64,
}

/// The samples of one host, by the slot at whose start they were taken.
type HostSamples = BTreeMap<u64, HostSample>;

/// The response to another host.
#[derive(Serialize, Deserialize)]
struct SharedSamples {
    histogram_bounds_us: Vec<u64>,
    samples: HostSamples,
}

/// The samples of all hosts. Clones share them, and work on any thread.
#[derive(Clone)]
pub struct History {
    own_host: HostId,
    samples: watch::Sender<BTreeMap<HostId, HostSamples>>,
}

impl History {
    /// Creates the empty history of a host.
    #[must_use]
    pub fn new(own_host: HostId) -> Self {
        Self { own_host, samples: watch::Sender::default() }
    }

    /// Encodes this host's samples from `first_slot` on, for another host.
    #[must_use]
    pub fn share(&self, first_slot: u64) -> Vec<u8> {
        let mut samples = HostSamples::new();
        if let Some(own) = self.samples.borrow().get(&self.own_host) {
            samples.extend(own.range(first_slot..));
        }
        let shared = SharedSamples { histogram_bounds_us: Histogram::bounds_us().to_vec(), samples };
        serde_json::to_vec(&shared).expect("samples encode as JSON")
    }

    /// Adds samples of `host`, and drops all that are too old or that are in the future.
    fn add(&self, host: HostId, samples: HostSamples, now_slot: u64) {
        let kept = now_slot.saturating_sub(SLOTS_SHOWN + SLOTS_PENDING)..=now_slot + 1;
        self.samples.send_modify(|all| {
            all.entry(host).or_default().extend(samples.into_iter().filter(|(slot, _)| kept.contains(slot)));
            if host == self.own_host {
                all.values_mut().for_each(|samples| samples.retain(|slot, _| kept.contains(slot)));
                all.retain(|_, samples| !samples.is_empty());
            }
        });
    }

    /// Fetches the new samples of `host` from one of its drives.
    async fn fetch(self, cluster: ClusterHandle, host: HostId, drive: DriveId) -> Option<()> {
        let last_slot = self.samples.borrow().get(&host).and_then(|known| known.keys().next_back().copied());
        let request = last_slot.map_or(0, |slot| slot + 1).to_le_bytes().into();
        let call = cluster.connections.call(drive, MessageKind::LoadSamples, request);
        let response = timeout(PEER_WAIT, call).await;
        let mut shared: SharedSamples = serde_json::from_slice(&response.ok()?.ok()?).ok()?;
        if shared.histogram_bounds_us != Histogram::bounds_us() {
            shared.samples.values_mut().for_each(|sample| sample.activity.first_bytes = Histogram::default());
        }
        self.add(host, shared.samples, current_slot());
        Some(())
    }

    /// Returns the host that runs a drive. Its id implies the host, unless it has been moved.
    fn host_of(&self, cluster: &ClusterHandle, drive: DriveId) -> HostId {
        if cluster.connections.is_local(drive) {
            return self.own_host;
        }
        let seen =
            cluster.connections.with_table(|table| table.peers.get(&drive).map(|it| it.heartbeat.host));
        seen.unwrap_or(HostId(drive.0 % DRIVE_ID_STRIDE))
    }

    fn points(&self, hosts: &[HistoryHost], now_slot: u64) -> Vec<HistoryPoint> {
        let all = self.samples.borrow();
        let missing_hosts = |slot: u64| {
            let lacks = |id: &u16| all.get(&HostId(*id)).is_none_or(|samples| !samples.contains_key(&slot));
            Vec::from_iter(hosts.iter().map(|host| host.id).filter(lacks))
        };
        let settled = now_slot.saturating_sub(SLOTS_PENDING);
        let last = (settled..=now_slot).rfind(|slot| missing_hosts(*slot).is_empty()).unwrap_or(settled);
        let point = |slot: u64| HistoryPoint {
            time_ms: slot * SLOT_MS,
            missing_hosts: missing_hosts(slot),
            load: load_of(&Vec::from_iter(all.values().filter_map(|samples| samples.get(&slot)))),
        };
        (last.saturating_sub(SLOTS_SHOWN)..=last).map(point).collect()
    }
}

fn load_of(samples: &[&HostSample]) -> Option<Load> {
    let rate = |count: fn(&Activity) -> u64| -> f64 {
        samples.iter().map(|it| count(&it.activity) as f64 * 1e3 / it.elapsed_ms.max(SLOT_MS) as f64).sum()
    };
    let mut first_bytes = Histogram::default();
    samples.iter().for_each(|sample| first_bytes.add(&sample.activity.first_bytes));
    (!samples.is_empty()).then(|| Load {
        requests_per_s: rate(|it| it.requests),
        errors_per_s: rate(|it| it.errors),
        received_bytes_per_s: rate(|it| it.received_bytes),
        sent_bytes_per_s: rate(|it| it.sent_bytes),
        read_bytes_per_s: rate(|it| it.read_bytes),
        written_bytes_per_s: rate(|it| it.written_bytes),
        first_byte_median_s: first_bytes.quantile(0.5),
        first_byte_p99_s: first_bytes.quantile(0.99),
    })
}

fn current_slot() -> u64 {
    (clock::now_ms() + EARLY_MS) / SLOT_MS
}

/// Records the history until the process exits. It wakes each core once in a slot.
pub(super) async fn record(state: Arc<AdminState>) {
    let history = &state.info.history;
    let (mut earlier, mut earlier_at) = (Totals::new(), state.info.started);
    loop {
        let due_ms = (current_slot() + 1) * SLOT_MS;
        sleep(Duration::from_millis(due_ms.saturating_sub(clock::now_ms()).min(SLOT_MS + EARLY_MS))).await;
        let (slot, now, reports) = (current_slot(), Instant::now(), state.queries.reports().await);
        let mut samples = HostSamples::new();
        // Without one of the cores, the host would seem less busy than it is.
        if reports.len() == usize::from(state.info.cores) {
            let (totals, mut activity) = (totals_of(&reports), Activity::default());
            for (source, total) in &totals {
                activity.add_increase(&earlier.get(source).copied().unwrap_or_default(), total);
            }
            samples.insert(slot, HostSample { activity, elapsed_ms: (now - earlier_at).as_millis() as u64 });
            (earlier, earlier_at) = (totals, now);
        }
        history.add(history.own_host, samples, slot);
        fetch_from_peers(&state).await;
    }
}

async fn fetch_from_peers(state: &AdminState) {
    let history = &state.info.history;
    let cluster = || state.best_drive().and_then(|drive| drive.cluster);
    let peers_of = |cluster: ClusterHandle| {
        let reachable = cluster.connections.with_table(|table| table.reachable(clock::mono_now()));
        let by_host = reachable.into_iter().map(|drive| (history.host_of(&cluster, drive), drive));
        BTreeMap::from_iter(by_host.filter(|(host, _)| *host != history.own_host))
    };
    let Some(peers) = cluster().map(peers_of).filter(|peers| !peers.is_empty()) else { return };
    sleep(PEER_WAIT).await;
    let Some(cluster) = cluster() else { return };
    let fetches = peers.into_iter().map(|(host, drive)| history.clone().fetch(cluster.clone(), host, drive));
    JoinSet::from_iter(fetches).join_all().await;
}

/// `GET /history`
pub(super) fn get(state: &AdminState) -> Response {
    let history = &state.info.history;
    if state.info.console.is_none() {
        return text(StatusCode::NOT_FOUND, "a server with --console false keeps no history");
    }
    let Some(drive) = state.best_drive() else { return drives::none_running() };
    let mut names = BTreeMap::from([(history.own_host, String::new())]);
    if let Some(cluster) = &drive.cluster {
        let members = DriveNames::of(&cluster.state().cluster).0.into_iter();
        names.extend(members.map(|(drive, name)| (history.host_of(cluster, drive), name.host)));
    }
    let hosts = Vec::from_iter(names.into_iter().map(|(id, name)| HistoryHost { id: id.0, name }));
    let points = history.points(&hosts, clock::now_ms() / SLOT_MS);
    reply::<GetHistory>(StatusCode::OK, &LoadHistory { interval_seconds: SLOT_MS / 1000, hosts, points })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_samples_keep_their_schema() {
        let schema = stria_schema::Schema::default().with::<SharedSamples>("load samples");
        expect_test::expect_file!["history_schema.txt"].assert_eq(&schema.to_string());
    }

    fn samples(slots: impl IntoIterator<Item = u64>, requests: u64, elapsed_ms: u64) -> HostSamples {
        let sample = HostSample { activity: Activity { requests, ..Activity::default() }, elapsed_ms };
        slots.into_iter().map(|slot| (slot, sample)).collect()
    }

    #[test]
    fn points_add_up_the_hosts_and_name_those_without_a_sample() {
        let (history, hosts) =
            (History::new(HostId(1)), [1, 2].map(|id| HistoryHost { id, name: "".into() }));
        history.add(HostId(1), samples(996..=1000, 10, SLOT_MS), 1000);
        history.add(HostId(2), samples([997], 40, 2 * SLOT_MS), 1000);
        let newest = |count: usize| {
            let points = history.points(&hosts, 1000);
            assert_eq!(points[points.len() - 1].time_ms - points[0].time_ms, 3_600_000);
            let summary = |it: HistoryPoint| {
                (it.time_ms / SLOT_MS, it.missing_hosts, it.load.map(|load| load.requests_per_s))
            };
            Vec::from_iter(points.into_iter().rev().take(count).map(summary))
        };
        let (alone, both) = (Some(1.0), Some(3.0));
        assert_eq!(
            newest(4),
            [(998, vec![2], alone), (997, vec![], both), (996, vec![2], alone), (995, vec![1, 2], None)]
        );
        history.add(HostId(2), samples([1000], 0, SLOT_MS), 1000);
        assert_eq!(newest(1), [(1000, vec![], alone)]);
    }

    #[test]
    fn only_the_samples_of_the_last_hour_are_kept() {
        let history = History::new(HostId(1));
        history.add(HostId(2), samples(0..5_000, 1, SLOT_MS), 1000);
        assert_eq!(history.samples.borrow()[&HostId(2)].len() as u64, SLOTS_SHOWN + SLOTS_PENDING + 2);
        history.add(HostId(1), samples([2000], 1, SLOT_MS), 2000);
        assert_eq!(Vec::from_iter(history.samples.borrow().keys().copied()), [HostId(1)]);
    }
}
