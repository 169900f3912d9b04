//! Locks, semaphores and barriers for clients of the cluster: `/-/locks` on the S3 port, and
//! `/cluster/locks` on the admin port. A data core authorizes each request (`handlers::locks`).
//!
//! ```text
//! POST   /cluster/locks/NAME?owner=WHO[&slots=N|&parties=N][&lease=SECONDS][&wait=SECONDS]   claims the name
//! PUT    /cluster/locks/NAME/TICKET[?wait=SECONDS]                                           renews the lease
//! DELETE /cluster/locks/NAME/TICKET                                                          gives it back
//! GET    /cluster/locks[/NAME]                                                               who holds, who waits
//! ```
//!
//! Invariant: names belong to the account whose access key signs, and its users need a policy for them. A request that waits holds no place of the metadata thread. Runs on the control
//! thread.

use std::{net::IpAddr, time::Duration};

use hyper::{Request, StatusCode};
use serde_json::{Value, json};
use stria_http::Method;
use stria_locks::{Lock, LockChange, LockKind};
use stria_meta::{Command, Consensus, ControlError, MetaError};
use tokio::time::timeout;

use super::{
    TEXT,
    cluster::{Answer, of_json},
    signature::head_of,
};
use crate::{
    context::{control::LockRequest, cores::Cores},
    server::{
        cluster::status::{Status, undecided},
        slots::Seat,
    },
};

/// The path of the lock API on the admin port.
pub(super) const PATH: &str = "/cluster/locks";
const PARAMETERS: [&str; 6] = ["owner", "lease", "wait", "slots", "parties", "account"];
/// Lease of a claim that names none, and the shortest and the longest one, seconds.
const LEASE_S: u64 = 30;
const LEASES_S: std::ops::RangeInclusive<u64> = 1..=3_600;
/// Longest time that a request waits for its turn, seconds: it asks again.
const WAIT_S_MAX: u64 = 30;
/// Longest name of a lock or an owner, bytes.
const NAME_BYTES_MAX: usize = 128;

fn says(status: StatusCode, why: impl std::fmt::Display) -> Answer {
    (status, TEXT, format!("{why}\n"))
}

/// Answers a request to the admin port from the address `peer`.
pub(super) async fn answer<B>(
    request: &Request<B>,
    cluster: Option<&Status>,
    cores: &Cores,
    peer: IpAddr,
    seat: &Seat,
) -> Answer {
    let path =
        request.uri().path().strip_prefix(PATH).filter(|rest| rest.is_empty() || rest.starts_with('/'));
    let Some((head, path)) = head_of(request).zip(path) else {
        return says(StatusCode::BAD_REQUEST, "the request is malformed");
    };
    match cores.authorize_lock(head, path.to_owned(), peer).await {
        Ok(request) => execute(&request, cluster, seat).await,
        Err(error) => {
            says(StatusCode::from_u16(error.status()).unwrap_or(StatusCode::FORBIDDEN), error.message())
        }
    }
}

/// Executes a request from the S3 port. Each one takes a seat, which bounds their number.
pub async fn execute_for_core(request: &LockRequest, cluster: Option<&Status>) -> Answer {
    let seat = Seat::default();
    seat.take(&request.account);
    if !seat.is_taken() {
        return says(StatusCode::SERVICE_UNAVAILABLE, "too many lock requests are in progress");
    }
    execute(request, cluster, &seat).await
}

