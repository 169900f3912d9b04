//! Credentials of a role for somebody without a signature, who shows the token of a provider of identities instead.
//!
//! Invariant: nothing that a token claims is believed before its signature was verified; until then only its issuer is read, to find
//! the keys. Source: STS API reference, "AssumeRoleWithWebIdentity"; OpenID Connect Core 1.0, section 2.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Map, Value};
use stria_accounts::{Account, Accounts, Entity, Provider, SessionOf};
use stria_http::{Query, base64};
use stria_iam::{Call, ServiceContext, Trustee, Verdict};

use crate::{
    Request,
    answer::Answer,
    error::{ApiError, Code},
    form::Form,
    sts::{Wanted, assumed, find_role, session_name},
};

const ACTION: &str = "AssumeRoleWithWebIdentity";
/// Shortest time for which a role is assumed, and the time when the request names none, seconds.
const SESSION_S: [u32; 2] = [900, 3_600];

/// The claims of a verified token.
pub type Claims = Map<String, Value>;

/// Whether a form asks for a role with the token of a provider. Such a request has no signature.
#[must_use]
pub fn is_web_identity(form: &[u8]) -> bool {
    Form(Query::new(form)).get("Action").is_ok_and(|action| action.as_deref() == Some(ACTION))
}

/// Somebody who asks for a role with the token of a provider.
pub struct Visitor<'a> {
    form: Form<'a>,
    account: &'a Account,
    role: &'a Arc<Entity>,
    arn: String,
    /// The provider that has to have signed the token.
    pub provider: &'a Arc<Provider>,
    /// The token, which nobody has verified yet.
    pub token: String,
}

fn denied() -> ApiError {
    ApiError::new(Code::AccessDenied, format!("Not authorized to perform sts:{ACTION}"))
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

impl<'a> Visitor<'a> {
    /// Reads what a visitor asks for.
    ///
    /// # Errors
    /// `InvalidIdentityToken` when the token is none, or of a provider that the role's account does not know.
    pub fn read(form: &'a [u8], accounts: &'a Accounts) -> Result<Self, ApiError> {
        let form = Form(Query::new(form));
        let (arn, token) = (form.needed("RoleArn")?, form.needed("WebIdentityToken")?);
        session_name(&form)?;
        let invalid = |text: String| ApiError::new(Code::InvalidIdentityToken, text);
        let issuer = issuer(&token).ok_or_else(|| {
            invalid("The ID Token provided is not a valid JWT. (You may see this error if you sent an Access Token)".into())
        })?;
        let (account, role) = find_role(accounts, &arn).ok_or_else(denied)?;
        let is_same =
            |known: &&Arc<Provider>| known.url.trim_end_matches('/') == issuer.trim_end_matches('/');
        let provider = account.providers.values().find(is_same);
        let provider = provider.ok_or_else(|| {
            invalid(format!("No OpenIDConnect provider found in your account for {issuer}"))
        })?;
        Ok(Self { form, account, role, arn, provider, token })
    }

    /// The answer with credentials of the role, once the token was verified: `claims` are its own. Of `request` the facts and
    /// functions count, not its principal.
    ///
    /// # Errors
    /// `AccessDenied` when the role does not trust the token, or what is wrong in the request.
    pub fn admit(&self, request: &Request<'_>, claims: &Claims) -> Result<Answer, ApiError> {
        let (provider, session) = (self.account.provider_arn(self.provider), session_name(&self.form)?);
        let terms = self.role.role.as_ref().expect("every role has terms");
        let mut more = BTreeMap::from([("sts:rolesessionname".to_owned(), vec![session.clone()])]);
        let name = self.provider.name().trim_end_matches('/');
        more.extend(
            claims.iter().map(|(claim, value)| (format!("{name}:{claim}").to_lowercase(), texts(value))),
        );
        let facts = ServiceContext { base: request.context, values: more };
        let action = format!("sts:{ACTION}");
        let call = Call { action: &action, resource: &self.arn, context: &facts };
        if terms.trust.policy().judge_trust(&call, Trustee::Provider(&provider)) != Verdict::Allowed {
            return Err(denied());
        }
        let [least, usual] = SESSION_S;
        let seconds = self.form.number("DurationSeconds", least..=terms.session_s_max, usual)?;
        let of = SessionOf::Role { id: self.role.id.clone(), session: session.clone() };
        let wanted = Wanted { account: self.account, of, seconds };
        let mut shown = vec![
            ("AssumedRoleUser", assumed(self.account, self.role, &session)),
            ("Provider", provider.into()),
        ];
        for (name, claim) in [("SubjectFromWebIdentityToken", "sub"), ("Audience", "aud")] {
            let value = claims.get(claim).map(texts).unwrap_or_default().into_iter().next();
            shown.extend(value.map(|value| (name, value.into())));
        }
        shown.extend(request.temporary(&self.form, wanted)?);
        Ok(Answer::with(shown).of(ACTION))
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
