//! Authenticates callers, and authorizes every S3 operation by the same rules.
//!
//! Authorization has two stages. [`authorize`] checks the request head before the body is read.
//! [`look_up`] checks again once the object has been found, because its ACL and tags may matter.
//! `stria_bucket::decide` makes every decision. Runs on the accepting core.

pub mod admission;
mod anonymous;
mod authenticate;
pub mod background;
pub mod bearer;
pub mod bucket_replication;
pub mod caller;
pub mod cluster;
pub mod conditions;
pub mod consistency;
pub mod request;
pub mod required_access;
pub mod services;
mod upload;

pub(crate) use authenticate::not_signed_in_v2;
pub use authenticate::{authenticate, authenticate_api_call, authenticate_form, authenticate_query_api};
use stria_base::consistency::ReadConsistency;
use stria_bucket::{
    Acl, AuthzRequest, Decision, Needs, Ownership, RequiredAccess,
    authorize::{ExplainedDecision, depends_on_object_tags, explain, may},
};
use stria_engine::{
    EngineError,
    calls::{Found, Lookup, ReadRange},
    object::{ObjectMeta, VersionSelector},
};
use stria_http::Head;
use stria_iam::{
    AccessRequest,
    Action::{
        self, CreateBucket, GetBucketLocation, ListAllMyBuckets, ListBucket, PutObject, PutObjectTagging,
    },
    BucketRange, Dialect, Key, Verdict,
};
use stria_identity::Identities;
use stria_linux::{env::PinGuard, phases::Phase};
use stria_meta::Bucket;
use stria_s3::{
    ErrorCode, Op, S3Error, Scope,
    conditions::{DeleteConditions, Tags},
    response::Owner,
};
pub use upload::{check_upload, may_repeat_completion};

use self::{caller::CallerContext, conditions::ConditionContext};
use crate::{
    auth::request::{Request, name_key, requested_version},
    conn::failure::Failure,
};

/// The resource within a bucket that a request accesses.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    /// The key; `None` for the bucket itself.
    pub key: Option<&'a str>,
    /// The requested version of the key.
    pub version: VersionSelector,
    /// Metadata of the object or upload; `None` until it was looked up.
    pub object: Option<&'a ObjectMeta>,
    /// The ETag condition of one entry of DeleteObjects; `None` for other requests, which use a
    /// header.
    pub if_match: Option<&'a Tags>,
    /// Values of condition keys that do not come from the request head; `None` until they are
    /// known.
    pub values: Option<&'a [(Key, &'a str)]>,
}

impl<'a> Target<'a> {
    /// The bucket itself, not one of its keys.
    pub const BUCKET: Self =
        Self { key: None, version: VersionSelector::Current, object: None, if_match: None, values: None };

    /// The request's key in its current version.
    pub fn of(request: &'a Request<'_>) -> Self {
        Self { key: request.route.key.as_deref(), ..Self::BUCKET }
    }
}

/// The access control list (ACL) of an object, even where its bucket disables ACLs; `None` when the
/// bucket's owner alone has access, or when the ACL cannot be decoded.
pub fn object_acl(meta: &ObjectMeta) -> Option<Acl> {
    (!meta.acl.is_empty()).then(|| Acl::decode(&meta.acl)).flatten()
}

/// Evaluates whether the caller has the access `want` to `target`.
fn evaluate(request: &Request<'_>, bucket: &Bucket, want: RequiredAccess, target: &Target<'_>) -> Decision {
    let ExplainedDecision { decision, relies_on_acl } = explained(request, bucket, want, target);
    if relies_on_acl {
        request.to.note(|subject| subject.requires_acl(bucket));
    }
    if request.as_of.is_some() && decision == Decision::Allowed {
        let history =
            if target.key.is_some() { required_access::READ_HISTORY } else { required_access::LIST_HISTORY };
        return explained(request, bucket, history, target).decision;
    }
    decision
}

fn explained(
    request: &Request<'_>,
    bucket: &Bucket,
    want: RequiredAccess,
    target: &Target<'_>,
) -> ExplainedDecision {
    let ask = AuthzRequest {
        want,
        key: target.key,
        is_version: target.version != VersionSelector::Current,
        context: &ConditionContext {
            request,
            bucket: Some(bucket),
            target,
            has_body_values: !awaits_body(request, want, target),
        },
    };
    let list = target.object.map(object_acl);
    explain(request.principal(), &bucket.view(), &ask, list.as_ref().map(Option::as_ref))
}

