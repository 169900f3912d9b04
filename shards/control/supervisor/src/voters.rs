//! Raft membership: which drives receive the log, and which of them vote.
//!
//! A new drive is first added as a learner, so that it has the metadata before it registers in the
//! cluster map. Learners are promoted so that the number of voters is odd, because an even number
//! tolerates no more failures than the odd number below it. There are at most [`VOTERS_MAX`]
//! voters, since every metadata change waits for a majority of them. The exceptions are a
//! [mirror](is_mirror), whose two drives both vote, and a pair, whose two hosts have equally many
//! voters.
//!
//! If drives share zones, voters are chosen so that a majority survives the loss of any one zone.
//! With an odd number `n` of voters, a zone may have at most `n / 2` of them, and the largest
//! feasible `n` wins. For example, five drives in zones a, a, a, b, c yield three voters and two
//! learners. A drive without a zone is a zone of its own. The same holds for regions, racks and
//! hosts: the highest level at which such a choice exists decides.
//!
//! A voter that is being removed keeps its vote until it stores no PG, and until the remaining
//! voters have a reachable majority. The leader makes one membership change at a time.

use std::collections::{BTreeMap, BTreeSet};

use stria_placement::{
    ClusterMap, DomainLevel, Drive, DriveId, DriveState, FailureDomains, MapChange, REPLICATION_FACTOR,
    is_mirror,
};

use crate::{Heartbeat, MembershipChange, MonoTime, Peers, RaftStatus};

/// Maximum number of Raft voters.
const VOTERS_MAX: usize = 9;
/// Maximum number of learners that one change adds. The leader builds a snapshot for each.
const NEW_LEARNERS_MAX: usize = 8;

/// Returns the next membership change that the leader should make, if any.
pub(crate) fn next_membership_change(
    map: &ClusterMap,
    raft: &RaftStatus,
    peers: &Peers,
    now: MonoTime,
) -> Option<MembershipChange> {
    if !map.has_mappings() {
        // Change no membership before the initial PG mappings exist. They must name the
        // bootstrapping drives, which may hold existing objects.
        return None;
    }
    if raft.is_joint {
        // Complete the change that the previous leader started.
        return Some(MembershipChange::Promote(Vec::new()));
    }
    let is_reachable =
        |id: &DriveId| raft.leader == Some(*id) || peers.get(id).is_some_and(|peer| peer.is_reachable(now));
    let has_reachable_majority =
        |voters: &BTreeSet<DriveId>| 2 * voters.iter().filter(|id| is_reachable(id)).count() > voters.len();
    let promotable = Vec::from_iter(raft.learners.iter().copied().filter(|id| {
        let heartbeat = peers.get(id).filter(|peer| peer.is_reachable(now)).map(|peer| &peer.heartbeat);
        map.drives.get(id).zip(heartbeat).is_some_and(|(drive, heartbeat)| is_promotable(drive, heartbeat))
    }));

    if let Some(leaving) = raft.voters.iter().find(|id| is_evacuated(map, **id)) {
        let mut voters = &raft.voters - &[*leaving].into();
        if voters.len().is_multiple_of(2) {
            voters.extend(promotable.first());
        }
        // Do not go from three voters to two, which would tolerate no failure.
        if voters.len() >= raft.voters.len().min(REPLICATION_FACTOR) && has_reachable_majority(&voters) {
            return Some(MembershipChange::ReplaceVoters(voters));
        }
    }

    // Drop an unreachable drive that is out or leaving, if that lowers the quorum or a learner can
    // take over its vote.
    let is_even = raft.voters.len().is_multiple_of(2);
    let should_drop = |id: &&DriveId| match map.drives.get(id).map(|drive| drive.state) {
        Some(DriveState::Removed) => true,
        Some(DriveState::Leaving | DriveState::Out) => {
            !is_reachable(id) && (is_even || !promotable.is_empty())
        }
        _ => false,
    };
    if let Some(id) = raft.voters.iter().chain(&raft.learners).find(should_drop) {
        return Some(MembershipChange::Remove(*id));
    }

    let to_promote = if is_even || is_mirror(map) { 1 } else { 2 };
    let candidates = RaftStatus { learners: promotable.iter().copied().collect(), ..raft.clone() };
    let chosen = match map.is_pair() {
        true => Some(voters_of_pair(map, &candidates)),
        false => voters_across_domains(map, &candidates).or_else(|| voters_after_pair(map, raft)),
    };
    if let Some(voters) = chosen {
        if voters != raft.voters && has_reachable_majority(&voters) {
            return Some(MembershipChange::ReplaceVoters(voters));
        }
    } else if promotable.len() >= to_promote && raft.voters.len() + to_promote <= VOTERS_MAX {
        return Some(MembershipChange::Promote(promotable[..to_promote].to_vec()));
    }

    let is_member = |id: &DriveId| raft.voters.contains(id) || raft.learners.contains(id);
    // Every change of the membership restarts the replication to all members.
    let joining = peers
        .iter()
        .filter(|(id, peer)| !is_member(id) && is_reachable(id) && may_join(map, **id, &peer.heartbeat));
    let learners = Vec::from_iter(joining.map(|(id, _)| *id).take(NEW_LEARNERS_MAX));
    (!learners.is_empty()).then_some(MembershipChange::AddLearners(learners))
}

