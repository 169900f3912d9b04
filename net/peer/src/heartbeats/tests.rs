//! Tests of the codec between a sender on host 1 and a receiver on host 2.

use proptest::{collection, option, prelude::*};
use stria_placement::{RaftPosition, RecordedPosition};

use super::*;
use crate::{drive_tables::without_position, tests::scans_of_this_thread};

/// One end of a connection.
#[derive(Default)]
struct Host {
    codec: HeartbeatCodec,
    cache: DriveTableCache,
}

impl Host {
    fn encode(&mut self, heartbeat: &HostHeartbeat) -> Vec<u8> {
        self.codec.encode(heartbeat, &self.cache)
    }

    fn decode(&mut self, bytes: &[u8]) -> Result<HostHeartbeat, PeerError> {
        self.codec.decode(bytes, &self.cache)
    }
}

fn host_heartbeat(host: u16, clock_ms: u64, drives: impl IntoIterator<Item = Heartbeat>) -> HostHeartbeat {
    let header = HostHeader { process_id: 7, clock_ms: Some(clock_ms), ..HostHeader::new(HostId(host)) };
    let drives = drives.into_iter().map(|drive| Arc::new(header.complete(drive))).collect();
    HostHeartbeat { header, drives, proofs: Vec::new() }
}

/// Returns a heartbeat of host 1 whose two drives share `table` and their peers.
fn siblings(table: &DriveTable) -> HostHeartbeat {
    let reachable = Arc::new(table.keys().copied().collect());
    let drive = |id| Heartbeat {
        drive: DriveId(id),
        store: "own".into(),
        drives: table.clone(),
        reachable: Arc::clone(&reachable),
        ..Heartbeat::default()
    };
    host_heartbeat(1, 8, [1, 257].map(drive))
}

fn entry(incarnation: u64, is_up: bool, applied: u64) -> Drive {
    let mut position = RecordedPosition::default();
    position.last.applied = RaftPosition { term: 1, index: applied };
    Drive { store: "listed".into(), incarnation, is_up, position, ..Drive::default() }
}

/// Returns the table of drives 1 to 9, of which `down` is down.
fn table(down: u16, applied: u64) -> DriveTable {
    Arc::new((1..=9).map(|id| (DriveId(id), entry(1, id != down, applied))).collect())
}

/// Returns `sent` with only the positions of the drives that are starting in `request`.
fn as_received(sent: &HostHeartbeat, request: &HostHeartbeat) -> HostHeartbeat {
    let entry = |(id, drive): (&DriveId, &Drive)| {
        let is_starting =
            request.drives.iter().any(|it| it.drive == *id && it.incarnation > drive.incarnation);
        (*id, if is_starting { drive.clone() } else { without_position(drive) })
    };
    let drives = sent.drives.iter().map(|drive| {
        let drives = Arc::new(drive.drives.iter().map(entry).collect());
        Arc::new(Heartbeat { drives, ..Heartbeat::clone(drive) })
    });
    HostHeartbeat { drives: drives.collect(), ..sent.clone() }
}

/// Draws from few values, so that consecutive heartbeats have much in common.
fn any_table() -> impl Strategy<Value = DriveTable> {
    let id = prop_oneof![Just(1), Just(2), Just(3), Just(258)].prop_map(DriveId);
    let drive = (1..3_u64, any::<bool>(), 0..3_u64).prop_map(|it| entry(it.0, it.1, it.2));
    collection::btree_map(id, drive, 0..4).prop_map(Arc::new)
}

/// Draws the state of a drive, with a field of each kind and at each level of nesting.
fn any_state() -> impl Strategy<Value = Heartbeat> {
    let optional = || option::of(0..2_u64);
    let sizes = collection::btree_map(0..2_u16, optional(), 0..2);
    ([0..2_u64, 0..2, 0..2, 0..2], [optional(), optional(), optional()], sizes).prop_map(
        |([incarnation, frames, time_ms, fragments], [hash, flush_us, round_trip_us], pg_sizes)| {
            let mut state =
                Heartbeat { incarnation, root_credentials_hash: hash, pg_sizes, ..Heartbeat::default() };
            state.stats.position.frames = frames;
            state.stats.position.time_ms = time_ms;
            state.stats.erasure.fragments = fragments;
            state.stats.flush_us = flush_us;
            state.stats.round_trip_us = round_trip_us;
            state
        },
    )
}

/// Draws requests of host 2 and responses of host 1. Drives attach and detach at any time, and take
/// their tables and sets from a few allocations.
fn any_exchanges() -> impl Strategy<Value = Vec<(HostHeartbeat, HostHeartbeat)>> {
    const POOL: usize = 4;
    let sets = collection::btree_set((1..6_u16).prop_map(DriveId), 0..5).prop_map(Arc::new);
    let incarnations = collection::btree_map(0..2_u16, 1..4_u64, 0..3);
    let drives = collection::btree_map(0..3_u16, (any_state(), 0..POOL, 0..POOL), 0..4);
    let rounds = collection::vec((incarnations, 0..2_u64, drives), 1..12);
    (collection::vec(any_table(), POOL), collection::vec(sets, POOL), rounds).prop_map(
        |(tables, sets, rounds)| {
            let mut exchanges = Vec::new();
            for (incarnations, clock_ms, drives) in rounds {
                let requesters = incarnations.into_iter().map(|(slot, incarnation)| Heartbeat {
                    drive: DriveId(2 + 256 * slot),
                    incarnation,
                    ..Heartbeat::default()
                });
                let responders = drives.into_iter().map(|(slot, (state, table, set))| Heartbeat {
                    drive: DriveId(1 + 256 * slot),
                    drives: tables[table].clone(),
                    reachable: sets[set].clone(),
                    ..state
                });
                exchanges.push((host_heartbeat(2, 0, requesters), host_heartbeat(1, clock_ms, responders)));
            }
            exchanges
        },
    )
}

