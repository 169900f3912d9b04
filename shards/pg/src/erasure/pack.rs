//! Writes small bodies into packs, and finds the packs that must be rewritten.
//!
//! The scan of [`super::convert`] collects the bodies. They are read one batch at a time, and
//! streamed into an ordinary coded body. One record then swaps them into their rows. Compaction is
//! the same, for the members of a pack that has many dead bytes. See docs/internals/packing.md.

use std::{
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    time::Duration,
};

use stria_base::{BucketId, DataId, MIB, PgId, SpaceUsage};
use stria_engine::{
    EngineError,
    calls::{CommitPack, LayoutLocator, PackedRow},
    decode_retired,
    keys::RowKind,
    large_bodies::{LARGE_BODY_BYTES_MIN, LargeBody, StoredForm},
    layout::{Layout, PackUsage},
};
use stria_env::{Env, TimeSlice, sync::join_all};
use stria_erasure::CELL_ALIGNMENT;
use stria_placement::{ClusterMap, ErasureProfile, Fullness, highest_fullness, space_of, target_replicas};
use stria_store::{
    BlockChecksums, CodedBody, PACK_MEMBERS_MAX, PackMember, RetiredMember, RowView, SpaceLevel, StoreError,
};

use super::{
    ErasureMaintenance,
    pack_plan::{PackPlan, Placement},
};
use crate::{
    FragmentsRequired, Router,
    body::{CodedShape, CodedSink, READ_CHUNK_BYTES, buffer_with, read_small_body},
    fragments::FragmentStreams,
    memory_limits::PACK_BYTES,
    new_data_id,
    rpc::RecoveryWork,
    shard::{Pacer, Shard},
    timeouts::Clock,
};

/// A pack is compacted once one in this many of its bytes is dead. Compaction then writes at most
/// three bytes for each deleted one. Padding and gaps count as neither live nor dead.
const BYTES_PER_DEAD_BYTE: u64 = 4;
/// The same while some drive is nearly full. It is above the padding of a new pack.
const BYTES_PER_DEAD_BYTE_WHEN_FULL: u64 = 12;
/// A pack is full once its rows have this many bytes of keys and metadata. They are all rewritten
/// in one record, which has space for twice as much.
const ROW_BYTES_MAX: usize = 256 << 10;
/// The most packs that one scan rewrites. The next scan finds the others.
const REWRITTEN_PACKS_MAX: usize = 1 << 16;
/// The most members that are read at the same time, and their bytes unless there is only one.
const BATCH_MEMBERS: usize = 32;
const BATCH_BYTES: u64 = MIB;
/// The bytes of a batch while clients are active. Their requests wait behind its reads and writes.
const YIELDING_BATCH_BYTES: u64 = 256 << 10;
/// The most members of a pack while clients are active. Each replica applies the record that swaps
/// them in without a pause.
const YIELDING_MEMBERS_MAX: usize = 128;
/// The pause after such a batch or record, as a multiple of its duration, and at most.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_millis(5);
/// The most memory for the parity and the queued cells of a pack, in bytes.
const STREAM_BYTES_MAX: u64 = PACK_BYTES - 2 * BATCH_BYTES;

/// The packs of one PG whose members must move.
#[derive(Default)]
pub(super) struct RewrittenPacks {
    /// The space that the new packs of their members need. A change of the profile may take more
    /// space than it frees, and therefore gets no reserved space.
    ids: BTreeMap<DataId, SpaceLevel>,
    /// The bytes that an operator waits for, by bucket id. A pack counts until it is removed.
    pub(super) awaited_bytes: BTreeMap<u64, u64>,
    /// Whether there are more such packs than `ids` holds.
    pub(super) is_incomplete: bool,
    /// Whether a drive has had no reserved space left for a new pack.
    pub(super) is_reserve_exhausted: bool,
}

