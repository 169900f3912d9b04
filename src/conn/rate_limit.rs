//! Rates of access keys: requests per second, and bytes per second of requests and answers.
//!
//! Invariant: what a key may do is counted by its keeper alone (`stria_pg::limits`), and each core takes some of it in advance. Too many requests are refused; bytes wait until it is their time. Runs on the accepting core.

use std::{num::NonZeroU64, rc::Rc};

use stria_accounts::{Identity, Rate};
use stria_env::Env;
use stria_pg::limits::{LimitRequest, LimitResponse, TokenGrant, TokenRequest};
use stria_s3::{ErrorCode, S3Error};

use crate::{
    conn::{body::Body, failure::Failure},
    context::CoreState,
};

const SECOND_NS: u64 = 1_000_000_000;
/// All cores together take one part in this many of a second's worth in advance.
const ADVANCE: u64 = 16;

/// Counts a request for the access key that signed it, and lets its bytes keep the key's pace.
///
/// # Errors
/// `SlowDown` when the key has made more requests than it may, or when bytes would wait for more than a second.
pub async fn admit(
    state: &Rc<CoreState>,
    signer: Option<&Identity>,
    body: &mut Body<'_>,
) -> Result<(), Failure> {
    let Some((signer, rate)) = signer.and_then(|signer| Some((signer, signer.rate?))) else { return Ok(()) };
    Box::pin(admit_limited(state, signer.principal.permanent_key(), rate, body)).await
}

/// Counts a request that has no body worth pacing.
///
/// # Errors
/// `SlowDown` when the key has made more requests than it may.
pub async fn count(state: &CoreState, signer: &Identity) -> Result<(), S3Error> {
    let Some(per_second) = signer.rate.and_then(|rate| rate.requests) else { return Ok(()) };
    count_request(state, signer.principal.permanent_key(), per_second).await
}

async fn admit_limited(
    state: &Rc<CoreState>,
    key: &str,
    rate: Rate,
    body: &mut Body<'_>,
) -> Result<(), Failure> {
    if let Some(per_second) = rate.requests {
        count_request(state, key, per_second).await?;
    }
    if let Some(per_second) = rate.bytes {
        let pace = Pace { state: state.clone(), key: key.into(), per_second, moved: 0 };
        pace.pay(SECOND_NS).await.map_err(slow_down)?;
        body.keep_pace(pace);
    }
    Ok(())
}

async fn count_request(state: &CoreState, key: &str, per_second: NonZeroU64) -> Result<(), S3Error> {
    let now_ns = state.env.mono_ns();
    let wait_ns = state.rates.with(key, |purse| {
        if purse.requests > 0 {
            purse.requests -= 1;
            return Some(0);
        }
        Some(purse.empty_until_ns.saturating_sub(now_ns)).filter(|wait_ns| *wait_ns > 0)
    });
    match wait_ns {
        Some(0) => return Ok(()),
        Some(wait_ns) => return Err(slow_down(wait_ns)),
        None => {}
    }
    let (limit, most) = (format!("requests/{key}").into(), advance(state, per_second));
    let given = ask(state, TokenRequest { limit, per_second, least: 1, most, wait_ns_max: 0 }).await;
    state.rates.with(key, |purse| match given.count.checked_sub(1) {
        Some(more) => {
            purse.requests += more;
            Ok(())
        }
        None => {
            purse.empty_until_ns = now_ns + given.wait_ns;
            Err(slow_down(given.wait_ns))
        }
    })
}

/// How much this core takes in advance at once.
fn advance(state: &CoreState, per_second: NonZeroU64) -> u64 {
    (per_second.get() / (ADVANCE * u64::from(state.shared.cores))).max(1)
}

async fn ask(state: &CoreState, wanted: TokenRequest) -> TokenGrant {
    match state.router.request_limit(LimitRequest::Rate(wanted)).await {
        Ok(LimitResponse::Rate(given)) => given,
        // The keeper has ended, and this core soon will.
        Err(_) => TokenGrant { count: 0, wait_ns: SECOND_NS },
        Ok(LimitResponse::Quota(_)) => unreachable!("the answer is of the question's kind"),
    }
}

fn slow_down(wait_ns: u64) -> S3Error {
    let seconds = wait_ns.div_ceil(SECOND_NS).max(1).to_string();
    let text = "This access key is used more than it may be. Please reduce your request rate.";
    S3Error::new(ErrorCode::SlowDown, text).with_header("Retry-After", seconds.as_bytes())
}

/// Lets the bytes of one request and its answer keep the pace of an access key.
pub struct Pace {
    state: Rc<CoreState>,
    key: Box<str>,
    per_second: NonZeroU64,
    /// Number of bytes that are counted so far.
    moved: u64,
}

impl Pace {
    /// Counts the bytes of the request, `moved` in all so far, and waits until it is time for more.
    pub async fn keep(&mut self, moved: u64) {
        self.count(moved);
        // Bytes that are on their way already wait for as long as it takes.
        let _ = self.pay(u64::MAX).await;
    }

    /// Counts the bytes of a request that is over. What they cost, later requests wait for.
    pub fn end(mut self, moved: u64) {
        self.count(moved);
    }

    fn count(&mut self, moved: u64) {
        let more = i64::try_from(moved - self.moved).unwrap_or(i64::MAX);
        self.moved = moved;
        self.state.rates.with(&self.key, |purse| purse.bytes = purse.bytes.saturating_sub(more));
    }

    /// Takes what the bytes that were moved have cost, and some more in advance. The error is how long that would take,
    /// nanoseconds, when it is more than `wait_ns_max`.
    async fn pay(&self, wait_ns_max: u64) -> Result<(), u64> {
        let advance = advance(&self.state, self.per_second);
        // Other requests of the key go on with what is taken in advance, while this one waits for its time.
        let want = self.state.rates.with(&self.key, |purse| {
            let want = if purse.bytes > 0 { 0 } else { purse.bytes.unsigned_abs().saturating_add(advance) };
            purse.bytes = purse.bytes.saturating_add_unsigned(want);
            want
        });
        if want == 0 {
            return Ok(());
        }
        let limit = format!("bytes/{}", self.key).into();
        let wanted =
            TokenRequest { limit, per_second: self.per_second, least: want, most: want, wait_ns_max };
        let given = ask(&self.state, wanted).await;
        if given.count == 0 {
            self.state.rates.with(&self.key, |purse| purse.bytes = purse.bytes.saturating_sub_unsigned(want));
            return Err(given.wait_ns);
        }
        if given.wait_ns > 0 {
            self.state.env.sleep(given.wait_ns).await;
        }
        Ok(())
    }
}
