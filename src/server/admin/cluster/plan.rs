//! The routes that predict the effect of a change without making it: `/cluster/plan` and
//! `/cluster/ok-to-stop`.

use std::collections::{BTreeMap, BTreeSet};

use hyper::StatusCode;
use stria_api::operations::{ChangePlan, DrivePlan};
use stria_api::routes;
use stria_base::units::print_size;
use stria_base::{counted, space::NEAR_FULL_PERCENT};
use stria_http::Query;
use stria_peer::clock::mono_now;
use stria_placement::{
    ClusterMap, DRIVE_ID_STRIDE, Drive, DriveId, DriveName, DriveNameError, DriveState, Forecast, Location,
    MapChange, min_replicas,
};
use stria_supervisor::{DriveStats, drive_stats, settled_voters, space, tolerance::Quorums};
use tokio::sync::Mutex;

use super::{
    AdminResponse, ClusterHandle, json_response, parameter, settings,
    status::{current_map, failures_tolerated},
    text_response,
};
use crate::task::blocking;

/// Maximum number of drives that one plan adds.
const ADDED_DRIVES_MAX: u16 = 128;

/// Held while a plan is computed, so that plans use at most one thread.
static PLANNER: Mutex<()> = Mutex::const_new(());

fn reported_stats(cluster: &ClusterHandle) -> BTreeMap<DriveId, DriveStats> {
    let local = cluster.stats.total();
    cluster.connections.with_table(|table| drive_stats(&table.peers, cluster.drive, local, mono_now()))
}

/// Returns the members that run in the same server as drive `id`, which may have been removed. They
/// have the same host id and host name. A drive that is up in another process was moved.
pub(super) fn drives_of_server(map: &ClusterMap, id: DriveId) -> impl Iterator<Item = (DriveId, &Drive)> {
    let own = map.drives.get(&id);
    // A drive that is down keeps its name when the machine is renamed, but the location is stable.
    let is_on_host = move |drive: &Drive| {
        own.is_some_and(|own| {
            own.name.host == drive.name.host
                || !own.location.host.is_empty() && own.location.host == drive.location.host
        })
    };
    let running = own.filter(|drive| drive.is_up && drive.state != DriveState::Removed);
    let process = running.map(|drive| drive.process_id);
    map.drives.iter().map(|(other, drive)| (*other, drive)).filter(move |(other, drive)| {
        let runs_elsewhere = drive.is_up && process.is_some_and(|process| process != drive.process_id);
        other.0 % DRIVE_ID_STRIDE == id.0 % DRIVE_ID_STRIDE
            && drive.state != DriveState::Removed
            && is_on_host(drive)
            && !runs_elsewhere
    })
}

/// Returns the drives of every server that `target` names. A server stops with all its drives, and
/// keeps its id when its first drive is replaced.
fn stopped_drives(map: &ClusterMap, target: &str) -> BTreeSet<DriveId> {
    let has_name =
        |drive: &Drive| drive.name.matches(target) || !target.is_empty() && drive.location.host == target;
    let named = map.drives.iter().filter(|(id, drive)| {
        id.to_string() == target || drive.state != DriveState::Removed && has_name(drive)
    });
    named.flat_map(|(id, _)| drives_of_server(map, *id)).map(|(id, _)| id).collect()
}

/// Returns the lines which say that the `stopped` drives belong to several hosts, if they do. The
/// hosts of one machine have the same name, and those of different machines may have equal paths.
fn several_hosts_note(map: &ClusterMap, target: &str, stopped: &BTreeSet<DriveId>) -> Option<String> {
    let mut remaining = stopped.clone();
    let mut hosts = Vec::new();
    while let Some(id) = remaining.pop_first() {
        for (sibling, _) in drives_of_server(map, id) {
            remaining.remove(&sibling);
        }
        let drive = &map.drives[&id];
        hosts.push(format!("{} at {} (id {id})", drive.name.host, drive.address));
    }
    (hosts.len() > 1).then(|| {
        format!(
            "\nnote: '{target}' means {} hosts, which were checked together: {}\nhint: to check only one of them, pass its id",
            hosts.len(),
            hosts.join(", ")
        )
    })
}

