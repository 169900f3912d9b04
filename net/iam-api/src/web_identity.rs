//! AssumeRoleWithWebIdentity: issues role credentials to an unsigned caller that presents a token
//! from an identity provider.
//!
//! Invariant: no claim of a token is trusted before its signature is verified. Until then, only the
//! issuer is read, to find the signing keys. Source: STS API reference,
//! "AssumeRoleWithWebIdentity"; OpenID Connect Core 1.0, section 2.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use serde_json::{Map, Value};
use stria_accounts::{Account, Accounts, Provider, SessionKind};
use stria_http::{Query, base64};
use stria_iam::{Budget, Call, Context, Key, ServiceContext, Trustee, Verdict, WebIdentity};

use crate::{
    Request,
    error::{ApiError, Code},
    form::Form,
    parameters,
    response::Response,
    session_tags,
    sts::{SessionRequest, assumed, find_role, session_name},
};

const ACTION: &str = "AssumeRoleWithWebIdentity";
/// Shortest time for which a role is assumed, and the time when the request names none, in seconds.
const SESSION_S: [u32; 2] = [900, 3_600];

/// The longest path of a claim whose nested claims count. Every one of them repeats it.
const CLAIM_PATH_BYTES_MAX: usize = 128;

/// The claims of a verified token.
pub type Claims = Map<String, Value>;

/// Returns whether a form is a login with an external credential, which has no signature. See
/// [`WebIdentityLogin`] and [`crate::UserLogin`].
#[must_use]
pub fn is_web_identity(form: &[u8]) -> bool {
    Form(Query::new(form))
        .get("Action")
        .is_ok_and(|action| action.is_some_and(|name| name.starts_with("AssumeRoleWith")))
}

/// A request to assume a role with a token from an identity provider.
pub struct WebIdentityLogin<'a> {
    form: Form<'a>,
    /// The account that the role's ARN names.
    pub account: &'a Account,
    arn: String,
    /// The provider that has to have signed the token.
    pub provider: &'a Arc<Provider>,
    /// The token, not yet verified.
    pub token: String,
}

fn denied(action: &str) -> ApiError {
    ApiError::new(Code::AccessDenied, format!("Not authorized to perform {action}"))
}

/// The issuer that a token names; `None` when the text is no token.
fn issuer(token: &str) -> Option<String> {
    let payload = token.split('.').nth(1)?;
    let standard: String = payload
        .chars()
        .map(|it| {
            if it == '-' {
                '+'
            } else if it == '_' {
                '/'
            } else {
                it
            }
        })
        .collect();
    let padded = format!("{standard}{}", &"==="[..(4 - standard.len() % 4) % 4]);
    let claims: Claims = serde_json::from_slice(&base64::decode(padded.as_bytes())?).ok()?;
    Some(claims.get("iss")?.as_str()?.to_owned())
}

impl<'a> WebIdentityLogin<'a> {
    /// Parses the request.
    ///
    /// # Errors
    /// `InvalidIdentityToken` if the token is malformed, or its provider is not registered in the
    /// role's account.
    pub fn read(form: &'a [u8], accounts: &'a Accounts) -> Result<Self, ApiError> {
        let form = Form(Query::new(form));
        if form.needed("Action")? != ACTION {
            let text = format!(
                "Of the logins with external credentials, this server offers {ACTION}, and with --ldap-url AssumeRoleWithLDAPIdentity."
            );
            return Err(ApiError::new(Code::NotImplemented, text));
        }
        parameters::validate(ACTION, form)?;
        let (arn, token) = (form.needed("RoleArn")?, form.needed("WebIdentityToken")?);
        session_name(&form)?;
        let invalid = |text: String| ApiError::new(Code::InvalidIdentityToken, text);
        let issuer = issuer(&token).ok_or_else(|| {
            invalid("The ID Token provided is not a valid JWT. (You may see this error if you sent an Access Token)".into())
        })?;
        // The role is looked up only after the token is verified, so that an anonymous caller
        // cannot tell which roles exist.
        let account = arn.split(':').nth(4).and_then(|id| accounts.account(id));
        let is_same =
            |known: &&Arc<Provider>| known.url.trim_end_matches('/') == issuer.trim_end_matches('/');
        let found = account.and_then(|account| Some((account, account.providers.values().find(is_same)?)));
        let (account, provider) = found.ok_or_else(|| {
            invalid(format!("No OpenIDConnect provider found in your account for {issuer}. RoleArn must name a role of the provider's account."))
        })?;
        Ok(Self { form, account, arn, provider, token })
    }

