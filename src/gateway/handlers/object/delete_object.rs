//! The S3 operation DeleteObject.

use std::{rc::Rc, sync::Arc};

use stria_engine::{
    EngineError,
    calls::{self, Deleted, Lookup, ObjectLocator, ReadRange, Written},
    codec::owner_of_acl,
    object::{ObjectMeta, VersionSelector, Versioning},
    outbox::Cause,
    precondition::{ExpectedAttributes, WriteCondition},
};
use stria_meta::Bucket;
use stria_s3::{ErrorCode, S3Error, conditions::DeleteConditions, request::DeleteObject};
use stria_store::NewBody;

use super::{object_lock, object_meta::match_condition};
use crate::{
    auth::{Target, deletes_only_own, request::Request},
    conn::{
        error_map::s3_error,
        failure::Failure,
        reply::{Reply, field},
        version_id::{parse_version, print_version},
    },
    context::CoreState,
    handlers::{
        acl,
        ledger::{self, LedgerView},
        quota_reservation::{NewRow, QuotaReservation},
    },
};

/// Deletes the object or one version of it, or puts a delete marker over the object. The deletion
/// of a missing key succeeds too.
pub async fn delete_object(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = DeleteObject::parse(request.route, request.head)?;
    let version = parse_version(wanted.version_id.as_deref())?;
    let condition = condition(&wanted.conditions);
    let bucket = request.bucket()?;
    let call = Deletion::new(request, bucket, &Target { version, ..Target::of(request) }, condition);
    let deleted = conditional_outcome(&wanted.conditions, call.run(request.state).await)?;
    Ok(request.to.empty(204, |out| {
        let id = deleted.version.map(print_version).or(wanted.version_id);
        if let Some(id) =
            id.filter(|_| bucket.settings.versioning != Versioning::Off || deleted.is_delete_marker)
        {
            field(out, "x-amz-version-id", id.as_bytes());
        }
        if deleted.is_delete_marker {
            out.constant("x-amz-delete-marker", "true");
        }
    }))
}

/// A deletion that follows the versioning of its bucket.
pub struct Deletion {
    locator: ObjectLocator,
    version: VersionSelector,
    condition: WriteCondition,
    mode: Versioning,
    /// Whether the deletion bypasses governance retention, a kind of object lock.
    bypass: bool,
    /// The owner of the delete marker that this deletion may put, in the form of a stored access
    /// control list.
    owner: Box<[u8]>,
    /// The canonical id of the account that must own the object; `None` if any may.
    required_owner: Option<Box<str>>,
    /// The bucket, if it is a ledger.
    ledger: Option<Arc<Bucket>>,
    cause: Option<Box<Cause>>,
}

impl Deletion {
    /// Prepares the authorized deletion of the key or version that `target` names.
    pub fn new(
        request: &Request<'_>,
        bucket: &Bucket,
        target: &Target<'_>,
        condition: WriteCondition,
    ) -> Self {
        let locator = request.locator_of(bucket, target.key.expect("a deletion has a key"));
        Self {
            version: target.version,
            condition,
            mode: bucket.settings.versioning,
            bypass: object_lock::bypasses(request, bucket, target),
            owner: acl::of_marker(request, bucket),
            required_owner: deletes_only_own(request, bucket, target).then(|| request.writer(bucket).into()),
            ledger: request.named_bucket.filter(|bucket| bucket.services.ledger.is_some()).cloned(),
            cause: request.cause(locator.bucket),
            locator,
        }
    }

    /// Checks the owner of the object, if the caller may delete only its own.
    pub(in crate::handlers) async fn check_owner(&mut self, state: &CoreState) -> Result<(), S3Error> {
        if let Some(owner) = &self.required_owner {
            self.condition = Box::pin(condition_on_own(state, &self.locator, owner, self.condition)).await?;
        }
        Ok(())
    }

    /// Reserves quota for the delete marker, if the deletion puts one. Hold the result until the
    /// deletion has ended. Any other deletion at most moves a row to history.
    pub(in crate::handlers) async fn reserve_marker(
        &self,
        state: &Rc<CoreState>,
    ) -> Result<Option<QuotaReservation>, S3Error> {
        let keeps_versions = self.mode != Versioning::Off || self.ledger.is_some();
        if !(keeps_versions && matches!(self.version, VersionSelector::Current)) {
            return Ok(None);
        }
        QuotaReservation::get(state, &self.locator, NewRow::DeleteMarker, 0).await.map_err(|failure| {
            match failure {
                Failure::Error(error) => error,
                Failure::Gone => ErrorCode::ServiceUnavailable.into(),
            }
        })
    }

    /// Appends a `delete` entry to a ledger.
    pub(in crate::handlers) async fn append_marker(
        self,
        state: &CoreState,
        view: LedgerView<'_>,
    ) -> Result<Written, EngineError> {
        let Self { locator, version: VersionSelector::Current, condition, mode, owner, cause, .. } = self
        else {
            return Err(EngineError::LedgerImmutable);
        };
        let meta = ObjectMeta { is_delete_marker: true, acl: owner, ..ObjectMeta::new(0, [0; 16]) };
        let put =
            calls::PutVersion { locator, meta, body: NewBody::None, condition, mode, reservation: None };
        ledger::append(state, view, put, stria_tlog::sha256(&[]), cause).await
    }

