//! `churn` overwrites and deletes objects of a nearly full store. It measures space reclamation,
//! write amplification, and request latency during log compaction.
//!
//! Invariant: the load is open-loop, so latencies include queueing time. The test passes only when
//! every object reads back as last written and all space is reclaimed at the end. Latencies are
//! reported but not checked.

use std::{
    io,
    path::Path,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread::{self, sleep},
    time::{Duration, Instant},
};

use stria_bench::{LatencyHistogram, Random};
use stria_harness::skip;

use crate::{
    client::Client,
    devices::Loop,
    options::Options,
    server::{Metrics, Server, Setup, launch},
};

/// Size of each of the two devices.
const DEVICE_BYTES: u64 = 4 << 30;
const WORKERS: u64 = 16;
/// How much of the devices the bodies of all objects take, in percent.
const FULL_PERCENT: u64 = 80;
/// Time between two samples of the server's counters.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Number of samples per line of the report.
const SAMPLES_PER_LINE: u64 = 120;
/// Share of the space, from 0 to 1, that may be in use when no object is left: the ends of the two
/// logs, and the index.
const EMPTY_IN_USE_MAX: f64 = 0.15;
/// How long it may take until space has returned after everything was deleted.
const RETURN_SECONDS_MAX: u64 = 120;

/// A sample of the server's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Counters {
    volume_bytes: f64,
    free_bytes: f64,
    cleaned: f64,
    relocated_bytes: f64,
    checkpoint_bytes: f64,
}

impl Counters {
    fn read(setup: &Setup) -> io::Result<Self> {
        let metrics = Metrics::read(setup)?;
        let sum = |name| metrics.sum(name);
        Ok(Self {
            volume_bytes: sum("stria_volume_bytes"),
            free_bytes: sum("stria_volume_free_bytes"),
            cleaned: sum("stria_log_segments_compacted_total"),
            relocated_bytes: sum("stria_log_relocated_bytes_total"),
            checkpoint_bytes: sum("stria_checkpoint_bytes_total"),
        })
    }

    fn in_use(&self) -> f64 {
        1.0 - self.free_bytes / self.volume_bytes
    }

    fn line(&self) -> String {
        format!(
            "{:.1} % in use, {} segments compacted, {:.0} MiB rewritten by compaction, {:.0} MiB of checkpoints",
            100.0 * self.in_use(),
            self.cleaned,
            self.relocated_bytes / 1048576.0,
            self.checkpoint_bytes / 1048576.0
        )
    }

    /// Whether the server has compacted its log or written a checkpoint since the sample `before`.
    fn has_compacted_since(&self, before: &Self) -> bool {
        (self.cleaned, self.relocated_bytes, self.checkpoint_bytes)
            != (before.cleaned, before.relocated_bytes, before.checkpoint_bytes)
    }
}

/// State shared by all workers.
struct Run {
    setup: Setup,
    seed: u64,
    /// Bytes of the objects that one worker keeps in the store.
    share_bytes: u64,
    /// Number of requests that all workers together send in a second.
    rate: u64,
    /// When the churn began.
    began: OnceLock<Instant>,
    ends: AtomicBool,
    accepted_bytes: AtomicU64,
    refused: AtomicU64,
    /// Write and read latencies since the last sample.
    fresh: Mutex<[LatencyHistogram; 2]>,
}

/// The objects of one worker.
struct Worker<'r> {
    run: &'r Run,
    number: u64,
    client: Client,
    random: Random,
    /// Version and size in bytes of each object. The version counts its writes; an object that does
    /// not exist has size 0.
    objects: Vec<(u64, usize)>,
    live_bytes: u64,
}

/// A random size in bytes. Half of the objects are small enough for the log, the others are stored
/// in extents.
fn size(random: &mut Random) -> usize {
    let (from, to) = match random.below(10) {
        0..=4 => (4 << 10, 32 << 10),
        5..=8 => (64 << 10, 256 << 10),
        _ => (512 << 10, 1536 << 10),
    };
    (from + random.below(to - from)) as usize
}

