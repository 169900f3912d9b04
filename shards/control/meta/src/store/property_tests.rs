//! Property test: every command that the control plane accepts can be sent to another drive,
//! applied, stored and loaded again. Names come from a small pool, so that commands meet existing
//! state, and the pool has the names that are hard to store.

use proptest::{collection::vec, option, prelude::*, sample::select};
use serde_json::json;
use stria_accounts::{AccessKey, Change, Document, Entity, Kind, Quota};
use stria_base::BucketId;
use stria_locks::LockKind;
use stria_placement::{Drive, DriveId, DriveState, PgMapping};

use super::{
    tests::{open, scratch},
    *,
};

const POLICY: &str =
    r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"s3:*","Resource":"*"}]}"#;

fn name() -> BoxedStrategy<String> {
    let odd = ["", "A", "5", "a/b", "/", "1/user/a", "\0\"\\\n", "İ"].map(String::from);
    let long = [490, 511, 512, 600].map(|length| "n".repeat(length));
    prop_oneof![6 => select(vec!["a".to_owned(), "b".to_owned()]), 1 => select([&odd[..], &long].concat())]
        .boxed()
}

fn number() -> BoxedStrategy<u64> {
    prop_oneof![8 => 0..3_u64, 1 => Just(u64::MAX)].boxed()
}

fn quota(bytes: u64) -> Option<Quota> {
    (bytes > 0).then_some(Quota { bytes: Some(bytes), objects: None })
}

fn access_key() -> impl Strategy<Value = AccessKey> {
    let key = |(id, user, expires_ms)| AccessKey { id, user, expires_ms, ..AccessKey::default() };
    (name(), option::of(name()), option::of(number())).prop_map(key)
}

/// Random values from which each kind of account change takes its fields.
#[derive(Debug)]
struct Arguments {
    kind: Kind,
    names: [String; 2],
    numbers: [u64; 2],
    keys: [AccessKey; 2],
    flag: bool,
}

/// Builds the account change selected by `variant`. Values beyond the list create an entity.
fn account_change_of(variant: u8, arguments: Arguments) -> Change {
    let Arguments { kind, names: [name, other], numbers: [number, next], keys: [seen, key], flag } =
        arguments;
    let (document, version) = (Document::parse(POLICY).expect("valid"), number as u32);
    let arn = format!("arn:aws:iam::a:policy/{other}");
    let provider = json!({ "url": name, "client_ids": [], "created_ms": 0, "by_operator": false });
    let policy = json!({
        "name": name, "path": "/", "id": "ANPA", "description": "", "created_ms": 0, "default": version,
        "next": next as u32, "versions": { "1": { "document": document, "created_ms": 0 } },
    });
    match variant {
        0 => Change::DeleteAccount,
        1 => Change::Delete(kind, name),
        2 => Change::Rename { kind, name, new_name: other, new_path: "/".into() },
        3 => Change::SetInline { kind, name, policy: other, document: flag.then_some(document) },
        4 => Change::SetAttached { kind, name, arn, is_attached: flag },
        5 => Change::SetBoundary { kind, name, arn: flag.then_some(arn) },
        6 => Change::SetTags { kind, name, tags: [(other.clone(), Some(other))].into() },
        7 => Change::SetMember { group: name, user: other, is_member: flag },
        8 => Change::SetDisabled { kind, name, is_disabled: flag },
        9 => Change::SetProvider { provider: serde_json::from_value(provider).expect("valid"), is_new: flag },
        10 => Change::DeleteProvider(name),
        11 => Change::DeletePolicy(name),
        12 => Change::AddVersion { policy: name, document, is_default: flag, now_ms: number },
        13 => Change::DeleteVersion { policy: name, version },
        14 => Change::SetDefaultVersion { policy: name, version },
        15 => Change::SetActive { key: name, is_active: flag },
        16 => Change::ReplaceKey { seen: seen.into(), key: key.into() },
        17 => Change::DeleteKey(name),
        18 => Change::SetQuota { user: flag.then_some(name), quota: quota(number) },
        19 => Change::SetRate { key: name, rate: None },
        20..23 => Change::CreatePolicy(serde_json::from_value(policy).expect("valid")),
        23..25 => Change::CreateKey(key),
        _ => Change::Create(kind, Entity { id: name.clone(), name, path: "/".into(), ..Entity::default() }),
    }
}

fn account_change() -> impl Strategy<Value = Change> {
    let arguments = (
        select(Kind::ALL.to_vec()),
        [name(), name()],
        [number(), number()],
        [access_key(), access_key()],
        any::<bool>(),
    )
        .prop_map(|(kind, names, numbers, keys, flag)| Arguments { kind, names, numbers, keys, flag });
    let single =
        (0..30_u8, arguments).prop_map(|(variant, arguments)| account_change_of(variant, arguments)).boxed();
    let nest = |(change, depth)| (0..depth).fold(change, |change, _| Change::All(vec![change]));
    prop_oneof![
        16 => single.clone(),
        2 => vec(single.clone(), 0..3).prop_map(Change::All),
        1 => (single, 50..70).prop_map(nest),
    ]
}

