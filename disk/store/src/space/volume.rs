//! A volume on which this shard allocates: its device map, segments and free space.
//!
//! Invariant: the device map on disk records a segment's use before the segment is used that way.
//! Owned by one shard.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    rc::Rc,
};

use stria_base::{VolumeId, limits::EXTENT_BYTES_MAX};
use stria_env::{
    Disk, Durability, Env,
    sync::{Permit, Semaphore},
};

use crate::{
    error::StoreError,
    row::Extent,
    space::{
        alloc::Allocator,
        compaction::CompactionState,
        contested::ContestedSpace,
        defrag::DefragState,
        discard::PendingDiscards,
        holes::SpareSegments,
        io::{wait_for_buf, write_padded, write_superblock},
        map::{DeviceMap, Geometry, OpenSegment, RESERVED_LOG_SEGMENTS, SEGMENTS_MAX, SLOT_OFFSETS, Segment},
        superblock::{HEADER_BYTES, VolumeInfo},
        volumes::Volumes,
    },
};

/// Runs are stored in extents of at least this size if possible, because each extent takes space in
/// the manifest.
const PIECE_BYTES_MIN: u64 = 64 << 10;

/// How long the file system's free space is cached, in nanoseconds. Querying it is a system call,
/// which is too expensive per request.
const LEN_MAX_CACHE_NS: u64 = 200_000_000;

/// Log segments, oldest first: number, generation, and bytes of log (`None` while one is open).
type LogSegments = Rc<[(u32, u64, Option<u32>)]>;

/// The choice of the free space for a body.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExtentFit {
    /// The smallest free range that holds the body in one piece.
    Best,
    /// The gaps of partly used segments, even if that splits the body.
    GapsFirst,
}

/// A volume on which this shard allocates space.
pub struct Volume<E: Env> {
    pub(crate) id: VolumeId,
    pub(crate) uuid: u128,
    pub(crate) geometry: Geometry,
    info: Cell<VolumeInfo>,
    pub(crate) volumes: Volumes<E>,
    map: RefCell<DeviceMap>,
    pub(crate) alloc: RefCell<Allocator>,
    /// Which copy of the device map, 0 or 1, verifies and has the newest version; the other one may
    /// be older or corrupt.
    good_slot: Cell<usize>,
    /// Whether rows of PGs that need repair reference space on this volume. Other rows may then
    /// reference the same space.
    pub(crate) has_suspects: Cell<bool>,
    pub(crate) contested: RefCell<ContestedSpace>,
    /// Whether both copies of the device map have been seen intact since the volume was opened.
    /// Until then, an invalid copy may just be a write torn by a crash.
    has_intact_maps: Cell<bool>,
    /// Lets only one task at a time write the device map.
    map_writer: Rc<Semaphore>,
    /// The number of free segments; `None` after a change, until it is counted again.
    free_count: Cell<Option<u64>>,
    /// The log segments; `None` after a change, until they are listed again.
    log_segments: RefCell<Option<LogSegments>>,
    pub(crate) compaction: CompactionState,
    /// The number of released segments.
    released_count: Cell<u64>,
    pub(crate) spare: Cell<SpareSegments>,
    /// The numbers of the segments in which a write of the log failed.
    withdrawn: RefCell<BTreeSet<u32>>,
    /// The segments being defragmented, and their free space, which is withheld from allocation.
    pub(crate) defrag: RefCell<DefragState>,
    /// Freed space that is not discarded yet; `None` if the device does not support discards.
    pub(crate) discards: Option<RefCell<PendingDiscards>>,
    /// The total size of the live runs on this volume, in bytes.
    pub(crate) run_bytes: Cell<u64>,
    /// Whether rows of lost runs exist only in the log. Startup then replays the entire log until a
    /// checkpoint has written new runs.
    pub(crate) needs_full_replay: Cell<bool>,
    /// Whether the file system refused to grow the volume. If so, its reported free space is
    /// ignored.
    pub(crate) cannot_grow: Cell<bool>,
    /// Whether packs have needed the reserve since the start.
    pub(crate) has_packs_in_reserve: Cell<bool>,
    /// Whether a background task is adding extent segments.
    pub(crate) is_adding_headroom: Cell<bool>,
    /// The time of the start or of the last allocation for a new body, in monotonic nanoseconds.
    pub(crate) last_body_ns: Cell<u64>,
    /// The segment in which the log will continue. The device map shows it as free, but nothing
    /// else may use it.
    next_log_segment: Cell<Option<u32>>,
    /// Held while that segment is being prepared, which overwrites it.
    pub(crate) log_preparation: Rc<Semaphore>,
    /// The cached maximum length of the volume: the expiry time in monotonic nanoseconds, and the
    /// length in bytes.
    len_max: Cell<(u64, u64)>,
}

