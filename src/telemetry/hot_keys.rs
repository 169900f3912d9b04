//! Which keys clients ask for most.
//!
//! Invariant: nothing is counted unless somebody asked within the last seconds; then a fixed number of keys is. Owned by one
//! core.

use std::cell::{Cell, RefCell};

use serde::{Deserialize, Serialize};
use stria_base::hash::hash64;
use stria_s3::Route;

/// Number of keys that are counted at once.
const PLACES: usize = 64;
/// How long keys are counted after somebody asked, nanoseconds.
const WATCH_NS: u64 = 10_000_000_000;

/// A key that is asked for often.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotKey {
    /// Bucket and key, with a slash between them.
    pub name: String,
    /// Number of requests for the key since counting began, at most.
    pub count: u64,
    /// How many of these may have been for other keys, which had the place before.
    pub doubtful: u64,
}

/// Counts the keys that are asked for most: a new key takes the place of the one with the fewest requests, and its count. So a
/// key with more than one in `PLACES` of all requests always has a place.
#[derive(Default)]
pub struct HotKeys {
    /// Until when keys are counted, nanoseconds of the core's monotonic clock; 0 when nobody asked.
    until_ns: Cell<u64>,
    /// The keys, each with the hash of its name.
    places: RefCell<Vec<(u64, HotKey)>>,
}

impl HotKeys {
    /// Counts a request, if anybody wants to know.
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

    /// The keys that were counted until now. Counting goes on for some seconds, or begins.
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
    fn what_is_asked_for_often_has_a_place_while_somebody_watches() {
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
        assert!(keys.read(1).is_empty(), "nobody had asked");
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