impl RewrittenPacks {
    /// Reads the layouts and the retired rows of `pg`.
    pub(super) async fn find<E: Env>(
        maintenance: &ErasureMaintenance<E>,
        pg: PgId,
    ) -> Result<Self, EngineError> {
        let (shard, mut packs, mut after) = (&maintenance.shard, Self::default(), None);
        let map = shard.map().clone();
        // Retired rows come first, because reaping turns them into dead bytes of a layout.
        let mut unreaped = match map.is_rewriting_any(shard.env.wall_ms()) {
            true => unreaped_members(shard, pg).await?,
            false => BTreeMap::new(),
        };
        let mut selection = Selection::new(rewritten_bytes_max(&map, shard.store().space_usage()));
        let (fullness, mut slice) = (highest_fullness(&map), TimeSlice::start(&shard.env));
        loop {
            let page = shard
                .engine
                .reserved_rows(pg, RowKind::Layout, after, |row| Layout::decode(row.meta))
                .await?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            maintenance.plane.fragments.counters.borrow_mut().scanned_layouts += page.len() as u64;
            for (id, layout) in page {
                let Some(Layout { bucket, current: Some(set), pack: Some(usage), .. }) = layout else {
                    continue;
                };
                let has_other_profile = repacking_profile(&map, bucket)
                    != Some(ErasureProfile { data: set.data, parity: set.parity() });
                let is_awaited = has_other_profile
                    && (map.is_reencoding(bucket) || maintenance.is_too_wide(&set))
                    || usage.dead_bytes > 0 && is_before_compaction(&map, bucket, usage.first_deleted_ms);
                if is_awaited {
                    // Its live bytes include those of its unreaped members.
                    unreaped.remove(&id);
                    *packs.awaited_bytes.entry(bucket.0).or_default() += u64::from(usage.live_bytes);
                }
                if is_awaited
                    || is_worth_compacting(&usage, fullness) && repacking_profile(&map, bucket).is_some()
                {
                    let frees_space = !has_other_profile || is_worth_compacting(&usage, fullness);
                    selection.offer(
                        id,
                        &usage,
                        if frees_space { SpaceLevel::Packs } else { SpaceLevel::Rows },
                    );
                }
            }
            slice.step(&shard.env).await;
        }
        for (bucket, bytes) in unreaped.into_values() {
            *packs.awaited_bytes.entry(bucket.0).or_default() += bytes;
        }
        packs.is_incomplete = selection.is_incomplete;
        packs.ids = selection.packs.into_iter().map(|pack| (pack.id, pack.space)).collect();
        Ok(packs)
    }

    /// Whether `body` is a member of one of these packs.
    pub(super) fn contains(&self, body: &LargeBody) -> bool {
        matches!(body.form, StoredForm::Packed(pack) if self.ids.contains_key(&pack))
    }

    /// Whether `body` is a member that must become replicated, because no new pack can take it.
    pub(super) fn is_unpacked(&self, body: &LargeBody) -> bool {
        self.is_reserve_exhausted && self.contains(body) && self.space_for(body) == SpaceLevel::Packs
    }

    /// Returns the space that is needed to pack `body`.
    fn space_for(&self, body: &LargeBody) -> SpaceLevel {
        match body.form {
            StoredForm::Replicated => SpaceLevel::Packs,
            StoredForm::Coded => SpaceLevel::Rows,
            StoredForm::Packed(pack) => self.ids.get(&pack).copied().unwrap_or(SpaceLevel::Rows),
        }
    }
}

/// Finds the members that were deleted before a compaction was requested, and still have readers or
/// wait for the reaper. Returns their bucket and their bytes for each pack.
async fn unreaped_members<E: Env>(
    shard: &Shard<E>,
    pg: PgId,
) -> Result<BTreeMap<DataId, (BucketId, u64)>, EngineError> {
    let (mut by_pack, mut after) = (BTreeMap::new(), None);
    while let Some(page) = next_retired_members(shard, pg, &mut after).await? {
        for (member, deleted_ms) in page {
            let layout = shard.engine.layout(LayoutLocator { pg, body: member.pack }).await?;
            if let Some(Layout { bucket, .. }) = layout
                && is_before_compaction(&shard.map(), bucket, deleted_ms)
            {
                let (_, bytes) = by_pack.entry(member.pack).or_insert((bucket, 0));
                *bytes += u64::from(member.bytes);
            }
        }
    }
    Ok(by_pack)
}

