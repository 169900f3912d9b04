//! Golden tests for the JSON that the control plane stores in LMDB, in the Raft log and in Raft
//! snapshots.
//!
//! Existing data directories contain these exact bytes, and drives compare digests of them. If a
//! test here fails after a rename, keep the stored name with `#[serde(rename)]`. The cluster map
//! has its own golden test in `stria-placement`.

use std::io::Write;

use flate2::{Compression, write::GzEncoder};
use serde::{Serialize, de::DeserializeOwned};
use stria_accounts::SecretDecryptor;

use super::{Entry, state_machine::AppliedPosition};
use crate::{
    Command, MetaStore, StoreOwner,
    database::{Table, TableWrite},
    records,
};

/// Stands for a policy document in the fixtures.
const DOCUMENT: &str = r#""{\"Version\":\"2012-10-17\",\"Statement\":[{\"Effect\":\"Allow\",\"Action\":\"s3:*\",\"Resource\":\"*\"}]}""#;
const TRUST: &str = r#""{\"Version\":\"2012-10-17\",\"Statement\":[{\"Effect\":\"Allow\",\"Action\":\"sts:AssumeRole\",\"Principal\":{\"AWS\":\"111122223333\"}}]}""#;

/// Replaces the placeholders for nested records.
fn expand(json: &str) -> String {
    [
        ("$LEDGER", r#"{"key":{"origin":"o","vkey":"v","sealed":"s"},"generation":2,"is_public":true,"allows_delete":true,"segment_bytes":3,"is_frozen":true,"manifest_version":4,"segments":[$SEGMENT]}"#),
        ("$SEGMENT", r#"{"id":1,"first":2,"end":3,"bytes":4,"closed_ms":5,"root":[6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6,6]}"#),
        ("$SHARED", r#"{"mesh":$MESH,"buckets":[{"name":"a","created_ms":5,"owner":"c0","region":"eu","pgs":4,"configs":{"k":"v"},"creator":"AIDA1","quota":$QUOTA,"is_deleting":true,"placement":{"mode":"home","home":"eu-1"}}],"accounts":{"111122223333":{"name":"a"}}}"#),
        ("$MESH", r#"{"position":{"term":2,"primary":"eu-1","version":3},"members":{"eu-1":$SITE,"us-1":$SITE},"removed":{"ap-1":"k"},"ledgers":{"log":{"site":"us-1","created_ms":5}},"resyncs":4,"operator_account":"111122223333","operator_id":"c0"}"#),
        ("$SITE", r#"{"url":"https://s.example","ca_pem":"p","is_read_only":true,"is_leaving":true,"public_key":"k"}"#),
        ("$TIER", r#"{"id":"i","owner":"o","remote":7,"bucket":"cold","prefix":"p","store":"eu-1","gzip_level":6,"closed_by":5}"#),
        ("$REMOTE", r#"{"id":7,"owner":"c0","name":"r","url":"https://r.example","user":"u","sealed":"s","region":"eu","tls":true,"ca_pem":"p","blocks_when_full":true,"is_shared":true,"is_by_operator":true,"is_paused":true}"#),
        ("$USER", r#"{"name":"ann","path":"/","id":"AIDA1","created_ms":2,"inline":{"p":$DOCUMENT},"attached":["arn:aws:iam::111122223333:policy/p"],"boundary":"arn:aws:iam::111122223333:policy/p","tags":{"k":"v"},"is_disabled":true,"quota":$QUOTA}"#),
        ("$TERMS", r#"{"trust":$TRUST,"users":{"arn:aws:iam::111122223333:user/ann":"AIDA1"},"session_s_max":3600,"description":"d"}"#),
        ("$PROVIDER", r#"{"url":"id.example","client_ids":["c"],"thumbprints":["t"],"created_ms":3,"by_operator":true,"tags":{"k":"v"}}"#),
        ("$POLICY", r#"{"name":"p","path":"/","id":"ANPA1","description":"d","created_ms":4,"versions":{"1":{"document":$DOCUMENT,"created_ms":4}},"default":1,"next":2,"tags":{"k":"v"}}"#),
        ("$KEY", r#"{"id":"AKIA1","user":"ann","sealed":"s","is_active":true,"created_ms":5,"expires_ms":6,"policy":$DOCUMENT,"description":"d","rate":{"requests":7,"bytes":8},"name":"n"}"#),
        ("$QUOTA", r#"{"bytes":9,"objects":10}"#),
        ("$DOCUMENT", DOCUMENT),
        ("$TRUST", TRUST),
    ]
    .iter()
    .fold(json.to_owned(), |json, (placeholder, value)| json.replace(placeholder, value))
}

#[track_caller]
fn assert_round_trip<T: Serialize + DeserializeOwned>(json: &str) {
    let json = expand(json);
    let value: T = serde_json::from_str(&json).unwrap_or_else(|error| panic!("{json}: {error}"));
    assert_eq!(serde_json::to_string(&value).expect("encodes"), json);
}

#[test]
fn bucket_and_lock_commands_keep_their_encoding() {
    for json in [
        r#"{"CreateBucket":{"name":"a","owner":"c0","region":"eu","pgs":4,"configs":{"k":"v"},"creator":"AIDA1","now_ms":5}}"#,
        r#"{"BeginDeletion":{"name":"a","id":3}}"#,
        r#"{"EndDeletion":{"name":"a","id":3,"is_empty":true}}"#,
        r#"{"SetConfig":{"bucket":"a","id":3,"config":"cors","value":"v"}}"#,
        r#"{"SetQuota":{"bucket":"a","id":3,"quota":$QUOTA}}"#,
        r#"{"Reshard":{"bucket":"a","id":3,"change":{"Begin":8}}}"#,
        r#"{"Reshard":{"bucket":"a","id":3,"change":"Cancel"}}"#,
        r#"{"Reshard":{"bucket":"a","id":3,"change":{"Done":{"attempt":1,"phase":"copying","index":2}}}}"#,
        r#"{"SkipBucketIds":{"last":3}}"#,
        r#"{"Cluster":{"PauseRebalance":true}}"#,
        r#"{"Lock":{"name":"1/a","change":{"Acquire":{"kind":{"Semaphore":2},"owner":"x","lease_ms":1000}}}}"#,
        r#"{"Lock":{"name":"1/a","change":{"Acquire":{"kind":{"Barrier":2},"owner":"x","lease_ms":1000}}}}"#,
        r#"{"Lock":{"name":"1/a","change":{"Renew":7}}}"#,
        r#"{"Lock":{"name":"1/a","change":{"Release":7}}}"#,
        r#"{"Lock":{"name":"1/a","change":{"Expire":[7,2]}}}"#,
    ] {
        assert_round_trip::<Command>(json);
    }
}

#[test]
fn service_commands_keep_their_encoding() {
    for change in [
        r#"{"PutRemote":$REMOTE}"#,
        r#"{"PauseRemote":[7,true]}"#,
        r#"{"RemoveRemote":7}"#,
        r#"{"SetChangeFeed":["a",3,1000]}"#,
        r#"{"Resync":["a",3]}"#,
        r#"{"Ledger":{"Create":[{"SkipBucketIds":{"last":3}},$LEDGER]}}"#,
        r#"{"Ledger":{"Update":{"name":"a","origin":"o","update":{"AddSegments":[$SEGMENT]}}}}"#,
        r#"{"Ledger":{"Update":{"name":"a","origin":"o","update":"Freeze"}}}"#,
        r#"{"Ledger":{"Update":{"name":"a","origin":"o","update":{"Resume":{"origin":"o","vkey":"v","sealed":"s"}}}}}"#,
        r#"{"Tier":["GLACIER",{"Set":$TIER}]}"#,
        r#"{"Tier":["GLACIER",{"Close":5}]}"#,
        r#"{"Tier":["GLACIER",{"Remove":5}]}"#,
        r#"{"Rewrap":{"Fence":[[1,2,3,4]]}}"#,
        r#"{"Rewrap":"Renew"}"#,
        r#"{"Rewrap":{"Lift":5}}"#,
        r#"{"Rewrap":{"Reseal":{"old":"new"}}}"#,
        r#"{"Rewrap":{"Finish":[5,[[1,2,3,4]]]}}"#,
        r#"{"Rewrap":{"Retire":["root",[1,2,3,4]]}}"#,
        r#"{"Rewrap":{"RemoveKey":[5,"k",[[1,2,3,4]]]}}"#,
        r#"{"Sites":{"Found":[$MESH,"s"]}}"#,
        r#"{"Sites":{"Add":["us-1",$SITE]}}"#,
        r#"{"Sites":{"Remove":"us-1"}}"#,
        r#"{"Sites":"Resync"}"#,
        r#"{"Sites":{"Place":["a",{"mode":"active","home":"eu-1"}]}}"#,
        r#"{"Sites":{"Place":["a",{"mode":"local","home":"eu-1"}]}}"#,
        r#"{"Sites":{"CreateFor":["us-1",{"SkipBucketIds":{"last":3}}]}}"#,
        r#"{"Sites":{"ReserveName":["log",{"site":"us-1","created_ms":5}]}}"#,
        r#"{"Sites":{"ReleaseName":["log",{"site":"us-1","created_ms":5}]}}"#,
        r#"{"Sites":{"SetHandover":{"to":"us-1","until_ms":9}}}"#,
        r#"{"Sites":{"HandOver":"us-1"}}"#,
        r#"{"Sites":"ForcePromotion"}"#,
        r#"{"Sites":{"Join":["us-1",$SHARED,"s"]}}"#,
        r#"{"Sites":{"SetLeaving":["us-1",true]}}"#,
        r#"{"Sites":"NoteOwnRemoval"}"#,
        r#"{"ResumeLifecycle":"a"}"#,
        r#"{"Sites":{"Sync":$SHARED}}"#,
    ] {
        assert_round_trip::<Command>(&format!(r#"{{"Service":{change}}}"#));
    }
}

#[test]
fn account_commands_keep_their_encoding() {
    for change in [
        r#"{"CreateAccount":{"name":"a","canonical_id":"c0","now_ms":1,"root_key":$KEY}}"#,
        r#""DeleteAccount""#,
        r#"{"Create":["User",$USER]}"#,
        r#"{"Delete":["Group","g"]}"#,
        r#"{"Rename":{"kind":"Role","name":"a","new_name":"b","new_path":"/"}}"#,
        r#"{"SetInline":{"kind":"User","name":"a","policy":"p","document":$DOCUMENT}}"#,
        r#"{"SetAttached":{"kind":"User","name":"a","arn":"r","is_attached":true}}"#,
        r#"{"SetBoundary":{"kind":"User","name":"a","arn":"r"}}"#,
        r#"{"SetTags":{"kind":"User","name":"a","tags":{"k":"v"}}}"#,
        r#"{"SetMember":{"group":"g","user":"a","is_member":true}}"#,
        r#"{"SetDisabled":{"kind":"User","name":"a","is_disabled":true}}"#,
        r#"{"SetTerms":{"role":"r","terms":$TERMS}}"#,
        r#"{"SetProvider":{"provider":$PROVIDER,"is_new":true}}"#,
        r#"{"DeleteProvider":"u"}"#,
        r#"{"CreatePolicy":$POLICY}"#,
        r#"{"DeletePolicy":"p"}"#,
        r#"{"SetPolicyTags":{"policy":"p","tags":{"k":"v"}}}"#,
        r#"{"AddVersion":{"policy":"p","document":$DOCUMENT,"is_default":true,"now_ms":1}}"#,
        r#"{"DeleteVersion":{"policy":"p","version":2}}"#,
        r#"{"SetDefaultVersion":{"policy":"p","version":2}}"#,
        r#"{"CreateKey":$KEY}"#,
        r#"{"SetActive":{"key":"k","is_active":true}}"#,
        r#"{"ReplaceKey":{"seen":$KEY,"key":$KEY}}"#,
        r#"{"DeleteKey":"k"}"#,
        r#"{"SetQuota":{"user":"a","quota":$QUOTA}}"#,
        r#"{"SetRate":{"key":"k","rate":{"requests":7,"bytes":8}}}"#,
        r#"{"All":["DeleteAccount"]}"#,
    ] {
        assert_round_trip::<Command>(&format!(r#"{{"Account":{{"account":"1","change":{change}}}}}"#));
    }
}

#[test]
fn raft_records_keep_their_encoding() {
    let log_id = r#"{"leader_id":{"term":2,"node_id":1},"index":3}"#;
    let membership = r#"{"configs":[[1]],"nodes":{"1":null,"2":null}}"#;
    for payload in [
        r#""Blank""#,
        r#"{"Normal":{"proposer":[1,4],"sequence":5,"command":{"SkipBucketIds":{"last":3}}}}"#,
        r#"{"Normal":{"proposer":[1,4],"sequence":5,"command":{"SkipBucketIds":{"last":3}},"others":[{"proposer":[2,1],"sequence":0,"command":{"SkipBucketIds":{"last":4}}}]}}"#,
        &format!(r#"{{"Membership":{membership}}}"#),
    ] {
        assert_round_trip::<Entry>(&format!(r#"{{"log_id":{log_id},"payload":{payload}}}"#));
    }
    assert_round_trip::<AppliedPosition>(&format!(
        r#"{{"last":{log_id},"members":{{"log_id":{log_id},"membership":{membership}}}}}"#
    ));
    assert_round_trip::<openraft::Vote<stria_placement::DriveId>>(
        r#"{"leader_id":{"term":2,"node_id":1},"committed":true}"#,
    );
    assert_round_trip::<super::dedup::ProposalDedup>(r#"{"1":{"incarnation":4,"below":5,"above":[7]}}"#);
    assert_round_trip::<StoreOwner>(r#"{"uuid":"u","incarnation":4}"#);
}

/// A Raft snapshot carries the LMDB records verbatim, so this covers both formats.
#[test]
fn a_snapshot_loads_and_produces_the_same_records() {
    let tables: [&[(&str, &str)]; 4] = [
        &[("deleted/1", "2"), ("header", r#"{"format":6,"epoch":20,"next_bucket_id":4}"#)],
        &[(
            "a",
            r#"{"format":4,"name":"a","id":3,"created_ms":5,"owner":"c0","region":"eu","pgs":4,"configs":{"k":"v"},"creator":"AIDA1","quota":$QUOTA,"is_deleting":true,"reshard":{"attempt":1,"target":4,"phase":"cleaning","pending":[0]},"services":{"change_feed":{"id":8,"keep_ms":1000},"pinned":{"replication>b":2},"scans":{"existing":9,"resync":10},"placement":{"mode":"active","home":"eu-1"},"created_epoch":11,"replicated_epoch":12,"ledger":$LEDGER}}"#,
        )],
        &[
            (
                "111122223333",
                r#"{"id":"111122223333","name":"a","canonical_id":"c0","created_ms":1,"quota":$QUOTA}"#,
            ),
            (
                "111122223333/group/g",
                r#"{"name":"g","path":"/","id":"AGPA1","created_ms":2,"members":["ann"]}"#,
            ),
            ("111122223333/key/AKIA1", "$KEY"),
            ("111122223333/policy/p", "$POLICY"),
            ("111122223333/provider/id.example", "$PROVIDER"),
            ("111122223333/role/r", r#"{"name":"r","path":"/","id":"AROA1","created_ms":2,"role":$TERMS}"#),
            ("111122223333/user/ann", "$USER"),
        ],
        &[
            (
                "lock/1/a",
                r#"{"kind":{"Semaphore":2},"requests":[{"ticket":7,"owner":"x","lease_ms":1000,"renewals":1,"fencing_token":8}]}"#,
            ),
            (
                "old-keys/0",
                r#"{"epoch":5,"renewed_epoch":6,"versions":{"1":"Fenced","2":"Unused","3":"Retired"}}"#,
            ),
            ("paused/0", "true"),
            ("remote/c0/r", "$REMOTE"),
            (
                "sites/0",
                r#"{"local":"us-1","sealed_key":"s","is_removed":true,"mesh":$MESH,"resync_epoch":6,"handover":{"to":"us-1","until_ms":9}}"#,
            ),
            ("tier/GLACIER", "$TIER"),
        ],
    ];
    let tables = tables
        .map(|table| table.iter().map(|(key, json)| (key.to_string(), expand(json))).collect::<Vec<_>>());
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&serde_json::to_vec(&tables).expect("encodes")).expect("writes to memory");
    let snapshot = encoder.finish().expect("writes to memory");
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut store =
        MetaStore::open(directory.path(), |_, _, _, _| {}, SecretDecryptor::default()).expect("opens");
    store.commit(&store.evaluator().import(&snapshot).expect("decodes")).expect("commits");
    assert_eq!(store.export().expect("exports"), snapshot);

    let mut rewritten: [Vec<(String, String)>; Table::STATE.len()] = Default::default();
    for write in records::all(&store.snapshot()) {
        let TableWrite::Record(table, key, Some(value)) = write else { panic!("unexpected {write:?}") };
        let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
        rewritten[table as usize].push((text(key), text(value)));
    }
    rewritten.iter_mut().for_each(|table| table.sort());
    assert_eq!(rewritten, tables);
}

#[test]
fn a_suspended_copy_has_paused_remotes_and_no_sites() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let open =
        || MetaStore::open(directory.path(), |_, _, _, _| {}, SecretDecryptor::default()).expect("opens");
    let mut store = open();
    assert!(!store.suspend_services().expect("commits"));
    for json in [
        r#"{"CreateBucket":{"name":"a","owner":"c0","region":"eu","pgs":4,"configs":{},"now_ms":5}}"#,
        r#"{"Service":{"PutRemote":$REMOTE}}"#,
        r#"{"Service":{"Sites":{"Found":[$MESH,"s"]}}}"#,
        r#"{"Service":{"Sites":{"Place":["a",{"mode":"active","home":"us-1"}]}}}"#,
    ] {
        store.apply(&serde_json::from_str(&expand(json)).expect("decodes")).expect("commits").expect(json);
    }
    let summary = |store: &MetaStore| {
        let state = store.snapshot();
        (state.services.remotes["c0/r"].is_paused, state.services.sites.is_some(), state.outbox.len())
    };
    assert_eq!(summary(&store), (false, true, 1));
    assert!(store.suspend_services().expect("commits"));
    drop(store);
    assert_eq!(summary(&open()), (true, false, 0));
}
