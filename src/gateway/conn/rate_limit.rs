//! Enforces the rate limits of access keys: requests per second, and bytes per second of requests
//! and responses. Requests that prove no identity share a request rate per client address.
//!
//! Each limit is a token bucket on one coordinator shard (`stria_pg::limits`), from which every
//! core prefetches tokens. Requests over the limit are rejected; bytes over the limit are delayed.
//! Runs on the accepting core.

use std::{num::NonZeroU64, rc::Rc};

use stria_accounts::Rate;
use stria_env::Env;
use stria_pg::limits::{ANONYMOUS_PREFIX, LimitRequest, LimitResponse, TokenGrant, TokenRequest};
use stria_s3::{ErrorCode, S3Error};

use crate::{
    conn::{Outcome, body::Body, failure::Failure, reply::ReplyTo},
    context::{CoreState, rate_tokens::RateTokens},
};

const SECOND_NS: u64 = 1_000_000_000;
/// All cores together prefetch `1 / PREFETCH_DIVISOR` of one second's tokens.
const PREFETCH_DIVISOR: u64 = 16;
const KEY_EXCEEDED: &str = "This access key has exceeded its rate limit. Please reduce your request rate.";
const ANONYMOUS_EXCEEDED: &str = "This address has sent too many requests without valid credentials. Please reduce your request rate, or sign the requests with a valid key.";

/// The standing of a request under the rate limit for anonymous clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnonymousCharge {
    /// The request has neither proven an identity nor been charged.
    Due,
    /// The request is authenticated or has been charged, or there is no limit.
    Settled,
    /// The client has exceeded the limit.
    Refused,
}

/// Charges a request that proceeds without an identity to the address of its client, at most once.
///
/// # Errors
/// `SlowDown` if the address is over `--anonymous-rate`.
pub(crate) async fn enforce_anonymous(to: &ReplyTo<'_>) -> Result<(), S3Error> {
    match to.state.shared.anonymous_rate {
        Some(per_second) if to.anonymous_charge.get() == AnonymousCharge::Due => {
            Box::pin(count_anonymous(to, per_second)).await
        }
        _ => Ok(()),
    }
}

async fn count_anonymous(to: &ReplyTo<'_>, per_second: NonZeroU64) -> Result<(), S3Error> {
    let (state, address) = (to.state, to.holder.address().to_string());
    to.anonymous_charge.set(AnonymousCharge::Settled);
    count_request(state, &state.anonymous_rates, ANONYMOUS_PREFIX, &address, per_second).await.map_err(
        |wait_ns| {
            to.anonymous_charge.set(AnonymousCharge::Refused);
            state.counters.anonymous_throttled.update(|count| count + 1);
            slow_down_because(ANONYMOUS_EXCEEDED, wait_ns)
        },
    )
}

/// Charges a request that has failed before it has proven an identity, as with a wrong signature.
/// Over the limit, `SlowDown` replaces its error. A request is not refused before its credentials
/// are checked, because an attacker could then lock out the valid clients at the same address.
pub(super) async fn charge_failure(to: &ReplyTo<'_>, outcome: Outcome) -> Outcome {
    let is_reusable = match &outcome {
        Outcome::Reply(reply, is_body_read) if reply.status >= 400 => *is_body_read,
        Outcome::FailedKeepAlive(_) => true,
        Outcome::Failed(Failure::Error(_)) => false,
        Outcome::Reply(..) | Outcome::Failed(Failure::Gone) => return outcome,
    };
    match enforce_anonymous(to).await {
        Ok(()) => outcome,
        Err(error) if is_reusable => Outcome::FailedKeepAlive(error),
        Err(error) => Outcome::Failed(error.into()),
    }
}

/// Charges a request to the access key `key`, and applies its bandwidth limit to `body`.
///
/// # Errors
/// `SlowDown` if the key is over its request rate, or if the first bytes would be delayed by more
/// than a second.
pub(crate) async fn enforce(
    state: &Rc<CoreState>,
    key: &str,
    rate: Rate,
    body: Option<&mut Body<'_>>,
) -> Result<(), S3Error> {
    if let Some(per_second) = rate.requests {
        count_request(state, &state.rates, "requests/", key, per_second).await.map_err(slow_down)?;
    }
    if let Some((per_second, body)) = rate.bytes.zip(body) {
        let pace = BandwidthLimit { state: state.clone(), key: key.into(), per_second, moved: 0 };
        pace.refill(SECOND_NS).await.map_err(slow_down)?;
        body.apply_bandwidth_limit(pace);
    }
    Ok(())
}