/// Reads the page of retired rows behind `after`, and advances that. Returns the members of packs
/// among them, each with the time of its deletion in milliseconds, or `None` after the last page.
pub(super) async fn next_retired_members<E: Env>(
    shard: &Shard<E>,
    pg: PgId,
    after: &mut Option<DataId>,
) -> Result<Option<Vec<(RetiredMember, u64)>>, EngineError> {
    let read = |row: RowView<'_>| Some((decode_retired(row).ok()??, row.hlc.wall_ms()));
    let page = shard.engine.reserved_rows(pg, RowKind::Retired, *after, read).await?;
    let Some((last, _)) = page.last() else { return Ok(None) };
    *after = Some(*last);
    Ok(Some(page.into_iter().filter_map(|(_, member)| member).collect()))
}

/// Returns the live bytes of the packs that one scan may rewrite, on a shard with `usage`.
///
/// A scan moves members in key order, so it may empty no pack before its end. All shards may scan
/// at once, and the new packs of each must then fit into one shard of the fullest drive.
fn rewritten_bytes_max(map: &ClusterMap, usage: SpaceUsage) -> u64 {
    let share = match highest_fullness(map) {
        Fullness::Normal => 20,
        Fullness::NearFull => 40,
        // Packs get half of the reserve, which is one 128th of a volume.
        Fullness::BackfillFull | Fullness::Full => 512,
    };
    (usage.used_bytes + usage.available_bytes) / share
}

/// A pack that should be rewritten. The emptiest one is the least.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SelectedPack {
    live_per_mille: u64,
    id: DataId,
    live_bytes: u64,
    space: SpaceLevel,
}

/// Keeps the emptiest packs, until their live bytes reach a limit.
struct Selection {
    packs: BinaryHeap<SelectedPack>,
    live_bytes: u64,
    live_bytes_wanted: u64,
    is_incomplete: bool,
}

impl Selection {
    fn new(live_bytes_wanted: u64) -> Self {
        Self { packs: BinaryHeap::new(), live_bytes: 0, live_bytes_wanted, is_incomplete: false }
    }

    fn offer(&mut self, id: DataId, usage: &PackUsage, space: SpaceLevel) {
        let live_bytes = u64::from(usage.live_bytes);
        let live_per_mille = live_bytes * 1000 / (live_bytes + u64::from(usage.dead_bytes)).max(1);
        self.packs.push(SelectedPack { live_per_mille, id, live_bytes, space });
        self.live_bytes += live_bytes;
        while let Some(fullest) = self.packs.peek()
            && (self.live_bytes - fullest.live_bytes > self.live_bytes_wanted
                || self.packs.len() > REWRITTEN_PACKS_MAX)
        {
            self.live_bytes -= fullest.live_bytes;
            self.packs.pop();
            self.is_incomplete = true;
        }
    }
}

fn is_worth_compacting(usage: &PackUsage, fullness: Fullness) -> bool {
    let is_short_of_space = fullness >= Fullness::BackfillFull;
    let share = if is_short_of_space { BYTES_PER_DEAD_BYTE_WHEN_FULL } else { BYTES_PER_DEAD_BYTE };
    u64::from(usage.dead_bytes) * share >= u64::from(usage.live_bytes) + u64::from(usage.dead_bytes)
}

/// Whether the operator has requested the compaction of `bucket` at `time_ms` or later.
pub(super) fn is_before_compaction(map: &ClusterMap, bucket: BucketId, time_ms: u64) -> bool {
    map.erasure.of_bucket(bucket).compaction_ms.is_some_and(|requested_ms| time_ms <= requested_ms)
}

/// Returns the profile of the packs into which existing members move. They stay packed in a bucket
/// that packs no further bodies, unless the operator has it re-encoded.
pub(super) fn repacking_profile(map: &ClusterMap, bucket: BucketId) -> Option<ErasureProfile> {
    let is_unpacking = map.erasure.of_bucket(bucket).packing == Some(false) && map.is_reencoding(bucket);
    map.body_form(bucket).profile.filter(|_| !is_unpacking)
}