/// Whether a learner would vote at once. The map alone cannot tell, because it may describe an
/// earlier incarnation. A drive that recovers its metadata needs a leader for that, so a quorum
/// that depends on it would never form again.
fn is_promotable(drive: &Drive, heartbeat: &Heartbeat) -> bool {
    let can_vote = heartbeat.incarnation == drive.incarnation && heartbeat.applied.is_some();
    can_vote && drive.is_up && drive.state != DriveState::Leaving
}

/// Whether a peer may become a learner: it must not be removed or belong to another cluster.
fn may_join(map: &ClusterMap, id: DriveId, peer: &Heartbeat) -> bool {
    if let Some(drive) = map.drives.get(&id) {
        return drive.state != DriveState::Removed;
    }
    // A peer that already has this cluster's map may join too: an earlier leader added it, but that
    // membership change was never committed.
    let is_known_to_peer =
        |(id, drive): (&DriveId, &Drive)| peer.drives.get(id).is_some_and(|known| known.store == drive.store);
    !peer.has_cluster || map.drives.iter().any(is_known_to_peer)
}

/// Whether the drive is leaving, and stores neither PGs nor fragments any more.
fn is_evacuated(map: &ClusterMap, id: DriveId) -> bool {
    map.drives.get(&id).is_some_and(|drive| drive.state == DriveState::Leaving)
        && !map.pgs.iter().any(|mapping| mapping.includes(id))
        && map.unevacuated_pgs() == 0
}

/// Returns the change that marks an evacuated drive as removed. The drive must no longer be a
/// voter, because it shuts down when it learns of its removal.
pub(crate) fn next_removal(map: &ClusterMap, raft: &RaftStatus) -> Option<MapChange> {
    let evacuated = map.drives.keys().find(|id| is_evacuated(map, **id) && !raft.voters.contains(id));
    evacuated.filter(|_| !raft.is_joint).map(|id| MapChange::SetState(*id, DriveState::Removed))
}

