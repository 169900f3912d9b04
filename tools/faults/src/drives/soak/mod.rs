//! `stria-faults soak`: hours of verified mixed load on a server with six drives, through faults.
//!
//! A run fills the store, keeps it in a steady state, and audits it (see [`Phase`]). The main
//! thread injects the faults. Each worker, the large object, the lifecycle checks, the snapshots
//! and the monitor have a thread of their own, and the first error of any thread ends the run.
//!
//! Invariant: a fault begins only at full redundancy, apart from undetected corruption of one
//! drive. The data survives the failure of two drives, so no loss is ever excused. The run is
//! extended rather than passed with less than the options ask for.

mod faults;
mod growth;
mod history;
mod keyspace;
mod large;
mod lifecycle;
mod monitor;
mod packs;
mod session;
mod worker;

use std::{
    fs, io,
    panic::{self, AssertUnwindSafe},
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use stria_base::{GIB, MIB};
use stria_bench::http::Request;

use self::{
    history::Snapshots,
    keyspace::Bucket,
    large::LargeObject,
    monitor::{Monitor, Statistics},
    session::Session,
    worker::{WORKERS, Worker},
};
use super::{Subject, create_home, setup, wait_until};
use crate::{faults::ensure, options::Options, server::Server};

const DRIVES: usize = 6;
const CORES: u16 = 2;
/// An estimate of the space of a small object: three replicas of its body, its WAL record and its
/// index row, and twice as much again that waits for compaction.
const SMALL_OBJECT_BYTES: u64 = 3 * 450 * 3;
/// An estimate of the space of the other objects and of the volumes' reserves.
const OTHER_BYTES: u64 = 5 * GIB;
/// The bucket of packed objects has few PGs, so that each has enough objects for a pack.
const PACKED_PGS: &str = "8";
/// The server's log in the folder of a run.
const LOG_FILE: &str = "log";

/// The phases of a run, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// The objects are created, for at least three quarters of the time.
    Fill,
    /// The number of objects stays level, and the process is not restarted.
    Steady,
    /// The load has ended, and everything is read back.
    Audit,
    Done,
}

/// The state that the threads of a run share.
struct Soak {
    options: Options,
    subject: Subject,
    /// `None` during a restart.
    server: Mutex<Option<Server>>,
    memory_bytes: u64,
    begun: Instant,
    phase: Mutex<Phase>,
    /// The number of threads that have yet to do their part of [`Phase::Fill`].
    filling_threads: AtomicU64,
    snapshots: Snapshots,
    statistics: Mutex<Statistics>,
    /// The first error of any thread.
    failure: OnceLock<String>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the length of a day for lifecycle rules.
fn lifecycle_day(options: &Options) -> Duration {
    Duration::from_secs((options.seconds / 120).clamp(5, 60))
}

fn check_free_space(options: &Options) -> io::Result<()> {
    // The profile 4+2 takes one and a half times the size.
    let coded_bytes = (options.large_bytes + large::copied_bytes(options)) * 3 / 2;
    let needed = options.objects * SMALL_OBJECT_BYTES + coded_bytes + OTHER_BYTES;
    fs::create_dir_all(&options.data)?;
    let file_system = rustix::fs::statvfs(options.data.as_path())?;
    let free = file_system.f_bavail * file_system.f_frsize;
    ensure(free >= needed, || {
        format!(
            "the run needs {} MiB, but {} has {} MiB free\nhint: choose another --data, or lower --objects",
            needed / MIB,
            options.data.display(),
            free / MIB
        )
    })
}

impl Soak {
    fn start(options: &Options, home: &Path) -> io::Result<Self> {
        let memory_bytes = stria_config::parse_size(&options.memory)
            .ok_or_else(|| io::Error::other("--memory needs a size"))?;
        let mut setup = setup(options, home, DRIVES)?.with_flags(&[
            format!("--memory={}", options.memory),
            format!("--lifecycle-day-seconds={}", lifecycle_day(options).as_secs()),
        ]);
        // The store gets the default number of PGs.
        setup.env.remove("STRIA_PG_COUNT");
        let (subject, server) = Subject::launch(setup, CORES)?;
        Ok(Self {
            options: options.clone(),
            subject,
            server: Mutex::new(Some(server)),
            memory_bytes,
            begun: Instant::now(),
            phase: Mutex::new(Phase::Fill),
            // The workers, the large object, the lifecycle checks and the snapshots.
            filling_threads: AtomicU64::new(WORKERS + 3),
            snapshots: Snapshots::default(),
            statistics: Mutex::default(),
            failure: OnceLock::new(),
        })
    }