/// The bodies of one bucket and PG that wait for their pack.
pub(super) struct PackBuilder {
    pub(super) bucket: BucketId,
    pub(super) profile: ErasureProfile,
    cell_log2: u8,
    pub(super) pg: PgId,
    bodies: Vec<LargeBody>,
    bytes: u64,
    row_bytes: usize,
}

impl PackBuilder {
    /// Starts with cells of `1 << cell_log2_max` bytes, or less if there is much parity.
    pub(super) fn new<E: Env>(
        pg: PgId,
        bucket: BucketId,
        profile: ErasureProfile,
        cell_log2_max: u8,
    ) -> Self {
        let fits = |log2: &u8| FragmentStreams::<E>::memory_bytes(profile.parity, *log2) <= STREAM_BYTES_MAX;
        let cell_log2 = (0..=cell_log2_max).rfind(fits).expect("the smallest cells fit");
        Self { pg, bucket, profile, cell_log2, bodies: Vec::new(), bytes: 0, row_bytes: 0 }
    }

    /// Whether a body of `bytes` can be a member.
    pub(super) fn accepts(&self, bytes: u64) -> bool {
        (LARGE_BODY_BYTES_MIN..=1 << self.cell_log2).contains(&bytes)
    }

    pub(super) fn push(&mut self, body: LargeBody) {
        self.bytes += body.bytes;
        self.row_bytes += body.row_bytes;
        self.bodies.push(body);
    }

    pub(super) fn take_bodies(&mut self) -> Vec<LargeBody> {
        (self.bytes, self.row_bytes) = (0, 0);
        std::mem::take(&mut self.bodies)
    }

    /// Whether further bodies would not make a larger pack. See [`should_yield`] for `is_yielding`.
    pub(super) fn is_full(&self, is_yielding: bool) -> bool {
        self.bodies.len() >= if is_yielding { YIELDING_MEMBERS_MAX } else { PACK_MEMBERS_MAX }
            || self.row_bytes >= ROW_BYTES_MAX
            || self.bytes >= u64::from(self.profile.data) << self.cell_log2
    }

    /// Whether the bodies are worth a pack although no more will come. With fewer members than
    /// cells, a member needs several reads. That is accepted only if an operator waits, or if the
    /// members are packed already.
    pub(super) fn is_worth_packing(&self, is_awaited: bool) -> bool {
        let is_counted = |body: &&LargeBody| match body.form {
            StoredForm::Replicated => is_awaited,
            StoredForm::Coded => false,
            StoredForm::Packed(_) => true,
        };
        let bytes: u64 = self.bodies.iter().filter(is_counted).map(|body| body.bytes).sum();
        self.bodies.len() >= self.profile.data.into()
            || bytes >= 2 * u64::from(self.profile.data) * CELL_ALIGNMENT
    }

    /// Returns the space that the next pack needs. It may use the reserve if any body may.
    pub(super) fn space(&self, packs: &RewrittenPacks) -> SpaceLevel {
        self.bodies.iter().map(|body| packs.space_for(body)).min().unwrap_or(SpaceLevel::Rows)
    }

    /// Removes as many bodies as fit into one pack, and packs them.
    pub(super) async fn write_pack<E: Env>(
        &mut self,
        maintenance: &ErasureMaintenance<E>,
        pacer: &Pacer<E>,
        packs: &RewrittenPacks,
    ) -> PackResult {
        let space = self.space(packs);
        let lengths = Vec::from_iter(self.bodies.iter().map(|body| body.bytes));
        let PackPlan { members, bytes } = PackPlan::new(&lengths, self.profile.data, 1 << self.cell_log2);
        let mut offered = Vec::from_iter(self.take_bodies().into_iter().map(Some));
        let place = |Placement { body, offset }| (offered[body].take().expect("it has one place"), offset);
        let members = Vec::from_iter(members.into_iter().map(place));
        offered.into_iter().flatten().for_each(|body| self.push(body));

        let Self { pg, bucket, profile, cell_log2, .. } = *self;
        let shape = CodedShape { pg, bucket, length: bytes, profile, cell_log2, space };
        let written = write_pack(maintenance, pacer, shape, &members).await;
        if let Err(error) = &written {
            tracing::debug!(pg = pg.0, %error, "failed to write a pack");
        }
        let is_full = matches!(written, Err(EngineError::Store(StoreError::Full { .. })));
        let (mut packed_bytes, mut left) = (0, Vec::new());
        for (number, (body, _)) in (0..).zip(members) {
            match &written {
                Ok(PackOutcome::Committed(taken)) if taken.contains(&number) => packed_bytes += body.bytes,
                Ok(PackOutcome::Abandoned(unread)) if !unread.contains(&number) => self.push(body),
                _ => left.push(body),
            }
        }
        PackResult { packed_bytes, left, exhausted_space: is_full.then_some(space) }
    }
}

