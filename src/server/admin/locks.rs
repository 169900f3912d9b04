//! The HTTP API of the lock service: `/-/locks` on the S3 port and `/cluster/locks` on the admin
//! port.
//!
//! ```text
//! POST   /cluster/locks/NAME?owner=ID[&slots=N|&parties=N][&lease=SECONDS][&wait=SECONDS]
//! acquire PUT    /cluster/locks/NAME/TICKET[?wait=SECONDS]
//! renew DELETE /cluster/locks/NAME/TICKET
//! release GET    /cluster/locks[/NAME]
//! inspect
//! ```
//!
//! Lock names are scoped to the caller's account. A data core authorizes each request against the
//! caller's policies (`handlers::locks`), and the control thread then executes it. A waiting
//! request watches the published snapshots, so it does not occupy the metadata thread.

use std::{net::IpAddr, time::Duration};

use hyper::{Request, StatusCode};
use std::rc::Rc;
use stria_api::{
    cluster::{LockRequestStatus, LockStatus},
    routes::{AcquireLock, GetLock, ListLocks},
};
use stria_base::CoreId;
use stria_env::Env;
use stria_gateway::context::{control::LockRequest, cores::Cores};
use stria_gateway::{context::CoreState, handlers::locks::authorize_for_admin_port};
use stria_http::Head;
use stria_http::Method;
use stria_locks::{Lock, LockChange, LockKind};
use stria_meta::{Command, Consensus, ControlError, MetaError};
use stria_peer::limiter::EvictionExemption;
use stria_s3::{ErrorCode, S3Error};
use tokio::time::timeout;

use super::{
    cluster::{AdminResponse, ClusterHandle, json_response, text_response},
    signature::head_of,
};

/// The path of the lock API on the admin port.
pub(super) const PATH: &str = "/cluster/locks";
const PARAMETERS: [&str; 6] = ["owner", "lease", "wait", "slots", "parties", "account"];
/// The default lease duration and its allowed range, in seconds.
const DEFAULT_LEASE_S: u64 = 30;
const LEASE_RANGE_S: std::ops::RangeInclusive<u64> = 1..=3_600;
/// Maximum duration of a long poll, in seconds. Clients repeat the request to wait longer.
const WAIT_S_MAX: u64 = 30;
/// Maximum length of a lock name or an owner name, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// Authorizes and executes a request that arrived on the admin port. `connection` has the client's
/// address and TLS version.
pub(super) async fn handle<B>(
    request: &Request<B>,
    cluster: Option<&ClusterHandle>,
    cores: &Cores,
    connection: (IpAddr, Option<&'static str>),
    exemption: &EvictionExemption,
) -> AdminResponse {
    let path = super::route_path(request.uri())
        .strip_prefix(PATH)
        .filter(|rest| rest.is_empty() || rest.starts_with('/'));
    let Some((head, path)) = head_of(request).zip(path) else {
        return text_response(StatusCode::BAD_REQUEST, "the request is malformed");
    };
    match authorize(cores, head, path.to_owned(), connection).await {
        Ok(request) => execute(&request, cluster, exemption).await,
        Err(error) => text_response(
            StatusCode::from_u16(error.status()).unwrap_or(StatusCode::FORBIDDEN),
            error.message(),
        ),
    }
}

/// Has the first core authorize a request. `path` is the part of its path that follows `/locks`.
async fn authorize(
    cores: &Cores,
    head: Head,
    path: String,
    connection: (IpAddr, Option<&'static str>),
) -> Result<LockRequest, S3Error> {
    let (reply, decision) = tokio::sync::oneshot::channel();
    let decide = move |core: &Rc<CoreState>| {
        let state = core.clone();
        core.env.spawn(async move {
            drop(reply.send(authorize_for_admin_port(&state, &head, &path, connection).await))
        });
    };
    cores.send(CoreId(0), decide).await;
    decision.await.unwrap_or_else(|_| Err(ErrorCode::ServiceUnavailable.into()))
}

/// Executes a request from the S3 port. It counts as an exempt connection, which bounds the number
/// of such requests per account.
pub async fn execute_for_core(request: &LockRequest, cluster: Option<&ClusterHandle>) -> AdminResponse {
    let exemption = EvictionExemption::default();
    exemption.acquire(&request.account);
    if !exemption.is_acquired() {
        return text_response(StatusCode::SERVICE_UNAVAILABLE, "too many lock requests are in progress");
    }
    execute(request, cluster, &exemption).await
}

fn is_valid_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte))
}

