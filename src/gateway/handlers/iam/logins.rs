//! Company logins, which turn a person at a provider or in a directory into a user of the
//! operator's account. Runs on the accepting core.

use std::{collections::BTreeSet, sync::Arc};

use stria_accounts::{Change, External, Provider};
use stria_api::server::{AuthorizationGrant, IdToken};
use stria_base::{Secret, client_of};
use stria_config::logins::{LoginConfig, OidcConfig};
use stria_datadir::random_text;
use stria_iam::{Principal, WebIdentity};
use stria_iam_api::{ApiError, Code, UserLogin, identity_of};
use stria_identity::login::{ldap::DirectoryError, oidc::Reachable};
use stria_meta::Command;
use stria_qos::WorkClass;
use stria_s3::{ErrorCode, S3Error};

use super::query_api::{Outcome, change, verify_token, with_parsed_request};
use crate::{auth::request::Request, conn::failure::Failure, context::control::ControlRequest};

/// The claims that describe one token rather than its user. Storing them would change the user at
/// every login.
const TRANSIENT_CLAIMS: [&str; 16] = [
    "acr",
    "aio",
    "at_hash",
    "auth_time",
    "c_hash",
    "exp",
    "iat",
    "jti",
    "nbf",
    "nonce",
    "rh",
    "s_hash",
    "session_state",
    "sid",
    "typ",
    "uti",
];

/// The time by which a token's `iat` may be ahead of this host's clock, in seconds. Until then, no
/// other token can take its claims away.
const ISSUED_AHEAD_S_MAX: u64 = 900;

/// The person behind a credential, and its login name.
type Person = Result<Result<(External, String), ApiError>, Failure>;

/// Returns the provider whose tokens yield users.
#[must_use]
pub fn provider_of(logins: &LoginConfig) -> Option<Arc<Provider>> {
    let oidc = logins.oidc.as_ref().filter(|oidc| oidc.roles.is_empty())?;
    Some(Arc::new(Provider {
        url: oidc.issuer.clone(),
        client_ids: [oidc.client.clone()].into(),
        thumbprints: Vec::new(),
        created_ms: 0,
        by_operator: true,
        tags: Default::default(),
    }))
}

/// Returns whether the options offer this kind of login.
pub(super) fn is_offered(request: &Request<'_>, login: &UserLogin) -> bool {
    match login {
        UserLogin::Ldap(..) => request.state.shared.logins.ldap.is_some(),
        UserLogin::Token(_) => request.state.shared.login_provider.is_some(),
    }
}

fn denied(text: &str) -> ApiError {
    ApiError::new(Code::AccessDenied, text.to_owned())
}

/// Checks the credential, creates or renews its user, and issues temporary credentials.
pub(super) async fn sign_in(request: &Request<'_>, form: &[u8], login: &UserLogin) -> Outcome {
    let person = match login {
        UserLogin::Ldap(name, password) => check_password(request, name, password).await?,
        UserLogin::Token(token) => check_token(request, token).await?,
    };
    let (mut external, name) = match person {
        Ok(person) => person,
        Err(error) => return Ok(Err(error)),
    };
    let state = request.state;
    let lifetime_ms = state.shared.login_policy.lifetime_ms;
    external.confirmed_ms = state.now_ms();
    let id = request.identities.operator().principal.arn_account().to_owned();
    let store = |update| {
        let command = stria_accounts::Command { account: id.clone(), change: update };
        Command::Account(command.into())
    };
    // A second attempt finds the user that a concurrent login has created.
    for is_last in [false, false, true] {
        let identities = state.identities_with(None);
        let request = &Request { identities: &identities, ..*request };
        let account = identities.accounts().account(&id).ok_or(ErrorCode::ServiceUnavailable)?;
        let known = account.external_user(&external);
        request.to.note(|subject| {
            let person = external.identity.values("ldap:user").first().unwrap_or(&external.subject);
            subject.record_login(&external.identity.provider, person, known.map(|user| user.name.as_str()));
        });
        let update = match known {
            Some(user) if user.is_disabled => return Ok(Err(denied("The user is disabled."))),
            Some(user) if !user.external.iter().any(|it| it.is_outdated_by(&external, lifetime_ms)) => {
                if user.external.iter().any(|it| it.is_issued_long_before(&external)) {
                    // The stored claims are right, so the login works even if this fails.
                    let update = Change::SetExternal(user.id.clone(), Box::new(external.clone()));
                    let _ = change(request, store(update)).await;
                }
                let admit = |asked: &stria_iam_api::Request<'_>| login.admit(asked, account, user);
                return Ok(with_parsed_request(request, form, &Principal::default(), admit));
            }
            _ if is_last => break,
            Some(user) => Change::SetExternal(user.id.clone(), Box::new(external.clone())),
            None if account.gives_access_to(&external) => account.create_external(
                external.clone(),
                &name,
                format!("AIDA{}", random_text(17)),
                state.now_ms(),
            ),
            None => {
                let (policies, groups) = (&external.policies, &external.groups);
                tracing::info!(
                    name,
                    ?policies,
                    ?groups,
                    "refused a login that names no existing policy or group"
                );
                return Ok(Err(denied("None of the user's policies and groups exists on this server.")));
            }
        };
        match change(request, store(update)).await? {
            Err(error) if error.code != Code::EntityAlreadyExists => {
                // The statements that cannot be stored may take rights away.
                let suspension = known.and_then(|user| user.suspension(&external));
                if let Some(suspension) = suspension.filter(|_| error.code == Code::LimitExceeded) {
                    let _ = change(request, store(suspension)).await;
                }
                return Ok(Err(error));
            }
            _ => {}
        }
    }
    Err(ErrorCode::SlowDown.into())
}

