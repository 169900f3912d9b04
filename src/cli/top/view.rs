//! Builds the tables of `stria top` from two samples.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use stria_api::{
    histogram::Histogram,
    top::{CoreSample, HotKey, OperationCount, Phases, Sample, VolumeSample},
};
use stria_linux::phases::Phase;

use crate::table::Table;

/// Number of keys, PGs or tenants that are shown.
const KEYS_SHOWN: usize = 10;

/// Rounds a number for display.
fn rounded(number: f64) -> Value {
    let digits = if number < 10.0 { 100.0 } else { 1.0 };
    json!((number * digits).round() / digits)
}

fn milliseconds(times: &Histogram, of: f64) -> Value {
    times.quantile(of).map_or(Value::Null, |seconds| rounded(seconds * 1e3))
}

/// Returns the activity between two samples as tables.
#[must_use]
pub fn view(before: &Sample, after: &Sample) -> Vec<Table> {
    let seconds = (after.uptime_s - before.uptime_s).max(0.001);
    let (then, now) = (&before.hot_spots, &after.hot_spots);
    vec![
        operations(before, after, seconds),
        phases(before, after, seconds),
        cores(before, after, seconds),
        drives(before, after, seconds),
        hottest(Table::new("hottest keys", &["per_s", "key"]), &then.keys, &now.keys, seconds),
        hottest(Table::new("hottest pgs", &["per_s", "pg"]), &then.pgs, &now.pgs, seconds),
        hottest(Table::new("busiest tenants", &["per_s", "tenant"]), &then.tenants, &now.tenants, seconds),
    ]
}

fn sums(sample: &Sample) -> BTreeMap<&str, OperationCount> {
    let mut sums = BTreeMap::<&str, OperationCount>::new();
    for (name, count) in sample.cores.iter().flat_map(|core| &core.operations) {
        sums.entry(name).or_default().add(count);
    }
    sums
}

fn operations(before: &Sample, after: &Sample, seconds: f64) -> Table {
    let columns = &[
        "operation",
        "per_s",
        "errors_per_s",
        "p50_ms",
        "p99_ms",
        "slowest_phase",
        "received_per_s_bytes",
        "sent_per_s_bytes",
    ];
    let mut table = Table::new("operations", columns);
    let earlier = sums(before);
    let mut rows: Vec<(u64, Vec<Value>)> = Vec::new();
    for (name, now) in sums(after) {
        let then = earlier.get(name).copied().unwrap_or_default();
        let times = now.durations.since(&then.durations);
        if times.count() == 0 {
            continue;
        }
        let per_s = |now: u64, then: u64| now.saturating_sub(then) as f64 / seconds;
        let errors =
            |count: &OperationCount| count.client_errors + count.slowed + count.server_errors + count.gone;
        let spent = Phase::ALL.map(|phase| {
            let at = phase as usize;
            (now.phase_ns[at].saturating_sub(then.phase_ns[at]), phase.name())
        });
        let row = vec![
            json!(name),
            rounded(times.count() as f64 / seconds),
            rounded(per_s(errors(&now), errors(&then))),
            milliseconds(&times, 0.5),
            milliseconds(&times, 0.99),
            json!(spent.iter().max().expect("there are phases").1),
            json!(per_s(now.received_bytes, then.received_bytes) as u64),
            json!(per_s(now.sent_bytes, then.sent_bytes) as u64),
        ];
        rows.push((times.count(), row));
    }
    rows.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
    rows.into_iter().for_each(|(_, row)| table.push(row));
    table
}

fn phases(before: &Sample, after: &Sample, seconds: f64) -> Table {
    let mut table = Table::new("phases", &["phase", "share_percent", "per_s", "p50_ms", "p99_ms"]);
    let sum = |sample: &Sample| {
        let mut sums = Phases::default();
        for core in &sample.cores {
            sums.iter_mut().zip(&core.phases).for_each(|(sum, times)| sum.add(times));
        }
        sums
    };
    let (now, then) = (sum(after), sum(before));
    let spent: Vec<Histogram> = now.iter().zip(&then).map(|(now, then)| now.since(then)).collect();
    let whole_s: f64 = spent.iter().map(Histogram::sum_seconds).sum();
    for (phase, times) in Phase::ALL.iter().zip(&spent).filter(|(_, times)| times.count() > 0) {
        table.push(vec![
            json!(phase.name()),
            rounded(100.0 * times.sum_seconds() / whole_s.max(1e-9)),
            rounded(times.count() as f64 / seconds),
            milliseconds(times, 0.5),
            milliseconds(times, 0.99),
        ]);
    }
    table
}