async fn execute(
    request: &LockRequest,
    cluster: Option<&ClusterHandle>,
    exemption: &EvictionExemption,
) -> AdminResponse {
    let Some(cluster) = cluster else {
        return text_response(
            StatusCode::NOT_FOUND,
            "locks need a cluster, and this server is standalone: see docs/tutorial/three-host-cluster.md",
        );
    };
    let mut parts = request.path.split('/').skip(1);
    let (name, ticket) = (parts.next().unwrap_or_default(), parts.next());
    if !is_valid_name(name) || parts.next().is_some() {
        return text_response(
            StatusCode::BAD_REQUEST,
            "a lock name may have at most 128 characters: letters, digits and -_.:",
        );
    }
    let (account, is_operator, query) = (&*request.account, request.is_operator, Query(&request.query));
    if let Some(name) = query.unknown() {
        return text_response(
            StatusCode::BAD_REQUEST,
            format!("unknown parameter {name}; expected one of {}", PARAMETERS.join(", ")),
        );
    }
    if query.get("wait").is_some() && !exemption.is_acquired() {
        exemption.acquire(account);
    }
    // The operator may manage the locks of other accounts.
    let account = query.get("account").filter(|_| is_operator).unwrap_or(account);
    let target = LockTarget { cluster, name: format!("{account}/{name}") };
    let ticket = match ticket.map(str::parse) {
        None => None,
        Some(Ok(ticket)) => Some(ticket),
        Some(Err(_)) => {
            return text_response(
                StatusCode::BAD_REQUEST,
                "the ticket must be the number that was returned when the lock was requested",
            );
        }
    };
    match (request.method, name, ticket) {
        (Method::Get | Method::Head, "", None) => target.list((!is_operator).then_some(account)),
        (Method::Get | Method::Head, _, None) => {
            let locks = cluster.state().locks.clone();
            match locks.get(&target.name) {
                Some(lock) => json_response::<GetLock>(StatusCode::OK, &lock_status(name, lock)),
                None => {
                    text_response(StatusCode::NOT_FOUND, "no such lock: it is neither held nor requested")
                }
            }
        }
        (Method::Post, name, None) if !name.is_empty() => match query.parse_acquire() {
            Ok((change, wait)) => target.change(change, None, wait).await,
            Err(error) => text_response(StatusCode::BAD_REQUEST, error),
        },
        (Method::Put, _, Some(ticket)) => match query.number("wait", 0, 0..=WAIT_S_MAX) {
            Ok(wait) => target.change(LockChange::Renew(ticket), Some(ticket), wait).await,
            Err(error) => text_response(StatusCode::BAD_REQUEST, error),
        },
        (Method::Delete, _, Some(ticket)) => {
            target.change(LockChange::Release(ticket), Some(ticket), 0).await
        }
        _ => text_response(
            StatusCode::METHOD_NOT_ALLOWED,
            "expected GET /cluster/locks, POST /cluster/locks/NAME, or PUT or DELETE /cluster/locks/NAME/TICKET",
        ),
    }
}

/// The query string of a lock request.
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn get(&self, name: &str) -> Option<&'a str> {
        self.0
            .split('&')
            .filter_map(|pair| pair.split_once('='))
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value)
    }

    /// Returns the first unknown parameter, if any.
    fn unknown(&self) -> Option<&'a str> {
        let mut names = self.0.split('&').map(|pair| pair.split_once('=').map_or(pair, |(name, _)| name));
        names.find(|name| !name.is_empty() && !PARAMETERS.contains(name))
    }

    fn number(&self, name: &str, default: u64, range: std::ops::RangeInclusive<u64>) -> Result<u64, String> {
        let value = self.get(name).map_or(Some(default), |text| text.parse().ok());
        let (least, most) = (range.start(), range.end());
        let value = value.filter(|value| range.contains(value));
        value.ok_or_else(|| format!("{name} must be a number from {least} to {most}"))
    }

    /// Parses an acquire request. Also returns how many seconds it may wait.
    fn parse_acquire(&self) -> Result<(LockChange, u64), String> {
        let owner = self.get("owner").filter(|owner| !owner.is_empty() && owner.len() <= NAME_BYTES_MAX);
        let owner =
            owner.ok_or("owner=NAME is required, and must be unique to the requesting task")?.to_owned();
        let count = |name| self.number(name, 1, 1..=1_000).map(|count| count as u16);
        let kind = match (self.get("slots"), self.get("parties")) {
            (Some(_), Some(_)) => return Err("slots and parties are mutually exclusive".to_owned()),
            (None, Some(_)) => LockKind::Barrier(count("parties")?),
            _ => LockKind::Semaphore(count("slots")?),
        };
        let lease_ms = self.number("lease", DEFAULT_LEASE_S, LEASE_RANGE_S)? as u32 * 1_000;
        Ok((LockChange::Acquire { kind, owner, lease_ms }, self.number("wait", 0, 0..=WAIT_S_MAX)?))
    }
}

/// The lock that a request addresses. `name` includes the account prefix.
struct LockTarget<'a> {
    cluster: &'a ClusterHandle,
    name: String,
}