async fn check_password(request: &Request<'_>, name: &str, password: &Secret) -> Person {
    let (client, name, password) = (client_of(request.peer), name.to_owned(), password.clone());
    let check = |reply| ControlRequest::CheckPassword { client, name, password, reply };
    let found = request.state.call_control(request.to.holder, WorkClass::Login, check).await?;
    Ok(match found.map_err(|_| ErrorCode::ServiceUnavailable)? {
        Ok(Some(external)) => {
            let name = external.identity.values("ldap:username").concat();
            Ok((external, name))
        }
        Ok(None) => Err(denied("The user name or the password is wrong.")),
        Err(DirectoryError::Busy) => {
            let text = "Too many logins are in progress or have failed. Try again in a minute.";
            return Err(S3Error::new(ErrorCode::SlowDown, text).into());
        }
        // The caller must not learn about the server's network.
        Err(error) => {
            tracing::warn!(%error, "failed to ask the LDAP directory");
            Err(ApiError::new(Code::IdpCommunicationError, "The directory cannot be asked.".to_owned()))
        }
    })
}

async fn check_token(request: &Request<'_>, token: &str) -> Person {
    let shared = &request.state.shared;
    let (provider, oidc) =
        shared.login_provider.as_ref().zip(shared.logins.oidc.as_ref()).expect("it is offered");
    let claims = verify_token(request, provider, Reachable::Anywhere, token).await?;
    let identity = claims.and_then(|claims| identity_of(provider, &claims));
    Ok(identity.map(|identity| person_of(oidc, identity)).and_then(|(external, name)| {
        let latest_s = request.state.now_ms() / 1000 + ISSUED_AHEAD_S_MAX;
        let problem = if external.subject.is_empty() {
            "The token names no subject."
        } else if external.issued_s > Some(latest_s) {
            "The token was issued in the future. Check the clocks of the provider and the server."
        } else {
            return Ok((external, name));
        };
        Err(ApiError::new(Code::InvalidIdentityToken, problem.to_owned()))
    }))
}

fn person_of(oidc: &OidcConfig, mut identity: WebIdentity) -> (External, String) {
    let issued_s = identity.values("jwt:iat").first().and_then(|it| it.split('.').next()?.parse().ok());
    identity.claims.retain(|name, _| !TRANSIENT_CLAIMS.contains(&&**name));
    let values = |claim: &str| identity.claims.get(claim).into_iter().flatten();
    let first = |claim| values(claim).next().cloned();
    // MinIO also takes a list in one text. Keycloak puts a slash before the path of a group.
    let policies =
        values(&oidc.policy_claim).flat_map(|names| names.split(',')).map(|name| name.trim().to_owned());
    let groups = oidc.groups_claim.iter().flat_map(|claim| values(claim));
    let groups: BTreeSet<String> = groups.map(|name| name.trim_start_matches('/').to_owned()).collect();
    let (subject, policies) = (first("sub").unwrap_or_default(), policies.collect());
    let name = first("preferred_username").or_else(|| first("email")).unwrap_or_else(|| subject.clone());
    (External { identity, subject, policies, groups, confirmed_ms: 0, issued_s, is_gone: false }, name)
}

/// Redeems an authorization code for the console, which cannot keep the client's secret.
///
/// # Errors
/// `AccessDenied` if the provider refuses, and `InvalidRequest` if the client has no secret.
pub async fn redeem_code(request: &Request<'_>, grant: AuthorizationGrant) -> Result<IdToken, Failure> {
    if request.state.shared.logins.oidc.as_ref().is_none_or(|oidc| oidc.client_secret.is_none()) {
        return Err(S3Error::new(ErrorCode::InvalidRequest, "The server has no --oidc-client-secret.").into());
    }
    let redeem = |reply| ControlRequest::RedeemCode { client: client_of(request.peer), grant, reply };
    let token = request.state.call_control(request.to.holder, WorkClass::Login, redeem).await?;
    let refused = S3Error::new(
        ErrorCode::AccessDenied,
        "The provider has refused the code; the server's log says why.",
    );
    Ok(IdToken { id_token: token.map_err(|_| ErrorCode::SlowDown)?.ok_or(refused)? })
}
