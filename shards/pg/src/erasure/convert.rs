//! Rewrites bodies in the form that their bucket asks for.
//!
//! One mechanism serves three cases: a large body that was replicated because it could not be coded
//! at the time, a bucket that is being re-encoded, and a body that has more fragments than the
//! cluster will have drives. The body is read, written as a new body with a new id, and swapped
//! into its row if that still has the old one. The record of the swap frees or retires the old
//! body.
//!
//! The same scan collects the small bodies for [packs](super::pack).

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use futures_util::{StreamExt, stream};
use stria_base::{BucketId, MIB, PgId, VolumeId, limits::INLINE_BYTES_MAX};
use stria_engine::{
    EngineError,
    calls::{GetLayout, LayoutLocator, Operation, ReplaceBody},
    large_bodies::{BodyCursor, LargeBody, StoredForm},
    layout::FragmentSet,
};
use stria_env::{Env, TimeSlice};
use stria_placement::{ClusterMap, DriveId, ErasureProfile, Fullness, may_pack, packing_profile, space_of};
use stria_store::{SpaceLevel, StoreError};

use super::{
    ErasureMaintenance,
    dispatch::ANY_REBUILD,
    expiry::ExpiryForecast,
    pack::{PackBuilder, PackResult, RewrittenPacks, is_before_compaction, repacking_profile, should_yield},
};
use crate::{
    BodySink,
    body::{PinnedBody, inline_copy},
    peering::PgSeq,
    rpc::RecoveryWork,
    shard::{Pacer, Priority, Shard},
    timeouts::{self, Clock},
};

/// Largest number of bodies that a shard converts at the same time.
const CONCURRENT_CONVERSIONS: usize = 8;
/// The most memory with which a conversion reads and writes a body, in bytes.
const CONVERSION_BYTES: u64 = 4 * MIB;
/// A PG is scanned for bodies to pack when one in this many of its rows has changed, and daily.
const ROWS_PER_CHANGE: u64 = 32;
/// A PG of at most this many rows is scanned after any change.
const ROWS_ALWAYS_SCANNED: u64 = 256;

/// Says what a scan of a PG does with the bodies that are in the wrong form.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Count,
    Convert,
}

/// The decision about one body.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Conversion {
    NotNeeded,
    /// The body should be coded, but is so young that it may well be deleted soon.
    Later,
    /// The body is to be coded with this profile, or replicated.
    Now(Option<ErasureProfile>),
}

/// The work that a scan has left in one PG.
#[derive(Default)]
struct ScanFindings {
    /// The PG's last record when the scan began.
    start_seq: PgSeq,
    rows: u64,
    /// The bytes that must change their form, or that a compaction waits for, by bucket id.
    unconverted_bytes: BTreeMap<u64, u64>,
    /// The bodies that should be packed, but were too young or have failed, and their bytes.
    unpacked_bodies: u64,
    unpacked_bytes: u64,
    has_more_packs: bool,
    has_members: bool,
    has_packed: bool,
    /// The level at which a pack has found no space. No later pack that needs as much is written.
    exhausted_space: Option<SpaceLevel>,
    /// The time that the scan has taken, without that for writing packs.
    elapsed: Duration,
}

impl ScanFindings {
    fn add_unconverted(&mut self, body: &LargeBody) {
        // The pack of a member is counted as a whole, if an operator waits for it.
        if matches!(body.form, StoredForm::Packed(_)) {
            self.has_more_packs = true;
            return;
        }
        *self.unconverted_bytes.entry(body.locator.bucket.0).or_default() += body.bytes;
    }

    fn add_unpacked(&mut self, map: &ClusterMap, body: &LargeBody) {
        self.unpacked_bodies += 1;
        self.unpacked_bytes += body.bytes;
        let is_member = matches!(body.form, StoredForm::Packed(_));
        if !is_member && is_before_compaction(map, body.locator.bucket, body.modified_ms) {
            self.add_unconverted(body);
        }
    }

    /// Returns the number of further changes after which the next scan is worth its cost.
    fn changes_until_next_scan(&self) -> u64 {
        (self.rows.saturating_sub(ROWS_ALWAYS_SCANNED) / ROWS_PER_CHANGE).saturating_sub(self.unpacked_bodies)
    }