impl<'r> Worker<'r> {
    fn new(run: &'r Run, number: u64) -> Self {
        let (client, random) = (Client::new(run.setup.listen), Random::new(run.seed ^ number));
        Self { run, number, client, random, objects: Vec::new(), live_bytes: 0 }
    }

    fn target(&self, nth: usize) -> String {
        format!("/churn/{:02}/{nth:06}", self.number)
    }

    fn body(&self, nth: usize, version: u64, bytes: usize) -> Vec<u8> {
        Random::new(self.run.seed ^ (self.number << 56) ^ ((nth as u64) << 32) ^ version).bytes(bytes)
    }

    /// Writes an object. Returns false when the server rejected it with 503 or 507 for lack of
    /// space.
    fn put(&mut self, nth: usize) -> io::Result<bool> {
        let (version, before) = self.objects[nth];
        let bytes = size(&mut self.random);
        let body = self.body(nth, version + 1, bytes);
        let response = self.client.request("PUT", &self.target(nth), &body)?;
        if !response.is_success() {
            return self.refused(response.status);
        }
        self.run.accepted_bytes.fetch_add(bytes as u64, Relaxed);
        self.live_bytes = self.live_bytes + bytes as u64 - before as u64;
        self.objects[nth] = (version + 1, bytes);
        Ok(true)
    }

    fn delete(&mut self, nth: usize) -> io::Result<bool> {
        let response = self.client.request("DELETE", &self.target(nth), b"")?;
        if !response.is_success() {
            return self.refused(response.status);
        }
        self.live_bytes -= self.objects[nth].1 as u64;
        self.objects[nth].1 = 0;
        Ok(true)
    }

    fn refused(&self, status: u16) -> io::Result<bool> {
        self.run.refused.fetch_add(1, Relaxed);
        if matches!(status, 503 | 507) {
            Ok(false)
        } else {
            Err(io::Error::other(format!("answered {status}")))
        }
    }

    /// Reads an object and compares it.
    fn check(&mut self, nth: usize) -> io::Result<()> {
        let (version, bytes) = self.objects[nth];
        let response = self.client.request("GET", &self.target(nth), b"")?;
        let is_right = match bytes {
            0 => response.status == 404,
            _ => response.is_success() && response.body == self.body(nth, version, bytes),
        };
        if is_right { Ok(()) } else { Err(io::Error::other(format!("{}: not as written", self.target(nth)))) }
    }

    fn fill(&mut self) -> io::Result<()> {
        while self.live_bytes < self.run.share_bytes {
            self.objects.push((0, 0));
            if !self.put(self.objects.len() - 1)? {
                return Err(io::Error::other("full before it should be"));
            }
        }
        Ok(())
    }

    /// Reads and compares all objects after a restart, which needs a new connection.
    fn check_all(&mut self) -> io::Result<()> {
        self.client = Client::new(self.run.setup.listen);
        (0..self.objects.len()).try_for_each(|nth| self.check(nth))
    }

    fn delete_all(&mut self) -> io::Result<()> {
        (0..self.objects.len()).try_for_each(|nth| self.delete(nth).map(drop))
    }

    /// Like `churn`, but an error, such as an object that reads back wrong, ends the work of all
    /// workers at once.
    fn churn_or_end_all(&mut self) -> io::Result<()> {
        let outcome = self.churn();
        if outcome.is_err() {
            self.run.ends.store(true, Relaxed);
        }
        outcome
    }

