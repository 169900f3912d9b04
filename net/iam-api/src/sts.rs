//! Temporary credentials for callers with a signature.
//!
//! Invariant: they never permit more than the caller's own permissions or the role's. Source: STS
//! API reference; IAM user guide, "Methods to assume a role" and "Session policies".

use std::{collections::BTreeMap, sync::Arc};

use stria_accounts::{Account, Accounts, Document, Entity, Kind, SessionKind, TemporaryKey};
use stria_iam::{Call, Dialect, ImplicitGrant, ServiceContext, SessionTag, Trustee, Verdict, WebIdentity};

use crate::{
    ApiCall, Plan, Request,
    accounts::no_root_key,
    error::{ApiError, Code},
    form::Form,
    response::{Node, Response},
    session_tags,
};

/// Shortest time for which credentials are made, in seconds.
const SESSION_S_MIN: u32 = 900;
/// Time for which a role is assumed when the request names none, in seconds.
const ROLE_S_USUAL: u32 = 3_600;
/// Time for which a user gets credentials when the request names none, and the longest one, in
/// seconds.
const USER_S: [u32; 2] = [43_200, 129_600];
/// Longest session from `AssumeRole` without a role, in seconds: seven days, for clients of MinIO.
const OWN_SESSION_S_MAX: u32 = 604_800;
/// Longest session token, in bytes. It must fit into a request head together with the other
/// headers.
const TOKEN_BYTES_MAX: usize = 12 << 10;
/// Longest policy of a session, in bytes.
const POLICY_BYTES_MAX: usize = 2_048;
/// Most managed policies that narrow a session.
const ARNS_MAX: usize = 10;

/// The role with this ARN, and its account; `None` when there is none.
pub fn find_role<'a>(accounts: &'a Accounts, arn: &str) -> Option<(&'a Account, &'a Arc<Entity>)> {
    let account = accounts.account(arn.split(':').nth(4)?)?;
    let role = account.entity(Kind::Role, arn.rsplit('/').next()?)?;
    (account.arn(Kind::Role, role) == arn).then_some((account, role))
}

/// The name that the caller gives the session of a role.
pub fn session_name(form: &Form<'_>) -> Result<String, ApiError> {
    let name = form.name("RoleSessionName")?;
    if (2..=64).contains(&name.len()) {
        return Ok(name);
    }
    Err(ApiError::new(Code::ValidationError, "RoleSessionName has 2 to 64 characters.".to_owned()))
}

/// The parameters of new temporary credentials.
pub struct SessionRequest<'a> {
    /// Account of the role or user.
    pub account: &'a Account,
    /// Whom the credentials stand for.
    pub of: SessionKind,
    /// How long they work, in seconds.
    pub seconds: u32,
    /// The claims of the OIDC token that is exchanged for them, if any.
    pub web_identity: Option<WebIdentity>,
    /// The session tags, which the role's trust policy has admitted.
    pub tags: Vec<SessionTag>,
}

impl Request<'_> {
    /// Issues temporary credentials, and returns the response fields `Credentials` and
    /// `PackedPolicySize`. The latter is the session token's size as a percentage of its limit.
    pub fn temporary(
        &self,
        form: &Form<'_>,
        wanted: SessionRequest<'_>,
    ) -> Result<[(&'static str, Node); 2], ApiError> {
        let SessionRequest { account, of, seconds, web_identity, tags } = wanted;
        let limits = session_policies(form, account, &of)?;
        let parent = self.principal.permanent_key();
        let parent_end = self.accounts.key(parent).and_then(|key| key.expires_ms);
        let end_ms = self.now_ms + 1000 * u64::from(seconds);
        let key = TemporaryKey {
            access_key: format!("ASIA{}", (self.random)(16)),
            secret_key: (self.random)(40),
            account: account.record.id.clone(),
            parent: parent.to_owned(),
            of,
            issued_ms: self.now_ms,
            expires_ms: parent_end.map_or(end_ms, |end| end.min(end_ms)),
            limits,
            web_identity,
            external_user: self.principal.external_user(),
            tags,
        };
        let token = (self.seal_session)(&key).ok_or_else(no_root_key)?;
        if token.len() > TOKEN_BYTES_MAX {
            let text = format!(
                "The session policies, tags and token claims need a session token of {} bytes; the limit is \
                 {TOKEN_BYTES_MAX}. Use fewer session policies or tags, or have the provider issue fewer claims.",
                token.len()
            );
            return Err(ApiError::new(Code::PackedPolicyTooLarge, text));
        }
        let percent = token.len() * 100 / TOKEN_BYTES_MAX;
        let shown = Node::Fields(vec![
            ("AccessKeyId", key.access_key.into()),
            ("SecretAccessKey", key.secret_key.into()),
            ("SessionToken", token.into()),
            ("Expiration", Node::Time(key.expires_ms)),
        ]);
        Ok([("Credentials", shown), ("PackedPolicySize", percent.into())])
    }
}