/// Responds with 200 if the cluster keeps serving without the servers that `target` names, else
/// with 412.
pub(super) fn ok_to_stop(cluster: &ClusterHandle, query: Query<'_>) -> AdminResponse {
    let (map, target) = (current_map(cluster), parameter(query, "target"));
    let stopped = stopped_drives(&map, &target);
    if stopped.is_empty() {
        return text_response(StatusCode::NOT_FOUND, DriveNameError::Unknown(target));
    }
    let checked =
        Quorums::new(&map, &cluster.raft_status().voters, &reported_stats(cluster)).check_stop(&stopped);
    let drives = Vec::from_iter(stopped.iter().map(|id| map.drives[id].name.describe(*id))).join(", ");
    let note = several_hosts_note(&map, &target, &stopped).unwrap_or_default();
    let why = match checked {
        _ if map.pair().is_host_of_pair(&Vec::from_iter(stopped.iter().copied())) => {
            "the hosts are a pair, so writes would pause; see docs/how-to/two-hosts.md".to_owned()
        }
        Ok(()) if cluster.lease.has_quorum() => {
            return text_response(StatusCode::OK, format!("{drives} can be stopped{note}"));
        }
        Ok(()) => "this host has no contact with a Raft quorum".to_owned(),
        Err(error) => error.to_string(),
    };
    let message = format!("{drives} cannot be stopped safely: {why}\nhint: see `stria cluster status`{note}");
    text_response(StatusCode::PRECONDITION_FAILED, message)
}

/// A change whose effect is predicted.
#[derive(Clone, Copy)]
pub(super) enum PlannedChange<'a> {
    AddDrive,
    RemoveDrive,
    /// The setting with this name.
    Setting(&'a str),
}

/// Predicts the effect of `change`, whose details are in `query`.
pub(super) async fn plan_page(
    cluster: &ClusterHandle,
    change: PlannedChange<'_>,
    query: Query<'_>,
) -> AdminResponse {
    let map = cluster.state().cluster.clone();
    let changes = match change {
        PlannedChange::AddDrive => {
            new_drives(&map, query).map_err(|why| text_response(StatusCode::BAD_REQUEST, why))
        }
        PlannedChange::RemoveDrive => {
            let ids = parameter(query, "node");
            let ids: Result<BTreeSet<u16>, _> = ids.split(',').map(str::parse).collect();
            let leave = |id| MapChange::SetState(DriveId(id), DriveState::Leaving);
            ids.map(|ids| ids.into_iter().map(leave).collect())
                .map_err(|_| text_response(StatusCode::BAD_REQUEST, "expected ?node=N, or ?node=N,M"))
        }
        PlannedChange::Setting(name) => settings::check(&map, name, query).map(|change| vec![change]),
    };
    let changes = match changes {
        Ok(changes) => changes,
        Err(response) => return response,
    };
    let plan = move |map: &ClusterMap, stats: &_, bytes_per_s| {
        let changed = apply(map, &changes)?;
        check_space(map, &changed, stats).map(|()| predict(&changed, stats, bytes_per_s))
    };
    match compute(cluster, plan).await {
        Ok(plan) => json_response::<routes::PlanAddDrive>(StatusCode::OK, &plan),
        Err(why) => text_response(StatusCode::CONFLICT, why),
    }
}

/// Calls `plan` with the map, the drives' statistics and the local rebalance rate. A large plan
/// takes seconds, for which the control thread must not stop running Raft.
async fn compute<T: Send + 'static>(
    cluster: &ClusterHandle,
    plan: impl FnOnce(&ClusterMap, &BTreeMap<DriveId, DriveStats>, Option<u64>) -> T + Send + 'static,
) -> T {
    let turn = PLANNER.lock().await;
    let (map, stats) = (cluster.state().cluster.clone(), reported_stats(cluster));
    let bytes_per_s = cluster.rebalance_bytes_per_s;
    blocking(move || {
        let _turn = turn;
        plan(&map, &stats, bytes_per_s)
    })
    .await
}

/// Checks that the drives have space for the data that `change` would move.
///
/// # Errors
/// A message with a hint, if they do not.
pub async fn check_fits(cluster: &ClusterHandle, change: MapChange) -> Result<(), String> {
    let check = move |map: &ClusterMap, stats: &_, _| {
        map.apply(&change).map_or(Ok(()), |changed| check_space(map, &changed, stats))
    };
    compute(cluster, check).await
}

