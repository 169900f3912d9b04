//! An authenticated S3 request, as authorization and the handlers see it.

use std::{net::IpAddr, rc::Rc, sync::Arc};

use bytes::Bytes;
use stria_accounts::Identity;
use stria_base::{BucketId, history::AsOf, ids::pg_of};
use stria_bucket::{ANONYMOUS_ID, events::EventName};
use stria_engine::{
    EngineError,
    calls::{Found, Lookup, LookupAsOf, ObjectLocator, UploadLocator},
    keys::UploadId,
    object::VersionSelector,
    outbox::Cause,
};
use stria_http::{
    Head,
    percent::{Keep, encode},
};
use stria_iam::{Budget, Principal};
use stria_identity::Identities;
use stria_meta::Bucket;
use stria_s3::{ErrorCode, Op, Route, S3Error, Scope, config::tags::TagSet};
use stria_sigv4::PayloadMode;

use super::{admission::Admitted, conditions::SignatureKeys};
use crate::{
    conn::{ConnectionInput, failure::Failure, reply::ReplyTo, version_id::parse_version},
    context::{BucketAccess, Caller, CoreState},
};

/// A request as its handler sees it.
pub struct Request<'a> {
    /// State of the core that serves the request.
    pub state: &'a Rc<CoreState>,
    /// The head of the request.
    pub head: &'a Head,
    /// The operation, bucket, key and query that the request names.
    pub route: &'a Route<'a>,
    /// How the payload is signed: by its SHA-256, by chunk, or not at all.
    pub payload: PayloadMode,
    /// Builds the response to the request.
    pub to: &'a ReplyTo<'a>,
    /// A snapshot of all identities, taken when the request was authenticated.
    pub identities: &'a Identities,
    /// The identity that signed the request; `None` for an anonymous request.
    pub signer: Option<Admitted<'a>>,
    /// The bucket that the request names; `None` when it does not exist.
    pub named_bucket: Option<&'a Arc<Bucket>>,
    /// The past state that the request reads, as through the alias of a snapshot. Reading it needs
    /// further permissions.
    pub as_of: Option<AsOf>,
    /// Tags from the request's body or from the copied object; `None` until they are known. Tags in
    /// a header of the request are not here, but parsed where they are needed.
    pub tags: Option<&'a TagSet>,
    /// Address of the client; `None` when it is not known.
    pub peer: Option<IpAddr>,
    /// TLS version of the connection; `None` for plain HTTP.
    pub tls_version: Option<&'static str>,
    /// The client's signature, if another site has verified it and passed the request on.
    pub proxied_signature: Option<&'a SignatureKeys>,
    /// The budget that all policy evaluations of the request share.
    pub budget: &'a Budget,
}

impl<'a> Request<'a> {
    /// Returns the request that has arrived on `input`, without a signer and without its bucket.
    pub fn anonymous(
        state: &'a Rc<CoreState>,
        input: &ConnectionInput,
        (head, route): (&'a Head, &'a Route<'a>),
        to: &'a ReplyTo<'a>,
        identities: &'a Identities,
        budget: &'a Budget,
    ) -> Self {
        let (peer, tls_version, payload) = (input.peer(), input.wire.tls_version(), PayloadMode::Unsigned);
        let (signer, named_bucket, tags) = (None, None, None);
        Self {
            state,
            head,
            route,
            payload,
            to,
            identities,
            signer,
            named_bucket,
            as_of: None,
            tags,
            peer,
            tls_version,
            proxied_signature: None,
            budget,
        }
    }

    /// The bucket that the request names.
    ///
    /// # Errors
    /// `NoSuchBucket`
    pub fn bucket(&self) -> Result<&Arc<Bucket>, S3Error> {
        self.named_bucket.ok_or_else(|| no_such_bucket(self.route.bucket()))
    }

    /// A bucket other than the request's own; the caller is not authorized for it yet.
    ///
    /// # Errors
    /// `NoSuchBucket`
    pub fn bucket_named(&self, name: &str) -> Result<Arc<Bucket>, S3Error> {
        self.state.bucket(name).ok_or_else(|| no_such_bucket(name))
    }

    /// Looks up a version in the state that the request reads, without authorizing that.
    ///
    /// # Errors
    /// Those of the engine.
    pub async fn look_up(&self, lookup: Lookup) -> Result<Found, EngineError> {
        match self.as_of {
            Some(as_of) => Box::pin(self.state.call(lookup.locator.pg, LookupAsOf { lookup, as_of })).await,
            None => self.state.call(lookup.locator.pg, lookup).await,
        }
    }

    /// Returns the caller, for reauthorization when a queued change starts.
    pub fn caller(&self) -> Caller<'_> {
        let signer = self.signer.map(Admitted::identity);
        let subject = self.to.subject.as_deref();
        Caller { holder: self.to.holder, head: self.head, signer, request: Some(self), subject }
    }