/// Returns whether `want` depends on values, such as tags, that have not been read yet from the
/// request body, the copy source or the upload. The request is authorized again once they are.
fn awaits_body(request: &Request<'_>, want: RequiredAccess, target: &Target<'_>) -> bool {
    let gives_tags = || want.actions.iter().any(|action| [PutObject, PutObjectTagging].contains(action));
    match request.route.op() {
        Op::PutObjectTagging | Op::CopyObject => request.tags.is_none() && gives_tags(),
        Op::PutBucketTagging | Op::TagResource | Op::UntagResource => request.tags.is_none(),
        op @ (Op::PutObjectRetention
        | Op::PutObjectLegalHold
        | Op::UpdateObjectEncryption
        | Op::PutBucketInventoryConfiguration) => {
            target.values.is_none() && want.actions == required_access::of(op).actions
        }
        op if upload::continues_upload(op) => target.values.is_none() && want.actions == [PutObject],
        _ => false,
    }
}

/// Returns the global condition keys of a request.
pub fn caller_context<'a>(request: &'a Request<'a>) -> CallerContext<'a> {
    let Request { state, head, peer, tls_version, budget, .. } = *request;
    CallerContext { state, head, principal: request.principal(), peer, tls_version, budget }
}

/// Returns the error for a denied request.
pub fn denied(request: &Request<'_>) -> S3Error {
    if request.budget.is_exhausted() {
        let message = "Evaluating the policies exceeds the work limit of one request. Simplify the policies, or name fewer keys or buckets.";
        return S3Error::new(ErrorCode::AccessDenied, message);
    }
    ErrorCode::AccessDenied.into()
}

/// Checks that the caller has the access `want` to `target`. If the decision depends on an object
/// or upload that has not been looked up yet, the check passes and must be repeated after the
/// lookup.
///
/// # Errors
/// `AccessDenied`
pub fn check(
    request: &Request<'_>,
    bucket: &Bucket,
    want: RequiredAccess,
    target: &Target<'_>,
) -> Result<(), S3Error> {
    match evaluate(request, bucket, want, target) {
        Decision::Allowed | Decision::NeedsObjectAcl => Ok(()),
        Decision::Denied => Err(denied(request)),
    }
}

/// Authorizes a request by its head, before its body is read.
///
/// # Errors
/// `NoSuchBucket`, `AccessDenied`, `InvalidArgument` for a repeated header.
pub fn authorize(request: &Request<'_>) -> Result<(), S3Error> {
    reject_repeated_headers(request.head)?;
    anonymous::check(request)?;
    let op = request.route.op();
    match op {
        // These requests are not authorized here. The IAM, STS and SNS handler verifies signatures
        // itself, and preflight requests only read a bucket's CORS rules.
        Op::QueryApi | Op::PreflightService | Op::PreflightBucket | Op::PreflightObject => return Ok(()),
        Op::CreateBucket => return check_creation(request, None),
        Op::ListBuckets => return may_list_all_buckets(request).map(drop),
        _ if request.route.operation.scope == Scope::Service => {
            return check_account(request, ListAllMyBuckets, "*", Some(&[]));
        }
        _ => {}
    }
    let bucket = request.bucket()?;
    // A malformed version id is treated like the id of a version when the request is authorized;
    // the handler rejects it later.
    let version = || requested_version(request).unwrap_or(VersionSelector::Null);
    match op {
        // The signer and the key are in the form fields, so `post_object` authorizes the request.
        Op::PostObject => return Ok(()),
        Op::PutObject | Op::CopyObject | Op::CreateMultipartUpload => check_write(request, bucket)?,
        // The handler authorizes each key of the body. Callers that could not delete any key are
        // rejected here.
        Op::DeleteObjects => {
            if !stria_bucket::authorize::could(request.principal(), &bucket.view(), required_access::DELETE) {
                return Err(ErrorCode::AccessDenied.into());
            }
        }
        Op::WriteBatch => {
            let could = |want| stria_bucket::authorize::could(request.principal(), &bucket.view(), want);
            if !could(required_access::WRITE) && !could(required_access::DELETE) {
                return Err(ErrorCode::AccessDenied.into());
            }
        }
        Op::DeleteObject => {
            let target = Target { version: version(), ..Target::of(request) };
            // The handler refuses malformed conditions, after the caller has been authorized.
            let conditions = DeleteConditions::parse(request.head).unwrap_or_default();
            check_deletes(request, bucket, &target, &conditions)?;
        }
        Op::ListenBucketNotification | Op::ListChanges => check_events(request, bucket)?,
        _ if reads_version(op) => {
            check(
                request,
                bucket,
                required_access::of(op),
                &Target { version: version(), ..Target::of(request) },
            )?;
        }
        _ => check(request, bucket, required_access::of(op), &Target::of(request))?,
    }
    let has_etags = |name| matches!(request.head.get(name).map(Tags::parse), Some(Tags::List(_)));
    if matches!(op, Op::PutObject | Op::CopyObject | Op::CompleteMultipartUpload)
        && (has_etags("if-match") || has_etags("if-none-match"))
    {
        check_comparison(request, bucket, &Target::of(request))?;
    }
    check_owner_and_payer(request, bucket, "x-amz-expected-bucket-owner")
}

