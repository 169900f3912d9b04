//! Merges a listing on each host, so that a page takes one request per host and not one per shard.
//!
//! The shard that merges is only a relay: each primary still checks its own leases. A relay never
//! retries. After a failure, the gateway calls the primaries itself.

use std::collections::BTreeMap;

use stria_base::PgId;
use stria_engine::{
    EngineError, Operation,
    calls::List,
    list::{self, FetchCost, ListPage},
};
use stria_env::Env;

use crate::{
    rpc::{ExecuteCall, HostAddress, ListOnHost, PeerShard},
    shard::ClusterView,
};

/// The PGs that one request lists.
pub(crate) struct ListSource {
    pub(crate) pgs: Vec<PgId>,
    /// The shard that merges them; `None` if they have one primary, which is called directly.
    pub(crate) relay: Option<PeerShard>,
}

/// Combines the groups of PGs for which `remote_primary` names shards of the same host. The relay
/// is one of these shards, chosen by `random`, which spreads the work over the host's cores.
pub(crate) fn group_by_host(
    groups: Vec<Vec<PgId>>,
    remote_primary: impl Fn(PgId) -> Option<PeerShard>,
    random: impl Fn() -> u64,
) -> Vec<ListSource> {
    let mut hosts: BTreeMap<HostAddress, (Vec<PeerShard>, Vec<PgId>)> = BTreeMap::new();
    let mut direct = Vec::new();
    for pgs in groups {
        let Some(primary) = remote_primary(pgs[0]) else {
            direct.push(ListSource { pgs, relay: None });
            continue;
        };
        let (shards, host_pgs) = hosts.entry(primary.host).or_default();
        shards.push(primary);
        host_pgs.extend(pgs);
    }
    let remote = hosts.into_values().map(|(shards, pgs)| ListSource {
        pgs,
        relay: (shards.len() > 1).then(|| shards[random() as usize % shards.len()]),
    });
    remote.chain(direct).collect()
}

/// Has `relay` list PGs of its host.
pub(crate) async fn call_relay<E: Env>(
    view: &ClusterView<E>,
    relay: PeerShard,
    list: List,
) -> Result<ListPage, EngineError> {
    let response = view.peers.call(relay, ListOnHost(Box::new(list)), view.peers.call_timeout(0)).await;
    response.unwrap_or(Err(EngineError::WrongShard))
}

/// Handles [`ListOnHost`].
pub(super) async fn merge_own_shards<E: Env>(
    view: &ClusterView<E>,
    list: &List,
) -> Result<ListPage, EngineError> {
    let mut shards: BTreeMap<PeerShard, Vec<PgId>> = BTreeMap::new();
    for &pg in &list.pgs {
        let primary = view.map().mapping(pg).and_then(|mapping| view.peer(mapping.primary, pg));
        let primary =
            primary.filter(|peer| view.peers.is_on_this_host(peer) && view.is_reachable(peer.drive));
        shards.entry(primary.ok_or(EngineError::WrongShard)?).or_default().push(pg);
    }
    let shards = &Vec::from_iter(shards);
    let fetch = |index: usize, query| async move {
        let (primary, pgs) = shards[index].clone();
        let call = Box::new(List { bucket: list.bucket, pgs: pgs.clone(), query }.into());
        let reply = view.peers.call(primary, ExecuteCall { pgs, call }, view.peers.call_timeout(0)).await;
        List::output(*reply.or(Err(EngineError::WrongShard))?)
    };
    list::merge(&list.query, shards.iter().map(|(_, pgs)| pgs.len()).collect(), FetchCost::RoundTrip, fetch)
        .await
}
