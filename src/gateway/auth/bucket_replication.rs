//! Authorizes replicas and imports by their effects.
//!
//! A message needs the actions of the S3 requests that would have the same effect. Conditions see
//! the version as it will be stored, never the headers of the message. In addition:
//!
//! - A replica needs a bucket policy that admits its sender, unless it comes from a rule of the
//!   same account in this store.
//! - A sender changes only the replicas that it has created.
//! - An import needs [`IMPORT_OBJECT`] in the bucket's own account, and changes no version.
//!
//! Messages of other sites are not authorized here, because the site that took the request has
//! authorized it with the same policies.

use std::borrow::Cow;

use stria_bucket::{
    AuthzRequest, Decision, Needs, RequiredAccess, TagSet,
    authorize::{could, owns},
    decide,
};
use stria_engine::{
    bucket_replication::{SenderId, Stamps, merge::stamps_of},
    lock::Retention,
    object::ObjectMeta,
};
use stria_iam::{
    AccessRequest, Action, Budget, Call, Context, IMPORT_OBJECT, ImplicitGrant, Key, Principal, kms_key_name,
};
use stria_meta::Bucket;
use stria_s3::{
    ErrorCode, Op, S3Error,
    checksum::{Algorithm, Hasher},
    lock::{LockMode, hold_word},
};
use stria_sse::Method;

use super::{
    Target,
    background::BackgroundCaller,
    caller::date,
    conditions::{ConditionContext, object_header, remaining_days},
    request::Request,
    required_access::{self, BYPASS, DELETE, REPLICATE, REPLICATE_DELETE, REPLICATE_TAGS, WRITE, WRITE_TAGS},
};
use crate::{conn::version_id::print_version, context::CoreState};

/// The sender of a replica or an import to one key.
pub struct Sender<'a> {
    state: &'a CoreState,
    principal: Cow<'a, Principal>,
    /// The condition keys that describe the sender and its connection.
    context: Box<dyn Context + 'a>,
    /// The bucket whose rule sends, if it is in this store.
    source: Option<&'a Bucket>,
    bucket: &'a Bucket,
    key: &'a str,
    /// The author of that rule, who must be allowed every action too.
    author: Option<Box<Sender<'a>>>,
    /// The request, if there is one.
    request: Option<&'a Request<'a>>,
}

/// A version that is about to be added.
#[derive(Clone, Copy)]
pub struct NewVersion<'a> {
    /// The metadata.
    pub meta: &'a ObjectMeta,
    /// The encryption under which it will be stored.
    pub encryption: Option<&'a Method>,
    /// The retention that the sender asks for, in place of the bucket's default.
    pub retention: Option<Retention>,
}

fn denied(message: impl Into<String>) -> S3Error {
    S3Error::new(ErrorCode::AccessDenied, message.into())
}

impl<'a> Sender<'a> {
    /// The caller of `request`.
    ///
    /// # Errors
    /// `AccessDenied` for an anonymous request.
    pub fn of_request(request: &'a Request<'a>, bucket: &'a Bucket, key: &'a str) -> Result<Self, S3Error> {
        let principal = Cow::Borrowed(&request.signer()?.principal);
        let context = ConditionContext {
            request,
            bucket: Some(bucket),
            target: &Target::BUCKET,
            has_body_values: true,
        };
        Ok(Self {
            state: request.state,
            principal,
            context: Box::new(context),
            source: None,
            bucket,
            key,
            author: None,
            request: Some(request),
        })
    }