/// Returns a set of voters whose majority survives the loss of any one failure domain.
///
/// Returns `None` if at every level no two drives share a domain, or no such set exists. The leader
/// and the current voters are preferred, but a drive that is up replaces a voter that is down.
fn voters_across_domains(map: &ClusterMap, raft: &RaftStatus) -> Option<BTreeSet<DriveId>> {
    let is_candidate = |id: &&DriveId| {
        map.drives.get(id).is_some_and(|drive| match drive.state {
            DriveState::Removed => false,
            _ if raft.voters.contains(id) => true,
            state => drive.is_up && state != DriveState::Leaving,
        })
    };
    let mut candidates: Vec<DriveId> =
        raft.voters.union(&raft.learners).filter(is_candidate).copied().collect();
    candidates.sort_by_key(|id| (raft.leader != Some(*id), !map.drives[id].is_up, !raft.voters.contains(id)));
    let levels = [DomainLevel::Region, DomainLevel::Zone, DomainLevel::Rack, DomainLevel::Host];
    levels.into_iter().find_map(|level| spread(map, &candidates, &FailureDomains::at(map, level)))
}

/// Returns equally many voters of both hosts, so that neither has a majority. Returns the present
/// voters if one host has no candidate.
fn voters_of_pair(map: &ClusterMap, raft: &RaftStatus) -> BTreeSet<DriveId> {
    let stays = |id: &DriveId| map.drives.get(id).is_some_and(Drive::is_storage);
    let mut candidates = Vec::from_iter(raft.voters.union(&raft.learners).copied().filter(stays));
    candidates.sort_by_key(|id| (raft.leader != Some(*id), !map.is_up(*id), !raft.voters.contains(id)));
    let of_host = |host| candidates.iter().copied().filter(move |id| id.host() == host);
    match map.hosts().into_iter().map(|host| of_host(host).count()).fold(VOTERS_MAX / 2, usize::min) {
        0 => raft.voters.clone(),
        count => map.hosts().into_iter().flat_map(|host| of_host(host).take(count)).collect(),
    }
}

/// Returns an odd number of voters if two hosts still have an even one, and no learner to promote.
/// The leader's host can then continue alone, as before they were a pair.
fn voters_after_pair(map: &ClusterMap, raft: &RaftStatus) -> Option<BTreeSet<DriveId>> {
    let leader = raft.leader.filter(|_| raft.voters.len().is_multiple_of(2) && raft.learners.is_empty())?;
    let is_settled = |id: &DriveId| map.drives.get(id).is_some_and(|drive| drive.is_up && drive.is_storage());
    if !raft.voters.iter().all(is_settled) || map.hosts().len() != 2 {
        return None;
    }
    let dropped = raft.voters.iter().rfind(|id| id.host() != leader.host())?;
    Some(&raft.voters - &[*dropped].into())
}

/// Chooses voters from `candidates`, which are in the order of preference.
fn spread(map: &ClusterMap, candidates: &[DriveId], domains: &FailureDomains) -> Option<BTreeSet<DriveId>> {
    // A candidate's rank is the number of preferred candidates in the same domain.
    let mut candidates_by_domain: BTreeMap<usize, usize> = BTreeMap::new();
    let mut ranked: Vec<(DriveId, usize)> = Vec::new();
    for id in candidates {
        let preferred = candidates_by_domain.entry(domains.domain(*id)).or_default();
        ranked.push((*id, *preferred));
        *preferred += 1;
    }
    if ranked.iter().all(|(_, rank)| *rank == 0) {
        return None;
    }
    // Take from the domains in turn, so that the majority survives the loss of as many as possible.
    ranked.sort_by_key(|(id, rank)| (!map.drives[id].is_up, *rank));
    (3..=VOTERS_MAX).rev().filter(|count| count % 2 == 1).find_map(|count| {
        let allowed = ranked.iter().filter(|(_, rank)| *rank < count / 2);
        let voters: BTreeSet<DriveId> = allowed.map(|(id, _)| *id).take(count).collect();
        (voters.len() == count).then_some(voters)
    })
}