impl<E: Env> Volume<E> {
    /// A volume with the superblock and the map that replay read.
    pub(crate) fn new(volumes: Volumes<E>, info: VolumeInfo, map: DeviceMap, good_slot: usize) -> Self {
        let (geometry, mut alloc) = (info.geometry, Allocator::default());
        for (segment, kind) in map.segments.iter().enumerate() {
            if *kind == Segment::Extents {
                alloc.free(geometry.offset(segment as u32), geometry.segment_bytes());
            }
        }
        let supports_discard = volumes.disk(info.identity.volume).is_ok_and(Disk::supports_discard);
        Self {
            id: info.identity.volume,
            uuid: info.identity.store_uuid,
            geometry,
            info: Cell::new(info),
            last_body_ns: Cell::new(volumes.env.mono_ns()),
            volumes,
            released_count: Cell::new(map.count(Segment::Released)),
            spare: Cell::default(),
            map: RefCell::new(map),
            alloc: RefCell::new(alloc),
            good_slot: Cell::new(good_slot),
            has_suspects: Cell::new(false),
            contested: RefCell::default(),
            has_intact_maps: Cell::new(false),
            map_writer: Semaphore::new(1),
            free_count: Cell::new(None),
            log_segments: RefCell::default(),
            compaction: CompactionState::default(),
            withdrawn: RefCell::default(),
            defrag: RefCell::default(),
            discards: supports_discard.then(RefCell::default),
            run_bytes: Cell::new(0),
            needs_full_replay: Cell::new(false),
            cannot_grow: Cell::new(false),
            has_packs_in_reserve: Cell::new(false),
            is_adding_headroom: Cell::new(false),
            next_log_segment: Cell::new(None),
            log_preparation: Semaphore::new(1),
            len_max: Cell::new((0, 0)),
        }
    }

    /// Marks an extent that a row references as allocated.
    ///
    /// # Errors
    /// `Corrupt` when two rows reference the extent, or when it is in a segment that is not for
    /// extents.
    pub(crate) fn adopt(&self, extent: Extent) -> Result<(), StoreError> {
        if self.alloc.borrow_mut().take_exact(extent.offset, u64::from(extent.bytes)) {
            return Ok(());
        }
        if self.has_suspects.get() {
            self.alloc.borrow_mut().take_free_parts(extent.offset, u64::from(extent.bytes));
            self.contested.borrow_mut().add(extent);
            return Ok(());
        }
        Err(StoreError::Corrupt { id: stria_base::DataId(0), block: extent.offset, volume: self.id })
    }

    /// Marks the extents of rows in PGs that need repair as allocated, where they are still free.
    /// The others are contested, and are never freed.
    pub(crate) fn adopt_suspect(&self, extents: &[Extent]) {
        for extent in extents {
            self.has_suspects.set(true);
            self.adopt(*extent).expect("a volume with suspects accepts any extent");
        }
    }

    /// The current superblock of the volume.
    pub(crate) fn info(&self) -> VolumeInfo {
        self.info.get()
    }

