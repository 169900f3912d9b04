//! The threads, progress and pacing that creating, verifying and restoring a backup share.

use std::{
    collections::BTreeMap,
    io::{IsTerminal, Write},
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};
use stria_api::backup::StoreInfo;
use stria_base::{counted, units::print_size};

use crate::{BackupError, Manifest, Totals};

/// The time between two lines of progress when standard error is not a terminal.
const LINE_INTERVAL_S: u64 = 10;

/// Prints a line to standard error, unless that is closed.
pub(crate) fn show_on_stderr(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// The pace and the output of a transfer.
#[derive(Clone, Copy, Debug)]
pub struct TransferOptions {
    /// The number of PGs that are worked on at the same time.
    pub jobs: usize,
    /// The limit on the bytes of bodies per second.
    pub rate: Option<u64>,
    /// Whether progress is shown on standard error.
    pub shows_progress: bool,
}

/// The result of an operation that has run to its end.
#[derive(Debug)]
pub struct Outcome {
    /// The backup.
    pub manifest: Manifest,
    /// The objects that were backed up, verified or restored.
    pub totals: Totals,
    /// The number of objects, or of lists of objects, that were not. Each was named on standard
    /// error.
    pub problems: u64,
    /// The buckets whose objects are only at another site, each with the name of that site.
    pub buckets_elsewhere: BTreeMap<String, String>,
    /// The buckets of which the backup lacks objects, because they were unavailable. Without keys,
    /// only their number in the manifest is known.
    pub unavailable_buckets: Vec<String>,
}

pub(crate) struct Transfer {
    options: TransferOptions,
    unit: &'static str,
    started: Instant,
    bar: ProgressBar,
    objects: AtomicU64,
    bytes: AtomicU64,
    moved_bytes: AtomicU64,
    problems: AtomicU64,
    lines: AtomicU64,
    has_failed: AtomicBool,
}

impl Transfer {
    /// Starts a transfer of `count` items, such as PGs, which `unit` names.
    pub fn new(phase: &'static str, (count, unit): (usize, &'static str), options: TransferOptions) -> Self {
        let template = ["{prefix:.bold} [{bar:32}] {pos}/{len} ", unit, "  {wide_msg}"].concat();
        let style = ProgressStyle::with_template(&template);
        let bar = if options.shows_progress { ProgressBar::no_length() } else { ProgressBar::hidden() };
        bar.set_length(count as u64);
        Self {
            options,
            unit,
            started: Instant::now(),
            bar: bar
                .with_style(style.expect("the template is valid").progress_chars("=> "))
                .with_prefix(phase),
            objects: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            moved_bytes: AtomicU64::new(0),
            problems: AtomicU64::new(0),
            lines: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
        }
    }

    /// Runs `work` on each thread, with an iterator that hands out the indexes of the items. A
    /// failure ends that iterator on all threads.
    pub fn run<T: Send>(
        &self,
        work: impl Fn(&mut dyn Iterator<Item = usize>) -> Result<T, BackupError> + Sync,
    ) -> Result<Vec<T>, BackupError> {
        let (next, count) = (AtomicUsize::new(0), self.bar.length().unwrap_or(0) as usize);
        let run_thread = || {
            let mut is_first = true;
            let mut indexes = std::iter::from_fn(|| {
                self.bar.inc(u64::from(!std::mem::take(&mut is_first)));
                Some(next.fetch_add(1, Relaxed)).filter(|at| *at < count && !self.has_failed.load(Relaxed))
            });
            work(&mut indexes).inspect_err(|_| self.has_failed.store(true, Relaxed))
        };
        let results: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> = (0..self.options.jobs.max(1)).map(|_| scope.spawn(run_thread)).collect();
            threads.into_iter().map(|thread| thread.join().expect("a panic ends the command")).collect()
        });
        self.bar.finish_and_clear();
        results.into_iter().collect()
    }

    /// Counts objects as done.
    pub fn count(&self, done: Totals) {
        self.objects.fetch_add(done.objects, Relaxed);
        self.bytes.fetch_add(done.bytes, Relaxed);
        self.show();
    }

    /// Subtracts the objects that have been dropped.
    pub fn discount(&self, dropped: Totals) {
        self.objects.fetch_sub(dropped.objects, Relaxed);
        self.bytes.fetch_sub(dropped.bytes, Relaxed);
    }

    /// Counts bytes of bodies as transferred, and waits as long as the rate limit demands.
    pub fn pace(&self, bytes: usize) {
        let moved = self.moved_bytes.fetch_add(bytes as u64, Relaxed) + bytes as u64;
        self.show();
        if let Some(rate) = self.options.rate {
            thread::sleep(
                Duration::from_secs_f64(moved as f64 / rate as f64).saturating_sub(self.started.elapsed()),
            );
        }
    }

    /// Reports something that is left out.
    pub fn problem(&self, text: &str) {
        self.problems.fetch_add(1, Relaxed);
        self.warn(text);
    }

    pub fn warn(&self, text: &str) {
        self.bar.suspend(|| show_on_stderr(&format!("warning: {text}")));
    }

    pub fn totals(&self) -> Totals {
        Totals { objects: self.objects.load(Relaxed), bytes: self.bytes.load(Relaxed) }
    }

    pub fn problems(&self) -> u64 {
        self.problems.load(Relaxed)
    }

    pub fn outcome(&self, manifest: Manifest, store: &StoreInfo) -> Outcome {
        let elsewhere = store.buckets.values().filter_map(|it| Some((it.name.clone(), it.only_at.clone()?)));
        Outcome {
            manifest,
            totals: self.totals(),
            problems: self.problems(),
            buckets_elsewhere: elsewhere.collect(),
            unavailable_buckets: store.unavailable_buckets(),
        }
    }

    fn show(&self) {
        let text = || {
            let (Totals { objects, bytes }, moved) = (self.totals(), self.moved_bytes.load(Relaxed));
            let rate = print_size((moved as f64 / self.started.elapsed().as_secs_f64()) as u64);
            format!(
                "{}, {}; {} transferred at {rate}/s",
                counted(objects, "object", "objects"),
                print_size(bytes),
                print_size(moved)
            )
        };
        let due = self.started.elapsed().as_secs() / LINE_INTERVAL_S;
        if !self.bar.is_hidden() {
            self.bar.set_message(text());
        } else if self.options.shows_progress
            && self.lines.fetch_max(due, Relaxed) < due
            && !std::io::stderr().is_terminal()
        {
            let (done, all) = (self.bar.position(), self.bar.length().unwrap_or(0));
            show_on_stderr(&format!("{}: {done}/{all} {}, {}", self.bar.prefix(), self.unit, text()));
        }
    }
}