fn cores(before: &Sample, after: &Sample, seconds: f64) -> Table {
    let columns = &[
        "core",
        "cpu_percent",
        "per_s",
        "in_flight",
        "connections",
        "ring",
        "ring_full_per_s",
        "io_in_flight",
    ];
    let mut table = Table::new("cores", columns);
    let requests =
        |core: &CoreSample| core.operations.iter().map(|(_, count)| count.durations.count()).sum::<u64>();
    for core in &after.cores {
        let then = before.cores.iter().find(|then| then.core == core.core);
        let cpu = core.cpu_s.zip(then.and_then(|then| then.cpu_s));
        table.push(vec![
            json!(core.core),
            cpu.map_or(Value::Null, |(now, then)| rounded(100.0 * (now - then).max(0.0) / seconds)),
            rounded(requests(core).saturating_sub(then.map_or(0, requests)) as f64 / seconds),
            json!(core.in_flight),
            json!(core.connections),
            json!(core.ring_messages),
            rounded(core.ring_full.saturating_sub(then.unwrap_or(core).ring_full) as f64 / seconds),
            json!(core.operations_in_flight),
        ]);
    }
    table
}

fn drives(before: &Sample, after: &Sample, seconds: f64) -> Table {
    let columns = &[
        "drive",
        "state",
        "bytes",
        "free_bytes",
        "full_percent",
        "iops",
        "io_ms",
        "p99_ms",
        "queue",
        "mean_queue",
    ];
    let mut table = Table::new("drives", columns);
    for drive in after.drives.iter().filter(|drive| drive.path.is_some()) {
        let path = drive.path.as_ref().map(|path| path.display().to_string());
        let volumes: Vec<_> = after.volumes.iter().filter(|volume| volume.drive == path).collect();
        let mut row = vec![json!(path), json!(drive.state)];
        if !volumes.is_empty() {
            row.extend(load(before, &volumes, seconds));
        }
        row.resize(columns.len(), Value::Null);
        table.push(row);
    }
    table
}

/// Returns the space of `volumes` and their I/O since `before`, in the order of the columns.
fn load(before: &Sample, volumes: &[&VolumeSample], seconds: f64) -> Vec<Value> {
    let mut latencies = Histogram::default();
    for now in volumes {
        let then = before.volumes.iter().find(|then| (&then.drive, then.volume) == (&now.drive, now.volume));
        latencies.add(&now.latencies.since(&then.unwrap_or(now).latencies));
    }
    let sum = |of: fn(&VolumeSample) -> u64| volumes.iter().map(|volume| of(volume)).sum::<u64>();
    let (bytes, free_bytes) = (sum(|volume| volume.bytes), sum(|volume| volume.free_bytes));
    let (operations, io_s) = (latencies.count() as f64, latencies.sum_seconds());
    vec![
        json!(bytes),
        json!(free_bytes),
        rounded(100.0 * (1.0 - free_bytes as f64 / bytes.max(1) as f64)),
        rounded(operations / seconds),
        rounded(1e3 * io_s / operations.max(1.0)),
        milliseconds(&latencies, 0.99),
        json!(sum(|volume| volume.queue_depth)),
        rounded(io_s / seconds),
    ]
}