    /// Runs the deletion on the owner shard.
    ///
    /// # Errors
    /// `AccessDenied` for the object of another account, `QuotaExceeded`, and errors of the engine.
    pub async fn run(mut self, state: &Rc<CoreState>) -> Result<Deleted, S3Error> {
        self.check_owner(state).await?;
        let _room = self.reserve_marker(state).await?;
        let has_own_condition = self.required_owner.is_some();
        self.commit(state).await.map_err(|error| match error {
            // The client's condition has held. The one that pins the object's owner has failed.
            EngineError::PreconditionFailed { .. } | EngineError::NoSuchKey if has_own_condition => {
                s3_error(EngineError::ConcurrentUpdate)
            }
            error => s3_error(error),
        })
    }

    async fn commit(mut self, state: &CoreState) -> Result<Deleted, EngineError> {
        if let Some(bucket) = self.ledger.take()
            && let Some(view) = LedgerView::of(state, &bucket)
        {
            let Written { version, .. } = Box::pin(self.append_marker(state, view)).await?;
            return Ok(Deleted { existed: true, version, is_delete_marker: true });
        }
        let Self { locator, version, condition, mode, bypass, owner, cause, .. } = self;
        let pg = locator.pg;
        match (mode, version) {
            (Versioning::Off, VersionSelector::Current) => {
                state.write(pg, cause, calls::DeleteObject { locator, condition }).await
            }
            _ => {
                let call = calls::DeleteVersion { locator, condition, version, mode, bypass, owner };
                match state.write(pg, cause.clone(), call.clone()).await {
                    // Retry here, because clients do not retry single keys of a batch. Version ids
                    // are never reused, so deleting twice is harmless.
                    Err(EngineError::Unreachable) if matches!(version, VersionSelector::Id(_)) => {
                        state.write(pg, cause, call).await
                    }
                    outcome => outcome,
                }
            }
        }
    }
}

/// Checks that the key at `locator` has no object, or one of the account `owner` that fulfils
/// `condition`. Returns a condition that fails if the key gets another object before the write.
///
/// # Errors
/// `AccessDenied`, and the errors of `condition`.
pub(super) async fn condition_on_own(
    state: &CoreState,
    locator: &ObjectLocator,
    owner: &str,
    condition: WriteCondition,
) -> Result<WriteCondition, S3Error> {
    let lookup = Lookup {
        locator: locator.clone(),
        version: VersionSelector::Current,
        body: false,
        range: ReadRange::All,
    };
    match state.call(locator.pg, lookup).await {
        Ok(found) if owner_of_acl(&found.meta.acl) == owner.as_bytes() => {
            condition.evaluate(Some(&found.meta)).map_err(s3_error)?;
            Ok(condition.with_owner_of(&found.meta))
        }
        Ok(_) => Err(ErrorCode::AccessDenied.into()),
        Err(error @ (EngineError::NoSuchKey | EngineError::IsDeleteMarker { .. })) => {
            let is_marker = matches!(error, EngineError::IsDeleteMarker { .. });
            condition.check_delete(None, is_marker).map_err(s3_error)?;
            Ok(WriteCondition::Absent)
        }
        Err(error) => Err(s3_error(error)),
    }
}

/// Converts the conditions of a deletion to the engine's form.
pub fn condition(conditions: &DeleteConditions) -> WriteCondition {
    let if_match = conditions.if_match.as_ref().map_or(WriteCondition::Always, match_condition);
    // No object has a malformed ETag, whatever its size and time are.
    if !conditions.has_attributes() || if_match == WriteCondition::Matches(None) {
        return if_match;
    }
    WriteCondition::MatchesAttributes(ExpectedAttributes {
        etag: if let WriteCondition::Matches(etag) = if_match { etag } else { None },
        size_bytes: conditions.size_bytes,
        modified_unix_s: conditions.last_modified_unix_s,
        owner_hash: None,
    })
}

/// Lets the deletion of a missing object succeed unless it has `If-Match`. A condition on the size
/// or the time does not require an object. Source: S3 API reference, "DeleteObject". Also names
/// these conditions if they fail.
pub(super) fn conditional_outcome(
    conditions: &DeleteConditions,
    outcome: Result<Deleted, S3Error>,
) -> Result<Deleted, S3Error> {
    match outcome {
        Err(error) if error.code == ErrorCode::NoSuchKey && conditions.if_match.is_none() => {
            Ok(Deleted { existed: false, version: None, is_delete_marker: false })
        }
        Err(error) if error.code == ErrorCode::PreconditionFailed && conditions.if_match.is_none() => {
            // The engine names every condition `If-Match`.
            let [time, size] = DeleteConditions::ATTRIBUTE_HEADERS;
            let sent = [conditions.last_modified_unix_s.map(|_| time), conditions.size_bytes.map(|_| size)];
            let names = Vec::from_iter(sent.into_iter().flatten()).join(", ");
            Err(S3Error::from(error.code).with("Condition", names.as_bytes()))
        }
        outcome => outcome,
    }
}
