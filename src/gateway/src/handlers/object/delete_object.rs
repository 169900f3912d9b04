//! The S3 operation DeleteObject.

use std::sync::Arc;

use stria_engine::{
    EngineError,
    calls::{self, Deleted, ObjectLocator, Written},
    object::{ObjectMeta, VersionSelector, Versioning},
    outbox::Cause,
    precondition::WriteCondition,
};
use stria_meta::Bucket;
use stria_s3::{S3Error, conditions::DeleteConditions, request::DeleteObject};
use stria_store::NewBody;

use super::{object_lock, object_meta::match_condition};
use crate::{
    auth::{Target, request::Request},
    conn::{
        failure::Failure,
        reply::{Reply, field},
        version_id::{parse_version, print_version},
    },
    context::CoreState,
    handlers::{
        acl,
        ledger::{self, LedgerView},
    },
};

/// Deletes the object or one version of it, or puts a delete marker over the object. The deletion
/// of a missing key succeeds too.
pub async fn delete_object(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = DeleteObject::parse(request.route, request.head)?;
    let version = parse_version(wanted.version_id.as_deref())?;
    let condition = condition(&wanted.conditions)?;
    let bucket = request.bucket()?;
    let bypass = object_lock::bypasses(request, bucket, &Target { version, ..Target::of(request) });
    let call = Deletion::new(request, bucket, request.locator(bucket), (version, condition), bypass);
    let deleted = call.run(request.state).await?;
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
    /// The bucket, if it is a ledger.
    ledger: Option<Arc<Bucket>>,
    cause: Option<Box<Cause>>,
}

impl Deletion {
    /// Prepares the deletion of the key at `locator`, or of the version of that key that `version`
    /// names.
    pub fn new(
        request: &Request<'_>,
        bucket: &Bucket,
        locator: ObjectLocator,
        (version, condition): (VersionSelector, WriteCondition),
        bypass: bool,
    ) -> Self {
        let owner = acl::of_marker(request, bucket);
        let ledger = request.named_bucket.filter(|bucket| bucket.services.ledger.is_some()).cloned();
        let cause = request.cause(locator.bucket);
        Self { locator, version, condition, mode: bucket.settings.versioning, bypass, owner, ledger, cause }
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

    /// Runs the deletion on the owner core.
    ///
    /// # Errors
    /// Errors of the engine.
    pub async fn run(mut self, state: &CoreState) -> Result<Deleted, EngineError> {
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

/// Converts the conditions of a deletion to the engine's form.
pub fn condition(conditions: &DeleteConditions) -> Result<WriteCondition, S3Error> {
    if conditions.last_modified_unix_s.is_some() {
        return Err(S3Error::header_not_implemented("x-amz-if-match-last-modified-time"));
    }
    if conditions.size_bytes.is_some() {
        return Err(S3Error::header_not_implemented("x-amz-if-match-size"));
    }
    Ok(conditions.if_match.as_ref().map_or(WriteCondition::Always, match_condition))
}