    fn phase(&self) -> Phase {
        *lock(&self.phase)
    }

    fn enter(&self, phase: Phase) {
        *lock(&self.phase) = phase;
    }

    /// Returns a share of the planned duration.
    fn planned(&self, share: f64) -> Duration {
        Duration::from_secs(self.options.seconds.max(1)).mul_f64(share)
    }

    /// Records that the calling thread has done its part of [`Phase::Fill`].
    fn report_filled(&self) {
        self.filling_threads.fetch_sub(1, SeqCst);
    }

    fn is_filled(&self) -> bool {
        self.filling_threads.load(SeqCst) == 0 && self.begun.elapsed() >= self.planned(0.75)
    }

    fn say(&self, text: &str) {
        let seconds = self.begun.elapsed().as_secs();
        println!("{}:{:02}:{:02}       {text}", seconds / 3600, seconds / 60 % 60, seconds % 60);
    }

    /// Runs `task`, and fails the run if it fails or panics.
    fn supervise(&self, task: impl FnOnce() -> io::Result<()>) {
        let outcome = panic::catch_unwind(AssertUnwindSafe(task));
        if let Err(error) = outcome.unwrap_or_else(|_| Err(io::Error::other("a thread has panicked"))) {
            self.failure.get_or_init(|| error.to_string());
        }
    }

    /// Fails if any thread has failed.
    fn check(&self) -> io::Result<()> {
        self.failure.get().map_or(Ok(()), |failure| Err(io::Error::other(failure.clone())))
    }

    fn sleep_until(&self, end: Instant) -> io::Result<()> {
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            self.check()?;
            thread::sleep(left.min(Duration::from_millis(500)));
        }
        Ok(())
    }

    /// Returns the limit of a wait. Recovery takes longer in a larger store, so it grows with the
    /// planned duration.
    fn timeout(&self) -> Duration {
        self.planned(0.5).max(Duration::from_secs(600))
    }

    /// Repeats a `stria` command until it succeeds, because a fault may interrupt it.
    fn run_command(&self, words: &[&str]) -> io::Result<()> {
        let mut last_error = String::new();
        let outcome = self.wait(&format!("success of `stria {}`", words.join(" ")), || {
            Ok(self.subject.setup.run(words).map_err(|error| last_error = error.to_string()).is_ok())
        });
        outcome.map_err(|error| io::Error::other(format!("{error}\n{last_error}")))
    }

    /// Polls a condition every second.
    fn wait(&self, what: &str, mut is_reached: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
        wait_until(what, self.timeout(), || match self.check().and_then(|()| is_reached()) {
            Ok(false) => {
                thread::sleep(Duration::from_millis(800));
                None
            }
            result => Some(result.map(drop)),
        })?
    }

    /// Records the peak RSS of a server process, and fails if it exceeds the budget.
    fn check_peak(&self, server: &Server) -> io::Result<()> {
        let peak = server.status_kib("VmHWM") << 10;
        let mut statistics = lock(&self.statistics);
        statistics.peak_bytes = statistics.peak_bytes.max(peak);
        ensure(peak <= self.memory_bytes, || {
            format!("the peak RSS of {} MiB exceeds --memory {}", peak / MIB, self.options.memory)
        })
    }