proptest! {
    #[test]
    fn every_heartbeat_of_a_connection_is_reproduced(exchanges in any_exchanges()) {
        let (mut one, mut two) = (Host::default(), Host::default());
        for (request, response) in exchanges {
            prop_assert_eq!(&one.decode(&two.encode(&request))?, &request);
            prop_assert_eq!(two.decode(&one.encode(&response))?, as_received(&response, &request));
        }
    }
}

#[test]
fn only_changed_entries_are_sent_and_a_new_position_is_no_change() {
    let mut sender = Host::default();
    let mut send = |table| String::from_utf8(sender.encode(&siblings(&table))).expect("JSON");
    assert_eq!(send(table(0, 1)).matches("listed").count(), 9);
    assert_eq!(send(table(5, 2)).matches("listed").count(), 1);
    let unchanged = expect_test::expect![[
        r#"{"host":{},"tables":[{"base":0}],"reachable":[{"base":0}],"readings":{"1":{"time_ms":0,"round_trip_us":null}}}"#
    ]];
    unchanged.assert_eq(&send(table(5, 3)));
}

/// Siblings that had their own set would make a round take time in proportion to siblings × all
/// drives, and so would hosts that had their own table.
#[test]
fn a_change_of_the_table_is_scanned_once_for_all_connections() {
    let (ours, theirs) = (DriveTableCache::default(), DriveTableCache::default());
    let mut connections: [(HeartbeatCodec, HeartbeatCodec); 5] = Default::default();
    for down in 0..3 {
        let (heartbeat, scans) = (siblings(&table(down, 1)), scans_of_this_thread());
        let mut received = Vec::new();
        for (sender, receiver) in &mut connections {
            let bytes = sender.encode(&heartbeat, &ours);
            received.extend(receiver.decode(&bytes, &theirs).expect("decodes").drives);
        }
        assert_eq!(scans_of_this_thread() - scans, 2, "one to encode and one to decode");
        assert_eq!(distinct(received.iter().map(|drive| &drive.drives)).len(), 1);
        assert_eq!(distinct(received.iter().map(|drive| &drive.reachable)).len(), connections.len());
    }
}

#[test]
fn hosts_that_reach_a_table_by_different_changes_share_it() {
    let cache = DriveTableCache::default();
    let last_of = |tables: &[DriveTable]| {
        let (mut sender, mut receiver) = (Host::default(), HeartbeatCodec::default());
        let mut last = DriveTable::default();
        for table in tables {
            let heartbeat = receiver.decode(&sender.encode(&siblings(table)), &cache).expect("decodes");
            last = heartbeat.drives[0].drives.clone();
        }
        last
    };
    assert!(Arc::ptr_eq(&last_of(&[table(0, 1), table(5, 2)]), &last_of(&[table(5, 3)])));
}

#[test]
fn heartbeats_keep_their_schema() {
    let schema = stria_schema::Schema::default().with::<EncodedHeartbeat>("heartbeat");
    expect_test::expect_file!["../heartbeats_schema.txt"].assert_eq(&schema.to_string());
}

#[test]
fn a_host_cannot_speak_for_the_drives_of_another() {
    let heartbeat = host_heartbeat(1, 0, [Heartbeat { drive: DriveId(258), ..Heartbeat::default() }]);
    let decoded = Host::default().decode(&Host::default().encode(&heartbeat));
    assert!(matches!(decoded, Err(PeerError::ForeignDrive(DriveId(258)))));
}

#[test]
fn a_message_that_does_not_fit_the_previous_heartbeat_is_rejected() {
    let decode = |tables: &str, sets: &str, first_reading: u16| {
        let readings = format!(r#"{{"{first_reading}":{{"time_ms":0}}}}"#);
        let message = format!(
            r#"{{"host":{{"id":1}},"drives":{{"1":{{}}}},"tables":[{tables}],"reachable":[{sets}],"readings":{readings}}}"#
        );
        Host::default().decode(message.as_bytes())
    };
    decode("{}", "{}", 1).expect("it is complete");
    let unknown_base = r#"{"base":0}"#;
    for (tables, sets, first_reading) in [
        (unknown_base, "{}", 1),
        ("{}", unknown_base, 1),
        ("", "{}", 1),
        ("{}", "", 1),
        ("{},{}", "{}", 1),
        ("{}", "{}", 257),
    ] {
        let decoded = decode(tables, sets, first_reading);
        assert!(matches!(decoded, Err(PeerError::InconsistentHeartbeat)), "{tables} {sets} {first_reading}");
    }
}