    /// Returns the least time until the next scan.
    fn pause(&self) -> Duration {
        let is_stuck = self.exhausted_space.is_some() && !self.has_packed;
        timeouts::scan_pause(self.elapsed).max(if is_stuck { timeouts::PACK_RETRY } else { Duration::ZERO })
    }

    fn is_next_scan_due(&self) -> bool {
        self.has_more_packs || self.unpacked_bodies > 0 && self.changes_until_next_scan() == 0
    }
}

/// A running scan of one PG.
struct Scan {
    pass: Pass,
    packs: RewrittenPacks,
    /// The bodies of the current bucket that have not filled a pack yet.
    builder: Option<PackBuilder>,
    /// The time that has been spent on writing packs.
    writing: Duration,
    found: ScanFindings,
}

/// The task that converts the bodies of one shard's PGs.
pub(super) struct BodyConverter<E: Env> {
    maintenance: Rc<ErasureMaintenance<E>>,
    shard: Rc<Shard<E>>,
    pacer: Pacer<E>,
}

impl<E: Env> BodyConverter<E> {
    pub(super) fn new(maintenance: Rc<ErasureMaintenance<E>>) -> Self {
        let shard = maintenance.shard.clone();
        Self { maintenance, pacer: Pacer::new(shard.clone(), Priority::Normal), shard }
    }

    pub(super) async fn run(self) {
        loop {
            self.shard.env.next_period(timeouts::ERASURE_TICK).await;
            self.resume_recovered_pgs().await;
            while let Some((pg, pass)) = self.next_pass() {
                let topology = self.shard.map().topology;
                // A body that cannot be coded during the scan may ask for an earlier one than this.
                // Other changes are counted once the scan has ended.
                self.maintenance.plane.layouts.update(pg, |state| {
                    (state.convert_at, state.pack_from_seq) = (Duration::MAX, PgSeq::MAX);
                });
                let findings = self.scan(pg, pass).await;
                self.record_pass(pg, pass, topology, findings);
                self.audit_packs_if_due(pg).await;
                self.resume_recovered_pgs().await;
            }
        }
    }

    /// Compares the packs of `pg` with its rows, once a day.
    async fn audit_packs_if_due(&self, pg: PgId) {
        let (layouts, now) = (&self.maintenance.plane.layouts, self.shard.env.now());
        let is_due = layouts
            .update(pg, |state| state.pack_audit_at <= now && (state.has_members || state.may_have_packs()));
        // The rows of a recovered PG are known to disagree until they have been recomputed.
        if is_due != Some(true) || self.shard.map().is_recovered(pg) {
            return;
        }
        let epoch = self.shard.replica(pg).epoch();
        let Ok(mismatches) = self.shard.engine.audit_packs(pg).await else { return };
        if !self.shard.is_current(pg, epoch) || !self.shard.is_serving(pg) {
            return;
        }
        if let Some((pack, mismatch)) = mismatches.first() {
            let (packs, first) = (mismatches.len(), format!("{:032x}", pack.0));
            tracing::error!(pg = pg.0, packs, first, %mismatch, "packs disagree with the rows of their objects");
        }
        layouts.update(pg, |state| {
            state.pack_audit_at = now + timeouts::ERASURE_AUDIT;
            state.inconsistent_packs = mismatches.len() as u64;
        });
    }

    /// Recomputes the retired rows of the recovered PGs that the operator has resumed.
    async fn resume_recovered_pgs(&self) {
        let recovered: Vec<PgId> = self.shard.map().recovered.keys().copied().map(PgId).collect();
        for pg in recovered
            .into_iter()
            .filter(|pg| super::is_resuming(&self.shard.map(), *pg) && self.shard.is_serving(*pg))
        {
            let epoch = self.shard.replica(pg).epoch();
            let is_wanted = || self.shard.is_current(pg, epoch) && self.shard.is_serving(pg);
            if self.maintenance.recomputed.borrow().get(&pg) != Some(&epoch)
                && self.shard.engine.recompute_retired_rows(pg, is_wanted).await.is_ok()
            {
                self.maintenance.recomputed.borrow_mut().insert(pg, epoch);
            }
        }
    }