    /// A rule of `source`, which acts for the account that owns that bucket, and for `author`.
    #[must_use]
    pub fn of_rule(
        state: &'a CoreState,
        (source, author): (&'a Bucket, BackgroundCaller<'a>),
        bucket: &'a Bucket,
        key: &'a str,
    ) -> Self {
        let sender = |caller: BackgroundCaller<'a>, author| {
            let (principal, context) = (Cow::Owned(caller.principal.clone()), Box::new(caller));
            Self { state, principal, context, source: Some(source), bucket, key, author, request: None }
        };
        sender(BackgroundCaller::owner_of(state, source), Some(Box::new(sender(author, None))))
    }

    /// The id that the sender's replicas record. It is the same for all keys of a user, for all
    /// sessions of a role, and at all sites.
    #[must_use]
    pub fn id(&self) -> SenderId {
        let Principal { canonical_id, id, is_root, .. } = &*self.principal;
        let name = match self.source {
            Some(source) => format!("bucket {} {} {}", source.owner, source.name, source.created_ms),
            None if *is_root => format!("account {canonical_id}"),
            None => {
                let role = self.principal.role_session().and_then(|session| id.strip_suffix(session));
                format!("principal {canonical_id} {}", role.unwrap_or(id))
            }
        };
        let hash = Hasher::of(Algorithm::Sha256, name.as_bytes());
        SenderId(*hash.digest.as_bytes().first_chunk().expect("a SHA-256 has 32 bytes"))
    }

    /// Refuses a sender that no message could be accepted from, before its message is read.
    ///
    /// # Errors
    /// `AccessDenied`
    pub fn check_could_send(&self) -> Result<(), S3Error> {
        let could = |want| could(Some(&self.principal), &self.bucket.view(), want);
        if could(REPLICATE) || could(REPLICATE_DELETE) || self.check_could_import().is_ok() {
            return Ok(());
        }
        Err(self.lacks(&format!(
            "s3:ReplicateObject in the bucket's policy to replicate, or {IMPORT_OBJECT} to migrate,"
        )))
    }

    /// Checks that the sender may import some version of the key.
    ///
    /// # Errors
    /// `AccessDenied`
    pub fn check_could_import(&self) -> Result<(), S3Error> {
        self.check_import(&self.unknown_effect())
    }

    /// Checks that the author of a rule is not denied what the rule may do to a bucket of this
    /// store. The versions are not known yet, so conditions on them count in its favor.
    ///
    /// # Errors
    /// `AccessDenied`
    pub fn check_rule_author(&self, has_delete_markers: bool) -> Result<(), S3Error> {
        let mut wants = vec![WRITE, WRITE_TAGS];
        wants.extend(has_delete_markers.then_some(DELETE));
        if self.bucket.settings.lock.is_some() {
            wants.extend([Op::PutObjectRetention, Op::PutObjectLegalHold].map(required_access::of));
            wants.push(BYPASS);
        }
        let effect = &self.unknown_effect();
        wants
            .into_iter()
            .try_for_each(|want| self.require(RequiredAccess { needs: Needs::Nothing, ..want }, effect))
    }

    /// Checks that the sender may add a replica.
    ///
    /// # Errors
    /// `AccessDenied`, with a message that says what to grant.
    pub fn check_new_replica(&self, version: NewVersion<'_>) -> Result<(), S3Error> {
        let effect = &Effect { sender: self, after: Some(version), before: None };
        self.check_replication(version.meta, effect)?;
        self.check_creation(version, effect)
    }

    /// Checks that the sender may import a version.
    ///
    /// # Errors
    /// As [`Self::check_new_replica`].
    pub fn check_new_import(&self, version: NewVersion<'_>) -> Result<(), S3Error> {
        let effect = &Effect { sender: self, after: Some(version), before: None };
        self.check_import(effect)?;
        self.check_creation(version, effect)
    }

    /// Checks that the sender may write an object as PutObject would.
    ///
    /// # Errors
    /// As [`Self::check_new_replica`].
    pub fn check_new_object(&self, version: NewVersion<'_>) -> Result<(), S3Error> {
        let effect = &Effect { sender: self, after: Some(version), before: None };
        self.check_creation(version, effect)?;
        if version.meta.acl.is_empty() { Ok(()) } else { self.require(required_access::WRITE_ACL, effect) }
    }

    /// Checks that the sender may send the metadata of a replica, and so learn whether it exists.
    ///
    /// # Errors
    /// As [`Self::check_new_replica`].
    pub fn check_update(&self, version: NewVersion<'_>) -> Result<(), S3Error> {
        self.check_replication(version.meta, &Effect { sender: self, after: Some(version), before: None })
    }

    /// Checks that the sender may change a version from `before` to `after`. A new stamp counts as
    /// a change even if the value stays, because it overrides a concurrent change at another site.
    ///
    /// # Errors
    /// As [`Self::check_new_replica`].
    pub fn check_change(&self, before: &ObjectMeta, after: &ObjectMeta) -> Result<(), S3Error> {
        if before.is_delete_marker {
            return Err(denied("A delete marker cannot be changed."));
        }
        if !self.has_created(before) && !self.is_returned_tag_change(before, after) {
            return Err(denied(
                "The version is not a replica from this sender. Change it at the destination.",
            ));
        }
        let retention = after.lock.retention;
        let version = NewVersion { meta: after, encryption: None, retention };
        let effect = &Effect { sender: self, after: Some(version), before: Some(before) };
        let old = stamps_of(before);
        let new = stamps_of(after);
        if new.tags != old.tags {
            let op = if after.tags.is_empty() { Op::DeleteObjectTagging } else { Op::PutObjectTagging };
            self.require(REPLICATE_TAGS, effect)?;
            self.require(required_access::of(op), effect)?;
        }
        if new.hold != old.hold {
            self.require(required_access::of(Op::PutObjectLegalHold), effect)?;
        }
        if new.retention != old.retention || retention != before.lock.retention {
            self.require(required_access::of(Op::PutObjectRetention), effect)?;
        }
        if after.lock != before.lock {
            self.request.inspect(|request| request.to.note(|subject| subject.is_privileged = true));
        }
        let allows = |bypass| before.lock.allows_retention(retention, self.state.now_ms(), bypass);
        match () {
            () if allows(false) => Ok(()),
            () if allows(true) => self.require(BYPASS, effect),
            () => Err(denied("A retention in compliance mode can only be extended.")),
        }
    }

    fn has_created(&self, meta: &ObjectMeta) -> bool {
        let arrival = meta.replication.as_ref().filter(|it| it.is_replica).and_then(|it| it.arrival);
        arrival.is_some_and(|arrival| arrival.sender == self.id())
    }

    /// Whether only the tags of an original change, and the bucket's own rule for it asks for the
    /// modifications of its replica.
    fn is_returned_tag_change(&self, before: &ObjectMeta, after: &ObjectMeta) -> bool {
        let Some(state) = before.replication.as_ref().filter(|it| !it.is_replica) else { return false };
        let mut rules = self.bucket.settings.replication.iter().filter(|rule| match self.source {
            Some(source) => rule.remote.is_none() && rule.bucket == source.name,
            None => rule.remote.is_some(),
        });
        let rule = rules.find(|rule| rule.matches(self.key.as_bytes(), &before.tags));
        rule.is_some_and(|rule| rule.has_replica_modifications)
            && after.lock == before.lock
            && Stamps { tags: state.stamps.tags, ..stamps_of(after) } == state.stamps
    }

    fn check_replication(&self, meta: &ObjectMeta, effect: &Effect<'_>) -> Result<(), S3Error> {
        let access = AccessRequest {
            action: Action::ReplicateObject,
            resource: &format!("{}/{}", self.bucket.name, self.key),
            principal: Some(&self.principal),
            context: effect,
        };
        let is_admitted = self.source.is_some_and(|source| source.owner == self.bucket.owner)
            || self.bucket.settings.policy.as_ref().is_some_and(|policy| policy.admits_replica(&access));
        if !is_admitted {
            return Err(denied(format!(
                "The policy of bucket {} must allow s3:ReplicateObject, by that name, to {}.",
                self.bucket.name,
                self.principal.arn()
            )));
        }
        self.require(if meta.is_delete_marker { REPLICATE_DELETE } else { REPLICATE }, effect)
    }

    fn check_import(&self, effect: &Effect<'_>) -> Result<(), S3Error> {
        if !owns(Some(&self.principal), &self.bucket.owner) {
            return Err(denied("Only the account that owns a bucket may import versions."));
        }
        let resource = &format!("arn:aws:s3:::{}/{}", self.bucket.name, self.key);
        let call = Call { action: IMPORT_OBJECT, resource, context: effect };
        if self.principal.is_authorized(&call, ImplicitGrant::None) {
            Ok(())
        } else {
            Err(self.lacks(IMPORT_OBJECT))
        }
    }

    fn check_creation(&self, version: NewVersion<'_>, effect: &Effect<'_>) -> Result<(), S3Error> {
        let meta = version.meta;
        let wants = [
            Some(if meta.is_delete_marker { DELETE } else { WRITE }),
            (!meta.tags.is_empty()).then_some(WRITE_TAGS),
            version.retention.map(|_| required_access::of(Op::PutObjectRetention)),
            meta.lock.hold.map(|_| required_access::of(Op::PutObjectLegalHold)),
        ];
        wants.into_iter().flatten().try_for_each(|want| self.require(want, effect))
    }

    /// Checks one action. A version that changes may be the current one, so that needs the action
    /// both on the object and on the version.
    fn require(&self, want: RequiredAccess, effect: &Effect<'_>) -> Result<(), S3Error> {
        let acl = effect.before.and_then(super::object_acl);
        let check = |action: Action, is_version| {
            let ask = AuthzRequest { want, key: Some(self.key), is_version, context: effect };
            match decide(Some(&self.principal), &self.bucket.view(), &ask, Some(acl.as_ref())) {
                Decision::Allowed => Ok(()),
                Decision::Denied | Decision::NeedsObjectAcl => Err(self.lacks(&action.name())),
            }
        };
        let action = want.actions[0];
        check(action, false)?;
        if effect.before.is_some() && action.on_version() != action {
            check(action.on_version(), true)?;
        }
        self.author
            .as_ref()
            .map_or(Ok(()), |author| author.require(want, &Effect { sender: author, ..*effect }))
    }

    fn unknown_effect(&self) -> Effect<'_> {
        Effect { sender: self, after: None, before: None }
    }

    fn lacks(&self, action: &str) -> S3Error {
        denied(format!(
            "{} needs {action} for this key of bucket {}.",
            self.principal.arn(),
            self.bucket.name
        ))
    }
}