/// Authorizes reading the events of a bucket. They show its keys, so the caller must also be
/// allowed to list the requested prefix.
fn check_events(request: &Request<'_>, bucket: &Bucket) -> Result<(), S3Error> {
    check(request, bucket, required_access::of(request.route.op()), &Target::BUCKET)?;
    check_listing(request, bucket, required_access::LIST, prefix_parameter(request)?.as_deref())
}

fn prefix_parameter(request: &Request<'_>) -> Result<Option<String>, S3Error> {
    let prefix = request.route.query.get("prefix").map_err(|_| ErrorCode::InvalidURI)?;
    Ok(prefix.map(|prefix| String::from_utf8_lossy(&prefix).into_owned()))
}

/// Authorizes a request that is no listing, but shows as much as a listing of `prefix`.
///
/// # Errors
/// Those of [`check`].
pub fn check_listing(
    request: &Request<'_>,
    bucket: &Bucket,
    access: RequiredAccess,
    prefix: Option<&str>,
) -> Result<(), S3Error> {
    let value = prefix.map(|prefix| (Key::Parameter("prefix"), prefix));
    check(request, bucket, access, &Target { values: Some(value.as_slice()), ..Target::BUCKET })
}

/// Checks that the caller's identity policies allow an action. `values` is as in [`Target`].
///
/// # Errors
/// `AccessDenied`
pub fn check_account(
    request: &Request<'_>,
    action: Action,
    resource: &str,
    values: Option<&[(Key, &str)]>,
) -> Result<(), S3Error> {
    let target = &Target { values, ..Target::BUCKET };
    let context = ConditionContext { request, bucket: None, target, has_body_values: values.is_some() };
    if may(&request.signer()?.principal, action, resource, &context) { Ok(()) } else { Err(denied(request)) }
}

/// Authorizes CreateBucket. `values` are the condition keys from its body; `None` before it is
/// read.
///
/// # Errors
/// `AccessDenied`
pub fn check_creation(request: &Request<'_>, values: Option<&[(Key, &str)]>) -> Result<(), S3Error> {
    check_account(request, CreateBucket, request.route.bucket(), values)
}

/// Returns whether ListBuckets shows the caller all buckets of its account. Otherwise it shows
/// those for which [`may_see_bucket`] holds, as MinIO does. That takes a MinIO policy, and no
/// explicit denial in an AWS policy.
///
/// # Errors
/// `AccessDenied` if the caller may not list buckets at all.
pub fn may_list_all_buckets(request: &Request<'_>) -> Result<bool, S3Error> {
    let Err(error) = check_account(request, ListAllMyBuckets, "*", Some(&[])) else { return Ok(true) };
    let principal = request.principal();
    let Some(rights) = principal.and_then(|principal| principal.permissions.as_deref()) else {
        return Err(error);
    };
    let access = AccessRequest {
        action: ListAllMyBuckets,
        resource: "*",
        principal,
        context: &caller_context(request),
    };
    let mut of_aws = rights.policies().filter(|policy| policy.dialect() == Dialect::Aws);
    let is_filtered = rights.policies().any(|policy| policy.dialect() == Dialect::Minio)
        && !of_aws.any(|policy| policy.evaluate(&access) == Verdict::Denied);
    if is_filtered { Ok(false) } else { Err(error) }
}

/// Each of these actions makes a bucket visible in ListBuckets.
const VISIBILITY_ACTIONS: [Action; 2] = [ListBucket, GetBucketLocation];
/// The condition keys of a listing of a bucket's top level.
static TOP_LEVEL: [(Key, &str); 2] = [(Key::Parameter("prefix"), ""), (Key::Parameter("delimiter"), "/")];