    /// Writes the superblock with the next version number, the epoch. After an error it is unknown
    /// whether the old or the new one is current.
    pub(crate) async fn write_superblock(&self, info: VolumeInfo) -> Result<(), StoreError> {
        let info = VolumeInfo { epoch: self.info.get().epoch + 1, ..info };
        write_superblock(&self.volumes, &info).await?;
        self.info.set(info);
        Ok(())
    }

    /// The device map as it is on disk.
    pub(crate) fn map(&self) -> DeviceMap {
        self.map.borrow().clone()
    }

    /// The current use of a segment.
    pub(crate) fn segment(&self, segment: u32) -> Segment {
        self.map.borrow().segments[segment as usize]
    }

    /// Waits until the device map is not being written. No write of the map begins while the caller
    /// keeps the permit.
    pub(crate) async fn take_map_writer(&self) -> Permit {
        self.map_writer.take(1).await
    }

    /// Records that both copies of the device map are intact. Returns whether that was already
    /// known.
    pub(crate) fn mark_maps_intact(&self) -> bool {
        self.has_intact_maps.replace(true)
    }

    /// Whether rows of PGs that need repair reference space on this volume.
    pub(crate) fn has_suspects(&self) -> bool {
        self.has_suspects.get()
    }

    /// Whether a segment still holds the log of this generation.
    pub(crate) fn has_log(&self, segment: u32, generation: u64) -> bool {
        let map = self.map.borrow();
        let found = map.segments.get(segment as usize);
        found.is_some_and(|found| matches!(found, Segment::Log { generation: of, .. } if *of == generation))
    }

    /// Returns the log segments. They are cached, because periodic jobs ask for them.
    pub(crate) fn log_segments(&self) -> LogSegments {
        let list = || self.map.borrow().log_segments().into();
        self.log_segments.borrow_mut().get_or_insert_with(list).clone()
    }

    /// The number of free segments and of segments that the volume could still grow by.
    pub(crate) fn segments_left(&self) -> u64 {
        self.free_count() + self.growable_segments()
    }

    /// The number of usable free segments. It is cached, because every write checks it and a large
    /// volume has many segments.
    pub(crate) fn free_count(&self) -> u64 {
        let count = || self.free_segments(&self.map.borrow()).count() as u64;
        let known = self.free_count.get().unwrap_or_else(count);
        self.free_count.set(Some(known));
        known
    }

    pub(super) fn change_map(&self, change: impl FnOnce(&mut DeviceMap)) {
        let mut map = self.map.borrow_mut();
        change(&mut map);
        self.log_segments.take();
        self.free_count.set(None);
        let released = map.count(Segment::Released);
        if self.released_count.replace(released) != released {
            self.len_max.take();
        }
    }

    /// The number of segments in the device map, including the released ones.
    pub(crate) fn segment_count(&self) -> u32 {
        self.map.borrow().segments.len() as u32
    }

    pub(crate) fn released_count(&self) -> u64 {
        self.released_count.get()
    }

