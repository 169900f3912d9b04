//! `POST /cluster/link-test`: all cores of this host send to all other hosts.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use hyper::StatusCode;
use stria_api::{operations::HostLink, routes::TestLinks};
use stria_env::Env;
use stria_http::Query;
use stria_pg::LinkSample;
use stria_placement::DriveId;
use tokio::sync::{Mutex, oneshot};

use super::{AdminResponse, ClusterHandle, json_response, parameter, text_response};

const MILLISECONDS: RangeInclusive<u64> = 100..=10_000;
const MILLISECONDS_DEFAULT: u64 = 1_000;

/// Held during a test, because two would halve each other's results.
static RUNNING: Mutex<()> = Mutex::const_new(());

pub(super) async fn run(
    cluster: &ClusterHandle,
    query: Query<'_>,
    signature: String,
) -> Result<AdminResponse, AdminResponse> {
    cluster.consume_signature(signature).await.map_err(|error| text_response(StatusCode::CONFLICT, error))?;
    let milliseconds = match &*parameter(query, "milliseconds") {
        "" => Some(MILLISECONDS_DEFAULT),
        given => given.parse().ok().filter(|given| MILLISECONDS.contains(given)),
    };
    let invalid = || text_response(StatusCode::BAD_REQUEST, "invalid milliseconds\nhint: use 100 to 10000");
    let duration = Duration::from_millis(milliseconds.ok_or_else(invalid)?);
    let busy = |_| text_response(StatusCode::CONFLICT, "another link test is running on this host");
    let _running = RUNNING.try_lock().map_err(busy)?;
    let unavailable = |why: String| text_response(StatusCode::SERVICE_UNAVAILABLE, why);
    let shards = cluster.shards.get().ok_or_else(|| unavailable("the host is starting; try again".into()))?;
    let pending = shards.cores.run(move |core| {
        let ((sender, samples), gateway) = (oneshot::channel(), core.gateway.clone());
        core.env.spawn(async move { drop(sender.send(gateway.test_links(duration).await)) });
        samples
    });
    let (mut sums, map) = (BTreeMap::<DriveId, LinkSample>::new(), cluster.state().cluster.clone());
    for samples in pending.await {
        for (drive, sample) in samples.await.unwrap_or_default() {
            let host = map.drives.get(&drive).map_or("", |drive| &drive.name.host);
            let sample = sample.ok_or_else(|| unavailable(format!("the host {host} does not respond")))?;
            let sum = sums.entry(drive).or_insert(LinkSample { bytes_per_second: 0, ..sample });
            sum.round_trip = sum.round_trip.min(sample.round_trip);
            sum.bytes_per_second += sample.bytes_per_second;
        }
    }
    let links = sums.into_iter().filter_map(|(drive, sum)| {
        let drive = map.drives.get(&drive)?;
        Some(HostLink {
            host: drive.name.host.clone(),
            address: drive.address.to_string(),
            round_trip_us: sum.round_trip.as_secs_f64() * 1e6,
            bytes_per_second: sum.bytes_per_second,
        })
    });
    Ok(json_response::<TestLinks>(StatusCode::OK, &links.collect()))
}