/// Refuses to add replicas or to remove working drives if the data would not fit. Nothing is gained
/// by keeping a drive that is down.
fn check_space(
    map: &ClusterMap,
    changed: &ClusterMap,
    stats: &BTreeMap<DriveId, DriveStats>,
) -> Result<(), String> {
    let keeps_drives =
        map.storage_drives().all(|(id, drive)| !drive.is_up || changed.drives[&id].is_storage());
    if keeps_drives && changed.replicas() <= map.replicas() {
        return Ok(());
    }
    let predicted = space::predicted_bytes(changed, &Forecast::of(changed), stats);
    let Some((drive, usage)) = space::overfilled_drive(&predicted, stats) else { return Ok(()) };
    Err(format!(
        "this change could not finish: {} would have to store about {}, and be at least {NEAR_FULL_PERCENT} % full\nhint: delete objects or add a drive first",
        DriveName::of(map, drive).describe(drive),
        print_size(usage.used_bytes)
    ))
}

/// Returns the registrations of `count` drives, with the ids that join tokens would suggest.
fn new_drives(map: &ClusterMap, query: Query<'_>) -> Result<Vec<MapChange>, String> {
    let number = |name, default: u16, max: u16| match parameter(query, name).as_str() {
        "" => Ok(default),
        text => text
            .parse()
            .ok()
            .filter(|number| (1..=max).contains(number))
            .ok_or(format!("invalid {name}\nhint: use 1 to {max}")),
    };
    let (zone, location) = Location::parse(&parameter(query, "location"))
        .map_err(|error| format!("invalid location\nhint: {error}"))?;
    let typical = map.storage_drives().last().map(|(_, drive)| drive.clone()).unwrap_or_default();
    let weight = number("weight", typical.weight, u16::MAX)?;
    let drive = Drive { zone, location, weight, shards: typical.shards, is_up: true, ..Drive::default() };
    let unused = (1..=u16::MAX).map(DriveId).filter(|id| !map.drives.contains_key(id));
    let count = number("count", 1, ADDED_DRIVES_MAX)?;
    Ok(unused.take(count.into()).map(|id| MapChange::RegisterDrive(id, drive.clone())).collect())
}

fn apply(map: &ClusterMap, changes: &[MapChange]) -> Result<ClusterMap, String> {
    let changed = changes.iter().try_fold(map.clone(), |map, change| map.apply(change));
    let changed = changed.map_err(|error| error.to_string())?;
    let (remaining, needed) = (changed.storage_drives().count(), min_replicas(&changed));
    if remaining < needed.min(map.storage_drives().count()) {
        return Err(format!(
            "this change could not finish: {} would remain for {}\nhint: add a drive first, or lower the replica count",
            counted(remaining, "storage drive", "storage drives"),
            counted(needed, "replica", "replicas")
        ));
    }
    Ok(changed)
}

/// Predicts the rebalancing of `map`, assuming that all PGs are equally large.
fn predict(
    map: &ClusterMap,
    stats: &BTreeMap<DriveId, DriveStats>,
    local_bytes_per_s: Option<u64>,
) -> ChangePlan {
    let pgs_on =
        |map: &ClusterMap, id: &DriveId| map.pgs.iter().filter(|mapping| mapping.acting.contains(id)).count();
    let forecast = Forecast::of(map);
    let predicted = space::predicted_bytes(map, &forecast, stats);
    let Forecast { map: settled, backfills } = forecast;
    let space_of = |id| stats.get(id).and_then(|stats| stats.space);
    // A drive receives what it gains, and at least its new PGs at its mean size.
    let received = |(id, after): (&DriveId, &u64)| {
        let by_pgs =
            after / pgs_on(&settled, id).max(1) as u64 * backfills.get(id).map_or(0, |pgs| *pgs as u64);
        by_pgs.max(after.saturating_sub(stats.get(id).and_then(|it| it.space).map_or(0, |it| it.used_bytes)))
    };
    let drives = settled.drives.keys().map(|id| {
        let pgs_after = pgs_on(&settled, id);
        DrivePlan {
            drive_id: id.0,
            name: DriveName::of(map, *id),
            pgs_before: pgs_on(map, id),
            pgs_after,
            bytes_after: predicted[id],
            used_percent_after: space_of(id).map(|space| space.with_used(predicted[id]).percent()),
        }
    });
    let healthy = settled.drives.keys().map(|id| (*id, DriveStats::default())).collect();
    let rate = map.policy.rebalance_bytes_per_s.or(local_bytes_per_s);
    let replicas_copied = backfills.values().sum();
    ChangePlan {
        replicas_copied,
        replicas_total: settled.pgs.iter().map(|mapping| mapping.acting.len()).sum(),
        copied_bytes: predicted.iter().map(received).sum(),
        seconds_min: rate.map_or(0, |rate| predicted.iter().map(received).max().unwrap_or(0).div_ceil(rate)),
        settings: (&settled).into(),
        failures_tolerated: failures_tolerated(&settled, &settled_voters(&settled), &healthy),
        drives: drives.filter(|drive| drive.pgs_before + drive.pgs_after > 0).collect(),
    }
}

