//! Samples the resources of the server and the latency of its clients, and writes them as CSV and
//! as plots while the run continues.

use std::{
    fs,
    io::{self, Write},
    mem,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use stria_base::MIB;
use stria_bench::{
    LatencyHistogram,
    report::{
        format,
        plot::{self, Axis, Line, Marker},
    },
};
use stria_harness::status_field;

use super::{
    Phase, Soak,
    faults::{Fault, InjectedFault},
    lock,
};
use crate::{drives::footprint::Footprint, faults::ensure, server::Metrics};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The progress is printed and the plots are redrawn after this many samples.
const SAMPLES_PER_REPORT: usize = 12;

/// The counters of a run.
#[derive(Default)]
pub(super) struct Statistics {
    /// The requests with a definite outcome.
    pub answered: u64,
    /// The requests that had to be repeated.
    pub repeated: u64,
    /// The number of small objects that exist.
    pub small_objects: i64,
    /// The number of those that the audit has read.
    pub audited: u64,
    /// The largest RSS of any server process.
    pub peak_bytes: u64,
    /// The number of times that the snapshots were replaced and an object was undeleted.
    pub history_rounds: u64,
    /// The verified reads through the alias of a snapshot.
    pub snapshot_reads: u64,
    /// Those of them whose key had been written since the snapshot.
    pub changed_snapshot_reads: u64,
    /// The most live bytes that packs had in any sample.
    pub peak_packed_bytes: u64,
    /// The same for their dead bytes.
    pub peak_dead_bytes: u64,
    /// The dead bytes that the audit has seen a compaction free.
    pub compacted_bytes: u64,
    /// The latencies of reads of small objects since the last sample, including retries.
    pub reads: LatencyHistogram,
    /// The same for writes.
    pub writes: LatencyHistogram,
    pub faults: Vec<InjectedFault>,
}

/// The measurements at one time. A value is `None` if a fault made it unavailable. Sizes are in
/// MiB, and latencies in microseconds.
#[derive(Default)]
pub(super) struct Sample {
    pub seconds: f64,
    pub is_steady: bool,
    small_objects: i64,
    answered: u64,
    repeated: u64,
    pub rss: Option<f64>,
    /// The anonymous memory of the metadata processes.
    pub metadata_rss: Option<f64>,
    /// The memory of the index and of the body cache.
    pub caches: Option<f64>,
    /// The descriptors of all processes.
    pub descriptors: Option<f64>,
    /// The threads of all processes.
    pub threads: Option<f64>,
    /// The space of the volumes without their WALs.
    pub data: Option<f64>,
    pub wal: Option<f64>,
    pub live_wal: Option<f64>,
    packed: Option<f64>,
    dead_in_packs: Option<f64>,
    history_objects: Option<f64>,
    read_p99: Option<f64>,
    write_p99: Option<f64>,
}

/// Selects or derives one value of a sample.
pub(super) type Measure = fn(&Sample) -> Option<f64>;

const COLUMNS: [(&str, Measure); 18] = [
    ("seconds", |sample| Some(sample.seconds)),
    ("is_steady", |sample| Some(f64::from(u8::from(sample.is_steady)))),
    ("small_objects", |sample| Some(sample.small_objects as f64)),
    ("requests_answered", |sample| Some(sample.answered as f64)),
    ("requests_repeated", |sample| Some(sample.repeated as f64)),
    ("rss_mib", |sample| sample.rss),
    ("metadata_rss_mib", |sample| sample.metadata_rss),
    ("index_and_cache_mib", |sample| sample.caches),
    ("descriptors", |sample| sample.descriptors),
    ("threads", |sample| sample.threads),
    ("data_mib", |sample| sample.data),
    ("wal_mib", |sample| sample.wal),
    ("live_wal_mib", |sample| sample.live_wal),
    ("packed_mib", |sample| sample.packed),
    ("dead_in_packs_mib", |sample| sample.dead_in_packs),
    ("history_objects", |sample| sample.history_objects),
    ("read_p99_us", |sample| sample.read_p99),
    ("write_p99_us", |sample| sample.write_p99),
];

struct Chart {
    file_name: &'static str,
    title: &'static str,
    lines: &'static [(&'static str, Measure)],
    format: fn(&f64) -> String,
}