    /// Returns the next scan. Work that an operator waits for is counted in all PGs first, so that
    /// its progress can be shown.
    fn next_pass(&self) -> Option<(PgId, Pass)> {
        let (map, now) = (self.shard.map(), self.shard.env.now());
        let is_awaited = self.is_awaited();
        if !is_awaited && now < self.maintenance.plane.layouts.summary().convert_at {
            return None;
        }
        let pgs = self.maintenance.plane.layouts.pgs();
        let serving = || pgs.iter().filter(|(pg, _)| self.shard.is_serving(**pg));
        if is_awaited
            && let Some((pg, _)) = serving().find(|(_, state)| state.counted_topology != Some(map.topology))
        {
            return Some((*pg, Pass::Count));
        }
        let is_rebuilding = self.maintenance.queue.borrow().count_running(ANY_REBUILD) > 0;
        // The PG that has waited longest comes first, so that busy ones starve no other.
        let (due_at, pg) = serving().map(|(pg, state)| (state.next_conversion_at(), *pg)).min()?;
        (due_at <= now && !map.are_moves_paused() && !is_rebuilding).then_some((pg, Pass::Convert))
    }

    /// Whether an operator may be waiting for conversions.
    fn is_awaited(&self) -> bool {
        let map = self.shard.map();
        map.is_rewriting_any(self.shard.env.wall_ms()) || map.erasure.evacuation.is_some()
    }

    fn record_pass(&self, pg: PgId, pass: Pass, topology: u64, findings: Result<ScanFindings, EngineError>) {
        let now = self.shard.env.now();
        let age = self.maintenance.plane.fragments.options.get().conversion_age;
        let retry = if self.is_awaited() { timeouts::REPAIR_RETRY } else { age };
        let (layouts, soon) = (&self.maintenance.plane.layouts, now + self.maintenance.packing_delay());
        let has_members = findings.as_ref().is_ok_and(|found| found.has_members);
        layouts.update(pg, |state| {
            let next = match &findings {
                Ok(found) if found.unconverted_bytes.is_empty() && found.is_next_scan_due() => soon,
                Ok(found) if found.unconverted_bytes.is_empty() => now + timeouts::ERASURE_AUDIT,
                Ok(_) if pass == Pass::Count => now,
                _ => now + retry,
            };
            state.convert_at = state.convert_at.min(next);
            state.counted_topology = Some(topology);
            state.has_failed_scan = findings.is_err();
            if let Ok(found) = findings {
                if pass == Pass::Convert {
                    state.convert_paused_until = now + found.pause();
                }
                state.pack_from_seq = found.start_seq + 1 + found.changes_until_next_scan();
                state.unpacked_bytes = found.unpacked_bytes;
                state.has_members = found.has_members;
                state.unconverted_bytes = found.unconverted_bytes;
            }
        });
        if has_members || may_pack(&self.shard.map()) {
            layouts.on_rows_changed(pg, soon);
        }
    }

    /// Scans the bodies of `pg`, and returns what remains to be done.
    async fn scan(&self, pg: PgId, pass: Pass) -> Result<ScanFindings, EngineError> {
        let (env, layouts) = (&self.shard.env, &self.maintenance.plane.layouts);
        let found = ScanFindings { start_seq: self.shard.store().last_record(pg), ..ScanFindings::default() };
        let has_coded_bodies = layouts.update(pg, |state| {
            state.tally.stats.margin().is_some() || state.is_stale || state.survey.is_some()
        });
        if has_coded_bodies == Some(false)
            && !self.shard.map().may_code(u64::MAX)
            && !may_pack(&self.shard.map())
        {
            return Ok(found);
        }
        let started = env.now();
        let packs = match layouts.update(pg, |state| state.may_have_packs()) {
            Some(false) => RewrittenPacks::default(),
            _ => RewrittenPacks::find(&self.maintenance, pg).await?,
        };
        let expiry = ExpiryForecast::new(|bucket| self.maintenance.lifecycle.borrow()(bucket), env.wall_ms());
        let is_expiring = |locator: &_, meta: &_| expiry.is_expiring(locator, meta);
        let mut scan = Scan { pass, packs, builder: None, writing: Duration::ZERO, found };
        scan.found.unconverted_bytes = std::mem::take(&mut scan.packs.awaited_bytes);
        scan.found.has_more_packs = scan.packs.is_incomplete;
        let (mut cursor, mut slice) = (BodyCursor::default(), TimeSlice::start(env));
        while let Some(page) = self.shard.engine.next_large_bodies(pg, &mut cursor, is_expiring).await? {
            if !self.shard.is_serving(pg) {
                return Err(EngineError::WrongShard);
            }
            scan.found.rows = cursor.rows;
            let mut others = Vec::new();
            for body in page {
                others.extend(self.offer_for_packing(&mut scan, body).await?);
                slice.step(env).await;
            }
            self.convert_all(&mut scan, others).await?;
            slice.step(env).await;
        }
        self.finish_bucket(&mut scan).await?;
        Ok(ScanFindings { elapsed: (env.now() - started).saturating_sub(scan.writing), ..scan.found })
    }

