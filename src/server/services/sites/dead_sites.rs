//! Tells the sites that are dead from those that this site is cut off from.
//!
//! A dead site accepts no writes, so its silence puts no other site behind. A silent site is
//! presumed dead if none of the sites that respond reaches it either. If none responds, there is
//! no such evidence. This site then assumes the single failure that explains what it sees: one lost
//! peer has died, whereas the loss of several at once means that this site is cut off.

use std::collections::{BTreeMap, BTreeSet};

use stria_base::SiteName;

/// The view that the polls of this host give of another site.
#[derive(Default)]
struct PolledSite {
    /// The time of its last response, or else of the first poll, in milliseconds since 1970.
    responded_ms: u64,
    /// The sites that it reached then.
    reachable: Vec<SiteName>,
    is_dead: bool,
}

/// Decides from the responses to this host's polls which sites are presumed dead.
#[derive(Default)]
pub(super) struct DeadSiteDetector {
    sites: BTreeMap<SiteName, PolledSite>,
}

impl DeadSiteDetector {
    /// Begins to watch `site`. Returns `false` if it is watched already.
    pub(super) fn watch(&mut self, site: SiteName, now_ms: u64) -> bool {
        let is_new = !self.sites.contains_key(&site);
        if is_new {
            self.on_response(site, Vec::new(), now_ms);
        }
        is_new
    }

    pub(super) fn forget(&mut self, site: SiteName) {
        self.sites.remove(&site);
    }

    /// Records a response of `site`, which lists the sites that are `reachable` from there.
    pub(super) fn on_response(&mut self, site: SiteName, reachable: Vec<SiteName>, now_ms: u64) {
        self.sites.insert(site, PolledSite { responded_ms: now_ms, reachable, is_dead: false });
    }

    /// Returns the sites that are presumed dead, if those silent since `cutoff_ms` count as down.
    pub(super) fn detect(&mut self, cutoff_ms: u64) -> BTreeSet<SiteName> {
        let is_silent = |site: &PolledSite| site.responded_ms <= cutoff_ms;
        let responding = Vec::from_iter(self.sites.values().filter(|site| !is_silent(site)));
        let live_count = self.sites.values().filter(|site| !site.is_dead).count();
        let is_dead = |(name, site): &(&SiteName, &PolledSite)| match responding.is_empty() {
            true => site.is_dead || live_count == 1,
            false => is_silent(site) && responding.iter().all(|other| !other.reachable.contains(name)),
        };
        let dead = BTreeSet::from_iter(self.sites.iter().filter(is_dead).map(|(name, _)| *name));
        for (name, site) in &mut self.sites {
            site.is_dead = dead.contains(name);
        }
        dead
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sites(names: &str) -> Vec<SiteName> {
        names.split_whitespace().map(|name| SiteName::parse(name).expect("a valid name")).collect()
    }

    /// Returns the dead ones among `peers` after some rounds of polls. A round lists the sites that
    /// respond, each followed by those that it reaches.
    fn dead_after(peers: &str, rounds: &[&[&str]]) -> Vec<SiteName> {
        let (mut detector, mut dead) = (DeadSiteDetector::default(), BTreeSet::new());
        for site in sites(peers) {
            assert!(detector.watch(site, 1) && !detector.watch(site, 1));
        }
        assert_eq!(detector.detect(0), dead, "the first polls are in flight");
        for (now_ms, responses) in (2..).zip(rounds) {
            for response in responses.iter().map(|names| sites(names)) {
                detector.on_response(response[0], response[1..].to_vec(), now_ms);
            }
            dead = detector.detect(now_ms - 1);
        }
        dead.into_iter().collect()
    }

    #[test]
    fn the_only_peer_is_dead_while_it_is_silent() {
        assert_eq!(dead_after("b", &[&["b"], &[], &[]]), sites("b"));
        assert_eq!(dead_after("b", &[&[]]), sites("b"), "this site has started alone");
        assert_eq!(dead_after("b", &[&[], &["b"]]), []);
    }

    #[test]
    fn a_silent_site_is_dead_only_while_no_other_reaches_it() {
        assert_eq!(dead_after("b c", &[&["b"]]), sites("c"));
        assert_eq!(dead_after("b c", &[&["b c"]]), []);
        assert_eq!(dead_after("b c", &[&["b"], &["b c"]]), []);
        assert_eq!(dead_after("b c d", &[&["b", "c d"]]), []);
    }

    #[test]
    fn a_site_that_loses_several_peers_at_once_is_cut_off() {
        assert_eq!(dead_after("b c", &[&["b c", "c b"], &["b c"], &[], &[]]), []);
        assert_eq!(dead_after("b c d", &[&["b c", "c b"], &[], &[]]), sites("d"));
    }

    #[test]
    fn the_last_site_outlives_peers_that_die_in_turn() {
        assert_eq!(dead_after("b c", &[&["b c", "c b"], &["b"], &[], &[]]), sites("b c"));
    }
}