    fn create_buckets(&self) -> io::Result<()> {
        let mut session = Session::new(self);
        for name in [Bucket::Small.name(), Bucket::Medium.name(), Bucket::Versioned.name(), large::BUCKET] {
            session.call("PUT", &format!("/{name}"), b"")?;
        }
        let enabled = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        session.call("PUT", &format!("/{}?versioning", Bucket::Versioned.name()), enabled)?;
        let target = format!("/{}", Bucket::Packed.name());
        session.send(&Request {
            method: "PUT",
            target: &target,
            headers: &[("x-stria-pgs", PACKED_PGS)],
            body: &[],
        })?;
        history::configure(&mut session)?;
        lifecycle::configure(&mut session)
    }

    /// Runs all phases, and stops the server.
    fn exercise(&self) -> io::Result<()> {
        self.create_buckets()?;
        let mut workers: Vec<Worker> =
            (0..WORKERS).map(|number| Worker::new(&self.options, number)).collect();
        let large = LargeObject::new(&self.options);
        thread::scope(|scope| {
            for worker in &mut workers {
                scope.spawn(move || self.supervise(|| worker.load(self)));
            }
            scope.spawn(|| self.supervise(|| large.load(self)));
            scope.spawn(|| self.supervise(|| lifecycle::load(self)));
            scope.spawn(|| self.supervise(|| history::load(self)));
            self.supervise(|| faults::run(self));
            self.enter(Phase::Audit);
        });
        self.check()?;
        self.say("the audit begins");
        // The workers then read compacted packs, also through the snapshots.
        history::close_windows(self)?;
        packs::audit(self)?;
        thread::scope(|scope| {
            for worker in &workers {
                scope.spawn(move || self.supervise(|| worker.audit(self)));
            }
            self.supervise(|| large.audit(self));
        });
        self.check()?;
        lifecycle::audit(self)?;
        history::audit(self)?;
        faults::stop(self)
    }

    fn print_summary(&self) {
        let statistics = lock(&self.statistics);
        println!(
            "history       {} rounds of snapshots and undeletion; {} verified reads of snapshots, {} of keys \
             that had changed since",
            statistics.history_rounds, statistics.snapshot_reads, statistics.changed_snapshot_reads
        );
        println!(
            "packs         at most {} KiB live and {} KiB dead; the audit has compacted {} KiB of dead bytes",
            statistics.peak_packed_bytes >> 10,
            statistics.peak_dead_bytes >> 10,
            statistics.compacted_bytes >> 10
        );
        println!(
            "completed     {} requests answered, {} repeated, {} faults; {} small objects, of which the \
             audit has read {}; peak RSS {} of {} MiB",
            statistics.answered,
            statistics.repeated,
            statistics.faults.len(),
            statistics.small_objects,
            statistics.audited,
            statistics.peak_bytes / MIB,
            self.memory_bytes / MIB
        );
    }
}

/// Runs the test. Returns whether the server passed.
///
/// # Errors
/// If the disk is too small, the server does not start, or the results cannot be written.
pub fn run(options: &Options) -> io::Result<bool> {
    check_free_space(options)?;
    let output: PathBuf = options.output.clone().unwrap_or_else(|| options.data.join("soak"));
    let mut monitor = Monitor::create(&output)?;
    let home = create_home(options)?;
    println!("soak          seed {}; samples and plots go to {}", options.seed, output.display());
    let soak = Soak::start(options, &home)?;
    thread::scope(|scope| {
        scope.spawn(|| soak.supervise(|| monitor.run(&soak)));
        soak.supervise(|| soak.exercise());
        soak.enter(Phase::Done);
    });
    soak.print_summary();
    soak.supervise(|| growth::check(&soak, monitor.samples()));
    if let Some(failure) = soak.failure.get() {
        println!("FAILED        {failure}\nThe drives and the server's log stay in {}.", home.display());
    }
    monitor.plot(&soak)?;
    fs::copy(home.join(LOG_FILE), output.join("server.log"))?;
    let has_passed = soak.check().is_ok();
    if has_passed {
        fs::remove_dir_all(&home)?;
    }
    Ok(has_passed)
}
