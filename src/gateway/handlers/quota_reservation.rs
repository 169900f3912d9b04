//! Quota reservations for writes.
//!
//! A write reserves quota before its body is read, on a shard of the accepting host.
//! `stria_engine::quota` does the accounting, and `stria_pg::limits` divides each quota among the
//! cores. Runs on the accepting core.

use std::rc::Rc;

use stria_base::{Amount, limits::PART_BYTES_MIN};
use stria_engine::{
    EngineError,
    calls::{Lookup, ObjectLocator, ReadRange},
    object::VersionSelector,
    quota::{QuotaShortage, ReleaseQuota, ReservationId, ReserveOutcome, ReserveQuota, adds_object},
};
use stria_env::Env;
use stria_linux::phases::Phase;
use stria_pg::{
    QuotaShard,
    limits::{LimitResponse, QuotaOutcome},
};
use stria_s3::{ErrorCode, S3Error};

use crate::{conn::failure::Failure, context::CoreState};

/// Delay before rechecking a quota that seems exhausted, in nanoseconds. The parts of a deleted
/// object are freed shortly after it.
const RECHECK_DELAY_NS: u64 = 50_000_000;
/// Retry delay while a quota change propagates to all cores, in nanoseconds.
const PROPAGATION_RETRY_NS: u64 = 1_000_000;
/// Time limit for a reservation that keeps losing to other writes, in nanoseconds.
const WAIT_NS_MAX: u64 = 10_000_000_000;

/// The row that a write adds, which determines its charge to an object quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewRow {
    /// An object or a version. It is free if it destroys the key's object.
    Object,
    /// A delete marker, which may exceed a quota. It too is free if it destroys the object.
    DeleteMarker,
    /// A multipart upload, whose object later takes its place.
    Upload,
    /// A part. It counts only if it is below S3's minimum size.
    Part {
        /// Its size as clients see it, in bytes.
        size: u64,
    },
    /// The write only adds bytes to a row that is already counted.
    None,
}

impl NewRow {
    fn objects(self) -> u64 {
        match self {
            Self::Object | Self::DeleteMarker | Self::Upload => 1,
            Self::Part { size } => u64::from(size < PART_BYTES_MIN),
            Self::None => 0,
        }
    }
}

/// Quota reserved for a write. Dropping it releases the reservation, unless the write has
/// committed.
pub struct QuotaReservation {
    state: Rc<CoreState>,
    locator: ObjectLocator,
    shard: QuotaShard,
    id: ReservationId,
    is_spent: bool,
}

impl QuotaReservation {
    /// Reserves quota for a write that adds `row` and `bytes`; `None` in a bucket without quotas.
    ///
    /// # Errors
    /// `QuotaExceeded`, `SlowDown` if other writes keep winning, or errors of the engine.
    pub async fn get(
        state: &Rc<CoreState>,
        locator: &ObjectLocator,
        row: NewRow,
        bytes: u64,
    ) -> Result<Option<Self>, Failure> {
        if !state.has_quota(locator.bucket) {
            return Ok(None);
        }
        // The rest is boxed, so that writes without quotas do not carry its state.
        let shard = state.gateway.quota_shard(locator.pg).ok_or(ErrorCode::ServiceUnavailable)?;
        let id = Box::pin(reserve(state, shard, locator, row, bytes, None)).await?;
        Ok(id.map(|id| Self { state: state.clone(), locator: locator.clone(), shard, id, is_spent: false }))
    }

    /// Extends the reservation by `bytes`.
    ///
    /// # Errors
    /// As [`QuotaReservation::get`].
    pub async fn grow(&self, bytes: u64) -> Result<(), Failure> {
        Box::pin(reserve(&self.state, self.shard, &self.locator, NewRow::None, bytes, Some(self.id)))
            .await
            .map(drop)
    }

    /// Returns the id by which the engine call refers to the reservation.
    ///
    /// # Errors
    /// `Unreachable` if the drive that made the reservation has stopped, because other writes may
    /// have been given its share of the quota.
    pub fn id(&self) -> Result<ReservationId, EngineError> {
        if self.state.gateway.has_reservations(self.shard) {
            Ok(self.id)
        } else {
            Err(EngineError::Unreachable)
        }
    }

