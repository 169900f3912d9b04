//! Measures the links to other hosts, through the connections that carry bodies.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use stria_base::{KIB, PgId};
use stria_env::{Env, sync::join_all};
use stria_placement::DriveId;

use super::PgClient;
use crate::{
    error::RpcError,
    rpc::{Attachment, Echo},
    shard::ClusterView,
    timeouts::Clock,
};

/// The size of each request. It is that of a cell, so the receiver uses the same buffers.
const CHUNK_BYTES: u64 = 256 * KIB;
/// The number of requests in flight from one core to one host.
const DEPTH: usize = 6;
/// The round trip is the shortest of this many.
const ROUND_TRIPS: usize = 20;

/// One core's measurement of the link to one host.
#[derive(Clone, Copy, Debug)]
pub struct LinkSample {
    /// The time of an empty request.
    pub round_trip: Duration,
    /// The rate at which the core has sent bytes, while it was sending to all other hosts too.
    pub bytes_per_second: u64,
}

impl<E: Env> PgClient<E> {
    /// Sends to all other hosts for `duration`. Returns the results by the first drive of each host
    /// that is up, with `None` if a request has failed.
    pub async fn test_links(&self, duration: Duration) -> BTreeMap<DriveId, Option<LinkSample>> {
        let Some(view) = self.client().map(|client| &*client.view) else { return BTreeMap::new() };
        let mut hosts = BTreeMap::new();
        for (drive, _) in view.live_shards().into_iter().filter(|(drive, _)| !view.is_on_this_host(*drive)) {
            if let Some(peer) = view.peer(drive, PgId(0)) {
                hosts.entry(peer.host).or_insert(drive);
            }
        }
        let round_trips = join_all(hosts.values().map(|drive| round_trip(view, *drive))).await;
        let chunk = Bytes::from(vec![0; CHUNK_BYTES as usize]);
        let rates = join_all(hosts.values().map(|drive| send_rate(view, *drive, &chunk, duration))).await;
        let samples = round_trips.into_iter().zip(rates).map(|(round_trip, rate)| {
            Some(LinkSample { round_trip: round_trip.ok()?, bytes_per_second: rate.ok()? })
        });
        hosts.into_values().zip(samples).collect()
    }
}

async fn send<E: Env>(view: &ClusterView<E>, drive: DriveId, bytes: Bytes) -> Result<(), RpcError> {
    // The requests go to all shards, so that no single core of the receiver is the limit.
    let shard = PgId(view.env.random() as u16);
    view.send_chunk(drive, shard, Echo(Bytes::new()), Attachment::from(bytes)).await.map(drop)
}

async fn round_trip<E: Env>(view: &ClusterView<E>, drive: DriveId) -> Result<Duration, RpcError> {
    let mut shortest = Duration::MAX;
    for _ in 0..ROUND_TRIPS {
        let started = view.env.now();
        send(view, drive, Bytes::new()).await?;
        shortest = shortest.min(view.env.now() - started);
    }
    Ok(shortest)
}

async fn send_rate<E: Env>(
    view: &ClusterView<E>,
    drive: DriveId,
    chunk: &Bytes,
    duration: Duration,
) -> Result<u64, RpcError> {
    let started = view.env.now();
    let stream = async |_| {
        let mut bytes = 0;
        while view.env.now() < started + duration {
            send(view, drive, chunk.clone()).await?;
            bytes += CHUNK_BYTES;
        }
        Ok(bytes)
    };
    let bytes: u64 = join_all((0..DEPTH).map(stream)).await.into_iter().sum::<Result<_, RpcError>>()?;
    Ok((bytes as f64 / (view.env.now() - started).as_secs_f64()) as u64)
}
