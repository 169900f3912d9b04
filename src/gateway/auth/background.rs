//! The principals of background work.
//!
//! The work of a bucket's configuration runs for the account that owns the bucket, and only as far
//! as the configuration's [`Author`] may do the same now. Each object is checked when its turn
//! comes, so a denial holds for keys that did not exist when the configuration was put.

use std::{borrow::Cow, net::IpAddr};

use stria_accounts::{Author, AuthorId};
use stria_bucket::{AuthzRequest, Decision, RequiredAccess, TagSet, decide};
use stria_engine::object::ObjectMeta;
use stria_iam::{Budget, Call, Context, ImplicitGrant, Key, Principal};
use stria_meta::Bucket;
use stria_s3::{ErrorCode, S3Error};

use super::{
    caller::caller_values,
    object_acl,
    request::Request,
    required_access,
    services::{USE_REMOTE, remote_arn},
};
use crate::{conn::version_id::print_version, context::CoreState};

/// Returns the signer of `request` in the form in which a bucket stores it.
///
/// # Errors
/// `AccessDenied` for an anonymous request.
pub fn author_of(request: &Request<'_>) -> Result<Author, S3Error> {
    let principal = &request.signer()?.principal;
    let session = request.identities.session_key().filter(|_| principal.session.is_some());
    Ok(Author::new(request.identities.accounts(), principal, session, request.peer))
}

/// A principal on whose behalf the server works, with its condition keys.
pub struct BackgroundCaller<'a> {
    state: &'a CoreState,
    pub(super) principal: Principal,
    address: Option<IpAddr>,
    budget: Budget,
}

fn root_of(state: &CoreState, owner: &str) -> Principal {
    let identities = state.identities_with(None);
    let root = Principal {
        name: "root".into(),
        canonical_id: owner.into(),
        account: identities.account_of(owner).map(Into::into),
        owner_ids: vec![owner.into()],
        is_root: true,
        ..Principal::default()
    };
    Some(&identities.operator().principal).filter(|it| it.is_known_as(owner)).cloned().unwrap_or(root)
}

impl<'a> BackgroundCaller<'a> {
    /// The account that owns `bucket`.
    #[must_use]
    pub fn owner_of(state: &'a CoreState, bucket: &Bucket) -> Self {
        Self { state, principal: root_of(state, &bucket.owner), address: None, budget: Budget::default() }
    }

    /// The author of the configuration `config` of `bucket`, or else the bucket's owner.
    ///
    /// # Errors
    /// `ServiceUnavailable` if the author is gone. Queued work waits until the configuration is put
    /// again.
    pub fn author_of(state: &'a CoreState, bucket: &Bucket, config: &str) -> Result<Self, S3Error> {
        let Some(author) = bucket.services.authors.get(config) else {
            return Ok(Self::owner_of(state, bucket));
        };
        let identities = state.identities_with(None);
        let logins = &state.shared.login_policy;
        let principal = author.principal(identities.accounts(), logins, state.now_ms(), |id| match id {
            AuthorId::Root(owner) => Some(root_of(state, owner)),
            AuthorId::Configured(key) => Some(identities.by_access_key(key)?.principal.clone()),
            AuthorId::Entity { .. } => None,
        });
        let principal = principal.ok_or_else(|| {
            let message =
                format!("The author of the {config} configuration is deleted or disabled, or its login has ended. Put it again.");
            S3Error::new(ErrorCode::ServiceUnavailable, message)
        })?;
        Ok(Self { state, principal, address: author.address, budget: Budget::default() })
    }

    fn check(
        &self,
        bucket: &Bucket,
        ask: &AuthzRequest<'_>,
        object: Option<&ObjectMeta>,
    ) -> Result<(), S3Error> {
        let acl = object.map(object_acl);
        if decide(Some(&self.principal), &bucket.view(), ask, acl.as_ref().map(Option::as_ref))
            == Decision::Allowed
        {
            return Ok(());
        }
        let action = if ask.is_version { ask.want.actions[0].on_version() } else { ask.want.actions[0] };
        let message =
            format!("{} needs {} here in bucket {}.", self.principal.arn(), action.name(), bucket.name);
        Err(S3Error::new(ErrorCode::AccessDenied, message))
    }