    /// Sends this worker's share of the requests, each when its time has come, until `ends` is set.
    fn churn(&mut self) -> io::Result<()> {
        let began = *self.run.began.get_or_init(Instant::now);
        let mut turn = self.number;
        while !self.run.ends.load(Relaxed) {
            let due = began + Duration::from_micros(turn * 1_000_000 / self.run.rate);
            sleep(due.saturating_duration_since(Instant::now()));
            let nth = self.random.below(self.objects.len() as u64) as usize;
            let is_read = self.random.below(5) == 0;
            let is_gone = self.objects[nth].1 == 0;
            match (is_read, is_gone) {
                (true, _) => self.check(nth)?,
                // A worker that stores more than its share deletes an object, so that the store
                // stays as full as it is.
                (false, false) if self.live_bytes > self.run.share_bytes => {
                    self.delete(nth)?;
                }
                // Overwrites alone would not replace the bytes of the deleted objects.
                (false, false) if self.random.below(4) == 0 => {
                    let gone = self.objects.iter().position(|(_, bytes)| *bytes == 0);
                    if gone.is_none() {
                        self.objects.push((0, 0));
                    }
                    self.put(gone.unwrap_or(self.objects.len() - 1))?;
                }
                _ => {
                    self.put(nth)?;
                }
            }
            let latency = due.elapsed();
            self.run.fresh.lock().expect("no worker panics")[usize::from(is_read)].record(latency);
            turn += WORKERS;
        }
        Ok(())
    }
}

/// The command `churn`. Returns whether all space returned at the end.
///
/// # Errors
/// When the server cannot be run, or an object reads back wrong.
pub fn run(options: &Options) -> io::Result<bool> {
    let home = options.data.join(format!("churn-{}", options.seed));
    std::fs::create_dir_all(&home)?;
    let outcome = match [0, 1].map(|name| Loop::new(&home, &name.to_string(), DEVICE_BYTES, 4096)) {
        [Ok(one), Ok(other)] => on_devices(options, &home, [&one, &other]),
        [Err(why), _] | [_, Err(why)] => {
            skip::report("churn", format!("this machine gives no loop devices ({why})"));
            Ok(true)
        }
    };
    std::fs::remove_dir_all(&home)?;
    outcome
}

fn on_devices(options: &Options, home: &Path, devices: [&Loop; 2]) -> io::Result<bool> {
    let mut setup = Setup::new(&options.binary, &home.join("data"))?;
    setup.flags = ["--memory", "1G"].map(str::to_owned).to_vec();
    for device in devices {
        setup.flags.extend(["--device".to_owned(), device.path.display().to_string()]);
    }
    let log = home.join("server.log");
    let (server, _) = launch(&setup, 2, &log)?;
    Client::new(setup.listen).request("PUT", "/churn", b"")?;
    let run = Run {
        setup,
        seed: options.seed,
        share_bytes: 2 * DEVICE_BYTES / 100 * FULL_PERCENT / WORKERS,
        rate: options.rate,
        began: OnceLock::new(),
        ends: AtomicBool::new(false),
        accepted_bytes: AtomicU64::new(0),
        refused: AtomicU64::new(0),
        fresh: Mutex::default(),
    };
    let mut workers: Vec<Worker<'_>> = (0..WORKERS).map(|number| Worker::new(&run, number)).collect();
    let began = Instant::now();
    all(&mut workers, Worker::fill)?;
    println!(
        "churn: seed {}, {} objects, {} MiB of bodies on {} MiB, {:.1} % in use after {:.0} s",
        options.seed,
        workers.iter().map(|worker| worker.objects.len()).sum::<usize>(),
        run.accepted_bytes.load(Relaxed) >> 20,
        (2 * DEVICE_BYTES) >> 20,
        100.0 * Counters::read(&run.setup)?.in_use(),
        began.elapsed().as_secs_f64()
    );
    churn(&run, &mut workers, &server, Duration::from_secs(options.seconds))?;
    server.kill()?;
    let (server, banner) = launch(&run.setup, 2, &log)?;
    let began = Instant::now();
    all(&mut workers, Worker::check_all)?;
    println!(
        "churn: killed, up after {:.1} s, every object is as it was written last ({:.0} s to read)",
        banner.ready.as_secs_f64(),
        began.elapsed().as_secs_f64()
    );
    all(&mut workers, Worker::delete_all)?;
    let began = Instant::now();
    let in_use = loop {
        let in_use = Counters::read(&run.setup)?.in_use();
        if in_use <= EMPTY_IN_USE_MAX || began.elapsed().as_secs() > RETURN_SECONDS_MAX {
            break in_use;
        }
        sleep(SAMPLE_INTERVAL);
    };
    println!(
        "churn: everything deleted, {:.1} % in use {:.0} s later",
        100.0 * in_use,
        began.elapsed().as_secs_f64()
    );
    server.stop()?;
    Ok(in_use <= EMPTY_IN_USE_MAX)
}

