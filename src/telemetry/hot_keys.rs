//! Tracks the most requested keys, for `stria top`.
//!
//! Tracking is active only for a few seconds after each read, and uses a fixed number of counters.
//! Each core has its own tracker.

use std::cell::{Cell, RefCell};

use serde::{Deserialize, Serialize};
use stria_base::hash::hash64;
use stria_s3::Route;

/// Number of keys that are counted at once.
const PLACES: usize = 64;
/// How long tracking stays active after a read, in nanoseconds.
const WATCH_NS: u64 = 10_000_000_000;

/// A frequently requested key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotKey {
    /// Bucket and key, with a slash between them.
    pub name: String,
    /// An upper bound of the number of requests since tracking began.
    pub count: u64,
    /// The part of `count` that was inherited from evicted keys.
    pub doubtful: u64,
}

/// Finds frequent keys with the Space-Saving algorithm: a new key replaces the key with the lowest
/// count, and inherits that count. A key with more than `1 / PLACES` of all requests is always
/// tracked.
#[derive(Default)]
pub struct HotKeys {
    /// Tracking is active until this monotonic time, in nanoseconds.
    until_ns: Cell<u64>,
    /// The keys, each with the hash of its name.
    places: RefCell<Vec<(u64, HotKey)>>,
}

impl HotKeys {
    /// Counts a request if tracking is active.
    pub fn note(&self, now_ns: u64, route: &Route<'_>) {
        if self.until_ns.get() != 0 {
            self.count(now_ns, route);
        }
    }

    #[cold]
    fn count(&self, now_ns: u64, route: &Route<'_>) {
        let mut places = self.places.borrow_mut();
        if now_ns > self.until_ns.get() {
            self.until_ns.set(0);
            *places = Vec::new();
            return;
        }
        let (Some(bucket), Some(key)) = (&route.bucket, &route.key) else { return };
        let hash = hash64(hash64(0, bucket.as_bytes()), key.as_bytes());
        if let Some((_, place)) = places.iter_mut().find(|(known, _)| *known == hash) {
            place.count += 1;
            return;
        }
        let name = format!("{bucket}/{key}");
        if places.len() < PLACES {
            places.push((hash, HotKey { name, count: 1, doubtful: 0 }));
            return;
        }
        let least = places.iter_mut().min_by_key(|(_, place)| place.count).expect("there are places");
        let doubtful = least.1.count;
        *least = (hash, HotKey { name, count: doubtful + 1, doubtful });
    }

    /// Returns the keys tracked so far, and starts or extends tracking.
    pub fn read(&self, now_ns: u64) -> Vec<HotKey> {
        let mut places = self.places.borrow_mut();
        if now_ns > self.until_ns.replace(now_ns + WATCH_NS) {
            places.clear();
        }
        places.iter().map(|(_, place)| place.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use stria_http::Query;
    use stria_s3::Op;

    use super::*;

    #[test]
    fn frequent_key_is_tracked_while_tracking_is_active() {
        let keys = HotKeys::default();
        let ask = |now_ns, key: &str| {
            let (bucket, key) = (Some(Cow::Borrowed("b")), Some(Cow::Borrowed(key)));
            let route = Route {
                operation: Op::GetObject.row(),
                bucket,
                key,
                query: Query::new(b""),
                virtual_host: false,
            };
            keys.note(now_ns, &route);
        };
        ask(1, "hot");
        assert!(keys.read(1).is_empty(), "tracking was inactive");
        for nth in 0..1000 {
            ask(2, &format!("cold-{nth}"));
            if nth % 10 == 0 {
                ask(2, "hot");
            }
        }
        let found = keys.read(3);
        let hot = found.iter().find(|key| key.name == "b/hot").expect("it has a place");
        assert!(found.len() == PLACES && hot.count >= 100 && hot.count - hot.doubtful <= 100, "{hot:?}");
        ask(3 + WATCH_NS + 1, "late");
        assert!(keys.places.borrow().is_empty() && keys.read(2 * WATCH_NS).is_empty());
    }
}