const CHARTS: [Chart; 4] = [
    Chart {
        file_name: "memory.svg",
        title: "Memory (MiB)",
        lines: &[
            ("RSS", |sample| sample.rss),
            ("Index and cache", |sample| sample.caches),
            ("Metadata processes", |sample| sample.metadata_rss),
        ],
        format: |value| format::number(*value),
    },
    Chart {
        file_name: "descriptors.svg",
        title: "Count",
        lines: &[("Descriptors", |sample| sample.descriptors), ("Threads", |sample| sample.threads)],
        format: |value| format::number(*value),
    },
    Chart {
        file_name: "space.svg",
        title: "Space (MiB)",
        lines: &[
            ("Total", |sample| Some(sample.data? + sample.wal?)),
            ("WAL", |sample| sample.wal),
            ("Live in the WAL", |sample| sample.live_wal),
        ],
        format: |value| format::number(*value),
    },
    Chart {
        file_name: "p99.svg",
        title: "p99 of small objects",
        // The scale is logarithmic, because an outage takes thousands of times a usual request.
        lines: &[
            ("Reads", |sample| Some(sample.read_p99?.max(1.0).log10())),
            ("Writes", |sample| Some(sample.write_p99?.max(1.0).log10())),
        ],
        format: |exponent| format::time(10_f64.powf(*exponent)),
    },
];

pub(super) fn mebibytes(bytes: f64) -> f64 {
    bytes / MIB as f64
}

fn p99(latencies: &LatencyHistogram) -> Option<f64> {
    (latencies.samples() > 0).then(|| latencies.percentile(99.0).as_secs_f64() * 1e6)
}

impl Sample {
    fn take(soak: &Soak) -> io::Result<Self> {
        let is_steady = soak.phase() == Phase::Steady;
        let mut sample = Self { is_steady, ..Self::default() };
        // This waits while the server is paused, so it must not hold a lock.
        if let Ok(metrics) = Metrics::read(&soak.subject.setup) {
            sample.add_metrics(soak, &metrics);
            sample.add_packs_and_history(soak, &metrics);
        }
        sample.add_processes(soak)?;
        sample.seconds = soak.begun.elapsed().as_secs_f64();
        let mut statistics = lock(&soak.statistics);
        sample.small_objects = statistics.small_objects;
        sample.answered = statistics.answered;
        sample.repeated = statistics.repeated;
        sample.read_p99 = p99(&mem::take(&mut statistics.reads));
        sample.write_p99 = p99(&mem::take(&mut statistics.writes));
        Ok(sample)
    }

    fn add_packs_and_history(&mut self, soak: &Soak, metrics: &Metrics) {
        let packed_bytes = metrics.sum("stria_pack_live_bytes");
        let dead_bytes = metrics.sum("stria_pack_dead_bytes");
        self.packed = Some(mebibytes(packed_bytes));
        self.dead_in_packs = Some(mebibytes(dead_bytes));
        self.history_objects = Some(metrics.sum("stria_bucket_history_objects"));
        let mut statistics = lock(&soak.statistics);
        statistics.peak_packed_bytes = statistics.peak_packed_bytes.max(packed_bytes as u64);
        statistics.peak_dead_bytes = statistics.peak_dead_bytes.max(dead_bytes as u64);
    }

    fn add_metrics(&mut self, soak: &Soak, metrics: &Metrics) {
        if metrics.values("stria_index_bytes").next().is_none() {
            return;
        }
        self.caches = Some(mebibytes(metrics.sum("stria_index_bytes") + metrics.sum("stria_cache_bytes")));
        self.live_wal = Some(mebibytes(metrics.sum("stria_log_live_bytes")));
        let footprint = Footprint::measure(&soak.subject.drives, metrics).ok();
        self.data = footprint.map(|footprint| mebibytes(footprint.without_wal() as f64));
        self.wal = footprint.map(|footprint| mebibytes(footprint.wal as f64));
    }