/// The condition keys of the S3 request that has the effect of a message.
struct Effect<'a> {
    sender: &'a Sender<'a>,
    /// The version that is stored; `None` if it is not known yet.
    after: Option<NewVersion<'a>>,
    /// The state that is replaced, if the version exists.
    before: Option<&'a ObjectMeta>,
}

impl Effect<'_> {
    /// Returns what `select` makes of each tag of `meta`, and charges for decoding them.
    fn tags(
        &self,
        meta: Option<&ObjectMeta>,
        select: impl for<'t> Fn(&'t str, &'t str) -> Option<&'t str>,
    ) -> Vec<Cow<'_, str>> {
        let stored = meta.map_or(&[][..], |meta| &meta.tags);
        self.budget().spend(4 * stored.len());
        let tags = TagSet::decode(stored);
        tags.pairs().iter().filter_map(|(key, value)| Some(select(key, value)?.to_owned().into())).collect()
    }

    fn header(&self, name: &str) -> Option<Cow<'_, str>> {
        let NewVersion { meta, encryption, .. } = self.after?;
        // The signature covers the manifest, but not the bodies.
        if name == "x-amz-content-sha256" {
            return Some("UNSIGNED-PAYLOAD".into());
        }
        self.budget().spend(4 * meta.acl.len());
        object_header(self.sender.bucket, meta, encryption, name)
    }
}