/// Fills `table` with the rates of the busiest entries.
fn hottest(mut table: Table, before: &[HotKey], after: &[HotKey], seconds: f64) -> Table {
    // For a newly tracked key, count only the requests that are certainly its own.
    let sum = |keys: &[HotKey], of: fn(&HotKey) -> u64| {
        let mut sums = BTreeMap::<String, u64>::new();
        keys.iter().for_each(|key| *sums.entry(key.name.clone()).or_default() += of(key));
        sums
    };
    let (then, certain) = (sum(before, |key| key.count), sum(after, |key| key.count - key.doubtful));
    let since = |(name, count): (String, u64)| {
        let count = then.get(&name).map_or(certain[&name], |then| count.saturating_sub(*then));
        (count, name)
    };
    let mut rows: Vec<(u64, String)> = sum(after, |key| key.count).into_iter().map(since).collect();
    rows.retain(|(count, _)| *count > 0);
    rows.sort_by(|a, b| b.cmp(a));
    rows.truncate(KEYS_SHOWN);
    // A key may have line breaks and control characters, which a terminal would obey.
    let shown = |name: &str| name.escape_debug().to_string();
    rows.iter()
        .for_each(|(count, name)| table.push(vec![rounded(*count as f64 / seconds), json!(shown(name))]));
    table
}

#[cfg(test)]
mod tests {
    use stria_api::{drives::LocalDriveStatus, top::HotSpotReport};

    use super::*;

    /// Returns a sample of a server with one core and two volumes, whose load is constant.
    fn sample_after(seconds: u64) -> Sample {
        let core = CoreSample {
            core: 0,
            cpu_s: None,
            connections: 0,
            in_flight: 0,
            operations: Vec::new(),
            phases: Phases::default(),
            ring_messages: 7,
            ring_full: 3 * seconds,
            operations_in_flight: 9,
        };
        // Each volume completes four operations of half a second in each second.
        let mut latencies = Histogram::default();
        (0..4 * seconds).for_each(|_| latencies.record(500_000_000));
        let volume = |volume: u16| VolumeSample {
            drive: Some("/drive".to_owned()),
            volume,
            core: 0,
            bytes: 0,
            free_bytes: 0,
            queue_depth: 5,
            latencies,
        };
        let hot =
            |name: &str, per_s: u64| HotKey { name: name.to_owned(), count: per_s * seconds, doubtful: 0 };
        Sample {
            uptime_s: seconds as f64,
            cores: vec![core],
            volumes: vec![volume(0), volume(1)],
            drives: vec![LocalDriveStatus { path: Some("/drive".into()), ..LocalDriveStatus::default() }],
            hot_spots: HotSpotReport {
                // Two cores report the hottest key.
                keys: vec![hot("b/warm", 30), hot("b/hot", 20), hot("b/hot", 20)],
                pgs: vec![hot("8", 10), hot("17", 60)],
                tenants: vec![hot("ann", 50), hot("bob", 20)],
            },
            histogram_bounds_us: Vec::new(),
        }
    }

    fn rows_of(name: &str) -> Value {
        let tables = view(&sample_after(10), &sample_after(12));
        tables.iter().find(|table| table.name == name).expect("the table exists").to_json()
    }

    #[test]
    fn keys_pgs_and_tenants_are_ranked_by_their_rates() {
        let keys = json!([{"key": "b/hot", "per_s": 40.0}, {"key": "b/warm", "per_s": 30.0}]);
        assert_eq!(rows_of("hottest keys"), keys);
        let pgs = json!([{"pg": "17", "per_s": 60.0}, {"pg": "8", "per_s": 10.0}]);
        assert_eq!(rows_of("hottest pgs"), pgs);
        let tenants = json!([{"tenant": "ann", "per_s": 50.0}, {"tenant": "bob", "per_s": 20.0}]);
        assert_eq!(rows_of("busiest tenants"), tenants);
    }

    #[test]
    fn cores_show_their_rings_and_drives_the_queues_of_their_volumes() {
        let cores = rows_of("cores");
        assert_eq!(cores[0]["ring"], json!(7));
        assert_eq!(cores[0]["ring_full_per_s"], json!(3.0));
        assert_eq!(cores[0]["io_in_flight"], json!(9));
        let drives = rows_of("drives");
        assert_eq!(drives[0]["queue"], json!(10));
        assert_eq!(drives[0]["mean_queue"], json!(4.0));
    }
}