/// The session policies in a request. At least one of them must allow each request of the session.
fn session_policies(form: &Form<'_>, account: &Account, of: &SessionKind) -> Result<Vec<Document>, ApiError> {
    // Only MinIO has session policies without a role.
    let dialect = if matches!(of, SessionKind::Role { .. }) { Dialect::Aws } else { Dialect::Minio };
    let mut all = Vec::new();
    if let Some(text) = form.get("Policy")? {
        if text.len() > POLICY_BYTES_MAX {
            let text = format!("The session's policy has up to {POLICY_BYTES_MAX} characters.");
            return Err(ApiError::new(Code::ValidationError, text));
        }
        all.push(Document::parse_in(&text, dialect)?);
    }
    for nth in 1.. {
        let Some(arn) = form.get(&format!("PolicyArns.member.{nth}.arn"))? else { break };
        if nth > ARNS_MAX {
            let text = format!("A session has up to {ARNS_MAX} managed policies.");
            return Err(ApiError::new(Code::ValidationError, text));
        }
        let found = account.document(&arn).cloned();
        let missing = || format!("Policy {arn} does not exist or is not attachable.");
        all.push(found.ok_or_else(|| ApiError::new(Code::NoSuchEntity, missing()))?);
    }
    Ok(all)
}

impl ApiCall<'_> {
    /// Issues credentials for a role. Without a role, it issues credentials for the caller,
    /// restricted by the request's policy, as MinIO clients expect.
    pub fn assume_role(&self) -> Result<Plan, ApiError> {
        let tags = session_tags::of_form(&self.form, self.request.principal.session_tags())?;
        let Some(arn) = self.form.get("RoleArn")?.filter(|arn| !self.is_placeholder(arn)) else {
            if !tags.is_empty() {
                let text = "Only the session of a role can have tags. Name the role in RoleArn.";
                return Err(ApiError::new(Code::ValidationError, text.to_owned()));
            }
            let range = SESSION_S_MIN..=OWN_SESSION_S_MAX;
            return self.own_session(self.form.number("DurationSeconds", range, ROLE_S_USUAL)?);
        };
        let session = session_name(&self.form)?;
        let denied = || self.denied("sts:AssumeRole", &arn);
        let (account, role) = find_role(self.request.accounts, &arn).ok_or_else(denied)?;
        let terms = role.role.as_ref().expect("every role has terms");
        self.check_may_assume(&arn, account, role, &tags)?;
        let seconds = self.role_seconds(terms.session_s_max)?;
        let has_parent = !self.request.principal.permanent_key().is_empty();
        let parent_mark = has_parent.then_some(self.request.secret_mark);
        let of = SessionKind::Role { id: role.id.clone(), session: session.clone(), parent_mark };
        let made = self
            .request
            .temporary(&self.form, SessionRequest { account, of, seconds, web_identity: None, tags })?;
        let mut shown = vec![("AssumedRoleUser", assumed(account, role, &session))];
        shown.extend(made);
        Ok(self.reads(Response::with(shown)))
    }

    /// Returns whether `arn` is a placeholder such as `arn:xxx:xxx:xxx:xxxx`, which MinIO's users
    /// pass because AWS SDKs require `RoleArn`. An ARN of IAM or STS is never a placeholder, nor is
    /// a text that ends in the name of a role: a typo must not yield the caller's own permissions.
    fn is_placeholder(&self, arn: &str) -> bool {
        let lower = arn.trim().to_ascii_lowercase();
        let is_of_iam =
            lower.starts_with("arn:aws") && matches!(lower.split(':').nth(2), Some("iam" | "sts"));
        let name = lower.rsplit([':', '/']).next().unwrap_or_default();
        !is_of_iam && self.account.entity(Kind::Role, name).is_none()
    }

    /// The duration of a role session. Role chaining is limited to one hour.
    fn role_seconds(&self, most: u32) -> Result<u32, ApiError> {
        let is_chained = self.request.principal.role_session().is_some();
        let most = if is_chained { ROLE_S_USUAL } else { most };
        self.form.number("DurationSeconds", SESSION_S_MIN..=most, ROLE_S_USUAL)
    }

    /// Checks that the role trusts the caller, and that the caller's own policies let it take the
    /// role with `tags`. A role that names the caller, not only its account, needs no such policy
    /// within one account.
    fn check_may_assume(
        &self,
        arn: &str,
        account: &Account,
        role: &Entity,
        tags: &[SessionTag],
    ) -> Result<(), ApiError> {
        let principal = self.request.principal;
        let terms = role.role.as_ref().expect("every role has terms");
        let mut more = session_tags::condition_values(role, tags);
        more.insert("aws:resourceaccount".to_owned(), vec![account.record.id.clone()]);
        for (parameter, key) in [
            ("ExternalId", "sts:externalid"),
            ("RoleSessionName", "sts:rolesessionname"),
            ("DurationSeconds", "sts:durationseconds"),
        ] {
            more.extend(self.form.get(parameter)?.map(|value| (key.to_owned(), vec![value])));
        }
        let context = ServiceContext { base: self.request.context, values: more };
        let trust = stria_iam::Policy::clone(terms.trust.policy()).bound_to(&terms.users);
        let is_own_account = principal.account.as_deref() == Some(&*account.record.id);
        for action in session_tags::required_actions("sts:AssumeRole", tags) {
            let call = Call { action, resource: arn, context: &context };
            let verdict = trust.evaluate_trust(&call, Trustee::Principal(principal));
            let grant =
                if is_own_account { ImplicitGrant::ResourcePolicy(verdict) } else { ImplicitGrant::None };
            if !(verdict.allows() && principal.is_authorized(&call, grant)) {
                return Err(self.denied(action, arn));
            }
        }
        Ok(())
    }

    /// Refuses `AssumeRole` without a role if a policy denies it explicitly, as MinIO does.
    fn check_not_denied(&self, seconds: u32) -> Result<(), ApiError> {
        let values = BTreeMap::from([("sts:durationseconds".to_owned(), vec![seconds.to_string()])]);
        let context = ServiceContext { base: self.request.context, values };
        let call = Call { action: "sts:AssumeRole", resource: "*", context: &context };
        let mut policies =
            self.request.principal.permissions.iter().flat_map(|permissions| permissions.policies());
        if policies.any(|policy| policy.evaluate_call(&call) == Verdict::Denied) {
            return Err(self.denied(call.action, call.resource));
        }
        Ok(())
    }

    pub fn session_token(&self) -> Result<Plan, ApiError> {
        let [usual, most] = USER_S;
        let seconds = self.form.number("DurationSeconds", SESSION_S_MIN..=most, usual)?;
        // AWS shortens the sessions of root users to an hour.
        self.own_session(if self.request.principal.is_root { seconds.min(ROLE_S_USUAL) } else { seconds })
    }

    /// Temporary credentials for the caller itself, valid for `seconds`.
    fn own_session(&self, seconds: u32) -> Result<Plan, ApiError> {
        let principal = self.request.principal;
        if principal.session.is_some() {
            let text = "Cannot call GetSessionToken, or AssumeRole without a role, with session credentials";
            return Err(ApiError::new(Code::AccessDenied, text.to_owned()));
        }
        let of = SessionKind::Holder { secret_mark: self.request.secret_mark };
        if self.action == "AssumeRole" {
            self.check_not_denied(seconds)?;
        }
        let wanted =
            SessionRequest { account: self.account, of, seconds, web_identity: None, tags: Vec::new() };
        let [credentials, _] = self.request.temporary(&self.form, wanted)?;
        Ok(self.reads(Response::with(vec![credentials])))
    }

    /// The account to which an access key belongs.
    pub fn key_info(&self) -> Result<Plan, ApiError> {
        let id = self.form.needed("AccessKeyId")?;
        self.check("*")?;
        let owner = self.request.accounts.by_key(&id);
        let missing = || ApiError::new(Code::ValidationError, format!("The access key {id} is not known."));
        let account = owner.ok_or_else(missing)?;
        Ok(self.reads(Response::with(vec![("Account", account.record.id.as_str().into())])))
    }
}

/// The session of a role, as responses show it.
pub fn assumed(account: &Account, role: &Entity, session: &str) -> Node {
    let arn = format!("arn:aws:sts::{}:assumed-role/{}/{session}", account.record.id, role.name);
    Node::Fields(vec![("AssumedRoleId", format!("{}:{session}", role.id).into()), ("Arn", arn.into())])
}
