//! Faults injected into a cluster under load: host crashes and network partitions.
//!
//! Invariant: after an outage, all hosts serve again and no packets are dropped.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use stria_bench::Random;
use stria_harness::cluster::Cluster;

use super::network::{Network, Way};
use crate::{client::Client, worker::BUCKET};

/// Maximum time for which a host stays down, and for which a partition lasts.
const DEAD_MS_MAX: u64 = 12_000;
const CUT_MS_MAX: u64 = 20_000;
/// A host that is killed while it starts lives at most so long.
const START_MS_MAX: u64 = 500;
/// Minimum time from a host's death to the end of the failover.
const FAILOVER_MIN: Duration = Duration::from_secs(1);
/// Number of keys that are read while one host is dead, and the pause between two reads of each.
const WATCHED_KEYS: usize = 16;
const WATCH_PAUSE_MS: u64 = 50;

/// An outage that is over.
pub struct Outage {
    /// A description of the outage.
    pub what: String,
    /// Number of kills or partitions in this outage.
    pub count: u64,
}

fn pause(ms: u64) {
    thread::sleep(Duration::from_millis(ms));
}

/// Formats the id of a host, and marks the leader.
fn name(nth: usize, leader: Option<usize>) -> String {
    format!("host {}{}", nth + 1, if leader == Some(nth) { " (leader)" } else { "" })
}

/// Kills a host, now and then several at once, and starts each again after a random time.
///
/// # Errors
/// When a host had ended by itself, or does not come back.
pub fn kill(hosts: &mut Cluster, random: &mut Random) -> io::Result<Outage> {
    let count = match random.below(12) {
        0 => hosts.count(),
        1 | 2 => 2,
        _ => 1,
    };
    let (leader, first) = (hosts.leader(), random.below(hosts.count() as u64) as usize);
    let mut dead: Vec<(u64, usize)> =
        (0..count).map(|nth| (random.below(DEAD_MS_MAX), (first + nth) % hosts.count())).collect();
    dead.sort_unstable();
    dead.iter().try_for_each(|(_, nth)| hosts.kill(*nth))?;
    let (begun, mut kills) = (Instant::now(), count as u64);
    let reads = match dead[..] {
        [(after_ms, nth)] => watch_reads(hosts, nth, Duration::from_millis(after_ms)),
        _ => String::new(),
    };
    for (after_ms, nth) in &dead {
        thread::sleep(Duration::from_millis(*after_ms).saturating_sub(begun.elapsed()));
        hosts.start(*nth)?;
        if random.below(5) == 0 {
            pause(random.below(START_MS_MAX));
            hosts.kill(*nth)?;
            hosts.start(*nth)?;
            kills += 1;
        }
    }
    dead.iter().try_for_each(|(_, nth)| hosts.wait(*nth))?;
    let describe = |(after_ms, nth): &(u64, usize)| {
        format!("{} dead for {:.1} s", name(*nth, leader), *after_ms as f64 / 1e3)
    };
    Ok(Outage { what: dead.iter().map(describe).collect::<Vec<_>>().join(", ") + &reads, count: kills })
}

/// Reads keys repeatedly and independently while the host `dead` is down, but only keys with
/// another primary. Reports how many never waited for a failover, and their maximum latency.
fn watch_reads(hosts: &Cluster, dead: usize, time: Duration) -> String {
    let (begun, at) = (Instant::now(), hosts.live_hosts()[0]);
    let of_others = |key: &usize| hosts.primary_of(BUCKET, &format!("k{key}")) != Some(dead);
    let keys: Vec<usize> = (0..WATCHED_KEYS).filter(of_others).collect();
    let longest_wait = |key: usize| {
        let (mut client, mut longest) = (Client::new(at).within(FAILOVER_MIN), Duration::ZERO);
        while begun.elapsed() + FAILOVER_MIN < time {
            let asked = Instant::now();
            let response = client.request("GET", &format!("/{BUCKET}/k{key}"), b"").ok()?;
            [200, 404].contains(&response.status).then_some(())?;
            longest = longest.max(asked.elapsed());
            pause(WATCH_PAUSE_MS);
        }
        Some(longest)
    };
    let served: Vec<Duration> = thread::scope(|scope| {
        let threads: Vec<_> = keys.iter().map(|key| scope.spawn(move || longest_wait(*key))).collect();
        threads.into_iter().filter_map(|thread| thread.join().expect("no panic")).collect()
    });
    match served.iter().max().map(Duration::as_millis) {
        _ if keys.is_empty() => "; it was the primary of all watched keys".to_owned(),
        _ if time <= FAILOVER_MIN => String::new(),
        longest => {
            let (served, keys, ms) = (served.len(), keys.len(), longest.unwrap_or(0));
            format!("; {served} of {keys} keys of other primaries read throughout, within {ms} ms")
        }
    }
}

/// Drops packets between a host and another one or all others for a random time: in both directions
/// or in one.
///
/// # Errors
/// When the rules of the network are refused.
pub fn cut(hosts: &Cluster, network: &Network, random: &mut Random) -> io::Result<Outage> {
    let (leader, count) = (hosts.leader(), hosts.count());
    // Every other partition isolates the leader, which affects the cluster most.
    let one = leader.filter(|_| random.below(2) == 0).unwrap_or(random.below(count as u64) as usize);
    let mut others: Vec<usize> = (0..count).filter(|other| *other != one).collect();
    if random.below(3) == 0 {
        others = vec![others[random.below(others.len() as u64) as usize]];
    }
    let to = others.iter().map(|other| (one, *other));
    let from = others.iter().map(|other| (*other, one));
    let (arrow, ways): (_, Vec<Way>) = match random.below(4) {
        0 => ("reaches no more", to.collect()),
        1 => ("is not reached any more by", from.collect()),
        _ => ("is cut off from", to.chain(from).collect()),
    };
    let ms = 500 + random.below(CUT_MS_MAX);
    network.cut(&ways)?;
    pause(ms);
    network.cut(&[])?;
    let others = others.iter().map(|nth| name(*nth, leader)).collect::<Vec<_>>().join(" and ");
    let what = format!("{} {arrow} {others} for {:.1} s", name(one, leader), ms as f64 / 1e3);
    Ok(Outage { what, count: 1 })
}