fn map_change() -> impl Strategy<Value = stria_placement::MapChange> {
    use stria_placement::{MapChange::*, PolicyChange, VERSION_MIN, VersionChange};
    let change = |(variant, drive, incarnation, flag, text): (u16, u16, u64, bool, String)| {
        let drive = DriveId(drive);
        let entry = PgMapping {
            epoch: incarnation as u32,
            primary: drive,
            acting: vec![drive],
            ..PgMapping::default()
        };
        match variant {
            0 | 1 => RegisterDrive(drive, Drive { store: text, incarnation, ..Drive::default() }),
            2 => SetLiveness { drive, incarnation, is_up: flag },
            3 => Shutdown { drive, incarnation },
            4 => SetSlow { drive, incarnation, is_slow: flag },
            5 => SetWrongClock { drive, incarnation, is_wrong: flag },
            6 => Admin(text, PauseRebalance(flag).into()),
            7 => SetState(drive, if flag { DriveState::Leaving } else { DriveState::Removed }),
            8 => Version(VersionChange::Initialize(VERSION_MIN + 1)),
            9 => SetPolicy(PolicyChange::Replicas(flag.then_some(1))),
            pg => SetMappings(vec![(pg, entry)]),
        }
    };
    (0..13_u16, 0..3_u16, number(), any::<bool>(), name()).prop_map(change)
}

fn lock_change() -> impl Strategy<Value = stria_locks::LockChange> {
    use stria_locks::LockChange::*;
    let kind = prop_oneof![(0..3_u16).prop_map(LockKind::Semaphore), (0..3_u16).prop_map(LockKind::Barrier)];
    prop_oneof![
        3 => (kind, name()).prop_map(|(kind, owner)| Acquire { kind, owner, lease_ms: u32::MAX }),
        1 => (0..20_u64).prop_map(Renew),
        1 => (0..20_u64).prop_map(Release),
        1 => (0..20_u64, number()).prop_map(|(ticket, renewals)| Expire(ticket, renewals)),
    ]
}

fn bucket_command() -> impl Strategy<Value = Command> {
    let command = |(variant, name, other, number, flag): (u8, String, String, u64, bool)| {
        let id = BucketId(number);
        match variant {
            0..3 => Command::BeginDeletion { name, id },
            3..6 => Command::EndDeletion { name, id, is_empty: flag },
            6..8 => Command::SetConfig {
                author: None,
                expected: None,
                bucket: name,
                id,
                config: other.clone(),
                value: flag.then_some(other),
            },
            8..10 => Command::SetQuota { bucket: name, id, quota: quota(number) },
            10 => Command::SkipBucketIds { last: id },
            _ => {
                let (region, configs) = (other.clone(), [(name.clone(), other.clone())].into());
                let (pgs, creator) = (number as u16, flag.then(|| other.clone()));
                Command::CreateBucket { name, owner: other, region, pgs, configs, creator, now_ms: number }
            }
        }
    };
    (0..16_u8, name(), name(), number(), any::<bool>()).prop_map(command)
}

fn command() -> impl Strategy<Value = Command> {
    let of_account = |(account, change)| Command::Account(stria_accounts::Command { account, change }.into());
    let create_account = move |(account, root_key): (String, _)| {
        let (name, canonical_id) = (account.clone(), account.clone());
        of_account((account, Change::CreateAccount { name, canonical_id, now_ms: 0, root_key }))
    };
    prop_oneof![
        14 => bucket_command(),
        3 => (name(), option::of(access_key())).prop_map(create_account),
        20 => (name(), account_change()).prop_map(of_account),
        4 => map_change().prop_map(Command::Cluster),
        4 => (name(), lock_change()).prop_map(|(name, change)| Command::Lock { name, change }),
    ]
}

#[test]
fn every_accepted_command_can_be_stored_reloaded_and_applied() {
    store_and_reload(24);
}

#[test]
#[ignore = "slow: many cases"]
fn many_accepted_commands_can_be_stored_reloaded_and_applied() {
    store_and_reload(ProptestConfig::default().cases);
}

fn store_and_reload(cases: u32) {
    let config = ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() };
    proptest!(config, |(commands in vec(command(), 1..120))| {
        let directory = scratch();
        let mut store = open(directory.path())?;
        for command in commands.iter().filter(|command| command.check_transferable().is_ok()) {
            let received: Command = serde_json::from_slice(&serde_json::to_vec(command)?)?;
            prop_assert_eq!(&received, command);
            let _refusal = store.apply(&received)?;
        }
        let state = store.snapshot();
        prop_assert_eq!(&store.evaluator().import(&store.export()?)?.state, &state);
        drop(store);
        prop_assert_eq!(open(directory.path())?.snapshot(), state);
    });
}