/// Predicts the voters once the membership has settled on the drives of `map` that are up.
#[must_use]
pub fn settled_voters(map: &ClusterMap) -> BTreeSet<DriveId> {
    let stays =
        |drive: &Drive| drive.is_up && !matches!(drive.state, DriveState::Leaving | DriveState::Removed);
    let learners: BTreeSet<DriveId> =
        map.drives.iter().filter(|(_, drive)| stays(drive)).map(|(id, _)| *id).collect();
    let count = (learners.len().saturating_sub(1) | 1).min(VOTERS_MAX);
    let raft = RaftStatus { learners, ..RaftStatus::default() };
    if map.is_pair() {
        return voters_of_pair(map, &raft);
    }
    voters_across_domains(map, &raft).unwrap_or_else(|| raft.learners.iter().copied().take(count).collect())
}

#[cfg(test)]
mod tests {
    use stria_placement::{Location, PairMode, initial_mappings};

    use super::*;
    use crate::Peer;

    /// Each letter of `zones` is the zone of one drive, numbered from 1. Capitals are down. Drive 2
    /// leads.
    fn chosen(zones: &str, voters: &[u16]) -> Option<Vec<u16>> {
        let drive = |zone: char| Drive {
            zone: zone.to_lowercase().filter(|zone| *zone != '-').collect(),
            is_up: !zone.is_uppercase(),
            ..Drive::default()
        };
        let drives = (1..).map(DriveId).zip(zones.chars().map(drive)).collect();
        let map = ClusterMap { drives, ..ClusterMap::default() };
        let (voters, learners) = map.drives.keys().partition(|id| voters.contains(&id.0));
        let raft = RaftStatus { leader: Some(DriveId(2)), voters, learners, ..RaftStatus::default() };
        voters_across_domains(&map, &raft).map(|voters| voters.iter().map(|id| id.0).collect())
    }

    #[test]
    fn no_zone_has_a_majority_of_the_voters() {
        assert_eq!(chosen("aaabc", &[1, 2, 3, 4, 5]), Some(vec![2, 4, 5]));
        assert_eq!(chosen("aaabc", &[1, 2, 3]), Some(vec![2, 4, 5]));
        assert_eq!(chosen("aabbc", &[1, 2, 3]), Some(vec![1, 2, 3, 4, 5]));
        assert_eq!(chosen("aaaabbbc", &[1, 2, 3, 4, 5, 6, 7]), Some(vec![1, 2, 3, 5, 6, 7, 8]));
        assert_eq!(chosen("aaa--", &[1, 2, 3]), Some(vec![2, 4, 5]));
    }

    #[test]
    fn voters_stay_unless_a_live_drive_can_replace_them() {
        assert_eq!(chosen("abbbc", &[1, 2, 5]), Some(vec![1, 2, 5]));
        assert_eq!(chosen("Abaac", &[1, 2, 5]), Some(vec![2, 3, 5]));
        assert_eq!(chosen("AbAbc", &[1, 2, 3, 4, 5]), Some(vec![1, 2, 3, 4, 5]));
    }

    #[test]
    fn zones_that_cannot_help_are_ignored() {
        for zones in ["-----", "abcde", "aaaaa", "aaabb"] {
            assert_eq!(chosen(zones, &[1, 2, 3]), None, "{zones}");
        }
    }

    #[test]
    fn voters_are_spread_evenly_over_hosts_if_zones_cannot_help() {
        for (hosts, drives, expected) in [(3, 4, &[3, 3, 3][..]), (5, 3, &[2, 2, 2, 2, 1]), (1, 12, &[9])] {
            let drive = |at: usize| {
                let location = Location { host: (at / drives).to_string(), ..Location::default() };
                Drive { zone: (at / drives % 2).to_string(), location, is_up: true, ..Drive::default() }
            };
            let members = (1..).map(DriveId).zip((0..hosts * drives).map(drive)).collect();
            let map = ClusterMap { drives: members, ..ClusterMap::default() };
            let voters = settled_voters(&map);
            let on_host = |host| voters.iter().filter(|id| usize::from(id.0 - 1) / drives == host).count();
            assert_eq!((0..hosts).map(on_host).collect::<Vec<_>>(), expected);
            // The choice is stable whichever voter leads.
            for leader in voters.iter().copied().map(Some) {
                let learners = map.drives.keys().copied().filter(|id| !voters.contains(id)).collect();
                let raft = RaftStatus { leader, voters: voters.clone(), learners, ..RaftStatus::default() };
                assert!(voters_across_domains(&map, &raft).is_none_or(|next| next == voters));
            }
        }
    }