    /// Adds `body` to a pack, or to the backlog. Returns it if it is not to be packed.
    async fn offer_for_packing(
        &self,
        scan: &mut Scan,
        body: LargeBody,
    ) -> Result<Option<LargeBody>, EngineError> {
        let (map, bucket) = (self.shard.map().clone(), body.locator.bucket);
        let is_member = matches!(body.form, StoredForm::Packed(_));
        scan.found.has_members |= is_member;
        let is_urgent =
            self.maintenance.is_short_of_space.get() || is_before_compaction(&map, bucket, body.modified_ms);
        let profile = match is_member {
            true => repacking_profile(&map, bucket).filter(|_| scan.packs.contains(&body)),
            false => {
                packing_profile(&map, bucket).filter(|_| body.is_plain && (is_urgent || !body.is_short_lived))
            }
        };
        let Some(profile) = profile else { return Ok(Some(body)) };
        if scan.builder.as_ref().is_some_and(|it| (it.bucket, it.profile) != (bucket, profile)) {
            self.finish_bucket(scan).await?;
        }
        let cell_log2 = self.maintenance.plane.fragments.options.get().pack_cell_log2;
        let builder = scan
            .builder
            .get_or_insert_with(|| PackBuilder::new::<E>(body.locator.pg, bucket, profile, cell_log2));
        if !builder.accepts(body.bytes) {
            return Ok(Some(body));
        }
        if !is_member && !is_urgent && !self.is_old(&body) {
            scan.found.add_unpacked(&map, &body);
            // A re-encoding or the removal of a drive does not wait until the body is old.
            let is_left = body.form == StoredForm::Coded || map.is_reencoding(bucket);
            return Ok(is_left.then_some(body));
        }
        builder.push(body);
        let is_yielding = should_yield(&self.maintenance, &self.pacer);
        while scan.builder.as_ref().is_some_and(|builder| builder.is_full(is_yielding)) {
            self.write_pack(scan).await?;
        }
        Ok(None)
    }

    /// Writes one pack of the bodies that `scan` has collected. A counting pass only counts them.
    async fn write_pack(&self, scan: &mut Scan) -> Result<(), EngineError> {
        let Some(builder) = &mut scan.builder else { return Ok(()) };
        let (bucket, pg, started) = (builder.bucket, builder.pg, self.shard.env.now());
        let lacks_space = scan.found.exhausted_space.is_some_and(|level| builder.space(&scan.packs) >= level);
        let mut left = if scan.pass == Pass::Count || lacks_space {
            builder.take_bodies()
        } else {
            let PackResult { packed_bytes, left, exhausted_space } =
                builder.write_pack(&self.maintenance, &self.pacer, &scan.packs).await;
            scan.found.has_packed |= packed_bytes > 0;
            scan.found.exhausted_space = exhausted_space.or(scan.found.exhausted_space);
            self.record_conversion(pg, bucket, packed_bytes);
            self.maintenance.plane.layouts.update(pg, |state| {
                state.unpacked_bytes = state.unpacked_bytes.saturating_sub(packed_bytes);
            });
            left
        };
        if scan.found.exhausted_space == Some(SpaceLevel::Packs) {
            left = self.unpack(&mut scan.packs, left).await;
        }
        scan.writing += self.shard.env.now() - started;
        for body in left {
            scan.found.add_unpacked(&self.shard.map(), &body);
            // The pack of a member is counted already, and another body may need a conversion.
            if !matches!(body.form, StoredForm::Packed(_))
                && self.decide(&scan.packs, &body).await? != Conversion::NotNeeded
            {
                scan.found.add_unconverted(&body);
            }
        }
        Ok(())
    }