/// The outcome for the bodies that were chosen for a pack.
pub(super) struct PackResult {
    pub(super) packed_bytes: u64,
    /// The bodies that were not packed.
    pub(super) left: Vec<LargeBody>,
    /// The level of the pack, if some drive has had no space for it.
    pub(super) exhausted_space: Option<SpaceLevel>,
}

/// The end of an attempt to write a pack.
enum PackOutcome {
    /// The members with these numbers are in the pack.
    Committed(BTreeSet<u16>),
    /// The members with these numbers could not be read, and would have left too many gaps.
    Abandoned(BTreeSet<u16>),
}

/// Whether a core should write one small pack at a time, with pauses. The pacer sees only whole
/// packs, whose latency says little about that of small requests.
pub(super) fn should_yield<E: Env>(maintenance: &ErasureMaintenance<E>, pacer: &Pacer<E>) -> bool {
    pacer.has_clients() && !maintenance.is_short_of_space.get()
}

/// Writes and commits a pack of `members`, each with its offset. Its index is its number.
async fn write_pack<E: Env>(
    maintenance: &ErasureMaintenance<E>,
    pacer: &Pacer<E>,
    shape: CodedShape,
    members: &[(LargeBody, u64)],
) -> Result<PackOutcome, EngineError> {
    let (router, shard) = (&maintenance.router, &maintenance.shard);
    let CodedShape { pg, bucket, length, profile, cell_log2, .. } = shape;
    let memory_bytes = FragmentStreams::<E>::memory_bytes(profile.parity, cell_log2) + 2 * BATCH_BYTES;
    let is_yielding = || should_yield(maintenance, pacer);
    let pause_after = async |started: Duration| {
        if is_yielding() {
            shard.env.sleep_for(PAUSE_MAX.min((shard.env.now() - started) * PAUSE_FACTOR)).await;
        }
    };
    let claimed_bytes = if is_yielding() { u64::MAX } else { memory_bytes.min(3 * length) };
    let transfer = pacer.begin(RecoveryWork::Conversion, claimed_bytes).await;
    // The cluster or the bucket may have changed while the pack was waiting.
    let is_wanted = repacking_profile(&shard.map(), bucket) == Some(profile);
    if !is_wanted || !shard.is_serving(pg) || shard.map().are_moves_paused() {
        return Err(EngineError::LayoutChanged);
    }
    let sink = CodedSink::start(&router.pg_client(), shape, fragments_required(shard, pg)).await;
    let mut writer = PackWriter {
        router,
        sink: sink.ok_or(EngineError::TooFewFragments)?,
        pack_bytes: length,
        sent_bytes: 0,
        unsent: Vec::new(),
        rows: Vec::new(),
        unread: BTreeSet::new(),
        gap_bytes: 0,
    };
    let mut first = 0;
    while let Some((_, start)) = members.get(first) {
        let started = shard.env.now();
        let batch_bytes = if is_yielding() { YIELDING_BATCH_BYTES } else { BATCH_BYTES };
        let is_in_batch = |(body, offset): &&(LargeBody, u64)| offset + body.bytes - start <= batch_bytes;
        let count = members[first..].iter().take(BATCH_MEMBERS).take_while(is_in_batch).count().max(1);
        writer.add(first as u16, &members[first..][..count]).await?;
        if writer.gap_bytes * BYTES_PER_DEAD_BYTE >= length {
            return Ok(PackOutcome::Abandoned(writer.unread));
        }
        first += count;
        pause_after(started).await;
    }
    let started = shard.env.now();
    writer.send_until(length).await?;
    let PackWriter { sink, rows, .. } = writer;
    let taken = router.call(pg, CommitPack { pg, bucket, pack: sink.finish().await?, rows }).await?;
    pause_after(started).await;
    transfer.finish(length);
    shard.env.sleep_for(shard.charge_rebalance_rate(length).await).await;
    Ok(PackOutcome::Committed(taken.into_iter().collect()))
}

