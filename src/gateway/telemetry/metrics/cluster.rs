//! The cluster metrics on `/metrics`, derived from the same status as `/cluster/status`.

use stria_api::{
    cluster::{ClusterStatus, DriveStatus},
    erasure::ErasureStatus,
};
use stria_placement::RaftPosition;

use super::{
    Exposition,
    exposition::{Family, Value},
};

/// Adds a series that is labelled with a drive's id, host and path.
fn add_for_drive(family: &mut Family, drive: &DriveStatus, value: impl Into<Value>) {
    family.add(
        &[("drive_id", &drive.drive_id), ("host", &drive.name.host), ("drive", &drive.name.path)],
        value,
    );
}

fn failures_tolerated(out: &mut Exposition, status: &ClusterStatus) {
    let family = out.gauge(
        "stria_cluster_failures_tolerated",
        "Further simultaneous failures of this kind of domain that the service or the data survives.",
    );
    for tolerated in &status.failures_tolerated {
        for (of, count) in [("service", tolerated.service), ("data", tolerated.data)] {
            family.add(&[("domain", &tolerated.domain), ("of", &of)], count as u64);
        }
    }
}

fn erasure(out: &mut Exposition, status: &ClusterStatus) {
    let help = "Bytes of erasure-coded objects that can lose this many more fragments; -1 is unreadable.";
    let family = out.gauge("stria_erasure_object_bytes", help);
    for (margin, bytes) in &status.erasure.bytes_by_margin {
        family.add(&[("margin", margin)], *bytes);
    }
    let per_drive = |family: &mut Family, value: fn(&ErasureStatus) -> u64| {
        for (drive, erasure) in status.drives.iter().filter_map(|it| Some((it, it.erasure.as_ref()?))) {
            add_for_drive(family, drive, value(erasure));
        }
    };
    let help = "Bytes of the fragments that the drive holds.";
    per_drive(out.gauge("stria_erasure_fragment_bytes", help), |it| it.fragment_bytes);
    let help = "Bytes of the fragments that the drive's primaries have yet to rebuild or move.";
    per_drive(out.gauge("stria_erasure_repair_pending_bytes", help), |it| it.repair_bytes);
    let help = "Estimated time until the drive's primaries have finished their repairs, or 0.";
    per_drive(out.gauge("stria_erasure_repair_eta_seconds", help), |it| it.repair_eta_seconds.unwrap_or(0));
    let help = "Bytes of the missing fragments that no drive can take, by the drive of their primary.";
    per_drive(out.gauge("stria_erasure_unplaced_bytes", help), |it| it.unplaced_bytes);
    let help = "Bytes of the fragments that the drive's primaries have rebuilt or moved.";
    per_drive(out.counter("stria_erasure_repaired_bytes_total", help), |it| it.repaired_bytes);
    let help = "Bytes that the drive has decoded from parity.";
    per_drive(out.counter("stria_erasure_decoded_bytes_total", help), |it| it.decoded_bytes);
    let help = "Bytes of the objects that the drive's primaries have rewritten in another form.";
    per_drive(out.counter("stria_erasure_converted_bytes_total", help), |it| it.converted_bytes);
    let help = "Bytes of the objects in packs, by the drive of their primary.";
    per_drive(out.gauge("stria_pack_live_bytes", help), |it| it.packed_bytes);
    let help = "Bytes of the deleted objects that packs still hold, by the drive of their primary.";
    per_drive(out.gauge("stria_pack_dead_bytes", help), |it| it.dead_bytes);
    let help = "Bytes of the objects that the drive's primaries have yet to pack, as last counted.";
    per_drive(out.gauge("stria_pack_pending_bytes", help), |it| it.unpacked_bytes);
    let help = "Packs that disagree with the rows of their objects, by the drive of their primary.";
    per_drive(out.gauge("stria_packs_inconsistent", help), |it| it.inconsistent_packs);
}

