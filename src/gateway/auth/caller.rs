//! The global condition keys, which describe the caller and the connection in every API.
//!
//! Invariant: S3, IAM, STS, MinIO's admin API and locks all take these values from here. Runs on
//! the accepting core.

use std::{borrow::Cow, net::IpAddr};

use stria_http::Head;
use stria_iam::{Budget, Context, Key, Principal};

use crate::context::CoreState;

/// Evaluation budget charged for each header line that a lookup scans, and for each tag of the
/// principal.
const SCAN_STEPS: usize = 10;
/// Evaluation budget charged for formatting an address, a time or an ARN.
const FORMAT_STEPS: usize = 300;

/// The request context of an operation that is not about a bucket.
#[derive(Clone, Copy)]
pub struct CallerContext<'a> {
    /// State of the core that serves the request.
    pub state: &'a CoreState,
    /// The head of the request.
    pub head: &'a Head,
    /// The caller; `None` for an anonymous request.
    pub principal: Option<&'a Principal>,
    /// Address of the client, if it is known.
    pub peer: Option<IpAddr>,
    /// TLS version of the connection; `None` for plain HTTP.
    pub tls_version: Option<&'static str>,
    /// The request's budget for policy evaluation.
    pub budget: &'a Budget,
}

/// Formats a time as policies write it.
pub fn date(unix_ms: u64) -> Cow<'static, str> {
    String::from_utf8_lossy(&stria_http::date::format_iso_ms(unix_ms)).into_owned().into()
}

impl<'a> CallerContext<'a> {
    /// Returns all lines of a header, joined as the signature joins them.
    pub fn header(self, name: &str) -> Option<Cow<'a, str>> {
        self.budget.spend(SCAN_STEPS * self.head.header_count());
        let mut lines = self.head.get_all(name).map(String::from_utf8_lossy);
        let mut all = lines.next()?;
        for line in lines {
            all.to_mut().extend([",", &line]);
        }
        if let Cow::Owned(text) = &all {
            self.budget.spend(4 * text.len());
        }
        Some(all)
    }

    /// Returns the values of a global condition key; none for the keys of S3.
    pub fn global_values(self, key: &Key) -> Vec<Cow<'a, str>> {
        let value = match key {
            Key::Header(name) => self.header(name),
            Key::SecureTransport => Some(if self.tls_version.is_some() { "true" } else { "false" }.into()),
            Key::TlsVersion => self.tls_version.map(Into::into),
            Key::ViaService => Some("false".into()),
            _ => return caller_values(self.state, (self.principal, self.peer), self.budget, key),
        };
        if matches!(value, Some(Cow::Owned(_))) {
            self.budget.spend(FORMAT_STEPS);
        }
        value.into_iter().collect()
    }
}

/// Returns the values of the global condition keys that do not depend on a connection.
pub(super) fn caller_values<'a>(
    state: &'a CoreState,
    (principal, peer): (Option<&'a Principal>, Option<IpAddr>),
    budget: &Budget,
    key: &Key,
) -> Vec<Cow<'a, str>> {
    let session = principal.and_then(|principal| principal.session.as_deref());
    let value: Option<Cow<'a, str>> = match key {
        Key::SourceIp => peer.map(|peer| peer.to_string().into()),
        Key::MfaPresent => session.map(|_| "false".into()),
        Key::CurrentTime => Some(date(state.now_ms())),
        Key::EpochTime => Some((state.now_ms() / 1000).to_string().into()),
        Key::PrincipalArn => principal.map(|principal| principal.arn().into()),
        Key::PrincipalAccount => principal.and_then(|it| it.account.as_deref()).map(Into::into),
        // The resource belongs to the caller's account, unless the operation's context
        // overrides this.
        Key::ResourceAccount => principal.and_then(|it| it.account.as_deref()).map(Into::into),
        Key::PrincipalType => Some(match principal {
            None => "Anonymous".into(),
            Some(principal) if principal.is_root => "Account".into(),
            Some(principal) if principal.role_session().is_some() => "AssumedRole".into(),
            Some(_) => "User".into(),
        }),
        Key::UserId => principal.map(|principal| (&*principal.id).into()),
        Key::UserName => {
            let user = principal.filter(|it| !it.is_root && it.role_session().is_none());
            user.map(|user| (&*user.name).into())
        }
        Key::Groups => {
            let rights = principal.and_then(|principal| principal.permissions.as_deref());
            return rights.iter().flat_map(|it| &it.groups).map(|name| (&**name).into()).collect();
        }
        Key::TokenIssueTime => session.map(|session| date(session.issued_ms)),
        Key::PrincipalTag(name) => principal.and_then(|principal| {
            budget.spend(SCAN_STEPS * principal.tags.len());
            principal.tags.iter().find(|(key, _)| key == name).map(|(_, value)| (&**value).into())
        }),
        Key::RequestedRegion => Some((&*state.shared.region).into()),
        Key::Never("aws:federatedprovider") => principal.and_then(|principal| {
            let (account, provider) = (principal.arn_account(), &principal.web_identity()?.provider);
            Some(format!("arn:aws:iam::{account}:oidc-provider/{provider}").into())
        }),
        Key::Other(name) => {
            let identity = principal.and_then(Principal::web_identity);
            let values = identity.map_or(&[][..], |identity| identity.values(name));
            budget.spend(name.len() + SCAN_STEPS * values.len());
            return values.iter().map(Cow::from).collect();
        }
        _ => None,
    };
    if matches!(value, Some(Cow::Owned(_))) {
        budget.spend(FORMAT_STEPS);
    }
    value.into_iter().collect()
}

impl Context for CallerContext<'_> {
    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        self.global_values(key)
    }

    fn budget(&self) -> &Budget {
        self.budget
    }
}
