//! A simulated volume: latency, reordering, and what a power cut leaves.
//!
//! Invariant: a write is certain to survive a cut only when it was durable when it completed, or
//! when a flush that began after its completion has completed. Of every other write each 512-byte
//! sector survives or not, as the generator decides.

use std::{
    cell::{Cell, RefCell},
    future::Future,
    io,
    rc::Rc,
};

use stria_env::{Disk, Durability, disk::BLOCK_BYTES, sync::Notify};

use super::{
    env::SimBuf,
    executor::World,
    hardware::{DriveQueue, IoKind},
    media::{Media, Unflushed, page_of, pages_of, survive},
    record::{DiskImage, Recorder},
};

/// A disk writes a sector completely or not at all.
pub const SECTOR_BYTES: usize = 512;
/// Offset and length of every read and write are multiples of this.
pub const PAGE_BYTES: usize = BLOCK_BYTES as usize;
/// Superblocks and device maps are below this offset.
const HEADER_BYTES: u64 = 4 << 20;
/// The two superblock copies that are written first.
const FIRST_COPIES_BYTES: u64 = 8192;

/// The random faults of a disk, and their rates.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// One in this many writes fails; 0 for none.
    pub write_error_one_in: u64,
    /// One in this many flushes fails; 0 for none. The writes that it covered stay readable, but
    /// are durable only at random.
    pub flush_error_one_in: u64,
    /// One in this many reads fails, and succeeds when repeated; 0 for none.
    pub read_error_one_in: u64,
    /// One in this many operations takes 1,000 times as long; 0 for none.
    pub slow_one_in: u64,
    /// Every operation takes this many times as long; 0 for as long as usual.
    pub slow_times: u64,
}

/// A page of content, shared by the disk, writes on their way to it, and copies of it, so that it
/// is copied once.
pub type Page = Rc<[u8; PAGE_BYTES]>;

/// A fault injected at a specific location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Injected {
    /// The write reports success but never happens.
    LoseWrite,
    /// The write fails.
    FailWrite,
    /// The write reports success, but only its first half happens.
    HalveWrite,
    /// Every read fails.
    FailRead,
}

/// A pending injected fault: its pages, and the number of writes to let pass first.
#[derive(Clone)]
pub(super) struct Target {
    fault: Injected,
    pages: std::ops::Range<usize>,
    passes: u64,
}

/// A simulated disk. Clones are handles of the same one.
#[derive(Clone)]
pub struct SimDisk {
    world: Rc<World>,
    id: u64,
    media: Rc<RefCell<Media>>,
    /// Number of failed flushes that were reported to this descriptor.
    seen_failed: Rc<Cell<u64>>,
    recorder: Option<Rc<Recorder>>,
    hang: Rc<Hang>,
    /// The queue of the drive in the timing mode. Without one, latencies are random.
    queue: Option<Rc<DriveQueue>>,
}

/// Holds back the completions of a disk.
#[derive(Default)]
struct Hang {
    is_hung: Cell<bool>,
    ended: Notify,
}

/// A volume's content, for the recorder.
pub(super) struct MediaRef(Rc<RefCell<Media>>);

impl MediaRef {
    /// The durable contents, and the unflushed writes as (first page, pages).
    pub(super) fn state(&self) -> (DiskImage, impl Iterator<Item = (usize, Vec<Page>)>) {
        let media = self.0.borrow();
        let image = DiskImage { pages: media.pages.clone(), len_bytes: media.len_bytes };
        let loose: Vec<_> =
            media.unflushed.iter().map(|write| (page_of(write.offset), write.pages.clone())).collect();
        (image, loose.into_iter())
    }
}

impl Target {
    fn hits(&self, offset: u64, bytes: usize) -> bool {
        let end = page_of(offset) + bytes / PAGE_BYTES;
        page_of(offset) < self.pages.end && self.pages.start < end
    }
}

impl SimDisk {
    /// An empty volume that can grow to `len_bytes_max`.
    #[must_use]
    pub fn new(world: Rc<World>, id: u64, len_bytes_max: u64) -> Self {
        let media = Media {
            pages: Vec::new(),
            unflushed: Vec::new(),
            next_number: 0,
            len_bytes: 0,
            len_bytes_max,
            faults: Faults::default(),
            broken: (0, 0),
            lacks_space: false,
            target: None,
            writes: 0,
            header_writes: 0,
            superblock_writes: 0,
            flushes: 0,
            failed_flushes: 0,
            discard_ns: None,
            prepare_ns: None,
            holes: None,
        };
        Self {
            world,
            id,
            media: Rc::new(RefCell::new(media)),
            seen_failed: Rc::default(),
            recorder: None,
            hang: Rc::default(),
            queue: None,
        }
    }