async fn execute(request: &LockRequest, cluster: Option<&Status>, seat: &Seat) -> Answer {
    let Some(cluster) = cluster else {
        return says(
            StatusCode::NOT_FOUND,
            "locks need a cluster, and this server is standalone: see docs/cluster.md",
        );
    };
    let path = &request.path;
    let mut parts = path.split('/').skip(1);
    let (name, ticket) = (parts.next().unwrap_or_default(), parts.next());
    let is_name = |name: &str| {
        name.len() <= NAME_BYTES_MAX
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte))
    };
    if !is_name(name) || parts.next().is_some() {
        return says(StatusCode::BAD_REQUEST, "a name has at most 128 letters, digits and -_.:");
    }
    let (account, is_operator, query) = (&*request.account, request.is_operator, Query(&request.query));
    if let Some(name) = query.unknown() {
        return says(
            StatusCode::BAD_REQUEST,
            format!("there is no parameter {name}; there are {}", PARAMETERS.join(", ")),
        );
    }
    if query.get("wait").is_some() && !seat.is_taken() {
        seat.take(account);
    }
    // The operator may look after the locks of others.
    let account = query.get("account").filter(|_| is_operator).unwrap_or(account);
    let asked = Asked { cluster, name: format!("{account}/{name}") };
    let ticket = match ticket.map(str::parse) {
        None => None,
        Some(Ok(ticket)) => Some(ticket),
        Some(Err(_)) => {
            return says(StatusCode::BAD_REQUEST, "a ticket is the number that a claim was answered with");
        }
    };
    match (request.method, name, ticket) {
        (Method::Get | Method::Head, "", None) => asked.list(Some(account).filter(|_| !is_operator)),
        (Method::Get | Method::Head, _, None) => {
            let locks = cluster.state().locks.clone();
            match locks.get(&asked.name) {
                Some(lock) => of_json(StatusCode::OK, &lock_json(name, lock)),
                None => says(StatusCode::NOT_FOUND, "nobody claims this name"),
            }
        }
        (Method::Post, name, None) if !name.is_empty() => match query.claim() {
            Ok((claim, wait)) => asked.change(claim, None, wait).await,
            Err(why) => says(StatusCode::BAD_REQUEST, why),
        },
        (Method::Put, _, Some(ticket)) => match query.seconds("wait", 0, 0..=WAIT_S_MAX) {
            Ok(wait) => asked.change(LockChange::Renew(ticket), Some(ticket), wait).await,
            Err(why) => says(StatusCode::BAD_REQUEST, why),
        },
        (Method::Delete, _, Some(ticket)) => asked.change(LockChange::Release(ticket), Some(ticket), 0).await,
        _ => says(
            StatusCode::METHOD_NOT_ALLOWED,
            "there are GET /cluster/locks, POST /cluster/locks/NAME, and PUT and DELETE /cluster/locks/NAME/TICKET",
        ),
    }
}

/// The parameters of a request.
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn get(&self, name: &str) -> Option<&'a str> {
        self.0
            .split('&')
            .filter_map(|pair| pair.split_once('='))
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value)
    }

    /// The first parameter that means nothing here.
    fn unknown(&self) -> Option<&'a str> {
        let mut names = self.0.split('&').map(|pair| pair.split_once('=').map_or(pair, |(name, _)| name));
        names.find(|name| !name.is_empty() && !PARAMETERS.contains(name))
    }

    fn seconds(&self, name: &str, default: u64, range: std::ops::RangeInclusive<u64>) -> Result<u64, String> {
        let value = self.get(name).map_or(Some(default), |text| text.parse().ok());
        let (least, most) = (range.start(), range.end());
        let value = value.filter(|value| range.contains(value));
        value.ok_or_else(|| format!("{name} has to be a number from {least} to {most}"))
    }

    /// The claim, and for how many seconds the request waits for its turn.
    fn claim(&self) -> Result<(LockChange, u64), String> {
        let owner = self.get("owner").filter(|owner| !owner.is_empty() && owner.len() <= NAME_BYTES_MAX);
        let owner = owner.ok_or("say who claims: owner=NAME, another one for each task")?.to_owned();
        let count = |name| self.seconds(name, 1, 1..=1_000).map(|count| count as u16);
        let kind = match (self.get("slots"), self.get("parties")) {
            (Some(_), Some(_)) => return Err("give slots or parties, not both".to_owned()),
            (None, Some(_)) => LockKind::Barrier(count("parties")?),
            _ => LockKind::Semaphore(count("slots")?),
        };
        let lease_ms = self.seconds("lease", LEASE_S, LEASES_S)? as u32 * 1_000;
        Ok((LockChange::Acquire { kind, owner, lease_ms }, self.seconds("wait", 0, 0..=WAIT_S_MAX)?))
    }
}

/// A name that a request is about.
struct Asked<'a> {
    cluster: &'a Status,
    name: String,
}

