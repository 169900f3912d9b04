//! Tracks the busiest keys, PGs and tenants, for `stria top`.
//!
//! Tracking is active only for a few seconds after each read, and uses a fixed number of counters.
//! Each core has its own tracker.

use std::cell::{Cell, RefCell};

use stria_api::top::{HotKey, HotSpotReport};
use stria_base::{PgId, hash::hash64};
use stria_iam::Principal;
use stria_s3::Route;

/// Number of keys that are counted at once.
const PLACES: usize = 64;
/// How long tracking stays active after a read, in nanoseconds.
const WATCH_NS: u64 = 10_000_000_000;

/// One core's trackers. While they are inactive, noting something costs one comparison.
#[derive(Default)]
pub struct HotSpots {
    keys: HotKeys,
    pgs: HotKeys,
    tenants: HotKeys,
}

impl HotSpots {
    /// Counts a request for an object.
    pub fn note_key(&self, now_ns: u64, route: &Route<'_>) {
        if let (true, Some(bucket), Some(key)) = (self.keys.is_active(), &route.bucket, &route.key) {
            let hash = hash64(hash64(0, bucket.as_bytes()), key.as_bytes());
            self.keys.count(now_ns, hash, &|| format!("{bucket}/{key}"));
        }
    }

    /// Counts a call to the engine that owns `pg`.
    pub fn note_pg(&self, now_ns: u64, pg: PgId) {
        if self.pgs.is_active() {
            self.pgs.count(now_ns, pg.0.into(), &|| pg.0.to_string());
        }
    }

    /// Counts a request of the signer's account, or of the signer itself if it has no account.
    pub fn note_tenant(&self, now_ns: u64, signer: Option<&Principal>) {
        if self.tenants.is_active() {
            let name = signer.map_or("anonymous", |it| it.account.as_deref().unwrap_or(&it.name));
            self.tenants.count(now_ns, hash64(0, name.as_bytes()), &|| name.to_owned());
        }
    }

    /// Returns what was tracked so far, and starts or extends tracking.
    pub fn read(&self, now_ns: u64) -> HotSpotReport {
        let [keys, pgs, tenants] = [&self.keys, &self.pgs, &self.tenants].map(|it| it.read(now_ns));
        HotSpotReport { keys, pgs, tenants }
    }
}

/// Finds frequent keys with the Space-Saving algorithm: a new key replaces the key with the lowest
/// count, and inherits that count. A key with more than `1 / PLACES` of all requests is always
/// tracked.
#[derive(Default)]
struct HotKeys {
    /// Tracking is active until this monotonic time, in nanoseconds.
    until_ns: Cell<u64>,
    /// The keys, each with the hash of its name.
    places: RefCell<Vec<(u64, HotKey)>>,
}

impl HotKeys {
    fn is_active(&self) -> bool {
        self.until_ns.get() != 0
    }

    #[cold]
    fn count(&self, now_ns: u64, hash: u64, name: &dyn Fn() -> String) {
        let mut places = self.places.borrow_mut();
        if now_ns > self.until_ns.get() {
            self.until_ns.set(0);
            *places = Vec::new();
            return;
        }
        if let Some((_, place)) = places.iter_mut().find(|(known, _)| *known == hash) {
            place.count += 1;
            return;
        }
        let name = name();
        if places.len() < PLACES {
            places.push((hash, HotKey { name, count: 1, doubtful: 0 }));
            return;
        }
        let least = places.iter_mut().min_by_key(|(_, place)| place.count).expect("there are places");
        let doubtful = least.1.count;
        *least = (hash, HotKey { name, count: doubtful + 1, doubtful });
    }

    /// Returns the keys tracked so far, and starts or extends tracking.
    fn read(&self, now_ns: u64) -> Vec<HotKey> {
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
        let spots = HotSpots::default();
        let keys = &spots.keys;
        let ask = |now_ns, key: &str| {
            let (bucket, key) = (Some(Cow::Borrowed("b")), Some(Cow::Borrowed(key)));
            let route = Route {
                operation: Op::GetObject.row(),
                bucket,
                key,
                query: Query::new(b""),
                virtual_host: false,
            };
            spots.note_key(now_ns, &route);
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