    /// Puts the volume on a drive of the timing mode, whose volumes must have distinct ids.
    #[must_use]
    pub fn on_drive(self, queue: Rc<DriveQueue>) -> Self {
        Self { queue: Some(queue), ..self }
    }

    /// Makes the disk support discards, which take `ns` nanoseconds.
    pub fn enable_discard(&self, ns: u64) {
        self.media.borrow_mut().discard_ns = Some(ns);
    }

    /// Makes [`Disk::prepare`] take `ns` nanoseconds, and then destroy the contents of its range.
    pub fn enable_preparation(&self, ns: u64) {
        self.media.borrow_mut().prepare_ns = Some(ns);
    }

    /// Makes the volume behave like a file in which holes can be punched.
    pub fn enable_holes(&self) {
        self.media.borrow_mut().holes.get_or_insert_default();
    }

    /// Lets other programs take or free space, so that the volume can have `bytes` of storage.
    pub fn set_capacity(&self, bytes: u64) {
        self.media.borrow_mut().len_bytes_max = bytes;
    }

    /// A volume with content, watched by `recorder` if there is one.
    #[must_use]
    pub fn of_image(
        world: Rc<World>,
        id: u64,
        image: DiskImage,
        len_bytes_max: u64,
        recorder: Option<Rc<Recorder>>,
    ) -> Self {
        let disk = Self::new(world, id, len_bytes_max);
        {
            let mut media = disk.media.borrow_mut();
            (media.pages, media.len_bytes) = (image.pages, image.len_bytes);
        }
        if let Some(recorder) = &recorder {
            recorder.add(MediaRef(disk.media.clone()));
        }
        Self { recorder, ..disk }
    }

    /// The current durable contents.
    #[must_use]
    pub fn image(&self) -> DiskImage {
        MediaRef(self.media.clone()).state().0
    }

    fn snap(&self) {
        if let Some(recorder) = &self.recorder {
            recorder.snap();
        }
    }

    /// The same disk, opened once more: the handle has a file descriptor of its own.
    #[must_use]
    pub fn reopened(&self) -> Self {
        let seen_failed = Rc::new(Cell::new(self.media.borrow().failed_flushes));
        Self { seen_failed, ..self.clone() }
    }

    /// Kills the process, while the machine continues: completed writes stay in the cache, those in
    /// flight are written or not, and those that a failed flush gave up are gone.
    pub fn process_kill(&self) {
        let mut media = self.media.borrow_mut();
        let unflushed = std::mem::take(&mut media.unflushed);
        self.world.rng(|rng| {
            for mut write in unflushed {
                if write.is_given_up || (!write.is_complete && rng.chance(1, 2)) {
                    continue;
                }
                write.is_complete = true;
                media.unflushed.push(write);
            }
        });
    }

    /// Applies `fault` to every read of `pages`, or to one write to them after `passes` successful
    /// writes.
    pub fn inject(&self, fault: Injected, pages: std::ops::Range<usize>, passes: u64) {
        self.media.borrow_mut().target = Some(Target { fault, pages, passes });
    }

    /// Whether the injected fault is still pending.
    #[must_use]
    pub fn is_armed(&self) -> bool {
        self.media.borrow().target.is_some()
    }

    /// Whether a read of `bytes` at `offset` fails.
    fn read_fails(&self, offset: u64, bytes: usize) -> bool {
        let media = self.media.borrow();
        media
            .target
            .as_ref()
            .is_some_and(|target| target.fault == Injected::FailRead && target.hits(offset, bytes))
    }

    /// The injected fault that applies to a write of `bytes` at `offset`, if any.
    fn write_fault(&self, offset: u64, bytes: usize) -> Option<Injected> {
        let mut media = self.media.borrow_mut();
        let target = media.target.as_mut()?;
        if target.fault == Injected::FailRead || !target.hits(offset, bytes) {
            return None;
        }
        if target.passes > 0 {
            target.passes -= 1;
            return None;
        }
        media.target.take().map(|target| target.fault)
    }