    /// Checks that the caller may read `object`: as the current version of `key`, or by its id.
    ///
    /// # Errors
    /// `AccessDenied`, with the missing action.
    pub fn check_read(
        &self,
        (bucket, key): (&Bucket, &str),
        object: &ObjectMeta,
        is_version: bool,
    ) -> Result<(), S3Error> {
        let context = &AccessContext::new(self, Some(object), None);
        let ask = AuthzRequest { want: required_access::READ, key: Some(key), is_version, context };
        self.check(bucket, &ask, Some(object))
    }

    /// Checks that the caller may report the inventory field `name` of `object`.
    ///
    /// # Errors
    /// As [`Self::check_read`].
    pub fn check_field(
        &self,
        (bucket, key): (&Bucket, &str),
        object: &ObjectMeta,
        is_version: bool,
        name: &str,
    ) -> Result<(), S3Error> {
        let Some(want) = required_access::of_inventory_field(name) else { return Ok(()) };
        let context = &AccessContext::new(self, Some(object), None);
        self.check(bucket, &AuthzRequest { want, key: Some(key), is_version, context }, None)
    }

    /// Checks the access `want`, which does not depend on an object, to `key`.
    ///
    /// # Errors
    /// As [`Self::check_read`].
    pub fn check_key(&self, (bucket, key): (&Bucket, &str), want: RequiredAccess) -> Result<(), S3Error> {
        let context = &AccessContext::new(self, None, None);
        self.check(bucket, &AuthzRequest { want, key: Some(key), is_version: false, context }, None)
    }

    /// Checks that the caller may list the keys of `bucket` that begin with `prefix`, and if
    /// `has_versions`, their versions.
    ///
    /// # Errors
    /// As [`Self::check_read`].
    pub fn check_list(
        &self,
        bucket: &Bucket,
        prefix: Option<&str>,
        has_versions: bool,
    ) -> Result<(), S3Error> {
        let context = &AccessContext::new(self, None, prefix);
        let check =
            |want| self.check(bucket, &AuthzRequest { want, key: None, is_version: false, context }, None);
        check(required_access::LIST)?;
        if has_versions { check(required_access::LIST_VERSIONS) } else { Ok(()) }
    }

    /// Checks that the caller may send data to the remote `name`.
    ///
    /// # Errors
    /// As [`Self::check_read`].
    pub fn check_remote(&self, name: &str) -> Result<(), S3Error> {
        let call = Call { action: USE_REMOTE, resource: &remote_arn(name), context: self };
        let denied =
            || S3Error::new(ErrorCode::AccessDenied, format!("{} needs {USE_REMOTE}.", self.principal.arn()));
        self.principal.is_authorized(&call, ImplicitGrant::None).then_some(()).ok_or_else(denied)
    }
}

impl Context for BackgroundCaller<'_> {
    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        match key {
            Key::SecureTransport | Key::ViaService => vec!["true".into()],
            _ => caller_values(self.state, (Some(&self.principal), self.address), &self.budget, key),
        }
    }

    fn budget(&self) -> &Budget {
        &self.budget
    }
}

/// The condition keys of one access. Each has its own budget, because a caller may make many.
struct AccessContext<'a> {
    caller: &'a BackgroundCaller<'a>,
    object: Option<&'a ObjectMeta>,
    prefix: Option<&'a str>,
    budget: Budget,
}

impl<'a> AccessContext<'a> {
    fn new(
        caller: &'a BackgroundCaller<'a>,
        object: Option<&'a ObjectMeta>,
        prefix: Option<&'a str>,
    ) -> Self {
        Self { caller, object, prefix, budget: Budget::default() }
    }
}

impl Context for AccessContext<'_> {
    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        let value = match key {
            Key::Parameter("prefix") => self.prefix.map(Cow::from),
            Key::VersionId => self.object.and_then(|meta| meta.version).map(|it| print_version(it).into()),
            Key::ExistingTag(name) => self.object.and_then(|meta| {
                self.budget.spend(4 * meta.tags.len());
                let tags = TagSet::decode(&meta.tags);
                tags.pairs().iter().find(|(key, _)| **key == **name).map(|(_, value)| value.clone().into())
            }),
            _ => return self.caller.values(key),
        };
        value.into_iter().collect()
    }

    fn budget(&self) -> &Budget {
        &self.budget
    }
}