    fn cluster(up: &[(u16, bool)]) -> ClusterMap {
        let drive = |(id, is_up): &(u16, bool)| {
            (DriveId(*id), Drive { store: id.to_string(), incarnation: 1, is_up: *is_up, ..Drive::default() })
        };
        let map = ClusterMap { drives: up.iter().map(drive).collect(), ..ClusterMap::default() };
        map.apply(&MapChange::SetMappings(initial_mappings(&map, 8))).expect("never refused")
    }

    /// Returns a reachable peer that has registered in `map`.
    fn registered(map: &ClusterMap, drive: DriveId) -> (DriveId, Peer) {
        let (incarnation, now) = (map.drives[&drive].incarnation, MonoTime::default());
        let heartbeat =
            Heartbeat { drive, incarnation, applied: Some(Default::default()), ..Heartbeat::default() };
        (drive, Peer::new(heartbeat, now, now))
    }

    #[test]
    fn the_number_of_voters_is_kept_odd() {
        let now = MonoTime::default();
        let ids = |ids: &[u16]| ids.iter().copied().map(DriveId).collect::<BTreeSet<_>>();
        let next = |map: &ClusterMap, voters: &[u16], learners: &[u16], reachable: &[u16]| {
            let raft = RaftStatus { voters: ids(voters), learners: ids(learners), ..RaftStatus::default() };
            let peer = |id: &DriveId| registered(map, *id);
            next_membership_change(map, &raft, &ids(reachable).iter().map(peer).collect(), now)
        };
        let all = cluster(&[(1, true), (2, true), (3, true)]);
        assert_eq!(next(&all, &[1], &[2], &[2]), None, "two voters tolerate no more failures than one");
        assert_eq!(
            next(&all, &[1], &[2, 3], &[2, 3]),
            Some(MembershipChange::Promote(vec![DriveId(2), DriveId(3)]))
        );
        assert_eq!(next(&all, &[1, 2], &[3], &[2, 3]), Some(MembershipChange::Promote(vec![DriveId(3)])));
        let with_leaving = all.apply(&MapChange::SetState(DriveId(3), DriveState::Leaving)).expect("known");
        assert_eq!(next(&with_leaving, &[1, 2, 3], &[], &[2, 3]), None, "it still stores PGs");
        assert_eq!(
            next(&with_leaving, &[1, 2, 3], &[], &[2]),
            None,
            "removing it would not lower the quorum"
        );
        let four = with_leaving
            .apply(&MapChange::RegisterDrive(DriveId(4), Drive { is_up: true, ..Drive::default() }))
            .expect("new");
        assert_eq!(next(&four, &[1, 2, 3], &[4], &[2, 4]), Some(MembershipChange::Remove(DriveId(3))));
        assert_eq!(next(&four, &[1, 2], &[4], &[2, 4]), Some(MembershipChange::Promote(vec![DriveId(4)])));
        assert_eq!(
            next(&with_leaving, &[1, 2], &[], &[2, 3]),
            Some(MembershipChange::AddLearners(vec![DriveId(3)])),
            "it started again"
        );
    }

    #[test]
    fn joining_drives_become_learners_in_batches() {
        let now = MonoTime::default();
        let raft = RaftStatus { voters: [DriveId(1)].into(), ..RaftStatus::default() };
        let peers: Peers =
            (2..50).map(|id| (DriveId(id), Peer::new(Heartbeat::default(), now, now))).collect();
        let batch = peers.keys().copied().take(NEW_LEARNERS_MAX).collect();
        assert_eq!(
            next_membership_change(&cluster(&[(1, true)]), &raft, &peers, now),
            Some(MembershipChange::AddLearners(batch))
        );
    }