/// Takes a token of the limit that `prefix` and `key` name. If it has none, returns the wait in
/// nanoseconds as the error.
async fn count_request(
    state: &CoreState,
    prefetched: &RateTokens,
    prefix: &str,
    key: &str,
    per_second: NonZeroU64,
) -> Result<(), u64> {
    let now_ns = state.env.mono_ns();
    let wait_ns = prefetched.with(key, |tokens| {
        if tokens.requests > 0 {
            tokens.requests -= 1;
            return Some(0);
        }
        Some(tokens.empty_until_ns.saturating_sub(now_ns)).filter(|wait_ns| *wait_ns > 0)
    });
    match wait_ns {
        Some(0) => return Ok(()),
        Some(wait_ns) => return Err(wait_ns),
        None => {}
    }
    let (limit, most) = (format!("{prefix}{key}").into(), prefetch(state, per_second));
    let given =
        request_tokens(state, TokenRequest { limit, per_second, least: 1, most, wait_ns_max: 0 }).await;
    prefetched.with(key, |tokens| match given.count.checked_sub(1) {
        Some(more) => {
            tokens.requests += more;
            Ok(())
        }
        None => {
            tokens.empty_until_ns = now_ns + given.wait_ns;
            Err(given.wait_ns)
        }
    })
}

/// Returns the number of tokens that this core prefetches at a time.
fn prefetch(state: &CoreState, per_second: NonZeroU64) -> u64 {
    (per_second.get() / (PREFETCH_DIVISOR * state.gateway.shards_sharing_limits())).max(1)
}

async fn request_tokens(state: &CoreState, wanted: TokenRequest) -> TokenGrant {
    match state.gateway.request_limit(LimitRequest::Rate(wanted)).await {
        Ok(LimitResponse::Rate(given)) => given,
        // The coordinator shard has stopped, so the server is shutting down.
        Err(_) => TokenGrant { count: 0, wait_ns: SECOND_NS },
        Ok(LimitResponse::Quota(_)) => unreachable!("a rate request gets a rate response"),
    }
}

fn slow_down(wait_ns: u64) -> S3Error {
    slow_down_because(KEY_EXCEEDED, wait_ns)
}

fn slow_down_because(text: &'static str, wait_ns: u64) -> S3Error {
    let seconds = wait_ns.div_ceil(SECOND_NS).max(1).to_string();
    S3Error::new(ErrorCode::SlowDown, text).with_header("Retry-After", seconds.as_bytes())
}

/// Applies an access key's bandwidth limit to one request and its response.
pub struct BandwidthLimit {
    state: Rc<CoreState>,
    key: Box<str>,
    per_second: NonZeroU64,
    /// Bytes charged so far.
    moved: u64,
}

impl BandwidthLimit {
    /// Charges the bytes transferred since the last call (`moved` is the total), and waits until
    /// more may be transferred.
    pub async fn keep(&mut self, moved: u64) {
        self.count(moved);
        // A transfer that has started is delayed for as long as necessary.
        let _ = self.refill(u64::MAX).await;
    }

    /// Charges the last bytes of a finished request. Later requests wait for any resulting deficit.
    pub fn end(mut self, moved: u64) {
        self.count(moved);
    }

    fn count(&mut self, moved: u64) {
        let more = i64::try_from(moved - self.moved).unwrap_or(i64::MAX);
        self.moved = moved;
        self.state.rates.with(&self.key, |tokens| tokens.bytes = tokens.bytes.saturating_sub(more));
    }

    /// Fetches tokens to cover the deficit, plus a prefetch. If that would take longer than
    /// `wait_ns_max`, returns the wait in nanoseconds as the error.
    async fn refill(&self, wait_ns_max: u64) -> Result<(), u64> {
        let prefetch = prefetch(&self.state, self.per_second);
        // Credit the tokens now, so that other requests of the key can continue while this one
        // waits.
        let want = self.state.rates.with(&self.key, |tokens| {
            let want =
                if tokens.bytes > 0 { 0 } else { tokens.bytes.unsigned_abs().saturating_add(prefetch) };
            tokens.bytes = tokens.bytes.saturating_add_unsigned(want);
            want
        });
        if want == 0 {
            return Ok(());
        }
        let limit = format!("bytes/{}", self.key).into();
        let wanted =
            TokenRequest { limit, per_second: self.per_second, least: want, most: want, wait_ns_max };
        let given = request_tokens(&self.state, wanted).await;
        if given.count == 0 {
            self.state
                .rates
                .with(&self.key, |tokens| tokens.bytes = tokens.bytes.saturating_sub_unsigned(want));
            return Err(given.wait_ns);
        }
        if given.wait_ns > 0 {
            self.state.env.sleep(given.wait_ns).await;
        }
        Ok(())
    }
}
