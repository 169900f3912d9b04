//! Rate-limit tokens that this core has prefetched, per access key or client address. See
//! `conn::rate_limit`.

use std::{cell::RefCell, collections::BTreeMap};

use stria_pg::limits::KEYS_MAX;

/// The prefetched tokens of one access key or address.
#[derive(Clone, Copy, Default)]
pub struct Tokens {
    /// Requests that may still start without contacting the coordinator.
    pub requests: u64,
    /// Until this monotonic time, in nanoseconds, the coordinator has no request tokens left.
    pub empty_until_ns: u64,
    /// Bytes that may still be transferred. Negative if more were transferred than prefetched.
    pub bytes: i64,
}

/// The prefetched tokens of all access keys, or of all addresses.
#[derive(Default)]
pub struct RateTokens(RefCell<BTreeMap<Box<str>, Tokens>>);

impl RateTokens {
    /// Calls `change` with the tokens of `key`. Clears the table when it has too many keys.
    pub fn with<T>(&self, key: &str, change: impl FnOnce(&mut Tokens) -> T) -> T {
        let mut all = self.0.borrow_mut();
        if let Some(tokens) = all.get_mut(key) {
            return change(tokens);
        }
        if all.len() > KEYS_MAX {
            all.clear();
        }
        change(all.entry(key.into()).or_default())
    }
}