impl Asked<'_> {
    /// All locks of an account, or of all accounts.
    fn list(&self, account: Option<&str>) -> Answer {
        let locks = self.cluster.state().locks.clone();
        let of_account = locks.all().filter_map(|(name, lock)| {
            let (of, name) = name.split_once('/')?;
            let mut shown = lock_json(name, lock);
            shown["account"] = of.into();
            account.is_none_or(|account| account == of).then_some(shown)
        });
        of_json(StatusCode::OK, &of_account.collect())
    }

    /// Makes a change, and says how the claim stands, at the latest after `wait_s` seconds. `ticket` is that of the claim, if it has one already.
    async fn change(&self, change: LockChange, ticket: Option<u64>, wait_s: u64) -> Answer {
        let releases = matches!(change, LockChange::Release(_));
        let owner = if let LockChange::Acquire { owner, .. } = &change { Some(owner.clone()) } else { None };
        let command = Command::Lock { name: self.name.clone(), change };
        let state = match self.cluster.raft.propose(command).await {
            Ok(state) => state,
            Err(ControlError::Refused(MetaError::Lock(why @ stria_locks::LockError::NoSuchRequest))) => {
                return says(StatusCode::NOT_FOUND, why);
            }
            Err(ControlError::Refused(why @ MetaError::Invalid(_))) => {
                return says(StatusCode::BAD_REQUEST, why);
            }
            Err(ControlError::Refused(why)) => return says(StatusCode::CONFLICT, why),
            Err(error) => return says(StatusCode::SERVICE_UNAVAILABLE, undecided(&error)),
        };
        if releases {
            return says(StatusCode::OK, "released");
        }
        let claim = state.locks.get(&self.name).and_then(|lock| {
            let is_meant = |claim: &&stria_locks::LockRequest| match ticket {
                Some(ticket) => claim.ticket == ticket,
                None => Some(&claim.owner) == owner.as_ref(),
            };
            lock.requests.iter().find(is_meant).cloned()
        });
        let Some(stria_locks::LockRequest { ticket, lease_ms, .. }) = claim else {
            return says(StatusCode::NOT_FOUND, stria_locks::LockError::NoSuchRequest);
        };
        // Who waits has to renew the lease in time.
        let wait = Duration::from_secs(wait_s).min(Duration::from_millis(u64::from(lease_ms)) / 2);
        let waits = |claim: Option<&stria_locks::LockRequest>| {
            claim.is_some_and(|claim| claim.fencing_token.is_none())
        };
        let mut states = self.cluster.raft.snapshots();
        let over = states.wait_for(|state| !waits(self.claim(state, ticket)));
        // Whose turn has not come asks again.
        drop(timeout(wait, over).await);
        let state = self.cluster.state();
        match state.locks.get(&self.name).and_then(|lock| Some((lock, lock.request(ticket)?))) {
            Some((lock, claim)) => {
                let status =
                    if claim.fencing_token.is_some() { StatusCode::OK } else { StatusCode::ACCEPTED };
                of_json(status, &claim_json(lock, claim))
            }
            None => says(StatusCode::NOT_FOUND, stria_locks::LockError::NoSuchRequest),
        }
    }

    fn claim<'s>(
        &self,
        state: &'s stria_meta::Snapshot,
        ticket: u64,
    ) -> Option<&'s stria_locks::LockRequest> {
        state.locks.get(&self.name)?.request(ticket)
    }
}

fn claim_json(lock: &Lock, claim: &stria_locks::LockRequest) -> Value {
    let ahead = lock.waiting().take_while(|other| other.ticket != claim.ticket).count();
    json!({
        "ticket": claim.ticket,
        "owner": claim.owner,
        "holds": claim.fencing_token.is_some(),
        "fence": claim.fencing_token,
        "ahead": if claim.fencing_token.is_some() { 0 } else { ahead },
        "lease_seconds": claim.lease_ms / 1_000,
    })
}

fn lock_json(name: &str, lock: &Lock) -> Value {
    let claims = |claims: Vec<&stria_locks::LockRequest>| {
        claims.into_iter().map(|claim| claim_json(lock, claim)).collect::<Value>()
    };
    let (kind, number) = match lock.kind {
        LockKind::Semaphore(slots) => ("slots", slots),
        LockKind::Barrier(parties) => ("parties", parties),
    };
    json!({
        "name": name,
        kind: number,
        "holders": claims(lock.holders().collect()),
        "waiting": claims(lock.waiting().collect()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_says_who_and_for_how_long() {
        let claim = |query| Query(query).claim();
        let wanted = |kind, lease_ms| LockChange::Acquire { kind, owner: "x".into(), lease_ms };
        assert_eq!(claim("owner=x"), Ok((wanted(LockKind::Semaphore(1), 30_000), 0)));
        assert_eq!(claim("owner=x&parties=3&lease=5&wait=9"), Ok((wanted(LockKind::Barrier(3), 5_000), 9)));
        for query in [
            "",
            "owner=",
            "owner=x&slots=0",
            "owner=x&slots=1&parties=2",
            "owner=x&lease=9999",
            "owner=x&wait=x",
        ] {
            claim(query).expect_err(query);
        }
        assert_eq!([Query("leese=5&owner=x").unknown(), Query("owner=x").unknown()], [Some("leese"), None]);
    }
}