impl Context for Effect<'_> {
    fn budget(&self) -> &Budget {
        self.sender.context.budget()
    }

    fn has_body_values(&self) -> bool {
        self.after.is_some()
    }

    fn has_object_headers(&self) -> bool {
        self.after.is_some()
    }

    fn enclosing_action(&self, action: Action) -> Option<Action> {
        let is_shared = || {
            let acl = self.after.and_then(|version| super::object_acl(version.meta));
            acl.is_some_and(|acl| !acl.is_private_of(&acl.owner))
                && !self.header("x-amz-acl").is_some_and(|canned| canned.starts_with("bucket-owner-"))
        };
        let is_enclosed =
            action == Action::PutObjectTagging || action == Action::PutObjectAcl && !is_shared();
        (is_enclosed && self.before.is_none()).then_some(Action::PutObject)
    }

    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        let meta = self.after.map(|version| version.meta);
        let retention = self.after.and_then(|version| version.retention);
        let mode = |it: Retention| if it.is_compliance { LockMode::Compliance } else { LockMode::Governance };
        let value: Option<Cow<'_, str>> = match key {
            Key::Header("user-agent" | "referer") => return self.sender.context.values(key),
            Key::Header(name) => self.header(name),
            Key::KmsKey => match self.after.and_then(|version| version.encryption) {
                Some(Method::Named { name, .. }) => Some(kms_key_name(name).into()),
                _ => None,
            },
            Key::LockMode => retention.map(|it| mode(it).name().into()),
            Key::LockRetainUntil => retention.map(|it| date(it.until_ms)),
            Key::LockRemainingDays => {
                retention.map(|it| remaining_days(it.until_ms, self.sender.state.now_ms()).into())
            }
            Key::LegalHold => {
                let hold = meta.and_then(|meta| meta.lock.hold).or(self.before.map(|_| false));
                hold.map(|is_on| hold_word(is_on).into())
            }
            Key::VersionId => self.before.and_then(|meta| meta.version).map(|it| print_version(it).into()),
            Key::CreatesObject => self.before.is_none().then(|| "true".into()),
            Key::CopySource => None,
            Key::ExistingTag(name) => {
                return self.tags(self.before, |key, value| (key == &**name).then_some(value));
            }
            Key::RequestTag(name) => return self.tags(meta, |key, value| (key == &**name).then_some(value)),
            Key::RequestTagKeys => return self.tags(meta, |key, _| Some(key)),
            Key::Other(name) if **name == *Key::TAG_KEYS => return self.tags(meta, |key, _| Some(key)),
            Key::Other(name) if name.starts_with(Key::REQUEST_TAG_PREFIX) => {
                let name = &name[Key::REQUEST_TAG_PREFIX.len()..];
                return self.tags(meta, |key, value| key.eq_ignore_ascii_case(name).then_some(value));
            }
            _ => return self.sender.context.values(key),
        };
        value.into_iter().collect()
    }
}
