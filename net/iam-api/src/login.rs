//! Logins that yield a user instead of a role: AssumeRoleWithLDAPIdentity, and
//! AssumeRoleWithWebIdentity without a role. Source: MinIO's STS API reference.

use stria_accounts::{Account, Entity, SessionKind};
use stria_base::Secret;
use stria_http::Query;

use crate::{
    Request,
    error::{ApiError, Code},
    form::Form,
    response::Response,
    sts::SessionRequest,
};

/// The shortest, the usual and the longest session, in seconds.
const SESSION_S: [u32; 3] = [900, 3_600, 604_800];
/// The longest login name and password, in bytes.
const CREDENTIAL_BYTES_MAX: usize = 1_024;

/// The credential of a login.
pub enum UserLogin {
    /// A login name and a password for the directory.
    Ldap(String, Secret),
    /// A token of the provider, not yet verified.
    Token(String),
}

impl UserLogin {
    /// Returns `None` if `form` is another request.
    ///
    /// # Errors
    /// If a parameter is missing or malformed.
    pub fn read(form: &[u8]) -> Result<Option<Self>, ApiError> {
        let form = Form(Query::new(form));
        let bounded = |name| {
            let text =
                Some(form.needed(name)?).filter(|text| (1..=CREDENTIAL_BYTES_MAX).contains(&text.len()));
            text.ok_or_else(|| ApiError::new(Code::ValidationError, format!("{name} is empty or too long.")))
        };
        Ok(match &*form.needed("Action")? {
            "AssumeRoleWithLDAPIdentity" => {
                Some(Self::Ldap(bounded("LDAPUsername")?, Secret(bounded("LDAPPassword")?)))
            }
            "AssumeRoleWithWebIdentity" if form.get("RoleArn")?.is_none_or(|arn| arn.is_empty()) => {
                Some(Self::Token(form.needed("WebIdentityToken")?))
            }
            _ => None,
        })
    }

    /// Issues credentials for `user`. The principal of `request` is ignored.
    ///
    /// # Errors
    /// If a parameter is invalid.
    pub fn admit(
        &self,
        request: &Request<'_>,
        account: &Account,
        user: &Entity,
    ) -> Result<Response, ApiError> {
        let (form, [least, usual, most]) = (Form(request.form), SESSION_S);
        let seconds = form.number("DurationSeconds", least..=most, usual)?;
        let of = SessionKind::Login { id: user.id.clone() };
        let [credentials, _] = request.temporary(
            &form,
            SessionRequest { account, of, seconds, web_identity: None, tags: Vec::new() },
        )?;
        Ok(Response::with(vec![credentials]).of(match self {
            Self::Ldap(..) => "AssumeRoleWithLDAPIdentity",
            Self::Token(_) => "AssumeRoleWithWebIdentity",
        }))
    }
}