    /// Consumes the reservation of a committed write. With one drive, the engine call has already
    /// released it.
    pub fn spent(room: Option<Self>) {
        if let Some(mut room) = room {
            room.is_spent = room.state.gateway.router().is_some();
        }
    }
}

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        if self.is_spent {
            return;
        }
        let (gateway, shard, reservation) = (self.state.gateway.clone(), self.shard, self.id);
        // A stopped shard holds no reservations, so errors do not matter.
        self.state.env.spawn(async move {
            let _ = gateway.run_on(shard, ReleaseQuota { reservation }).await;
        });
    }
}

async fn reserve(
    state: &CoreState,
    shard: QuotaShard,
    locator: &ObjectLocator,
    row: NewRow,
    bytes: u64,
    room: Option<ReservationId>,
) -> Result<Option<ReservationId>, Failure> {
    let give_up_ns = state.env.mono_ns() + WAIT_NS_MAX;
    let mut seems_full = false;
    let mut request = ReserveQuota {
        locator: locator.clone(),
        amount: Amount { bytes, objects: row.objects() },
        is_put: matches!(row, NewRow::Object | NewRow::DeleteMarker),
        is_marker: row == NewRow::DeleteMarker,
        reservation: room,
    };
    while state.env.mono_ns() < give_up_ns {
        let shortage = match state.gateway.run_on(shard, request.clone()).await?? {
            ReserveOutcome::Unlimited => return Ok(None),
            ReserveOutcome::Reserved(id) => return Ok(Some(id)),
            ReserveOutcome::Exhausted(shortage) => shortage,
        };
        let _storage = state.env.stopwatch().during(Phase::Storage);
        match state.gateway.request_limit(shard.request(shortage.clone())).await? {
            LimitResponse::Quota(QuotaOutcome::Redistributed) => {}
            LimitResponse::Quota(QuotaOutcome::Exceeded(taken))
                if request.is_put
                    && request.amount.objects > 0
                    && taken.objects >= shortage.limit.objects
                    && destroys_object(state, locator).await =>
            {
                // In a cluster the reserving shard cannot know that.
                request.amount.objects = 0;
            }
            LimitResponse::Quota(QuotaOutcome::Exceeded(taken)) if seems_full => {
                return Err(exceeded(&shortage, taken, row).into());
            }
            LimitResponse::Quota(QuotaOutcome::Exceeded(_)) => {
                seems_full = true;
                state.env.sleep(RECHECK_DELAY_NS).await;
            }
            LimitResponse::Quota(QuotaOutcome::Unavailable) => state.env.sleep(PROPAGATION_RETRY_NS).await,
            LimitResponse::Rate(_) => unreachable!("a quota request gets a quota response"),
        }
    }
    Err(ErrorCode::SlowDown.into())
}

/// Whether a put would destroy the key's object, and thus add none.
async fn destroys_object(state: &CoreState, locator: &ObjectLocator) -> bool {
    let lookup = Lookup {
        locator: locator.clone(),
        version: VersionSelector::Current,
        body: false,
        range: ReadRange::All,
    };
    let Ok(found) = state.gateway.call(locator.pg, lookup).await else { return false };
    !adds_object(&state.snapshot.borrow().states, locator.bucket, Some(&found.meta))
}

fn exceeded(shortage: &QuotaShortage, taken: Amount, row: NewRow) -> S3Error {
    let QuotaShortage { quota, limit, needed: want, .. } = shortage;
    let are_bytes = want.bytes > limit.bytes.saturating_sub(taken.bytes);
    let (limit, taken, what) = match are_bytes {
        true => (limit.bytes, taken.bytes, "bytes"),
        false => (limit.objects, taken.objects, "objects"),
    };
    let mut text = format!("The quota of {quota} is {limit} {what}, of which {taken} are used.");
    if are_bytes {
        text += " This includes noncurrent versions, history and the parts of incomplete multipart \
                 uploads, which `stria bucket list` shows.";
    } else {
        text += " This includes noncurrent versions, delete markers, history, incomplete multipart \
                 uploads and their parts below 5 MiB, which `stria quota list` shows.";
    }
    if row == NewRow::DeleteMarker {
        text += " This deletion would add a delete marker. Delete versions by their ids instead.";
    }
    S3Error::new(ErrorCode::QuotaExceeded, text)
}