    /// Completes write `number` with the given fault.
    fn complete_with_fault(&self, number: u64, fault: Injected) -> io::Result<()> {
        let mut media = self.media.borrow_mut();
        let at = media.unflushed.iter().position(|write| write.number == number);
        let mut write = media.unflushed.remove(at.expect("a write stays unflushed until it completes"));
        if fault == Injected::HalveWrite {
            let half = write.pages.len() * PAGE_BYTES / SECTOR_BYTES / 2;
            for (nth, page) in write.pages.iter_mut().enumerate() {
                let mut old = [0; PAGE_BYTES];
                media.get(write.offset + (nth * PAGE_BYTES) as u64, &mut old);
                let kept =
                    (half.saturating_sub(nth * PAGE_BYTES / SECTOR_BYTES) * SECTOR_BYTES).min(PAGE_BYTES);
                Rc::make_mut(page)[kept..].copy_from_slice(&old[kept..]);
            }
            media.put(write.offset, &write.pages);
        }
        if fault == Injected::FailWrite { Err(error()) } else { Ok(()) }
    }

    /// Sets the fault rates from now on.
    pub fn set_faults(&self, faults: Faults) {
        self.media.borrow_mut().faults = faults;
    }

    /// Makes reads, writes and flushes hang, including those in flight, or lets them complete.
    pub fn set_hung(&self, is_hung: bool) {
        self.hang.is_hung.set(is_hung);
        self.hang.ended.notify_all();
    }

    async fn until_complete(&self, at_ns: u64) {
        self.world.sleep_until(at_ns).await;
        while self.hang.is_hung.get() {
            self.hang.ended.notified().await;
        }
    }

    /// From now on writes that touch `bytes` bytes at `offset` fail.
    pub fn break_range(&self, offset: u64, bytes: u64) {
        self.media.borrow_mut().broken = (offset, offset + bytes);
    }

    /// Makes all writes fail with `StorageFull`, as in an exhausted thin pool, or succeed again.
    pub fn set_lacks_space(&self, lacks_space: bool) {
        self.media.borrow_mut().lacks_space = lacks_space;
    }

    fn is_broken(&self, offset: u64, bytes: u64) -> bool {
        let (from, to) = self.media.borrow().broken;
        offset < to && from < offset + bytes
    }

    /// Number of writes, and number of flushes, so far.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        let media = self.media.borrow();
        (media.writes, media.flushes)
    }

    /// Number of writes of superblocks and device maps so far.
    #[must_use]
    pub fn header_writes(&self) -> u64 {
        self.media.borrow().header_writes
    }

    /// Number of writes of the first two superblock copies so far.
    #[must_use]
    pub fn superblock_writes(&self) -> u64 {
        self.media.borrow().superblock_writes
    }

    /// Cuts the power: of each unflushed write all, nothing, or some sectors survive.
    pub fn power_cut(&self) {
        let mut media = self.media.borrow_mut();
        let unflushed = std::mem::take(&mut media.unflushed);
        self.world.rng(|rng| {
            let general = rng.below(4);
            // The disk may well have taken the latest writes first.
            let latest = rng.below(unflushed.len().max(1) as u64) as usize;
            for (nth, write) in unflushed.into_iter().enumerate() {
                let outcome = match general {
                    2 => rng.below(3),
                    3 => u64::from(nth >= latest),
                    _ => general,
                };
                survive(&mut media, &write, outcome, rng);
            }
        });
    }

    /// Bytes as they are on the media now. For tests and checks, without delay.
    #[must_use]
    pub fn peek(&self, offset: u64, bytes: usize) -> Vec<u8> {
        let mut out = vec![0; bytes];
        self.media.borrow().get(offset, &mut out);
        out
    }

    /// Overwrites durable bytes, to simulate corruption.
    pub fn poke(&self, offset: u64, bytes: &[u8]) {
        let (mut media, mut at) = (self.media.borrow_mut(), 0);
        while at < bytes.len() {
            let place = offset + at as u64;
            let take = (PAGE_BYTES - (place % BLOCK_BYTES) as usize).min(bytes.len() - at);
            media.patch(place, &bytes[at..at + take]);
            at += take;
        }
    }

    /// Returns the time at which an operation that is submitted now completes.
    fn submit(&self, kind: IoKind, offset: u64, bytes: usize) -> u64 {
        let now_ns = self.world.now_ns();
        match &self.queue {
            Some(queue) => queue.submit(now_ns, kind, self.id, offset, bytes as u64),
            None if kind == IoKind::Flush => now_ns + self.latency_ns() * 4,
            None => now_ns + self.latency_ns(),
        }
    }

    fn latency_ns(&self) -> u64 {
        let Faults { slow_one_in, slow_times, .. } = self.media.borrow().faults;
        self.world.rng(|rng| {
            let base = rng.between(5_000, 200_000) * slow_times.max(1);
            if slow_one_in > 0 && rng.chance(1, slow_one_in) { base * 1_000 } else { base }
        })
    }

    fn fault_occurs(&self, one_in: impl Fn(&Faults) -> u64) -> bool {
        let n = one_in(&self.media.borrow().faults);
        n > 0 && self.world.rng(|rng| rng.chance(1, n))
    }

    /// Ends a write that fails: it leaves nothing, or a cached write like any other.
    fn failed_write(&self, number: u64) {
        let kept = self.world.rng(|rng| rng.chance(1, 2));
        let mut media = self.media.borrow_mut();
        if kept {
            media.unflushed.iter_mut().filter(|w| w.number == number).for_each(|w| w.is_complete = true);
        } else {
            media.unflushed.retain(|write| write.number != number);
        }
    }

    /// Ends a flush that fails: its writes are durable or given up, and no later flush tells which.
    fn failed_flush(&self, covered: &[u64]) {
        let mut media = self.media.borrow_mut();
        let kept = self.world.rng(|rng| rng.chance(1, 2));
        if kept {
            media.flush_numbers(covered);
        } else {
            // They can still be read, but no later flush writes them, although it succeeds.
            for write in media.unflushed.iter_mut().filter(|write| covered.contains(&write.number)) {
                write.is_complete = false;
                write.is_given_up = true;
            }
        }
        // Each descriptor of a file reports a failed write-back once, as with Linux's errseq.
        media.failed_flushes += 1;
    }
}

