//! Token buckets for the request and byte rates of access keys, and the request rates of
//! anonymous clients.
//!
//! Each bucket lives on its coordinator shard, and holds at most one second's worth of tokens.

use std::{cell::RefCell, collections::BTreeMap, num::NonZeroU64};

use serde::{Deserialize, Serialize};

const SECOND_NS: u64 = 1_000_000_000;
/// Maximum number of token buckets per shard, for access keys and again for anonymous clients. If
/// half as many are in use at once, they may be reset, which gives each one extra second's worth of
/// tokens.
pub const KEYS_MAX: usize = 10_000;
/// The start of the name of an anonymous client's limit.
pub const ANONYMOUS_PREFIX: &str = "anonymous/";

/// Requests tokens from a rate limit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TokenRequest {
    /// Name of the limit, made of its unit (requests or bytes) and the access key, or of
    /// [`ANONYMOUS_PREFIX`] and the client's address.
    pub limit: Box<str>,
    /// The limit, in requests or bytes per second.
    pub per_second: NonZeroU64,
    /// Number of tokens that the shard needs.
    pub least: u64,
    /// Number of tokens that the shard takes if they are available.
    pub most: u64,
    /// Longest time that the shard is willing to wait, in nanoseconds.
    pub wait_ns_max: u64,
}

/// Tokens granted to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenGrant {
    /// Number of tokens granted, in requests or bytes. It is 0 if the caller would have to wait
    /// longer than it asked to.
    pub count: u64,
    /// Time until the tokens may be spent, in nanoseconds.
    pub wait_ns: u64,
}

/// A token bucket that refills at a constant rate.
#[derive(Clone, Copy, Default)]
struct TokenBucket {
    /// The time, in nanoseconds, up to which the refill has already been handed out as tokens. It
    /// is in the future if tokens were granted in advance.
    spent_ns: u64,
}

impl TokenBucket {
    fn take(&mut self, now_ns: u64, request: &TokenRequest) -> TokenGrant {
        let (rate, second) = (u128::from(request.per_second.get()), u128::from(SECOND_NS));
        let from_ns = self.spent_ns.max(now_ns.saturating_sub(SECOND_NS));
        let left = u128::from(now_ns.saturating_sub(from_ns)) * rate / second;
        let count = u64::try_from(left).unwrap_or(u64::MAX).clamp(request.least, request.most);
        let cost_ns = u64::try_from((u128::from(count) * second).div_ceil(rate)).unwrap_or(u64::MAX);
        let spent_ns = from_ns.saturating_add(cost_ns);
        let wait_ns = spent_ns.saturating_sub(now_ns);
        if wait_ns > request.wait_ns_max {
            return TokenGrant { count: 0, wait_ns };
        }
        self.spent_ns = spent_ns;
        TokenGrant { count, wait_ns }
    }
}

/// The token buckets that one shard coordinates, by the name of the limit.
#[derive(Default)]
pub struct TokenBuckets {
    of_keys: RefCell<BTreeMap<Box<str>, TokenBucket>>,
    /// These are apart, so that a client with many addresses cannot reset the limits of keys.
    of_addresses: RefCell<BTreeMap<Box<str>, TokenBucket>>,
}

impl TokenBuckets {
    /// Takes tokens from the named bucket.
    pub fn take(&self, now_ns: u64, request: &TokenRequest) -> TokenGrant {
        let is_anonymous = request.limit.starts_with(ANONYMOUS_PREFIX);
        let mut all = if is_anonymous { &self.of_addresses } else { &self.of_keys }.borrow_mut();
        if all.len() > KEYS_MAX {
            // A full bucket equals a new one.
            all.retain(|_, bucket| bucket.spent_ns > now_ns.saturating_sub(SECOND_NS));
            if all.len() > KEYS_MAX / 2 {
                all.clear();
            }
        }
        all.entry(request.limit.clone()).or_default().take(now_ns, request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(per_second: u64, least: u64, most: u64, wait_ns_max: u64) -> TokenRequest {
        let per_second = per_second.try_into().expect("not 0");
        TokenRequest { limit: "l".into(), per_second, least, most, wait_ns_max }
    }

    #[test]
    fn burst_is_limited_to_one_second() {
        let (mut bucket, begin_ns) = (TokenBucket::default(), 100 * SECOND_NS);
        let mut granted = 0;
        // One request per millisecond, for three seconds.
        for ms in 0..3_000 {
            granted += bucket.take(begin_ns + ms * 1_000_000, &request(300, 1, 4, 0)).count;
        }
        assert!((1_190..=1_200).contains(&granted), "one second of burst plus three seconds: {granted}");
        let refused = bucket.take(begin_ns + 3 * SECOND_NS - 1_000_000, &request(1, 1, 1, 0));
        assert_eq!(refused.count, 0);
        assert!(refused.wait_ns > 0 && refused.wait_ns <= SECOND_NS);
    }

    #[test]
    fn many_addresses_take_bounded_memory_and_refill_no_other_bucket() {
        let buckets = TokenBuckets::default();
        let take = |now_ns, limit: &str| {
            buckets.take(now_ns, &TokenRequest { limit: limit.into(), ..request(1, 1, 1, 0) }).count
        };
        let flood = |now_ns, addresses: std::ops::Range<usize>| {
            addresses.map(|nth| take(now_ns, &format!("{ANONYMOUS_PREFIX}{nth}"))).sum::<u64>()
        };
        flood(10 * SECOND_NS, 1..KEYS_MAX);
        let now_ns = 20 * SECOND_NS;
        assert_eq!((take(now_ns, "requests/key"), flood(now_ns, 0..1)), (1, 1));
        flood(now_ns, KEYS_MAX..KEYS_MAX + 10);
        assert_eq!(flood(now_ns, 0..1), 0, "only idle addresses are forgotten");
        flood(now_ns, 0..3 * KEYS_MAX);
        assert!(buckets.of_addresses.borrow().len() <= KEYS_MAX + 1);
        assert_eq!(take(now_ns, "requests/key"), 0);
    }

    #[test]
    fn tokens_granted_in_advance_come_with_a_delay() {
        let (mut bucket, now_ns) = (TokenBucket::default(), 100 * SECOND_NS);
        let waits = [0, SECOND_NS / 2, SECOND_NS * 3 / 2];
        for (bytes, wait_ns) in [500, 1_000, 1_000].into_iter().zip(waits) {
            let granted = bucket.take(now_ns, &request(1_000, bytes, bytes, u64::MAX));
            assert_eq!(granted, TokenGrant { count: bytes, wait_ns });
        }
        let refused = bucket.take(now_ns, &request(1_000, 1, 1, SECOND_NS));
        assert_eq!(refused.count, 0, "more than one second of tokens is already granted in advance");
        assert_eq!(bucket.take(now_ns + 2 * SECOND_NS, &request(1_000, 1, 1_000, 0)).count, 500);
    }
}
