//! Counts the control plane's messages and bytes in large clusters, for docs/concepts/scaling.md.
//!
//! The cluster maps, their changes and the encoded messages are real. The rates follow from the
//! timers, and one connection stands for all. A size includes the frame's head, but not TLS.

mod cluster;
mod raft;
mod timing;

use std::{iter::zip, sync::Arc, time::Duration};

use stria_placement::ClusterMap;
use stria_rpc::frame::HEAD_BYTES;
use stria_supervisor::{HEARTBEAT_INTERVAL, position_interval};

use self::cluster::{DRIVES_PER_HOST, Load};
use crate::{drive_tables::DriveTableCache, heartbeats::HeartbeatCodec};

const HOSTS: [u16; 3] = [16, 100, 250];
/// openraft sends heartbeats at its ticks, which are 1.5 times `--raft-heartbeat-ms` apart.
const RAFT_TICK: Duration = Duration::from_millis(375);
/// The voters other than the leader.
const FOLLOWERS: f64 = 8.0;
/// The first cells of the page's table.
const TABLE_HEAD: &str = "| State | Cost | Source |";

/// The labels of a row, and one of its values.
type TableCell = ([&'static str; 3], String);

/// Rounds to two significant digits, and picks the unit.
fn bytes(count: f64) -> String {
    let step = 10_f64.powf(count.log10().floor() - 1.0);
    let rounded = (count / step).round() * step;
    let units = [(1e9, "GB"), (1e6, "MB"), (1e3, "kB")];
    let (size, unit) = units.into_iter().find(|(size, _)| rounded >= *size).unwrap_or((1.0, "B"));
    format!("{} {unit}", rounded / size)
}

/// Rounds to an integer, and separates its thousands.
fn number(count: f64) -> String {
    match count.round() as u64 {
        small @ ..1_000 => small.to_string(),
        large => format!("{},{:03}", number((large / 1_000) as f64), large % 1_000),
    }
}

/// The heartbeats that host 1 sends on one connection.
#[derive(Default)]
struct Connection {
    codec: HeartbeatCodec,
    cache: DriveTableCache,
    round: u64,
}

impl Connection {
    /// Returns the size of the next heartbeat.
    fn send(&mut self, map: &Arc<ClusterMap>, load: Load) -> f64 {
        self.round += 1;
        let heartbeat = cluster::heartbeat(1, map, &self.cache, load, self.round);
        (HEAD_BYTES + self.codec.encode(&heartbeat, &self.cache).len()) as f64
    }
}

/// Returns the column for a cluster of `hosts`.
fn count(hosts: u16) -> Vec<TableCell> {
    let map = Arc::new(cluster::new_map(hosts));
    let other_hosts = f64::from(hosts - 1);
    let remote_drives = other_hosts * f64::from(DRIVES_PER_HOST);
    // A host sends a request to every other host in each round, and responds to one.
    let heartbeats_per_s = 2.0 * other_hosts / HEARTBEAT_INTERVAL.as_secs_f64();
    let mut connection = Connection::default();
    let handshake = connection.send(&map, Load::Idle);
    let idle = connection.send(&map, Load::Idle);
    // Each host renews its lease once a second, for which the leader asks the other voters.
    let appends_per_s = remote_drives / RAFT_TICK.as_secs_f64() + FOLLOWERS * f64::from(hosts);
    let empty_append = raft::append_bytes(None);

    let (failed_map, failover) = cluster::fail_last_host(&map);
    let failover_heartbeat = connection.send(&Arc::new(failed_map), Load::Idle);
    let survivors = remote_drives - f64::from(DRIVES_PER_HOST);
    // An empty message follows each entry, and tells the drive that it is committed.
    let failover_bytes: f64 = failover.iter().map(|it| raft::append_bytes(Some(it)) + empty_append).sum();

    connection.send(&map, Load::Writes);
    let busy = connection.send(&map, Load::Writes);
    let positions = cluster::record_positions(&map);
    let recorded_map = Arc::new(map.apply(&positions).expect("accepted"));
    assert_eq!(connection.send(&recorded_map, Load::Writes), busy, "positions are not sent");
    let record = raft::append_bytes(Some(&positions));
    let updates_per_s =
        f64::from(DRIVES_PER_HOST) * (map.drives.len() - 1) as f64 / HEARTBEAT_INTERVAL.as_secs_f64();
    vec![
        (["Idle", "One heartbeat", "Counted"], bytes(idle)),
        (["", "Heartbeats that a host sends per second", "Calculated"], number(heartbeats_per_s)),
        (["", "Their bytes", "Calculated"], bytes(heartbeats_per_s * idle)),
        (["", "Updates of a host's peer tables per second", "Calculated"], number(updates_per_s)),
        (["", "One Raft heartbeat", "Counted"], bytes(empty_append)),
        (["", "Raft heartbeats that the leader sends per second", "Calculated"], number(appends_per_s)),
        (["", "Their bytes", "Calculated"], bytes(appends_per_s * empty_append)),
        (["Writes", "One heartbeat", "Counted"], bytes(busy)),
        (
            ["", "Bytes of heartbeats that a host sends per second", "Calculated"],
            bytes(heartbeats_per_s * busy),
        ),
        (
            ["", "Seconds between records of the positions", "Calculated"],
            number(position_interval(&map).as_secs_f64()),
        ),
        (["", "The Raft message with one record", "Counted"], bytes(record)),
        (["", "Messages that the leader sends for it", "Calculated"], number(2.0 * remote_drives)),
        (["", "Their bytes", "Calculated"], bytes(remote_drives * (record + empty_append))),
        (["A host fails", "The heartbeat that reports it", "Counted"], bytes(failover_heartbeat)),
        (
            ["", "Bytes of those that a host sends", "Calculated"],
            bytes(2.0 * (other_hosts - 1.0) * failover_heartbeat),
        ),
        (["", "The Raft messages to one drive", "Counted"], bytes(failover_bytes)),
        (
            ["", "Messages that the leader sends", "Calculated"],
            number(2.0 * failover.len() as f64 * survivors),
        ),
        (["", "Their bytes", "Calculated"], bytes(survivors * failover_bytes)),
        (["A host starts", "The first heartbeat on a connection", "Counted"], bytes(handshake)),
        (["", "Bytes of those that it sends", "Calculated"], bytes(2.0 * other_hosts * handshake)),
    ]
}

fn table() -> String {
    let columns = HOSTS.map(count);
    let mut lines = vec![TABLE_HEAD.to_owned(), "|---|---|---|".to_owned()];
    lines.extend(columns[0].iter().map(|(labels, _)| format!("| {} |", labels.join(" | "))));
    for (hosts, cells) in zip(HOSTS, &columns) {
        lines[0] += &format!(" {hosts} hosts |");
        lines[1] += "--:|";
        for (line, (_, value)) in zip(&mut lines[2..], cells) {
            *line += &format!(" {value} |");
        }
    }
    lines.join("\n")
}

/// `UPDATE_EXPECT=1` rewrites the table. Check the text below it then.
#[test]
fn the_scaling_page_has_the_counted_costs() {
    let page = include_str!("../../../../docs/concepts/scaling.md");
    let (before, rest) = page.split_once(TABLE_HEAD).expect("the page has the table");
    let (_, after) = rest.split_once("\n\n").expect("text follows it");
    let expected = format!("{before}{}\n\n{after}", table());
    expect_test::expect_file!["../../../../docs/concepts/scaling.md"].assert_eq(&expected);
}