    /// Issues the role's credentials, given the `claims` of the verified token. The principal of
    /// `request` is ignored.
    ///
    /// # Errors
    /// `AccessDenied` if the role does not trust the token, or a validation error.
    pub fn admit(&self, request: &Request<'_>, claims: &Claims) -> Result<Response, ApiError> {
        let (provider, session) = (self.account.provider_arn(self.provider), session_name(&self.form)?);
        let identity = identity_of(self.provider, claims)?;
        let tags = session_tags::of_claims(claims)?;
        let assume_action = format!("sts:{ACTION}");
        let (_, role) = find_role(request.accounts, &self.arn).ok_or_else(|| denied(&assume_action))?;
        let terms = role.role.as_ref().expect("every role has terms");
        let mut more = session_tags::condition_values(role, &tags);
        more.insert("sts:rolesessionname".to_owned(), vec![session.clone()]);
        let context = LoginContext { request: request.context, identity: &identity, provider_arn: &provider };
        let condition_values = ServiceContext { base: &context, values: more };
        for action in session_tags::required_actions(&assume_action, &tags) {
            let call = Call { action, resource: &self.arn, context: &condition_values };
            if terms.trust.policy().evaluate_trust(&call, Trustee::Provider(&provider)) != Verdict::Allowed {
                return Err(denied(action));
            }
        }
        let [least, usual] = SESSION_S;
        let seconds = self.form.number("DurationSeconds", least..=terms.session_s_max, usual)?;
        let mut shown =
            vec![("AssumedRoleUser", assumed(self.account, role, &session)), ("Provider", provider.into())];
        let subject = identity.claims.get("sub").and_then(|values| values.first());
        shown.extend(subject.map(|subject| ("SubjectFromWebIdentityToken", subject.as_str().into())));
        let mut audiences = identity.claims["aud"].iter();
        let client = audiences.find(|audience| self.provider.client_ids.contains(*audience));
        shown.extend(client.map(|client| ("Audience", client.as_str().into())));
        let of = SessionKind::Role { id: role.id.clone(), session, parent_mark: None };
        let wanted =
            SessionRequest { account: self.account, of, seconds, web_identity: Some(identity), tags };
        shown.extend(request.temporary(&self.form, wanted)?);
        Ok(Response::with(shown).of(ACTION))
    }
}

/// Checks that a verified token was issued for a client of `provider`, and converts its claims.
/// A nested claim is named by its path, as in `realm_access.roles`.
///
/// The client ID is in `aud` or, as in Keycloak's access tokens, in `azp`. In the second case the
/// condition key `aud` has the value of `azp`, as in AWS. `oaud` is always the claim `aud`.
///
/// # Errors
/// `InvalidIdentityToken` if the token is meant for another client.
pub fn identity_of(provider: &Provider, claims: &Claims) -> Result<WebIdentity, ApiError> {
    let mut values = BTreeMap::new();
    flatten("", claims, &mut values);
    let claim = |name| claims.get(name).map(texts).unwrap_or_default();
    let has_client = |ids: &Vec<String>| ids.iter().any(|id| provider.client_ids.contains(id));
    let audience = [claim("aud"), claim("azp")].into_iter().find(has_client);
    let audience = audience
        .ok_or_else(|| ApiError::new(Code::InvalidIdentityToken, "Incorrect token audience".to_owned()))?;
    values.extend([("aud".to_owned(), audience), ("oaud".to_owned(), claim("aud"))]);
    values.retain(|_, values| !values.is_empty());
    Ok(WebIdentity { provider: provider.name().to_owned(), claims: values })
}

/// Adds the values of `claims` under their names in lower case, after `prefix`. A claim whose own
/// name has a dot does not stand in for a nested one.
fn flatten(prefix: &str, claims: &Claims, values: &mut BTreeMap<String, Vec<String>>) {
    // Condition keys ignore case, but a custom claim `SUB` must not stand in for `sub`.
    let named = claims.iter().filter_map(|(name, value)| {
        let lower = name.to_ascii_lowercase();
        (lower == *name || !claims.contains_key(&lower)).then(|| (format!("{prefix}{lower}"), value))
    });
    let (nested, plain): (Vec<_>, Vec<_>) = named.partition(|(_, value)| value.is_object());
    values.extend(plain.into_iter().map(|(name, value)| (name, texts(value))));
    for (name, value) in nested.into_iter().filter(|(name, _)| name.len() < CLAIM_PATH_BYTES_MAX) {
        value.as_object().inspect(|inner| flatten(&format!("{name}."), inner, values));
    }
}

/// The condition keys of a login: those of the request and the claims of the token.
struct LoginContext<'a> {
    request: &'a dyn Context,
    identity: &'a WebIdentity,
    provider_arn: &'a str,
}

impl Context for LoginContext<'_> {
    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        match key {
            Key::Other(name) => self.identity.values(name).iter().map(Cow::from).collect(),
            Key::Never("aws:federatedprovider") => vec![self.provider_arn.into()],
            key => self.request.values(key),
        }
    }

    fn budget(&self) -> &Budget {
        self.request.budget()
    }
}

/// The values of a claim as texts, which is how conditions of policies compare them.
fn texts(value: &Value) -> Vec<String> {
    match value {
        Value::String(text) => vec![text.clone()],
        Value::Array(all) => all.iter().flat_map(texts).collect(),
        Value::Number(_) | Value::Bool(_) => vec![value.to_string()],
        Value::Null | Value::Object(_) => Vec::new(),
    }
}