fn raft(out: &mut Exposition, status: &ClusterStatus, applied: RaftPosition) {
    let help = "Current Raft term of the reporting host. It rises with every election.";
    out.gauge("stria_cluster_raft_term", help).add(&[], status.raft_term);
    let help = "Index of the last Raft entry that the reporting host knows to be committed.";
    out.gauge("stria_cluster_raft_commit_index", help).add(&[], status.raft_commit_index);
    let help = "Index of the last committed Raft entry that the reporting host has applied.";
    out.gauge("stria_cluster_raft_applied_index", help).add(&[], applied.index);
    let help = "Term of the last committed Raft entry that the reporting host has applied.";
    out.gauge("stria_cluster_raft_applied_term", help).add(&[], applied.term);
}

/// Appends the cluster-wide and per-drive gauges. `applied` is this host's Raft log position.
pub fn cluster(out: &mut Exposition, status: &ClusterStatus, applied: RaftPosition) {
    raft(out, status, applied);
    failures_tolerated(out, status);
    erasure(out, status);
    for (name, help, value) in [
        (
            "stria_cluster_has_leader",
            "1 if the cluster has a Raft leader, so that metadata can change.",
            u64::from(status.leader.is_some()),
        ),
        (
            "stria_cluster_pgs_unavailable",
            "Placement groups whose primary is down, that have no quorum, or that make no progress.",
            status.pgs_unavailable as u64,
        ),
        (
            "stria_cluster_pgs_degraded",
            "Placement groups with fewer usable replicas than they should have.",
            status.pgs_degraded,
        ),
        (
            "stria_cluster_replicas_missing",
            "Replicas that are down, out of sync, incomplete or corrupt.",
            status.replicas_missing,
        ),
        (
            "stria_cluster_records_at_risk",
            "A lower bound of the log records that drives which are not in sync lack.",
            status.records_at_risk,
        ),
        (
            "stria_cluster_usable_bytes",
            "Bytes of large objects that still fit, after redundancy.",
            status.usable_bytes,
        ),
        (
            "stria_cluster_read_only",
            "1 if this host serves only reads, because it lacks a quorum.",
            status.is_read_only.into(),
        ),
    ] {
        out.gauge(name, help).add(&[], value);
    }
    drives(out, status);
}

fn drives(out: &mut Exposition, status: &ClusterStatus) {
    let mut per_drive = |name: &str, help: &'static str, value: fn(&DriveStatus) -> Option<f64>| {
        let family = out.gauge(name, help);
        for (drive, value) in status.drives.iter().filter_map(|drive| Some((drive, value(drive)?))) {
            add_for_drive(family, drive, value);
        }
    };
    per_drive("stria_cluster_drive_up", "1 if the drive is up.", |drive| Some(drive.is_up.into()));
    per_drive(
        "stria_cluster_drive_used_ratio",
        "How full the drive is; it refuses new data at 0.95.",
        |drive| Some(f64::from(drive.used_percent?) / 100.0),
    );
    per_drive("stria_cluster_drive_in_sync", "1 if the drive has every acknowledged write.", |drive| {
        Some((drive.sync == stria_placement::SyncState::InSync).into())
    });
    per_drive(
        "stria_cluster_drive_slow",
        "1 if the drive is so slow that its primaries were moved.",
        |drive| Some(drive.is_slow.into()),
    );
    per_drive(
        "stria_cluster_drive_clock_wrong",
        "1 if the wall clock of the drive's host is far from the cluster time.",
        |drive| Some(drive.has_wrong_clock.into()),
    );
    per_drive(
        "stria_cluster_drive_primaries",
        "Placement groups of which the drive is the primary.",
        |drive| Some(drive.primary_pgs as f64),
    );
    per_drive("stria_cluster_drive_pgs", "Placement groups of which the drive holds a replica.", |drive| {
        Some(drive.pgs as f64)
    });
    per_drive(
        "stria_cluster_drive_pgs_backfilling",
        "Placement groups that are being backfilled to the drive.",
        |drive| Some(drive.pgs_backfilling as f64),
    );
    per_drive(
        "stria_cluster_drive_corrupt_replicas",
        "Replicas on the drive with known corruption.",
        |drive| Some(drive.corrupt_replicas.unwrap_or(0) as f64),
    );
    per_drive(
        "stria_cluster_drive_clock_offset_seconds",
        "How far the wall clock of a reachable drive's host is ahead of the cluster time.",
        |drive| drive.clock_offset_seconds,
    );
}
