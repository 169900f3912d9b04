//! IAM and STS requests, which arrive on the S3 port.
//!
//! Only authenticated callers learn which actions are implemented. A change is durable and visible
//! on every core before the response. Runs on the accepting core.

use std::sync::Arc;

use bytes::Bytes;
use stria_accounts::{Accounts, Identity, Provider};
use stria_base::client_of;
use stria_datadir::random_text;
use stria_http::Query;
use stria_iam::Principal;
use stria_iam_api::{
    ApiError, Buckets, Claims, Code, KnownBucket, Response, UserLogin, WebIdentityLogin, is_web_identity,
    plan, write_error, write_response,
};
use stria_identity::login::oidc::{Reachable, TokenError};
use stria_identity::sessions::token_of;
use stria_meta::{Command, MetaError, Snapshot};
use stria_qos::WorkClass;
use stria_s3::{ErrorCode, config::settings::POLICY};

use super::{logins, quotas, topics};
use crate::{
    auth::{self, request::Request},
    conn::{body::Body, failure::Failure, rate_limit, reply::Reply},
    context::control::ControlRequest,
    handlers::object::store_body::read_form,
    telemetry::logs::ChangeRecord,
};

/// The most names of claims in a line of the log.
const CLAIMS_LOGGED_MAX: usize = 32;

/// The result of a request: a response, an IAM or STS error (inner), or an S3 error (outer).
pub(super) type Outcome = Result<Result<Response, ApiError>, Failure>;

/// Verifies the signature, then does what the request asks.
pub async fn query_api(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let sent_body = read_form(body).await?;
    // The Query protocol allows parameters in the URL as well as in the body.
    let form = [request.head.query(), &sent_body].join(&b'&');
    request.to.note(|subject| subject.record_action(&Query::new(&form)));
    // The body may have been slow to arrive, so use the current identities in case the key was
    // revoked.
    let identities = request.state.identities_with(token_of(request.head).as_deref());
    let outcome = if is_web_identity(&form) {
        rate_limit::enforce_anonymous(request.to).await?;
        let request = &Request { identities: &identities, ..*request };
        match UserLogin::read(&form) {
            Ok(Some(login)) if logins::is_offered(request, &login) => {
                Box::pin(logins::sign_in(request, &form, &login)).await?
            }
            Err(error) => Err(error),
            Ok(_) => assume_role_with_web_identity(request, &form).await?,
        }
    } else {
        let signer = auth::authenticate_query_api(request.state, &identities, request.head, &sent_body)?;
        let signer =
            auth::admission::admit(request.state, Some(signer), Some(request.to), Some(body)).await?;
        let request = &Request { signer, identities: &identities, ..*request };
        if let Some(action) = topics::action_of(Query::new(&form)) {
            return Ok(Box::pin(topics::answer(request, &action, Query::new(&form))).await?);
        }
        answer(request, &form).await?
    };
    let (mut out, id) = (Vec::with_capacity(1024), request.to.request_id);
    let status = match outcome {
        Ok(answer) => {
            write_response(&answer, id, &mut out);
            200
        }
        Err(error) => {
            write_error(&error, id, &mut out);
            error.status()
        }
    };
    Ok(request.to.bytes(status, Some("text/xml"), Bytes::from(out), |_| {}))
}

/// The buckets of a snapshot, for simulations of policies.
struct BucketsNow<'a>(&'a Snapshot);

impl Buckets for BucketsNow<'_> {
    fn find(&self, name: &str) -> Option<KnownBucket<'_>> {
        let bucket = self.0.buckets.get(name)?;
        let policy = bucket.configs.get(POLICY).map_or("", |stored| stria_iam::split_bindings(stored).0);
        Some(KnownBucket { view: bucket.view(), policy })
    }
}