/// Runs the workers for this time, and prints the bytes written and the request latencies.
fn churn(run: &Run, workers: &mut [Worker<'_>], server: &Server, time: Duration) -> io::Result<()> {
    let (accepted, written) = (run.accepted_bytes.load(Relaxed), written_bytes(server)?);
    let began = *run.began.get_or_init(Instant::now);
    // Request latencies: first without, then during compaction or a checkpoint.
    // Each has writes first, then reads.
    let mut latencies: [[LatencyHistogram; 2]; 2] = Default::default();
    thread::scope(|scope| {
        let running: Vec<_> =
            workers.iter_mut().map(|worker| scope.spawn(move || worker.churn_or_end_all())).collect();
        let mut before = Counters::read(&run.setup)?;
        let mut looks = 0;
        while began.elapsed() < time && !run.ends.load(Relaxed) {
            sleep(SAMPLE_INTERVAL);
            let now = Counters::read(&run.setup)?;
            let of = usize::from(now.has_compacted_since(&before));
            let fresh = std::mem::take(&mut *run.fresh.lock().expect("no worker panics"));
            for (all, fresh) in latencies[of].iter_mut().zip(fresh) {
                all.merge(&fresh);
            }
            before = now;
            looks += 1;
            if looks % SAMPLES_PER_LINE == 0 {
                println!("churn: {:>4.0} s  {}", began.elapsed().as_secs_f64(), now.line());
            }
        }
        run.ends.store(true, Relaxed);
        running.into_iter().try_for_each(|worker| worker.join().expect("no worker panics"))
    })?;
    let accepted = run.accepted_bytes.load(Relaxed) - accepted;
    let written = written_bytes(server)? - written;
    println!(
        "churn: {} MiB accepted, {} MiB written: {:.2} bytes for each; {} writes refused for lack of space",
        accepted >> 20,
        written >> 20,
        written as f64 / accepted.max(1) as f64,
        run.refused.load(Relaxed)
    );
    for (kind, name) in ["writes", "reads"].into_iter().enumerate() {
        let [baseline, compacting] = [0, 1].map(|of| quantiles(&latencies[of][kind]));
        println!(
            "churn: {name}, ms: baseline {}, during compaction or a checkpoint {}; p99 {:.2} times",
            baseline.1,
            compacting.1,
            compacting.0 / baseline.0.max(f64::MIN_POSITIVE)
        );
    }
    Ok(())
}

/// The 99th percentile in milliseconds, and a text with several percentiles.
fn quantiles(latencies: &LatencyHistogram) -> (f64, String) {
    let [p50, p99, p999] =
        [50.0, 99.0, 99.9].map(|percent| latencies.percentile(percent).as_secs_f64() * 1e3);
    (p99, format!("p50 {p50:.1} p99 {p99:.1} p99.9 {p999:.1} of {}", latencies.samples()))
}

/// Bytes the server has sent to devices.
fn written_bytes(server: &Server) -> io::Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{}/io", server.pid()))?;
    let line = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    line.and_then(|number| number.parse().ok()).ok_or_else(|| io::Error::other("no write_bytes in /proc"))
}

fn all<'r>(workers: &mut [Worker<'r>], work: fn(&mut Worker<'r>) -> io::Result<()>) -> io::Result<()> {
    thread::scope(|scope| {
        let running: Vec<_> = workers.iter_mut().map(|worker| scope.spawn(move || work(worker))).collect();
        running.into_iter().try_for_each(|worker| worker.join().expect("no worker panics"))
    })
}