impl LockTarget<'_> {
    /// Lists the locks of one account, or of all accounts.
    fn list(&self, account: Option<&str>) -> AdminResponse {
        let locks = self.cluster.state().locks.clone();
        let of_account = locks.all().filter_map(|(name, lock)| {
            let (of, name) = name.split_once('/')?;
            account
                .is_none_or(|account| account == of)
                .then(|| LockStatus { account: Some(of.into()), ..lock_status(name, lock) })
        });
        json_response::<ListLocks>(StatusCode::OK, &of_account.collect())
    }

    /// Commits a change, waits up to `wait_s` seconds for the lock to be granted, and reports the
    /// state of the request. `ticket` identifies an existing request.
    async fn change(&self, change: LockChange, ticket: Option<u64>, wait_s: u64) -> AdminResponse {
        let releases = matches!(change, LockChange::Release(_));
        let owner = if let LockChange::Acquire { owner, .. } = &change { Some(owner.clone()) } else { None };
        let command = Command::Lock { name: self.name.clone(), change };
        let state = match self.cluster.raft.propose(command).await {
            Ok(state) => state,
            Err(ControlError::Refused(MetaError::Lock(error @ stria_locks::LockError::NoSuchRequest))) => {
                return text_response(StatusCode::NOT_FOUND, error);
            }
            Err(ControlError::Refused(error @ MetaError::Invalid(_))) => {
                return text_response(StatusCode::BAD_REQUEST, error);
            }
            Err(ControlError::Refused(error @ MetaError::Full(_))) => {
                return text_response(StatusCode::INSUFFICIENT_STORAGE, error);
            }
            Err(ControlError::Refused(error)) => return text_response(StatusCode::CONFLICT, error),
            Err(error) => return text_response(StatusCode::SERVICE_UNAVAILABLE, error),
        };
        if releases {
            return text_response(StatusCode::OK, "released");
        }
        let request = state.locks.get(&self.name).and_then(|lock| {
            let matches = |request: &&stria_locks::LockRequest| match ticket {
                Some(ticket) => request.ticket == ticket,
                None => Some(&request.owner) == owner.as_ref(),
            };
            lock.requests.iter().find(matches).cloned()
        });
        let Some(stria_locks::LockRequest { ticket, lease_ms, .. }) = request else {
            return text_response(StatusCode::NOT_FOUND, stria_locks::LockError::NoSuchRequest);
        };
        // Return early enough for the client to renew its lease.
        let wait = Duration::from_secs(wait_s).min(Duration::from_millis(u64::from(lease_ms)) / 2);
        let waits = |request: Option<&stria_locks::LockRequest>| {
            request.is_some_and(|request| request.fencing_token.is_none())
        };
        let mut states = self.cluster.raft.snapshots();
        let over = states.wait_for(|state| !waits(self.request(state, ticket)));
        // After a timeout, the client gets 202 and polls again.
        drop(timeout(wait, over).await);
        let state = self.cluster.state();
        match state.locks.get(&self.name).and_then(|lock| Some((lock, lock.request(ticket)?))) {
            Some((lock, request)) => {
                let status =
                    if request.fencing_token.is_some() { StatusCode::OK } else { StatusCode::ACCEPTED };
                json_response::<AcquireLock>(status, &request_status(lock, request))
            }
            None => text_response(StatusCode::NOT_FOUND, stria_locks::LockError::NoSuchRequest),
        }
    }

    fn request<'s>(
        &self,
        state: &'s stria_meta::Snapshot,
        ticket: u64,
    ) -> Option<&'s stria_locks::LockRequest> {
        state.locks.get(&self.name)?.request(ticket)
    }
}

fn request_status(lock: &Lock, request: &stria_locks::LockRequest) -> LockRequestStatus {
    let holds = request.fencing_token.is_some();
    LockRequestStatus {
        ticket: request.ticket,
        owner: request.owner.clone(),
        holds,
        fence: request.fencing_token,
        ahead: if holds {
            0
        } else {
            lock.waiting().take_while(|other| other.ticket != request.ticket).count()
        },
        lease_seconds: request.lease_ms / 1_000,
    }
}

fn lock_status(name: &str, lock: &Lock) -> LockStatus {
    let (slots, parties) = match lock.kind {
        LockKind::Semaphore(slots) => (Some(slots), None),
        LockKind::Barrier(parties) => (None, Some(parties)),
    };
    LockStatus {
        account: None,
        name: name.to_owned(),
        slots,
        parties,
        holders: lock.holders().map(|request| request_status(lock, request)).collect(),
        waiting: lock.waiting().map(|request| request_status(lock, request)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acquire_parameters_are_validated() {
        let parse = |query| Query(query).parse_acquire();
        let wanted = |kind, lease_ms| LockChange::Acquire { kind, owner: "x".into(), lease_ms };
        assert_eq!(parse("owner=x"), Ok((wanted(LockKind::Semaphore(1), 30_000), 0)));
        assert_eq!(parse("owner=x&parties=3&lease=5&wait=9"), Ok((wanted(LockKind::Barrier(3), 5_000), 9)));
        for query in [
            "",
            "owner=",
            "owner=x&slots=0",
            "owner=x&slots=1&parties=2",
            "owner=x&lease=9999",
            "owner=x&wait=x",
        ] {
            parse(query).expect_err(query);
        }
        assert_eq!([Query("leese=5&owner=x").unknown(), Query("owner=x").unknown()], [Some("leese"), None]);
    }
}