    /// The numbers of the segments that are free and may be used.
    pub(super) fn free_segments<'m>(&self, map: &'m DeviceMap) -> impl Iterator<Item = u32> + use<'m, E> {
        let mut unusable = self.withdrawn.borrow().clone();
        unusable.extend(self.next_log_segment.get());
        let free = map.segments.iter().enumerate().filter(|(_, segment)| **segment == Segment::Free);
        free.map(|(segment, _)| segment as u32).filter(move |segment| !unusable.contains(segment))
    }

    /// Bytes of free segments that are not used before a restart, because a write to them failed.
    pub(crate) fn withdrawn_bytes(&self) -> u64 {
        let map = self.map.borrow();
        let is_free = |segment: &&u32| map.segments[**segment as usize] == Segment::Free;
        self.withdrawn.borrow().iter().filter(is_free).count() as u64 * self.geometry.segment_bytes()
    }

    /// Keeps a segment from being used again before a restart: a write to it failed.
    pub(crate) fn withdraw_segment(&self, segment: u32) {
        self.withdrawn.borrow_mut().insert(segment);
        self.free_count.set(None);
    }

    /// The number of segments that the volume could add or refill.
    fn growable_segments(&self) -> u64 {
        let Ok(disk) = self.volumes.disk(self.id) else { return 0 };
        let now = self.volumes.env.mono_ns();
        let (mut until, mut bytes_max) = self.len_max.get();
        if now >= until {
            (until, bytes_max) = (now + LEN_MAX_CACHE_NS, disk.len_bytes_max());
            self.len_max.set((until, bytes_max));
        }
        let bytes_max = if self.cannot_grow.get() { disk.len_bytes() } else { bytes_max };
        let could = bytes_max.saturating_sub(HEADER_BYTES) / self.geometry.segment_bytes();
        could.min(SEGMENTS_MAX as u64 + self.released_count()).saturating_sub(self.segment_count().into())
    }

    /// The number of segments still available to the log. Counting may stop at `enough`.
    pub(crate) fn segments_for_log(&self, enough: u64) -> u64 {
        let left = self.segments_left();
        if left >= enough {
            return left;
        }
        left + self.alloc.borrow().whole_segments(HEADER_BYTES, self.geometry.segment_bytes())
    }

    /// Bytes of all segments of the volume that are not released.
    pub(crate) fn total_bytes(&self) -> u64 {
        (u64::from(self.segment_count()) - self.released_count()) * self.geometry.segment_bytes()
    }

    /// Bytes of the volume that neither log nor extents use, not counting growth.
    pub(crate) fn free_bytes(&self) -> u64 {
        let free = self.free_count() + u64::from(self.next_log_segment.get().is_some());
        let pieces = self.alloc.borrow().free_bytes() + self.defrag.borrow().free.free_bytes();
        free * self.geometry.segment_bytes() + pieces
    }

    /// Bytes this volume could still grow by.
    pub(crate) fn growable_bytes(&self) -> u64 {
        self.growable_segments() * self.geometry.segment_bytes()
    }

    /// Allocates `bytes` for a body. All extents but the last are multiples of `unit`. When free
    /// segments run short, allocates only from partly used segments.
    pub(crate) async fn allocate(
        &self,
        bytes: u64,
        unit: u64,
        fit: ExtentFit,
    ) -> Result<Vec<Extent>, StoreError> {
        if self.backing_bytes_for_data().is_some_and(|free_bytes| free_bytes < bytes) {
            return Err(self.full());
        }
        let mut pieces: Vec<Extent> = Vec::new();
        let mut left = bytes;
        while left > 0 {
            let (is_low, wanted) = (self.is_low(), left.min(EXTENT_BYTES_MAX));
            let in_gap = if fit == ExtentFit::GapsFirst { self.take(wanted, unit, true) } else { None };
            match in_gap.or_else(|| self.take(wanted, unit, is_low)) {
                Some((offset, got)) => {
                    pieces.push(Extent { volume: self.id, offset, bytes: got as u32 });
                    left -= got;
                }
                None => {
                    let more = match is_low {
                        true => Err(self.full()),
                        false => self.add_extent_segment(self.reserved_segments()).await,
                    };
                    if let Err(error) = more {
                        self.free(&pieces);
                        return Err(error);
                    }
                }
            }
        }
        Ok(pieces)
    }

    /// Allocates one extent of at most `bytes`, and returns its start and length. With `is_low`,
    /// completely free segments are not broken up.
    pub(crate) fn take(&self, bytes: u64, unit: u64, is_low: bool) -> Option<(u64, u64)> {
        let mut alloc = self.alloc.borrow_mut();
        match is_low {
            true => {
                alloc.take_from_partial_segments(bytes, unit, HEADER_BYTES, self.geometry.segment_bytes())
            }
            false => alloc.take(bytes, unit),
        }
    }

    /// Allocates one extent of at most `bytes` for a checkpoint. On a nearly full volume it prefers
    /// partly used segments, then a segment that the log can spare.
    fn take_reserved(&self, bytes: u64, in_one_piece: bool) -> Option<(u64, u64)> {
        let is_enough = |piece: &(u64, u64)| piece.1 >= bytes || !in_one_piece;
        let give_back = |piece: (u64, u64)| {
            self.alloc.borrow_mut().free(piece.0, piece.1);
            None
        };
        if self.is_low() {
            let beside = self.take(bytes, PIECE_BYTES_MIN, true);
            let beside =
                beside.and_then(|piece| if is_enough(&piece) { Some(piece) } else { give_back(piece) });
            if beside.is_some() || self.segments_for_log(RESERVED_LOG_SEGMENTS + 1) <= RESERVED_LOG_SEGMENTS {
                return beside;
            }
        }
        let piece = self.take(bytes, PIECE_BYTES_MIN, false)?;
        if is_enough(&piece) { Some(piece) } else { give_back(piece) }
    }

    /// Allocates `bytes` for a checkpoint, using the reserve if necessary, and contiguously if
    /// requested.
    pub(crate) async fn allocate_reserved(
        &self,
        bytes: u64,
        in_one_piece: bool,
    ) -> Result<Vec<Extent>, StoreError> {
        let mut pieces: Vec<Extent> = Vec::new();
        let mut left = bytes;
        while left > 0 {
            match self.take_reserved(left.min(EXTENT_BYTES_MAX), in_one_piece) {
                Some((offset, got)) => {
                    pieces.push(Extent { volume: self.id, offset, bytes: got as u32 });
                    left -= got;
                }
                None => {
                    if let Err(error) = self.add_extent_segment(RESERVED_LOG_SEGMENTS).await {
                        self.free(&pieces);
                        return Err(error);
                    }
                }
            }
        }
        Ok(pieces)
    }

    /// Frees extents, except contested ones and those in which a write failed.
    pub(crate) fn free(&self, extents: &[Extent]) {
        let mut defrag = self.defrag.borrow_mut();
        for extent in extents.iter().filter(|extent| self.volumes.is_healthy(extent)) {
            assert_eq!(extent.volume, self.id);
            if self.contested.borrow().overlaps(extent) {
                continue;
            }
            defrag.free(&mut self.alloc.borrow_mut(), self.geometry, extent.offset, u64::from(extent.bytes));
            if let Some(discards) = &self.discards {
                discards.borrow_mut().add_extent(extent.offset, u64::from(extent.bytes));
            }
        }
    }

    pub(crate) async fn add_extent_segment(&self, reserved: u64) -> Result<(), StoreError> {
        let before = self.alloc.borrow().free_bytes();
        let writer = self.map_writer.take(1).await;
        if self.alloc.borrow().free_bytes() > before {
            return Ok(());
        }
        if self.segments_left() <= reserved {
            return Err(self.full());
        }
        self.preallocate(reserved + 1, &writer).await?;
        let segment = self.free_segment(&writer).await?;
        let mut next = self.map.borrow().clone();
        next.segments[segment as usize] = Segment::Extents;
        self.write_map(next).await?;
        self.alloc.borrow_mut().free(self.geometry.offset(segment), self.geometry.segment_bytes());
        Ok(())
    }

    /// The number of a segment that can be used: a free one, else one that the volume refills or
    /// grows by, else one whose extents are all free.
    async fn free_segment(&self, map_writer: &Permit) -> Result<u32, StoreError> {
        self.refill(u64::from(self.free_count() == 0), map_writer).await?;
        let there = self.free_segments(&self.map.borrow()).next();
        if let Some(segment) = there {
            return Ok(segment);
        }
        let count = self.segment_count();
        if self.growable_segments() > 0 && (count as usize) < SEGMENTS_MAX {
            match self.grow(count + 1).await {
                Ok(()) => {
                    self.change_map(|map| map.segments.push(Segment::Free));
                    return Ok(count);
                }
                Err(StoreError::Full { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let start = self
            .alloc
            .borrow_mut()
            .take_segment(HEADER_BYTES, self.geometry.segment_bytes())
            .ok_or(self.full())?;
        let segment = self.geometry.segment_of(start);
        self.change_map(|map| map.segments[segment as usize] = Segment::Free);
        Ok(segment)
    }

    /// Whether the log has no next segment, and the volume can easily spare one.
    pub(crate) fn may_prepare_log_segment(&self) -> bool {
        self.next_log_segment.get().is_none() && self.advance_segments_max() > 0 && !self.is_low()
    }

    /// Sets a segment aside for the next [`Volume::roll_log`], and prepares it. Without space for
    /// one, does nothing.
    ///
    /// # Errors
    /// If the device fails. That may have been a flush, so the log must fail.
    pub(crate) async fn prepare_log_segment(&self, _preparation: &Permit) -> Result<(), StoreError> {
        let writer = self.map_writer.take(1).await;
        if !self.may_prepare_log_segment() {
            return Ok(());
        }
        let reserved = self.preallocate(self.reserved_segments() + 1, &writer).await;
        if matches!(reserved, Err(StoreError::Full { .. })) {
            return Ok(());
        }
        reserved?;
        let is_in_map = self.free_count() > 0;
        let segment = self.free_segment(&writer).await?;
        if !is_in_map {
            // Whenever the permit is free, the map on disk equals the one in memory.
            self.write_map(self.map()).await?;
        }
        self.set_next_log_segment(Some(segment));
        drop(writer);
        self.prepare(segment).await
    }

    fn set_next_log_segment(&self, segment: Option<u32>) {
        self.next_log_segment.set(segment);
        self.free_count.set(None);
    }

    async fn prepare(&self, segment: u32) -> Result<(), StoreError> {
        let (offset, bytes) = (self.geometry.offset(segment), self.geometry.segment_bytes());
        self.volumes.disk(self.id)?.prepare(offset, bytes).await.map_err(StoreError::io("write to", self.id))
    }

    /// Seals open log segments and opens a new one; `ends` has the number of each segment to seal,
    /// and its bytes of log. Returns number and generation of the new segment when the map is
    /// durable.
    pub(crate) async fn roll_log(&self, ends: &[(u32, u32)]) -> Result<(u32, u64), StoreError> {
        let _preparation = self.log_preparation.take(1).await;
        let writer = self.map_writer.take(1).await;
        let segment = match self.next_log_segment.get() {
            Some(segment) => segment,
            None => {
                let segment = self.free_segment(&writer).await?;
                self.prepare(segment).await?;
                segment
            }
        };
        let mut next = self.map.borrow().clone();
        seal(&mut next, ends);
        let generation = next.generation_high() + 1;
        // Free the open segments that have no frames, or every restart would leak one. This is safe
        // only while the generation is being raised: otherwise stale frames after a torn tail could
        // become valid again.
        next.generation_floor = generation;
        for empty in next.segments.iter_mut().filter(|s| matches!(s, Segment::Log { end: Some(0), .. })) {
            *empty = Segment::Free;
        }
        next.segments[segment as usize] = Segment::Log { generation, end: None };
        self.write_map(next).await?;
        self.set_next_log_segment(None);
        Ok((segment, generation))
    }

    /// Zeroes the rest of a segment in which the log resumes. The segment keeps its generation, so
    /// leftover frames of a torn tail would otherwise become valid later.
    pub(crate) async fn zero_tail(&self, open_segment: OpenSegment) -> Result<(), StoreError> {
        const PIECE_BYTES: u64 = 1 << 20;
        let (mut at, end) = (open_segment.end, self.geometry.segment_bytes());
        while at < end {
            let bytes = PIECE_BYTES.min(end - at);
            let mut buf = wait_for_buf(&self.volumes.env, bytes as usize).await;
            buf.fill(0);
            let offset = self.geometry.offset(open_segment.segment) + at;
            self.volumes.write(self.id, offset, buf, Durability::Cached).await?;
            at += bytes;
        }
        self.volumes.flush(self.id).await
    }

    /// Reopens the segment in which the log ended before the restart. Other open segments are
    /// sealed at `ends`.
    pub(crate) async fn reopen_log(
        &self,
        open_segment: OpenSegment,
        ends: &[(u32, u32)],
    ) -> Result<(), StoreError> {
        let _writer = self.map_writer.take(1).await;
        let mut next = self.map.borrow().clone();
        seal(&mut next, ends);
        next.segments[open_segment.segment as usize] =
            Segment::Log { generation: open_segment.generation, end: None };
        self.write_map(next).await
    }

    /// Seals open log segments: `ends` has the number of each, and its bytes of log.
    pub(crate) async fn seal_log(&self, ends: &[(u32, u32)]) -> Result<(), StoreError> {
        let _writer = self.map_writer.take(1).await;
        let mut next = self.map.borrow().clone();
        seal(&mut next, ends);
        self.write_map(next).await
    }

    /// Whether a sealed segment with `end` bytes of log is entirely before the replay position.
    pub(crate) fn is_below_position(&self, generation: u64, end: u32) -> bool {
        let position = self.info.get().position.filter(|_| !self.needs_full_replay.get());
        position.is_some_and(|position| position.covers(generation, end))
    }

    /// Frees a log segment whose live rows have been rewritten. Returns false if the segment is
    /// already gone: [`Volume::roll_log`] may have freed an empty segment, which may then have been
    /// reused.
    ///
    /// # Panics
    /// When replay would begin in the segment or before it.
    pub(crate) async fn free_log(&self, segment: u32, generation: u64, end: u32) -> Result<bool, StoreError> {
        // This avoids `is_below_position`, by which compaction has chosen the segment.
        let replay_start = self.info().position.map(|position| (position.generation, position.offset));
        assert!(
            Some((generation, u64::from(end))) <= replay_start && !self.needs_full_replay.get(),
            "segment {segment} is replayed at the next start"
        );
        let _writer = self.map_writer.take(1).await;
        let mut next = self.map.borrow().clone();
        match next.segments[segment as usize] {
            Segment::Log { generation: found, end: Some(_) } if found == generation => {}
            _ if end == 0 => return Ok(false),
            other => panic!("segment {segment} is {other:?}, not the sealed log of generation {generation}"),
        }
        // Generations never repeat, also when all of the log is freed: the map keeps the highest
        // one.
        next.generation_floor = next.generation_high();
        next.segments[segment as usize] = Segment::Free;
        self.write_map(next).await?;
        if let Some(discards) = &self.discards {
            discards.borrow_mut().add_log_segment(segment);
        }
        Ok(true)
    }

    /// Writes both copies of the next version of the device map. It takes effect when both are
    /// durable.
    pub(super) async fn write_map(&self, mut next: DeviceMap) -> Result<(), StoreError> {
        next.seq += 1;
        let bytes = next.encode(self.uuid, self.id);
        // Write both copies, so that corruption of one cannot resurrect an older map. The known
        // good copy is written last, so one copy is intact at all times.
        let good = self.good_slot.get();
        for slot in [1 - good, good] {
            write_padded(&self.volumes, self.id, SLOT_OFFSETS[slot], &bytes).await?;
            self.volumes.flush(self.id).await?;
            self.good_slot.set(slot);
        }
        self.mark_maps_intact();
        self.change_map(|map| *map = next);
        Ok(())
    }
}

fn seal(map: &mut DeviceMap, ends: &[(u32, u32)]) {
    for (segment, end_bytes) in ends {
        match &mut map.segments[*segment as usize] {
            Segment::Log { end, .. } => *end = Some(*end_bytes),
            other => panic!("segment {segment} is {other:?}, not a log segment"),
        }
    }
}