/// Returns ordered, disjoint ranges outside which [`may_see_bucket`] holds for no name.
pub fn visible_bucket_ranges(request: &Request<'_>) -> Vec<BucketRange> {
    let target = &Target { values: Some(&TOP_LEVEL[..]), ..Target::BUCKET };
    let context = ConditionContext { request, bucket: None, target, has_body_values: true };
    match request.principal().and_then(|principal| principal.permissions.as_deref()) {
        Some(permissions) => BucketRange::allowed_by(permissions, &VISIBILITY_ACTIONS, &context),
        None => vec![BucketRange::default()],
    }
}

/// Returns whether the caller's own policies let it list the top level of a bucket, or ask for its
/// location.
pub fn may_see_bucket(request: &Request<'_>, name: &str) -> bool {
    VISIBILITY_ACTIONS
        .into_iter()
        .any(|action| check_account(request, action, name, Some(&TOP_LEVEL[..])).is_ok())
}

/// Whether the operation is about the version of an object that the request's query names.
fn reads_version(op: Op) -> bool {
    matches!(required_access::of(op).needs, Needs::Object(_) | Needs::ObjectOwner)
        || matches!(
            op,
            Op::PutObjectRetention | Op::PutObjectLegalHold | Op::RestoreObject | Op::UpdateObjectEncryption
        )
}

/// Authorizes everything that the headers of a write request: the object, its tags, its ACL and its
/// locks.
///
/// # Errors
/// `AccessDenied`
pub fn check_write(request: &Request<'_>, bucket: &Bucket) -> Result<(), S3Error> {
    let (head, target) = (request.head, Target::of(request));
    let has_list = || head.headers().any(|(name, _)| is_list_header(name));
    let has_retention = ["x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date"];
    let wants = [
        (true, required_access::WRITE),
        (
            request.tags.map_or(head.contains("x-amz-tagging"), |tags| !tags.is_empty()),
            required_access::WRITE_TAGS,
        ),
        (has_list() && (bucket.settings.policy.is_some() || shares_object(head)), required_access::WRITE_ACL),
        (has_retention.iter().any(|name| head.contains(name)), required_access::of(Op::PutObjectRetention)),
        (head.contains("x-amz-object-lock-legal-hold"), required_access::of(Op::PutObjectLegalHold)),
    ];
    wants
        .iter()
        .filter(|(is_asked, _)| *is_asked)
        .try_for_each(|(_, want)| check(request, bucket, *want, &target))
}

/// Returns whether the ACL headers of a write grant access to anyone other than the owners.
fn shares_object(head: &Head) -> bool {
    let is_private = |value: &[u8]| value == b"private" || value.starts_with(b"bucket-owner-");
    head.headers().any(|(name, value)| is_list_header(name) && !is_private(value))
}

fn is_list_header(name: &[u8]) -> bool {
    let name = name.to_ascii_lowercase();
    name == b"x-amz-acl" || name.starts_with(b"x-amz-grant-")
}

/// Rejects a repeated `x-amz-` header, so that the value that is authorized is the one that is
/// used. Grants, metadata and attribute lists may repeat.
fn reject_repeated_headers(head: &Head) -> Result<(), S3Error> {
    let is_single = |name: &[u8]| {
        let starts = |start: &str| {
            name.get(..start.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(start.as_bytes()))
        };
        let may_repeat =
            ["x-amz-meta-", "x-amz-grant-", "x-amz-object-attributes", "x-amz-optional-object-attributes"];
        starts("x-amz-") && !may_repeat.iter().any(|start| starts(start))
    };
    for (at, (name, _)) in head.headers().enumerate().filter(|(_, (name, _))| is_single(name)) {
        if head.headers().take(at).any(|(earlier, _)| earlier.eq_ignore_ascii_case(name)) {
            let message = "This header must not be repeated";
            return Err(S3Error::new(ErrorCode::InvalidArgument, message).with("ArgumentName", name));
        }
    }
    Ok(())
}

/// Checks that the expected owner in `owner_header` owns the bucket, and that the caller has agreed
/// to pay for a Requester Pays bucket.
///
/// # Errors
/// `AccessDenied`, or `InvalidBucketOwnerAWSAccountID` if the header is neither an account id nor a
/// canonical id.
pub fn check_owner_and_payer(
    request: &Request<'_>,
    bucket: &Bucket,
    owner_header: &str,
) -> Result<(), S3Error> {
    if let Some(expected) = request.head.get(owner_header) {
        check_owner(request, bucket, expected)?;
    }
    let agrees = || request.signer.is_some() && request.head.get("x-amz-request-payer") == Some(b"requester");
    if bucket.settings.requester_pays && !request.owns(bucket) && !agrees() {
        return Err(ErrorCode::AccessDenied.into());
    }
    Ok(())
}