    /// Checks that the caller has kept its access during a wait whose length it controls.
    ///
    /// # Errors
    /// `SlowDown`, so that the client retries and is authorized again.
    pub fn check_not_revoked(&self) -> Result<(), S3Error> {
        let expires_ms = self.signer.and_then(|signer| signer.expires_ms);
        let has_expired = expires_ms.is_some_and(|end| end <= self.state.now_ms());
        if has_expired || !self.state.is_still_authorized(self.caller()) {
            return Err(ErrorCode::SlowDown.into());
        }
        Ok(())
    }

    /// The identity that signed the request.
    ///
    /// # Errors
    /// `AccessDenied` for an anonymous request.
    pub fn signer(&self) -> Result<&Identity, S3Error> {
        self.signer.map(Admitted::identity).ok_or_else(|| ErrorCode::AccessDenied.into())
    }

    /// The request's signer as a principal of policies and access control lists; `None` for an
    /// anonymous request.
    pub fn principal(&self) -> Option<&Principal> {
        self.signer.map(|signer| &signer.identity().principal)
    }

    /// Whether the signer is the operator or belongs to the account that owns the bucket.
    pub fn owns(&self, bucket: &Bucket) -> bool {
        stria_bucket::authorize::owns(self.principal(), &bucket.owner)
    }

    /// Whether the signer is the operator or the root user of the bucket's account. Their access
    /// cannot be revoked, because they may always change the bucket's policy.
    pub fn is_root_of(&self, bucket: &Bucket) -> bool {
        self.principal().is_some_and(|it| it.is_operator || it.is_root && self.owns(bucket))
    }

    /// Canonical id of the owner of an object that this request writes.
    pub fn writer<'b>(&'b self, bucket: &'b Bucket) -> &'b str {
        match self.principal() {
            // MinIO has no object owners.
            None if bucket.settings.has_minio_policy() => &bucket.owner,
            None => ANONYMOUS_ID,
            Some(principal) if principal.is_known_as(&bucket.owner) => &bucket.owner,
            Some(principal) => &principal.canonical_id,
        }
    }

    /// Placement group, bucket and key of the request's object.
    pub fn locator(&self, bucket: &Bucket) -> ObjectLocator {
        self.locator_of(bucket, self.route.key())
    }

    /// Placement group, bucket and key of any object of a bucket.
    pub fn locator_of(&self, bucket: &Bucket, key: &str) -> ObjectLocator {
        let id = bucket.bucket_id();
        let pg = pg_of(id, key.as_bytes(), bucket.pgs, self.state.shared.pg_count);
        ObjectLocator { pg, bucket: id, key: Bytes::copy_from_slice(key.as_bytes()) }
    }

    /// Authorizes the use of the multipart upload `id` of the request's key, and returns its
    /// locator.
    ///
    /// # Errors
    /// `NoSuchUpload` for a malformed id, `AccessDenied` if the caller may not use the upload.
    pub async fn upload(&self, bucket: &Bucket, id: &str) -> Result<UploadLocator, Failure> {
        let upload = UploadLocator { locator: self.locator(bucket), id: parse_upload_id(id)? };
        super::check_upload(self, bucket, &upload).await?;
        Ok(upload)
    }