    fn add_processes(&mut self, soak: &Soak) -> io::Result<()> {
        let mut guard = lock(&soak.server);
        let Some(server) = guard.as_mut() else { return Ok(()) };
        ensure(server.is_alive(), || "the server has ended by itself".to_owned())?;
        soak.check_peak(server)?;
        let children = server.child_pids();
        let all = [children.clone(), vec![server.pid()]].concat();
        let sum = |pids: &[u32], name: &str| {
            pids.iter().filter_map(|pid| status_field(*pid, name)).sum::<u64>() as f64
        };
        let descriptors = |pid: &u32| fs::read_dir(format!("/proc/{pid}/fd")).map(Iterator::count);
        self.rss = Some(server.status_kib("VmRSS") as f64 / 1024.0);
        self.metadata_rss = Some(sum(&children, "RssAnon") / 1024.0);
        self.threads = Some(sum(&all, "Threads"));
        self.descriptors = all.iter().map(descriptors).sum::<io::Result<usize>>().ok().map(|it| it as f64);
        Ok(())
    }

    fn describe(&self) -> String {
        let number = |value: Option<f64>| value.map_or_else(|| "?".to_owned(), format::number);
        let time = |value: Option<f64>| value.map_or_else(|| "?".to_owned(), format::time);
        format!(
            "{} small objects; RSS {} MiB, {} descriptors, space {} MiB; p99 {} to read, {} to write",
            self.small_objects,
            number(self.rss),
            number(self.descriptors),
            number(self.data.zip(self.wal).map(|(data, wal)| data + wal)),
            time(self.read_p99),
            time(self.write_p99)
        )
    }
}

/// Collects the samples of a run.
pub(super) struct Monitor {
    output: PathBuf,
    csv: fs::File,
    samples: Vec<Sample>,
    /// The number of faults that are in the CSV file.
    written_faults: usize,
}

impl Monitor {
    /// Creates the folder `output` and the CSV file in it.
    pub fn create(output: &Path) -> io::Result<Self> {
        fs::create_dir_all(output)?;
        let mut csv = fs::File::create(output.join("samples.csv"))?;
        writeln!(csv, "{},faults", COLUMNS.map(|(name, _)| name).join(","))?;
        Ok(Self { output: output.to_owned(), csv, samples: Vec::new(), written_faults: 0 })
    }

    pub fn samples(&self) -> &[Sample] {
        &self.samples
    }

    /// Takes samples until the run ends. Fails if the server ends or exceeds its memory budget.
    pub fn run(&mut self, soak: &Soak) -> io::Result<()> {
        while soak.phase() < Phase::Done {
            let next = Instant::now() + SAMPLE_INTERVAL;
            let sample = Sample::take(soak)?;
            self.write_row(soak, &sample)?;
            if self.samples.len().is_multiple_of(SAMPLES_PER_REPORT) {
                soak.say(&sample.describe());
                self.plot(soak)?;
            }
            self.samples.push(sample);
            soak.sleep_until(next)?;
        }
        Ok(())
    }

    fn write_row(&mut self, soak: &Soak, sample: &Sample) -> io::Result<()> {
        let faults = lock(&soak.statistics).faults.clone();
        let marks: String = faults[self.written_faults..].iter().map(|it| it.fault.mark()).collect();
        self.written_faults = faults.len();
        let cells =
            COLUMNS.map(|(_, measure)| measure(sample).map(|it| format!("{it:.0}")).unwrap_or_default());
        writeln!(self.csv, "{},{marks}", cells.join(","))
    }

    /// Draws the samples so far.
    pub fn plot(&self, soak: &Soak) -> io::Result<()> {
        let faults = lock(&soak.statistics).faults.clone();
        let markers: Vec<Marker<'_>> = faults
            .iter()
            .map(|it| Marker { label: it.fault.mark(), x: it.time.as_secs_f64() / 60.0 })
            .collect();
        let title = format!("Minutes ({})", Fault::LEGEND);
        let minutes = soak.begun.elapsed().as_secs_f64().max(1.0) / 60.0;
        let x =
            Axis { title: &title, end: Some(minutes), ticks: 12, format: &|value| format::number(*value) };
        let points = |measure: Measure| -> Vec<(f64, f64)> {
            self.samples.iter().filter_map(|sample| Some((sample.seconds / 60.0, measure(sample)?))).collect()
        };
        for chart in &CHARTS {
            let lines: Vec<Line<'_>> =
                chart.lines.iter().map(|&(name, measure)| Line { name, points: points(measure) }).collect();
            let y = Axis { title: chart.title, end: None, ticks: 8, format: &chart.format };
            fs::write(self.output.join(chart.file_name), plot::lines(&lines, &markers, &x, &y))?;
        }
        Ok(())
    }
}