fn check_owner(request: &Request<'_>, bucket: &Bucket, expected: &[u8]) -> Result<(), S3Error> {
    let account = request.identities.account_of(&bucket.owner);
    let is_known = [account, Some(&bucket.owner)].into_iter().flatten().any(|id| id.as_bytes() == expected);
    let is_account = expected.len() == 12 && expected.iter().all(u8::is_ascii_digit);
    let is_canonical = expected.len() == 64 && expected.iter().all(u8::is_ascii_hexdigit);
    match is_known {
        true => Ok(()),
        false if is_account || is_canonical => Err(ErrorCode::AccessDenied.into()),
        false => Err(ErrorCode::InvalidBucketOwnerAWSAccountID.into()),
    }
}

/// Checks that the caller may delete the key or version in `target`, with `conditions`. A
/// comparison of the ETag, the size or the time also needs the permission to read the object.
/// Source: S3 user guide, "How to perform conditional deletes".
///
/// # Errors
/// `AccessDenied`
pub fn check_deletes(
    request: &Request<'_>,
    bucket: &Bucket,
    target: &Target<'_>,
    conditions: &DeleteConditions,
) -> Result<(), S3Error> {
    let is_current = target.version == VersionSelector::Current;
    check(
        request,
        bucket,
        if is_current { required_access::DELETE } else { required_access::DELETE_VERSION },
        target,
    )?;
    if conditions.compares_object() {
        check_comparison(request, bucket, target)?;
    }
    Ok(())
}

/// Checks that the caller may learn the ETag, the size and the time of the object in `target` from
/// a condition. The object is not looked up, so where its tags might deny the read, the caller must
/// also be allowed to list the key, which shows the same.
fn check_comparison(request: &Request<'_>, bucket: &Bucket, target: &Target<'_>) -> Result<(), S3Error> {
    let (read, list) = match target.version {
        VersionSelector::Current => (required_access::COMPARE, required_access::LIST),
        _ => (required_access::COMPARE_VERSION, required_access::LIST_VERSIONS),
    };
    check(request, bucket, read, target)?;
    if depends_on_object_tags(request.principal(), &bucket.view()) {
        check_listing(request, bucket, list, target.key)?;
    }
    Ok(())
}

/// Whether a caller who has passed [`check_deletes`] may delete only an object that its account
/// owns. The `WRITE` grant of a bucket's ACL allows no more than that. Source: S3 user guide,
/// "Access control list (ACL) overview".
pub fn deletes_only_own(request: &Request<'_>, bucket: &Bucket, target: &Target<'_>) -> bool {
    let allowed_by_policy = ExplainedDecision { decision: Decision::Allowed, relies_on_acl: false };
    bucket.settings.acl.is_some()
        && target.version == VersionSelector::Current
        && !request.owns(bucket)
        && explained(request, bucket, required_access::DELETE, target) != allowed_by_policy
}

/// Looks up an object and checks that the caller has the access `want` to it. The request head must
/// have been authorized already. A caller without permission to list the key does not learn whether
/// it exists.
///
/// # Errors
/// The outer error is `AccessDenied`; the inner one comes from the engine.
pub async fn look_up(
    request: &Request<'_>,
    bucket: &Bucket,
    lookup: Lookup,
    want: RequiredAccess,
) -> Result<Result<(Found, Option<PinGuard>), EngineError>, Failure> {
    let state = request.state;
    let (pg, key, version) = (lookup.locator.pg, lookup.locator.key.clone(), lookup.version);
    let mut target = Target { key: std::str::from_utf8(&key).ok(), version, ..Target::BUCKET };
    let is_object_read = matches!(request.route.op(), Op::GetObject | Op::HeadObject);
    let mut local = None;
    if is_object_read
        && consistency::read_level(request, bucket)? == ReadConsistency::One
        && request.as_of.is_none()
    {
        let _storage = state.env.stopwatch().during(Phase::Storage);
        local = Box::pin(stria_pg::Levels(&state.gateway).lookup_on_replica(&lookup)).await;
    }
    let found = match local {
        Some(found) => Ok(found),
        None => request.look_up(lookup).await,
    };
    match found {
        Ok(found) => {
            let pin = stria_pg::PinGuard::for_lookup(&state.gateway, pg, &found);
            target.object = Some(&found.meta);
            check(request, bucket, want, &target)?;
            Ok(Ok((found, pin)))
        }
        Err(
            error
            @ (EngineError::NoSuchKey | EngineError::NoSuchVersion | EngineError::IsDeleteMarker { .. }),
        ) => {
            // A listing with the key as its prefix would reveal the same information.
            check_listing(request, bucket, required_access::LIST, Some(target.key.unwrap_or_default()))?;
            Ok(Err(error))
        }
        Err(error) => Ok(Err(error)),
    }
}