fn error() -> io::Error {
    io::Error::from_raw_os_error(5)
}

fn check_aligned(offset: u64, len: usize) {
    assert!(
        offset.is_multiple_of(BLOCK_BYTES) && (len as u64).is_multiple_of(BLOCK_BYTES) && len > 0,
        "unaligned I/O: {len} bytes at {offset}"
    );
}

impl Disk for SimDisk {
    type Buf = SimBuf;

    fn read(&self, offset: u64, mut buf: SimBuf) -> impl Future<Output = (io::Result<()>, SimBuf)> + 'static {
        check_aligned(offset, buf.len());
        let disk = self.clone();
        let at_ns = disk.submit(IoKind::Read, offset, buf.len());
        async move {
            disk.until_complete(at_ns).await;
            if disk.fault_occurs(|faults| faults.read_error_one_in) || disk.read_fails(offset, buf.len()) {
                return (Err(error()), buf);
            }
            let media = disk.media.borrow();
            assert!(offset + buf.len() as u64 <= media.len_bytes, "read behind the end at {offset}");
            media.get(offset, &mut buf);
            drop(media);
            (Ok(()), buf)
        }
    }

    fn write(
        &self,
        offset: u64,
        buf: SimBuf,
        durability: Durability,
    ) -> impl Future<Output = (io::Result<()>, SimBuf)> + 'static {
        check_aligned(offset, buf.len());
        let disk = self.clone();
        let number = {
            let mut media = disk.media.borrow_mut();
            assert!(offset + buf.len() as u64 <= media.len_bytes, "write behind the end at {offset}");
            assert!(!media.has_hole(offset, buf.len() as u64), "write into a hole at {offset}");
            media.writes += 1;
            media.header_writes += u64::from(offset < HEADER_BYTES);
            media.superblock_writes += u64::from(offset < FIRST_COPIES_BYTES);
            let number = media.next_number;
            media.next_number += 1;
            let pages = disk.world.rng(|rng| media.overtaken(offset, pages_of(&buf), rng));
            media.unflushed.push(Unflushed { number, offset, pages, is_complete: false, is_given_up: false });
            number
        };
        disk.world.note(disk.id, offset ^ buf.len() as u64);
        let kind = if durability == Durability::Durable { IoKind::DurableWrite } else { IoKind::Write };
        let at_ns = disk.submit(kind, offset, buf.len());
        async move {
            disk.until_complete(at_ns).await;
            if let Some(fault) = disk.write_fault(offset, buf.len()) {
                return (disk.complete_with_fault(number, fault), buf);
            }
            if disk.media.borrow().lacks_space {
                disk.failed_write(number);
                return (Err(io::ErrorKind::StorageFull.into()), buf);
            }
            let is_broken = disk.is_broken(offset, buf.len() as u64);
            if is_broken || disk.fault_occurs(|faults| faults.write_error_one_in) {
                disk.failed_write(number);
                return (Err(error()), buf);
            }
            if durability == Durability::Durable {
                disk.snap();
            }
            let mut media = disk.media.borrow_mut();
            let index = media.unflushed.iter().position(|write| write.number == number);
            let index = index.expect("a write stays unflushed until it completes");
            match durability {
                Durability::Cached => media.unflushed[index].is_complete = true,
                Durability::Durable => {
                    let write = media.unflushed.remove(index);
                    media.put_durable(number, write.offset, &write.pages);
                }
            }
            drop(media);
            (Ok(()), buf)
        }
    }

    fn flush(&self) -> impl Future<Output = io::Result<()>> + 'static {
        let disk = self.clone();
        let covered: Vec<u64> = {
            let mut media = disk.media.borrow_mut();
            media.flushes += 1;
            media.unflushed.iter().filter(|write| write.is_complete).map(|write| write.number).collect()
        };
        disk.world.note(disk.id, 0xf1_0511);
        let at_ns = disk.submit(IoKind::Flush, 0, 0);
        async move {
            disk.until_complete(at_ns).await;
            if disk.fault_occurs(|faults| faults.flush_error_one_in) {
                disk.failed_flush(&covered);
            }
            let failed = disk.media.borrow().failed_flushes;
            if disk.seen_failed.replace(failed) != failed {
                return Err(error());
            }
            if !covered.is_empty() {
                disk.snap();
            }
            disk.media.borrow_mut().flush_numbers(&covered);
            Ok(())
        }
    }

    fn supports_discard(&self) -> bool {
        self.media.borrow().discard_ns.is_some()
    }

    fn discard(&self, offset: u64, bytes: u64) -> impl Future<Output = io::Result<()>> + 'static {
        check_aligned(offset, bytes as usize);
        let (disk, ns) = (self.clone(), self.media.borrow().discard_ns.unwrap_or(0));
        async move {
            if ns > 0 {
                disk.world.sleep_until(disk.world.now_ns() + ns).await;
            }
            disk.media.borrow_mut().discard(offset, bytes);
            Ok(())
        }
    }

    fn supports_holes(&self) -> bool {
        self.media.borrow().holes.is_some()
    }

    fn punch_hole(&self, offset: u64, bytes: u64) -> impl Future<Output = io::Result<()>> + 'static {
        let mut media = self.media.borrow_mut();
        media.discard(offset, bytes);
        media.holes.as_mut().expect("the volume supports holes").insert(offset, bytes);
        std::future::ready(Ok(()))
    }

    fn fill_hole(&self, offset: u64, bytes: u64) -> impl Future<Output = io::Result<()>> + 'static {
        let mut media = self.media.borrow_mut();
        media
            .holes
            .iter_mut()
            .for_each(|holes| holes.retain(|start, _| !(offset..offset + bytes).contains(start)));
        std::future::ready(Ok(()))
    }

    fn hole_bytes(&self) -> impl Future<Output = u64> + 'static {
        std::future::ready(self.media.borrow().hole_bytes())
    }

    fn len_bytes(&self) -> u64 {
        self.media.borrow().len_bytes
    }

    fn grow(&self, bytes: u64) -> impl Future<Output = io::Result<()>> + 'static {
        let disk = self.clone();
        async move {
            let (bytes_max, mut media) = (disk.len_bytes_max(), disk.media.borrow_mut());
            if bytes > bytes_max {
                return Err(io::Error::from(io::ErrorKind::StorageFull));
            }
            media.len_bytes = media.len_bytes.max(bytes);
            Ok(())
        }
    }

    fn prepare(&self, offset: u64, bytes: u64) -> impl Future<Output = io::Result<()>> + 'static {
        let (disk, ns) = (self.clone(), self.media.borrow().prepare_ns);
        async move {
            let Some(ns) = ns else { return Ok(()) };
            disk.world.sleep_until(disk.world.now_ns() + ns).await;
            disk.media.borrow_mut().discard(offset, bytes);
            Ok(())
        }
    }

    fn len_bytes_max(&self) -> u64 {
        let media = self.media.borrow();
        media.len_bytes.max(media.len_bytes_max + media.hole_bytes())
    }
}