    /// The version id in the request's query; `None` when there is none.
    ///
    /// # Errors
    /// `InvalidArgument` when the version id is empty.
    pub fn version_id(&self) -> Result<Option<String>, S3Error> {
        stria_s3::request::version_id(self.route.query)
    }

    /// The cause of this request's changes to `bucket`; `None` if their events have no receiver.
    pub fn cause(&self, bucket: BucketId) -> Option<Box<Cause>> {
        if !self.state.has_listeners(bucket) {
            return None;
        }
        Some(Box::new(Cause {
            implied_event: match self.route.op() {
                Op::PostObject => Some(EventName::Post),
                Op::CopyObject => Some(EventName::Copy),
                Op::DeleteObjects => Some(EventName::Delete),
                _ => None,
            },
            principal: self.principal().map_or("Anonymous", |principal| &principal.access_key).to_owned(),
            address: self.peer.map(|peer| peer.to_string()).unwrap_or_default(),
            request_id: self.to.request_id.to_owned(),
            is_lifecycle: false,
        }))
    }

    /// The scheme of this server's URLs: `http`, or `https`.
    pub fn scheme(&self) -> &'static str {
        if self.state.shared.is_tls { "https" } else { "http" }
    }

    /// URL of a key in the request's bucket, with the host that the client used.
    pub fn location_of(&self, key: &str) -> String {
        let (host, mut path) = (String::from_utf8_lossy(self.head.host()), Vec::new());
        encode(key.as_bytes(), Keep::Slash, &mut path);
        let path = String::from_utf8_lossy(&path);
        match self.route.virtual_host {
            true => format!("{}://{host}/{path}", self.scheme()),
            false => format!("{}://{host}/{}/{path}", self.scheme(), self.route.bucket()),
        }
    }
}

impl BucketAccess for Request<'_> {
    fn is_still_allowed(&self) -> bool {
        let Some(seen) = self.named_bucket.filter(|bucket| !self.is_root_of(bucket)) else { return true };
        // Handlers address a bucket by its id, so they fail by themselves if it was deleted.
        let Some(current) = self.state.bucket(&seen.name).filter(|it| it.id == seen.id) else { return true };
        if Arc::ptr_eq(seen, &current) || seen.settings.grants_same_access(&current.settings) {
            return true;
        }
        // These handlers would proceed to check their body or objects against the old snapshot.
        let op = self.route.op();
        let has_later_checks = op.row().scope != Scope::Bucket
            || matches!(
                op,
                Op::DeleteObjects | Op::WriteBatch | Op::PostObject | Op::PutBucketInventoryConfiguration
            )
            || matches!(op, Op::CreateBucket | Op::PutBucketTagging | Op::TagResource | Op::UntagResource);
        let budget = &Budget::default();
        !has_later_checks
            && super::authorize(&Request { named_bucket: Some(&current), budget, ..*self }).is_ok()
    }
}

pub(crate) fn no_such_bucket(name: &str) -> S3Error {
    S3Error::from(ErrorCode::NoSuchBucket).with("BucketName", name.as_bytes())
}

pub(crate) fn parse_upload_id(text: &str) -> Result<UploadId, S3Error> {
    let hex = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let id = u128::from_str_radix(text, 16).ok().filter(|_| hex);
    id.map(UploadId).ok_or_else(|| S3Error::from(ErrorCode::NoSuchUpload).with("UploadId", text.as_bytes()))
}

/// Adds the key to the error `NoSuchKey`, as S3 does; other errors stay as they are.
pub(crate) fn name_key(error: Failure, key: &str) -> Failure {
    match error {
        Failure::Error(error) if error.code == ErrorCode::NoSuchKey => {
            Failure::Error(error.with("Key", key.as_bytes()))
        }
        other => other,
    }
}

/// The version that the request's query names; the current one when it names none.
///
/// # Errors
/// `InvalidArgument` for a text that is no version id of this server.
pub fn requested_version(request: &Request<'_>) -> Result<VersionSelector, S3Error> {
    parse_version(request.version_id()?.as_deref())
}
