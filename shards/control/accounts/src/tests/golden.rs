//! Pins the stored JSON of account commands, account records and session tokens.
//!
//! These types are serialized by name into the Raft log, the metadata database, backups and session
//! tokens. Many fields have defaults, so a renamed field would be dropped without an error. Every
//! literal below sets every field to a non-default value and must survive a round trip unchanged.

use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use stria_base::{Amount, Versioning};

use crate::{AccountRecord, Change, Command, TemporaryKey};

const POLICY: &str =
    r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"s3:*","Resource":"*"}]}"#;
const TRUST: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"sts:AssumeRole","Principal":{"AWS":"*"}}]}"#;

fn assert_round_trip<T: Serialize + DeserializeOwned>(stored: &Value) {
    let decoded: T = serde_json::from_value(stored.clone()).expect("the stored form decodes");
    assert_eq!(&serde_json::to_value(decoded).expect("the value encodes"), stored);
}

fn access_key() -> Value {
    json!({
        "id": "AKIA1", "user": "ann", "sealed": "00ff", "is_active": true, "created_ms": 1, "expires_ms": 2,
        "policy": format!("minio:{POLICY}"), "description": "d", "rate": {"requests": 3, "bytes": 4},
        "name": "n", "is_managed": true
    })
}

fn role_settings() -> Value {
    json!({"trust": TRUST, "users": {"arn": "AIDA1"}, "session_s_max": 3600, "description": "d"})
}

fn entity_changes() -> Vec<Value> {
    let entity = json!({
        "name": "r", "path": "/p/", "id": "AROA1", "created_ms": 1, "inline": {"i": POLICY},
        "attached": ["arn"], "boundary": "arn", "tags": {"k": "v"}, "members": ["ann"], "is_disabled": true,
        "role": role_settings(), "quota": {"bytes": 5, "objects": 6}
    });
    vec![
        json!({"Create": ["Role", entity]}),
        json!({"Delete": ["Group", "g"]}),
        json!({"Rename": {"kind": "User", "name": "a", "new_name": "b", "new_path": "/p/"}}),
        json!({"SetInline": {"kind": "User", "name": "a", "policy": "p", "document": POLICY}}),
        json!({"SetAttached": {"kind": "User", "name": "a", "arn": "arn", "is_attached": true}}),
        json!({"SetBoundary": {"kind": "User", "name": "a", "arn": "arn"}}),
        json!({"SetTags": {"kind": "User", "name": "a", "tags": {"k": "v"}}}),
        json!({"SetMember": {"group": "g", "user": "a", "is_member": true}}),
        json!({"SetDisabled": {"kind": "User", "name": "a", "is_disabled": true}}),
        json!({"SetExternal": ["AIDA1", {
            "identity": {"provider": "id.example", "claims": {"sub": ["s"]}}, "subject": "s",
            "policies": ["p"], "groups": ["g"], "confirmed_ms": 1, "issued_s": 2, "is_gone": true
        }]}),
        json!({"SetTerms": {"role": "r", "terms": role_settings()}}),
    ]
}

fn policy_changes() -> Vec<Value> {
    let provider = json!({
        "url": "https://id.example", "client_ids": ["c"], "thumbprints": ["t"], "created_ms": 1,
        "by_operator": true, "tags": {"k": "v"}
    });
    let policy = json!({
        "name": "p", "path": "/p/", "id": "ANPA1", "description": "d", "created_ms": 1,
        "versions": {"2": {"document": POLICY, "created_ms": 2}}, "default": 2, "next": 3, "tags": {"k": "v"}
    });
    vec![
        json!({"SetProvider": {"provider": provider, "is_new": true}}),
        json!({"DeleteProvider": "id.example"}),
        json!({"CreatePolicy": policy}),
        json!({"DeletePolicy": "p"}),
        json!({"SetPolicyTags": {"policy": "p", "tags": {"k": "v"}}}),
        json!({"AddVersion": {"policy": "p", "document": POLICY, "is_default": true, "now_ms": 1}}),
        json!({"DeleteVersion": {"policy": "p", "version": 2}}),
        json!({"SetDefaultVersion": {"policy": "p", "version": 2}}),
    ]
}

fn account_changes() -> Vec<Value> {
    vec![
        json!({"CreateAccount": {"name": "n", "canonical_id": "c", "now_ms": 1, "root_key": access_key()}}),
        json!("DeleteAccount"),
        json!({"CreateKey": access_key()}),
        json!({"SetActive": {"key": "AKIA1", "is_active": true}}),
        json!({"ReplaceKey": {"seen": access_key(), "key": access_key()}}),
        json!({"SetManaged": {"key": "AKIA1", "is_managed": true}}),
        json!({"DeleteKey": "AKIA1"}),
        json!({"SetQuota": {"user": "ann", "quota": {"bytes": 5, "objects": 6}}}),
        json!({"SetRate": {"key": "AKIA1", "rate": {"requests": 3, "bytes": 4}}}),
        json!({"All": ["DeleteAccount"]}),
    ]
}

#[test]
fn commands_keep_their_stored_names() {
    for change in [entity_changes(), policy_changes(), account_changes()].concat() {
        assert_round_trip::<Change>(&change);
        assert_round_trip::<Command>(&json!({"account": "123456789012", "change": change}));
    }
}

#[test]
fn records_keep_their_stored_names() {
    assert_round_trip::<AccountRecord>(&json!({
        "id": "123456789012", "name": "n", "canonical_id": "c", "created_ms": 1,
        "quota": {"bytes": 5, "objects": 6}
    }));
    assert_round_trip::<Amount>(&json!({"bytes": 5, "objects": 6}));
    assert_round_trip::<Vec<Versioning>>(&json!(["Off", "Enabled", "Suspended"]));
}

#[test]
fn session_tokens_keep_their_stored_names() {
    for of in [
        json!({"Holder": {"secret_mark": 7}}),
        json!({"Role": {"id": "AROA1", "session": "s"}}),
        json!({"Role": {"id": "AROA1", "session": "s", "parent_mark": 7}}),
    ] {
        assert_round_trip::<TemporaryKey>(&json!({
            "access_key": "ASIA1", "secret_key": "s", "account": "123456789012", "parent": "AKIA1", "of": of,
            "issued_ms": 1, "expires_ms": 2, "limits": [POLICY],
            "web_identity": {"provider": "id.example", "claims": {"sub": ["ann"]}}
        }));
    }
}

#[test]
fn session_tags_keep_their_stored_names() {
    let tags = json!([{"key": "Team", "value": "red", "is_transitive": true}]);
    assert_round_trip::<TemporaryKey>(&json!({
        "access_key": "ASIA1", "secret_key": "s", "account": "123456789012", "parent": "AKIA1",
        "of": {"Role": {"id": "AROA1", "session": "s"}}, "issued_ms": 1, "expires_ms": 2, "limits": [], "tags": tags
    }));
    assert_round_trip::<crate::Author>(&json!({"id": {"root": "id"}, "address": null, "session_tags": tags}));
}