/// Parses the request in `form` on behalf of `principal`, and passes it to `ask`.
pub(super) fn with_parsed_request<T>(
    request: &Request<'_>,
    form: &[u8],
    principal: &Principal,
    ask: impl FnOnce(&stria_iam_api::Request<'_>) -> T,
) -> T {
    let (state, identities) = (request.state, request.identities);
    let snapshot = state.snapshot.borrow().clone();
    ask(&stria_iam_api::Request {
        form: Query::new(form),
        principal,
        secret_mark: identities.by_access_key(principal.permanent_key()).map_or(0, Identity::secret_mark),
        context: &auth::caller_context(request),
        accounts: identities.accounts(),
        logins: &state.shared.login_policy,
        now_ms: state.now_ms(),
        random: &random_text,
        seal: &|key, secret| state.shared.keyring.seal_secret(key, secret),
        seal_session: &|key| {
            request.to.note(|subject| subject.record(ChangeRecord::of_session(key, identities.accounts())));
            state.shared.keyring.seal_session(key)
        },
        knows: &|pattern| identities.know(pattern),
        buckets: &BucketsNow(&snapshot),
    })
}

/// Executes the request in `form`, and returns the response after its change has taken effect.
async fn answer(request: &Request<'_>, form: &[u8]) -> Outcome {
    let plan = match with_parsed_request(request, form, &request.signer()?.principal, plan) {
        Ok(plan) => plan,
        Err(error) => return Ok(Err(error)),
    };
    match (plan.quota, plan.command) {
        (Some(task), _) => quotas::finish(request, Query::new(form), task).await,
        (None, Some(command)) => {
            Ok(change(request, Command::Account(command.into())).await?.map(|()| plan.response))
        }
        (None, None) => Ok(Ok(plan.response)),
    }
}

/// Makes a change, durable and known to every core.
pub async fn change(request: &Request<'_>, command: Command) -> Result<Result<(), ApiError>, Failure> {
    match request.state.change_meta(request.caller(), command).await? {
        Ok(()) => Ok(Ok(())),
        Err(MetaError::Account(refusal)) => Ok(Err(refusal.into())),
        Err(MetaError::NoSuchBucket) => {
            Ok(Err(ApiError::new(Code::NoSuchEntity, "The bucket cannot be found.".to_owned())))
        }
        Err(why) => Ok(Err(ApiError::new(Code::ServiceFailure, why.to_string()))),
    }
}

/// Handles AssumeRoleWithWebIdentity: exchanges an OIDC token for the credentials of a role.
async fn assume_role_with_web_identity(request: &Request<'_>, form: &[u8]) -> Outcome {
    let accounts: &Accounts = request.identities.accounts();
    let visitor = match WebIdentityLogin::read(form, accounts) {
        Ok(visitor) => visitor,
        Err(error) => return Ok(Err(error)),
    };
    let (provider, token) = (visitor.provider.clone(), visitor.token.clone());
    let reachable = match provider.by_operator {
        true => Reachable::Anywhere,
        false => Reachable::PublicAnd(request.state.shared.oidc_networks.clone()),
    };
    let claims = match verify_token(request, &provider, reachable, &token).await? {
        Ok(claims) => claims,
        Err(error) => return Ok(Err(error)),
    };
    let person = claims.get("sub").and_then(|subject| subject.as_str()).unwrap_or_default();
    request.to.note(|subject| subject.record_login(provider.name(), person, None));
    // The provider may have been slow, so check the role's current trust policy.
    let identities = request.state.identities_with(None);
    let request = &Request { identities: &identities, ..*request };
    let visitor = match WebIdentityLogin::read(form, identities.accounts()) {
        Ok(visitor) if *visitor.provider == provider => visitor,
        Ok(_) => {
            let text = "The provider was changed during the request.".to_owned();
            return Ok(Err(ApiError::new(Code::IdpCommunicationError, text)));
        }
        Err(error) => return Ok(Err(error)),
    };
    let admitted =
        with_parsed_request(request, form, &Principal::default(), |asked| visitor.admit(asked, &claims));
    if admitted.as_ref().is_err_and(|error| error.code == Code::AccessDenied) {
        let names = Vec::from_iter(claims.keys().take(CLAIMS_LOGGED_MAX));
        tracing::info!(provider = provider.url, claims = ?names, "the role is missing, or does not trust the token");
    }
    Ok(admitted)
}

/// Returns the claims of a token that `provider` has signed.
pub(super) async fn verify_token(
    request: &Request<'_>,
    provider: &Arc<Provider>,
    reachable: Reachable,
    token: &str,
) -> Result<Result<Claims, ApiError>, Failure> {
    let (client, provider, token) = (client_of(request.peer), provider.clone(), token.to_owned());
    let verify = |reply| ControlRequest::Verify { client, provider, reachable, token, reply };
    let refused = |code, text| Ok(Err(ApiError::new(code, text)));
    match request.state.call_control(request.to.holder, WorkClass::Login, verify).await? {
        Ok(Ok(claims)) => Ok(Ok(claims)),
        Ok(Err(TokenError::Invalid(text))) => refused(Code::InvalidIdentityToken, text),
        Ok(Err(TokenError::Expired)) => {
            refused(Code::ExpiredTokenException, "Token expired: the token is too old.".to_owned())
        }
        Ok(Err(TokenError::Unreachable(text))) => refused(Code::IdpCommunicationError, text),
        Ok(Err(TokenError::Busy)) => Err(ErrorCode::SlowDown.into()),
        Err(_) => Err(ErrorCode::ServiceUnavailable.into()),
    }
}