    #[test]
    fn both_drives_of_a_mirror_vote() {
        let (voters, learners) = ([DriveId(1)].into(), [DriveId(257)].into());
        let raft = RaftStatus { voters, learners, ..RaftStatus::default() };
        let mirror = cluster(&[(1, true), (257, true)]);
        let change = |heartbeat: Option<Heartbeat>| {
            let now = MonoTime::default();
            let peers = Peers::from_iter(heartbeat.map(|it| (it.drive, Peer::new(it, now, now))));
            next_membership_change(&mirror, &raft, &peers, now)
        };
        let ready = Heartbeat::clone(&registered(&mirror, DriveId(257)).1.heartbeat);
        assert_eq!(change(Some(ready.clone())), Some(MembershipChange::Promote(vec![DriveId(257)])));
        assert_eq!(change(None), None, "it does not respond");
        assert_eq!(
            change(Some(Heartbeat { applied: None, ..ready.clone() })),
            None,
            "it has lost its metadata"
        );
        assert_eq!(change(Some(Heartbeat { incarnation: 2, ..ready })), None, "it has not registered yet");
    }

    #[test]
    fn the_hosts_of_a_pair_have_equally_many_voters_until_it_ends() {
        let ids = |ids: &[u16]| BTreeSet::from_iter(ids.iter().copied().map(DriveId));
        let next = |pair, voters: &[u16], learners: &[u16]| {
            let mut map = cluster(&Vec::from_iter(voters.iter().chain(learners).map(|id| (*id, true))));
            map.policy.pair = pair;
            let (leader, voters, learners) = (Some(DriveId(1)), ids(voters), ids(learners));
            let peers = map.drives.keys().map(|id| registered(&map, *id)).collect();
            let raft = RaftStatus { leader, voters, learners, ..RaftStatus::default() };
            next_membership_change(&map, &raft, &peers, MonoTime::default())
        };
        let replace = |voters| Some(MembershipChange::ReplaceVoters(ids(voters)));
        assert_eq!(next(PairMode::On, &[1], &[2]), replace(&[1, 2]));
        assert_eq!(next(PairMode::On, &[1, 2, 257], &[258, 513]), replace(&[1, 2, 257, 258]));
        assert_eq!(next(PairMode::On, &[1, 2, 257, 258], &[513]), None);
        assert_eq!(next(PairMode::Off, &[1, 2], &[]), replace(&[1]));
    }

    #[test]
    fn a_leaving_voter_is_removed_only_after_it_has_been_replaced() {
        let (now, ids) =
            (MonoTime::default(), |ids: &[u16]| ids.iter().copied().map(DriveId).collect::<BTreeSet<_>>());
        let raft = |voters, learners| RaftStatus {
            voters: ids(voters),
            learners: ids(learners),
            ..RaftStatus::default()
        };
        let mut map = cluster(&[(1, true), (2, false)]);
        for (id, state) in [(3, DriveState::Leaving), (4, DriveState::Active)] {
            map.drives.insert(DriveId(id), Drive { is_up: true, state, ..Drive::default() });
        }
        let reachable = |all| ids(all).into_iter().map(|id| registered(&map, id)).collect();
        let before = raft(&[1, 2, 3], &[4]);
        assert_eq!(next_removal(&map, &before), None, "without it there would be no majority");
        let replaced = Some(MembershipChange::ReplaceVoters(ids(&[1, 2, 4])));
        assert_eq!(next_membership_change(&map, &before, &reachable(&[1, 3, 4]), now), replaced);
        assert_eq!(
            next_membership_change(&map, &before, &reachable(&[1, 3]), now),
            None,
            "the new voters would have no reachable majority"
        );
        assert_eq!(
            next_removal(&map, &raft(&[1, 2, 4], &[3])),
            Some(MapChange::SetState(DriveId(3), DriveState::Removed))
        );
    }
}