#[cfg(test)]
mod tests {
    use stria_placement::{ProcessId, initial_mappings};

    use super::*;

    #[test]
    fn a_server_stops_with_all_its_drives() {
        let drive = |id: u16, process: u64| {
            let name = DriveName { host: format!("h{process}"), path: format!("/d{id}") };
            (DriveId(id), Drive { name, process_id: ProcessId(process), is_up: true, ..Drive::default() })
        };
        let drives = [drive(1, 1), drive(2, 2), drive(258, 2), drive(514, 2), drive(257, 3)];
        let mut map = ClusterMap { drives: drives.into(), ..ClusterMap::default() };
        let stopped = |map: &ClusterMap, target: &str| {
            Vec::from_iter(stopped_drives(map, target).iter().map(|id| id.0))
        };
        for target in ["2", "258", "h2", "h2:/d2", "/d514"] {
            assert_eq!(stopped(&map, target), [2, 258, 514], "{target}");
        }
        assert_eq!(stopped(&map, "1"), [1], "drive 257 was moved to another process");
        assert!(stopped(&map, "770").is_empty());
        map.drives.get_mut(&DriveId(2)).expect("exists").state = DriveState::Removed;
        assert_eq!(stopped(&map, "2"), [258, 514]);
        map.drives.get_mut(&DriveId(1)).expect("exists").is_up = false;
        assert_eq!(stopped(&map, "1"), [1], "drive 257 is on another host");
        for id in [1, 257] {
            map.drives.get_mut(&DriveId(id)).expect("exists").location.host = "server-1".into();
        }
        assert_eq!(stopped(&map, "1"), [1, 257], "the machine was renamed");
    }

    #[test]
    fn a_name_of_several_hosts_is_reported_as_such() {
        let drive = |id: u16| {
            let name = DriveName { host: "vm".into(), path: format!("/d{id}") };
            let address = format!("127.0.0.1:700{}", id % DRIVE_ID_STRIDE);
            (DriveId(id), Drive { name, address, ..Drive::default() })
        };
        let map = ClusterMap { drives: [1, 2, 257, 258].map(drive).into(), ..ClusterMap::default() };
        let note = |target: &str| several_hosts_note(&map, target, &stopped_drives(&map, target));
        let both = note("vm").expect("two hosts");
        assert!(both.contains(": vm at 127.0.0.1:7001 (id 1), vm at 127.0.0.1:7002 (id 2)\n"), "{both}");
        assert_eq!(note("2"), None);
        assert_eq!(note("vm:/d257"), None);
    }

    #[test]
    fn a_fourth_drive_receives_a_quarter_of_the_data() {
        let add = |map: &ClusterMap, query: &str| {
            apply(map, &new_drives(map, Query::new(query.as_bytes())).expect("valid")).expect("possible")
        };
        let three = add(&ClusterMap::default(), "count=3");
        let three = three.apply(&MapChange::SetMappings(initial_mappings(&three, 1_000))).expect("accepted");
        let space = Some(stria_base::SpaceUsage { used_bytes: 1_000_000, available_bytes: 0 });
        let full = DriveStats { space, ..DriveStats::default() };
        let plan =
            predict(&add(&three, ""), &three.drives.keys().map(|id| (*id, full)).collect(), Some(1_000));
        assert!((700..800).contains(&plan.replicas_copied), "{plan:?}");
        let copied = plan.replicas_copied;
        assert_eq!((plan.copied_bytes, plan.seconds_min), (1_000 * copied as u64, copied as u64));
        assert_eq!(
            (plan.drives[3].pgs_before, plan.drives[3].pgs_after, plan.replicas_total),
            (0, copied, 3_000)
        );
        let refused = apply(&three, &[MapChange::SetState(DriveId(1), DriveState::Leaving)]);
        assert!(refused.is_err_and(|why| why.contains("2 storage drives would remain")));
    }
}
