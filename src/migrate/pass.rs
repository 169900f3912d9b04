//! Walks the listings of both stores side by side, and hands each key to a worker thread.

use std::{
    cell::Cell,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc::sync_channel,
    },
    thread,
};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use stria_base::units::print_size;

use crate::{
    MigrationError, bucket::BucketMigration, client::RequestError, failed_to, listing::ListedVersion, lock,
};

/// The weight of a version in the progress bar, in addition to its size.
const VERSION_WEIGHT_BYTES: u64 = 256 << 10;

/// One key with its versions in both stores, oldest first.
pub(crate) struct KeyState<'a> {
    pub key: String,
    pub originals: Vec<ListedVersion>,
    pub copies: Vec<ListedVersion>,
    pub progress: &'a Progress,
}

/// The progress bar of one pass over a bucket.
pub(crate) struct Progress {
    bar: ProgressBar,
    versions: AtomicU64,
    read_bytes: AtomicU64,
}

/// The share of one version in the progress bar, which is complete when this is dropped.
pub(crate) struct VersionProgress<'a> {
    progress: &'a Progress,
    unread_bytes: Cell<u64>,
}

impl Progress {
    fn new(label: String, is_shown: bool) -> Self {
        let style = ProgressStyle::with_template("{prefix:.bold} [{bar:24}] {percent:>3}%  {wide_msg}");
        let target = if is_shown { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let bar = ProgressBar::with_draw_target(None, target)
            .with_style(style.expect("the template is valid").progress_chars("=> "))
            .with_prefix(label);
        Self { bar, versions: AtomicU64::new(0), read_bytes: AtomicU64::new(0) }
    }

    pub fn of_version(&self, size: u64) -> VersionProgress<'_> {
        VersionProgress { progress: self, unread_bytes: Cell::new(size) }
    }

    fn advance(&self, weight: u64) {
        if self.bar.is_hidden() {
            return;
        }
        let (versions, bytes) = (self.versions.load(Relaxed), self.read_bytes.load(Relaxed));
        let rate = (bytes as f64 / self.bar.elapsed().as_secs_f64().max(1.0)) as u64;
        self.bar.inc(weight);
        self.bar.set_message(format!(
            "version {versions}, {} read, {}/s",
            print_size(bytes),
            print_size(rate)
        ));
    }
}

impl VersionProgress<'_> {
    /// Counts bytes that were read. Those of a retry do not move the bar beyond the version.
    pub fn advance(&self, bytes: u64) {
        let unread = self.unread_bytes.replace(self.unread_bytes.get().saturating_sub(bytes));
        self.progress.read_bytes.fetch_add(bytes, Relaxed);
        self.progress.advance(bytes.min(unread));
    }
}

impl Drop for VersionProgress<'_> {
    fn drop(&mut self) {
        self.progress.versions.fetch_add(1, Relaxed);
        self.progress.advance(self.unread_bytes.get() + VERSION_WEIGHT_BYTES);
    }
}

impl BucketMigration<'_> {
    /// Calls `work` for every key of either store, on several threads.
    pub(crate) fn pass(
        &self,
        verb: &str,
        work: impl Fn(&KeyState<'_>) -> Result<(), MigrationError> + Sync,
    ) -> Result<(), MigrationError> {
        let options = self.migration.options;
        let progress = Progress::new(format!("{verb} {}", self.source.name), options.shows_progress);
        let (failure, is_over) = (OnceLock::new(), AtomicBool::new(false));
        let (sender, receiver) = sync_channel(options.concurrency.get());
        let receiver = Mutex::new(receiver);
        let next = || lock(&receiver).recv().ok();
        let walked = thread::scope(|scope| {
            if !progress.bar.is_hidden() {
                scope.spawn(|| self.measure(&is_over).map(|weight| progress.bar.set_length(weight)));
            }
            let worker = || {
                while let Some(state) = next() {
                    if failure.get().is_none()
                        && let Err(error) = work(&state)
                    {
                        drop(failure.set(error));
                    }
                }
            };
            let workers: Vec<_> = (0..options.concurrency.get()).map(|_| scope.spawn(worker)).collect();
            let walked = self.walk(|key, originals, copies| {
                sender.send(KeyState { key, originals, copies, progress: &progress }).is_ok()
                    && failure.get().is_none()
            });
            drop(sender);
            workers.into_iter().for_each(|worker| worker.join().expect("a worker does not panic"));
            is_over.store(true, Relaxed);
            walked
        });
        progress.bar.finish_and_clear();
        failure.into_inner().map_or(Ok(()), Err)?;
        walked.map_err(failed_to(format!("list the bucket {}", self.source.name)))
    }

    /// Returns the length of the progress bar. The first call lists the source for it.
    fn measure(&self, is_over: &AtomicBool) -> Option<u64> {
        let (mut listing, mut weight) = (self.source.list(""), 0);
        while self.weight.get().is_none() && !is_over.load(Relaxed) {
            match listing.next_key().ok()? {
                Some((_, versions)) => {
                    weight += versions.iter().map(|it| it.size + VERSION_WEIGHT_BYTES).sum::<u64>()
                }
                None => self.weight.set(weight).ok()?,
            }
        }
        self.weight.get().copied()
    }

    /// Calls `each` with every key and its versions in both stores, until it returns false.
    ///
    /// Not every store lists in byte order. A key is therefore looked up by itself if it is out of
    /// order, and before it counts as missing at the source.
    fn walk(
        &self,
        mut each: impl FnMut(String, Vec<ListedVersion>, Vec<ListedVersion>) -> bool,
    ) -> Result<(), RequestError> {
        let (mut source, mut destination) = (self.source.list(""), self.destination.list(""));
        let (mut copy, mut highest) = (destination.next_key()?, String::new());
        loop {
            let original = source.next_key()?;
            while let Some((key, copies)) =
                copy.take_if(|(key, _)| original.as_ref().is_none_or(|(next, _)| *key < *next))
            {
                if self.source.versions_of(&key)?.is_empty() && !each(key, Vec::new(), copies) {
                    return Ok(());
                }
                copy = destination.next_key()?;
            }
            let Some((key, originals)) = original else { return Ok(()) };
            let copies = match copy.take_if(|(other, _)| *other == key) {
                Some((_, copies)) => {
                    copy = destination.next_key()?;
                    copies
                }
                None if key < highest => self.destination.versions_of(&key)?,
                None => Vec::new(),
            };
            highest = highest.max(key.clone());
            if !each(key, originals, copies) {
                return Ok(());
            }
        }
    }
}