/// Returns the fragments that a pack of `pg` needs.
///
/// A bypassed replica applies no records, so packing does not free its space, and its reserve runs
/// out. Its PGs have lost that copy already, and do without its fragment too. That frees the other
/// drives, which can then take over its replicas.
fn fragments_required<E: Env>(shard: &Shard<E>, pg: PgId) -> FragmentsRequired {
    let (map, replica) = (shard.map(), shard.replica(pg));
    let copies = replica.mapping().acting.iter().filter(|drive| !space_of(&map, **drive).is_bypassed).count();
    if copies < target_replicas(&map) { FragmentsRequired::AllButBypassed } else { FragmentsRequired::All }
}

/// Streams the members of a pack, and the zeros between them.
struct PackWriter<'a, E: Env> {
    router: &'a Router<E>,
    sink: CodedSink<E>,
    pack_bytes: u64,
    sent_bytes: u64,
    /// The bytes that follow those. They are on the heap, because reads need the I/O buffers.
    unsent: Vec<u8>,
    rows: Vec<PackedRow>,
    /// The numbers of the members that have left a gap, and their bytes.
    unread: BTreeSet<u16>,
    gap_bytes: u64,
}

impl<E: Env> PackWriter<'_, E> {
    /// Appends `members`, which are numbered from `first` on. One that has changed or cannot be
    /// read leaves a gap.
    async fn add(&mut self, first: u16, members: &[(LargeBody, u64)]) -> Result<(), EngineError> {
        let router = self.router;
        let reads =
            members.iter().map(|(body, _)| read_small_body(router, body.locator.pg, &body.row, body.id));
        for ((number, (body, offset)), read) in (first..).zip(members).zip(join_all(reads).await) {
            let Ok(bytes) = read else {
                self.unread.insert(number);
                self.gap_bytes += body.bytes;
                continue;
            };
            assert_eq!(bytes.len() as u64, body.bytes, "a body has one length");
            self.rows.push(PackedRow {
                row: body.row.clone(),
                expected: body.id,
                body: self.describe(number, *offset, &bytes),
            });
            self.send_until(offset / READ_CHUNK_BYTES * READ_CHUNK_BYTES).await?;
            self.unsent.resize((offset - self.sent_bytes) as usize, 0);
            self.unsent.extend(bytes);
        }
        Ok(())
    }

    /// Returns the new body of a member. Its id begins like that of the pack, so that the retired
    /// rows of a pack are neighbors, and are reaped together.
    fn describe(&self, number: u16, offset: u64, bytes: &[u8]) -> CodedBody {
        let pack = self.sink.id();
        let id = DataId(pack.0 >> 96 << 96 | new_data_id(self.router.env()).0 >> 32);
        let mut checksums = BlockChecksums::for_coded_body(id, bytes.len() as u64);
        checksums.update(bytes);
        let member = PackMember { pack, pack_bytes: self.pack_bytes as u32, offset: offset as u32, number };
        CodedBody { member: Some(member), ..checksums.into_coded_body(bytes.len() as u64) }
    }

    /// Sends the pack up to `end`, which is its length or a multiple of the chunk size.
    async fn send_until(&mut self, end: u64) -> Result<(), EngineError> {
        while self.sent_bytes < end {
            let bytes = READ_CHUNK_BYTES.min(end - self.sent_bytes) as usize;
            self.unsent.resize(self.unsent.len().max(bytes), 0);
            let buffer = buffer_with(self.router.env(), &self.unsent[..bytes]).await;
            self.unsent.drain(..bytes);
            self.sink.push(buffer).await?;
            self.sent_bytes += bytes as u64;
        }
        Ok(())
    }
}