    /// Replicates those of `bodies` that are to leave a pack with dead bytes, and returns the rest.
    ///
    /// New bodies can use up the reserve of a drive that fills before the others. Only this then
    /// frees its space, so that packing can continue. It fails if the PG's replicas are full too.
    async fn unpack(&self, packs: &mut RewrittenPacks, bodies: Vec<LargeBody>) -> Vec<LargeBody> {
        packs.is_reserve_exhausted = true;
        let (mut left, mut has_failed) = (Vec::new(), false);
        for body in bodies {
            if has_failed || !packs.is_unpacked(&body) {
                left.push(body);
            } else if self.convert(packs, &body, None).await.is_err() {
                has_failed = true;
                left.push(body);
            }
        }
        left
    }

    /// Packs the last bodies of a bucket. If they are too few, they get the form of a new body.
    async fn finish_bucket(&self, scan: &mut Scan) -> Result<(), EngineError> {
        let is_awaited = |bucket| self.shard.map().erasure.is_compacting(bucket, self.shard.env.wall_ms());
        while scan.builder.as_ref().is_some_and(|it| it.is_worth_packing(is_awaited(it.bucket))) {
            self.write_pack(scan).await?;
        }
        let left = scan.builder.take().map(|mut builder| builder.take_bodies());
        self.convert_all(scan, left.unwrap_or_default()).await
    }

    /// Converts or counts those of `bodies` that are in the wrong form.
    async fn convert_all(&self, scan: &mut Scan, bodies: Vec<LargeBody>) -> Result<(), EngineError> {
        let (packs, found) = (&scan.packs, &mut scan.found);
        let (mut conversions, mut slice) = (Vec::new(), TimeSlice::start(&self.shard.env));
        for body in &bodies {
            match self.decide(packs, body).await? {
                Conversion::NotNeeded => {}
                Conversion::Now(profile) if scan.pass == Pass::Convert => conversions.push((body, profile)),
                Conversion::Now(_) | Conversion::Later => found.add_unconverted(body),
            }
            slice.step(&self.shard.env).await;
        }
        // Concurrent conversions to replicas would all count on the same free space.
        let are_all_coded = conversions.iter().all(|(_, profile)| profile.is_some());
        let mut failures = stream::iter(conversions)
            .map(|(body, profile)| async move {
                let error = self.convert(packs, body, profile).await.err()?;
                tracing::debug!(pg = body.locator.pg.0, %error, "failed to convert a body");
                Some(body)
            })
            .buffer_unordered(if are_all_coded { CONCURRENT_CONVERSIONS } else { 1 });
        while let Some(failure) = failures.next().await {
            failure.into_iter().for_each(|body| found.add_unconverted(body));
        }
        Ok(())
    }

    /// Whether a body has lived so long that it is unlikely to be deleted soon.
    fn is_old(&self, body: &LargeBody) -> bool {
        let age_ms = self.shard.env.wall_ms().abs_diff(body.modified_ms);
        u128::from(age_ms) >= self.maintenance.plane.fragments.options.get().conversion_age.as_millis()
    }

