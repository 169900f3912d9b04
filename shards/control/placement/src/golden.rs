//! Golden tests of the JSON that the Raft log and the metadata store hold for the cluster map.
//!
//! Some fields have a default, so a renamed one would load silently with the wrong value. Each
//! fixture therefore sets every field to another value and must survive a round trip unchanged.

use serde::{Serialize, de::DeserializeOwned};

use crate::{ClusterVersion, Drive, DriveState, ErasureState, MapChange, StoragePolicy};

const DRIVE: &str = r#"{"address":"h:1","cores":2,"store":"a","incarnation":5,"is_up":true,"is_slow":true,"has_wrong_clock":true,"is_stopping":true,"has_stopped":true,"state":"removed","zone":"z","weight":7,"boot_ids":[8,9]}"#;
const MAPPING: &str = r#"{"epoch":3,"primary":1,"incarnation":5,"acting":[1,2],"last_acting":[2,3],"learners":[4],"transfer_target":2,"is_blocked":true,"stopped_epoch":2}"#;

fn round_trip<T: Serialize + DeserializeOwned>(json: &str) -> T {
    let value = serde_json::from_str(json).expect(json);
    assert_eq!(serde_json::to_string(&value).expect("encodes"), json);
    value
}

#[test]
fn map_changes_keep_their_stored_names() {
    for json in [
        &format!(r#"{{"RegisterNode":[2,{DRIVE}]}}"#),
        &format!(r#"{{"RegisterDrives":[[2,{DRIVE}]]}}"#),
        r#"{"SetLiveness":{"node":2,"incarnation":5,"is_up":true}}"#,
        r#"{"Shutdown":{"node":2,"incarnation":5}}"#,
        r#"{"SetLivenessOfNodes":[{"node":2,"incarnation":5,"is_up":true}]}"#,
        r#"{"Stopped":{"node":2,"incarnation":5,"active":[[9,3]]}}"#,
        r#"{"SetSlow":{"node":2,"incarnation":5,"is_slow":true}}"#,
        r#"{"SetWrongClock":{"node":2,"incarnation":5,"is_wrong":true}}"#,
        r#"{"Admin":["signature",{"PauseRebalance":true}]}"#,
        r#"{"SetState":[2,"leaving"]}"#,
        r#"{"SetExclusion":{"process":7,"broken_links":[2]}}"#,
        r#"{"SetExclusion":null}"#,
        &format!(r#"{{"SetMappings":[[9,{MAPPING}]]}}"#),
    ] {
        round_trip::<MapChange>(json);
    }
}

#[test]
fn versions_and_policies_keep_their_stored_names() {
    for json in [
        r#"{"Version":{"Initialize":20}}"#,
        r#"{"Version":{"Prepare":20}}"#,
        r#"{"Version":{"Prepared":[2,20]}}"#,
        r#"{"Version":{"Activate":20}}"#,
        r#"{"SetPolicy":{"Replicas":5}}"#,
        r#"{"SetPolicy":{"Erasure":"auto"}}"#,
        r#"{"SetPolicy":{"Erasure":"off"}}"#,
        r#"{"SetPolicy":{"ErasureThreshold":7}}"#,
        r#"{"SetPolicy":{"RebalanceRate":7}}"#,
        r#"{"SetPolicy":{"Placement":"straw2"}}"#,
        r#"{"SetPolicy":{"Placement":"modulo"}}"#,
        r#"{"Erasure":{"SetBucket":{"bucket":1,"erasure":"off","threshold":2,"reencode":true,"deleted":[3]}}}"#,
        r#"{"SetExceptions":[[1,[{"from":2,"to":3}]]]}"#,
        r#"{"PreferPrimary":[1,2]}"#,
        r#"{"Erasure":{"Evacuated":{"topology":1,"pgs":[2]}}}"#,
    ] {
        round_trip::<MapChange>(json);
    }
    round_trip::<Drive>(&DRIVE.replace('}', r#","location":{"region":"e","rack":"r","host":"h"}}"#));
    round_trip::<Drive>(&DRIVE.replace('}', r#","name":{"host":"h","drive":"/d"}}"#));
    round_trip::<Drive>(&DRIVE.replace('}', r#","broken_links":[2]}"#));
    round_trip::<ClusterVersion>(r#"{"active":19,"required":20,"prepared":[2]}"#);
    round_trip::<ErasureState>(concat!(
        r#"{"buckets":{"1":{"erasure":"auto","threshold":2,"reencode":{"profile":{"data":4,"parity":2},"#,
        r#""threshold":3}}},"evacuation":{"topology":4,"pgs":[5]}}"#,
    ));
    round_trip::<StoragePolicy>(concat!(
        r#"{"replicas":5,"are_replicas_fixed":true,"erasure":{"fixed":{"data":4,"parity":2}},"#,
        r#""auto_profile":{"data":8,"parity":4},"erasure_threshold":7,"rebalance_bytes_per_s":9,"#,
        r#""placement":"ring"}"#,
    ));
}

#[test]
fn drive_states_keep_their_stored_names() {
    for (name, state) in [
        ("active", DriveState::Active),
        ("drained", DriveState::Drained),
        ("witness", DriveState::Witness),
        ("out", DriveState::Out),
        ("leaving", DriveState::Leaving),
        ("removed", DriveState::Removed),
    ] {
        assert_eq!(round_trip::<DriveState>(&format!("\"{name}\"")), state);
    }
}