/// Looks up the request's object and authorizes the request's operation on it.
///
/// # Errors
/// `AccessDenied`, `NoSuchKey`, `NoSuchVersion`.
pub async fn find(
    request: &Request<'_>,
    bucket: &Bucket,
    body: bool,
) -> Result<(Found, Option<PinGuard>), Failure> {
    find_range(request, bucket, requested_version(request)?, body, ReadRange::All).await
}

/// Looks up a version of the request's object and authorizes the request's operation on it.
///
/// # Errors
/// `AccessDenied`, `NoSuchKey`, `NoSuchVersion`.
pub async fn find_version(
    request: &Request<'_>,
    bucket: &Bucket,
    version: VersionSelector,
    body: bool,
) -> Result<(Found, Option<PinGuard>), Failure> {
    find_range(request, bucket, version, body, ReadRange::All).await
}

/// Like [`find_version`], for a caller that reads only `range` of the body.
pub(crate) async fn find_range(
    request: &Request<'_>,
    bucket: &Bucket,
    version: VersionSelector,
    body: bool,
    range: ReadRange,
) -> Result<(Found, Option<PinGuard>), Failure> {
    let lookup = Lookup { locator: request.locator(bucket), version, body, range };
    let found = look_up(request, bucket, lookup, required_access::of(request.route.op())).await?;
    found.map_err(|error| match error {
        // These operations return `MethodNotAllowed` for a delete marker, even when the request
        // does not name its version.
        EngineError::IsDeleteMarker { version, modified_ms, .. } if is_about_marker(request.route.op()) => {
            EngineError::IsDeleteMarker { version, modified_ms, named: true }.into()
        }
        error => name_key(error.into(), request.route.key()),
    })
}

fn is_about_marker(op: Op) -> bool {
    matches!(op, Op::GetObjectTagging | Op::PutObjectTagging | Op::DeleteObjectTagging | Op::PutObjectAcl)
}

/// The owners that listings of a bucket show for its objects.
pub struct Owners<'a> {
    identities: &'a Identities,
    bucket: Owner<'a>,
    lists_count: bool,
}

impl<'a> Owners<'a> {
    /// The owners that listings of `bucket` show.
    pub fn of(identities: &'a Identities, bucket: &'a Bucket) -> Self {
        let lists_count = bucket.settings.ownership != Ownership::Enforced;
        Self { identities, bucket: identities.shown(&bucket.owner), lists_count }
    }

    /// The owner of an object whose row stores the id `stored`; the bucket's owner when `stored` is
    /// empty or ACLs are disabled.
    pub fn shown(&self, stored: &'a [u8]) -> Owner<'a> {
        if self.lists_count { self.writer(stored) } else { self.bucket }
    }

    /// The account that wrote the object, even when the object belongs to the bucket's owner.
    pub fn writer(&self, stored: &'a [u8]) -> Owner<'a> {
        match std::str::from_utf8(stored) {
            Ok(id) if !id.is_empty() => self.identities.shown(id),
            _ => self.bucket,
        }
    }
}

/// Whether the policy of `bucket` explicitly denies a request that is about the bucket itself.
#[must_use]
pub fn is_denied_by_bucket_policy(request: &Request<'_>, bucket: &Bucket) -> bool {
    let context =
        &ConditionContext { request, bucket: Some(bucket), target: &Target::BUCKET, has_body_values: true };
    let ask = &AuthzRequest {
        want: required_access::of(request.route.op()),
        key: None,
        is_version: false,
        context,
    };
    let verdict =
        |policy| stria_bucket::authorize::would_reveal(policy, request.principal(), &bucket.view(), ask);
    bucket.settings.policy.as_ref().map(verdict) == Some(stria_iam::Verdict::Denied)
}