    async fn decide(&self, packs: &RewrittenPacks, body: &LargeBody) -> Result<Conversion, EngineError> {
        let (map, bucket) = (self.shard.map().clone(), body.locator.bucket);
        let (wanted, is_reencoding) =
            (map.erasure_profile_for(bucket, body.bytes), map.is_reencoding(bucket));
        match (body.form, wanted) {
            (StoredForm::Coded, _) => {}
            (StoredForm::Packed(_), _) if packs.is_unpacked(body) => return Ok(Conversion::Now(None)),
            (StoredForm::Packed(_), _) if packs.contains(body) => return Ok(Conversion::Now(wanted)),
            (StoredForm::Packed(_), _) | (StoredForm::Replicated, None) => return Ok(Conversion::NotNeeded),
            (StoredForm::Replicated, Some(_)) => {
                let is_due = self.is_old(body)
                    || is_reencoding
                    || is_before_compaction(&map, bucket, body.modified_ms);
                return Ok(if is_due { Conversion::Now(wanted) } else { Conversion::Later });
            }
        }
        let may_be_too_wide = map.erasure.evacuation.is_some()
            || self.maintenance.plane.layouts.update(body.locator.pg, |state| state.tally.has_too_wide_body)
                == Some(true);
        if !is_reencoding && !may_be_too_wide {
            return Ok(Conversion::NotNeeded);
        }
        let Some(set) = self.fragments_of(body).await? else { return Ok(Conversion::NotNeeded) };
        let has_other_profile = wanted != Some(ErasureProfile { data: set.data, parity: set.parity() });
        let is_needed = has_other_profile && (is_reencoding || self.maintenance.is_too_wide(&set));
        Ok(if is_needed { Conversion::Now(wanted) } else { Conversion::NotNeeded })
    }

    async fn fragments_of(&self, body: &LargeBody) -> Result<Option<FragmentSet>, EngineError> {
        GetLayout(LayoutLocator { pg: body.locator.pg, body: body.id }).run(&self.shard.engine).await
    }

    async fn convert(
        &self,
        packs: &RewrittenPacks,
        body: &LargeBody,
        profile: Option<ErasureProfile>,
    ) -> Result<(), EngineError> {
        let (env, pg) = (&self.shard.env, body.locator.pg);
        let transfer = self.pacer.begin(RecoveryWork::Conversion, CONVERSION_BYTES.min(2 * body.bytes)).await;
        // The cluster or the bucket may have changed while the body was waiting.
        let is_wanted = self.decide(packs, body).await? == Conversion::Now(profile);
        if !is_wanted || !self.shard.is_serving(pg) || self.shard.map().are_moves_paused() {
            return Err(EngineError::LayoutChanged);
        }
        // Replicas take more space than fragments, so this is a background move like a backfill.
        let is_full =
            |drive: &DriveId| space_of(&self.shard.map(), *drive).fullness >= Fullness::BackfillFull;
        if profile.is_none() {
            if self.shard.replica(pg).mapping().acting.iter().any(is_full) {
                return Err(StoreError::Full { volume: VolumeId(0) }.into());
            }
            // The map lags by seconds, in which conversions can fill a small drive.
            self.shard.store().check_backfill_space(body.bytes)?;
        }
        let router = &self.maintenance.router;
        let copy = if body.bytes <= INLINE_BYTES_MAX {
            inline_copy(router, pg, &body.row, body.id).await?
        } else {
            let source = PinnedBody::open(router, pg, &body.row, body.id).await?;
            let sink =
                BodySink::for_conversion(&router.pg_client(), &body.locator, body.bytes, profile).await?;
            source.copy_to(sink).await?
        };
        let (locator, row) = (body.locator.clone(), body.row.clone());
        router.call(pg, ReplaceBody { locator, row, expected: body.id, body: copy }).await?;
        self.record_conversion(pg, body.locator.bucket, body.bytes);
        transfer.finish(body.bytes);
        env.sleep_for(self.shard.charge_rebalance_rate(body.bytes).await).await;
        Ok(())
    }

    /// Shows the progress of a scan. The work of a bucket ends only with the scan.
    fn record_conversion(&self, pg: PgId, bucket: BucketId, bytes: u64) {
        self.maintenance.plane.fragments.counters.borrow_mut().converted_bytes += bytes;
        self.maintenance.plane.layouts.update(pg, |state| {
            state.is_stale |= state.tally.names_leaving_drive || state.tally.has_too_wide_body;
            state
                .unconverted_bytes
                .entry(bucket.0)
                .and_modify(|left| *left = left.saturating_sub(bytes).max(1));
        });
    }
}
