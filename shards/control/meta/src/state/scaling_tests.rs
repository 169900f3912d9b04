//! Counts the work of each command among few and among many customers.

use serde_json::json;
use stria_accounts::{AccessKey, Document, Entity, Kind};
use stria_base::shared_map::entries_visited;
use stria_locks::{LockChange, LockKind};

use super::*;
use crate::{database::TableWrite, records};

const QUOTA: Option<Quota> = Some(Quota { bytes: Some(1), objects: None });

pub(super) fn compile(settings: &mut Settings, _: &str, _: &str, _: Option<&str>) {
    settings.versioning = Versioning::Enabled;
}

pub(super) fn of_account(change: Change) -> Command {
    Command::Account(stria_accounts::Command { account: "1".into(), change }.into())
}

pub(super) fn entity(name: &str) -> Entity {
    Entity { name: name.into(), id: name.into(), path: "/".into(), ..Entity::default() }
}

fn links(name: &str, is_set: bool) -> [Change; 2] {
    let arn = format!("arn:aws:iam::1:policy/{name}");
    [
        Change::SetAttached { kind: Kind::User, name: name.into(), arn, is_attached: is_set },
        Change::SetMember { group: "all".into(), user: name.into(), is_member: is_set },
    ]
}

/// Returns the commands that add the customer whose bucket gets the id `nth`.
pub(super) fn arrival(nth: u64) -> Vec<Command> {
    let name = || format!("c{nth}");
    let id = BucketId(nth);
    let document =
        Document::parse(r#"{"Statement":{"Effect":"Allow","Action":"s3:GetObject","Resource":"*"}}"#)
            .unwrap();
    let policy = json!({
        "name": name(), "path": "/", "id": "ANPA", "description": "", "created_ms": 0, "default": 1,
        "next": 2, "versions": { "1": { "document": document, "created_ms": 0 } },
    });
    let changes = [
        Change::Create(Kind::User, entity(&name())),
        Change::CreateKey(AccessKey {
            id: name(),
            user: Some(name()),
            is_active: true,
            ..AccessKey::default()
        }),
        Change::CreatePolicy(serde_json::from_value(policy).unwrap()),
        Change::SetQuota { user: Some(name()), quota: QUOTA },
    ];
    let mut create = Command::create(&name(), "owner");
    if let Command::CreateBucket { creator, .. } = &mut create {
        *creator = Some(name());
    }
    let value = Some(String::new());
    let acquire = LockChange::Acquire { kind: LockKind::Semaphore(1), owner: name(), lease_ms: 1 };
    let mut commands = Vec::from_iter(changes.into_iter().chain(links(&name(), true)).map(of_account));
    commands.extend([
        of_account(Change::AddVersion { policy: name(), document, is_default: true, now_ms: 0 }),
        create,
        Command::SetConfig {
            bucket: name(),
            id,
            config: "versioning".into(),
            value,
            expected: None,
            author: None,
        },
        Command::SetQuota { bucket: name(), id, quota: QUOTA },
        ServiceChange::SetChangeFeed(name(), nth, Some(1)).into(),
        Command::Lock { name: format!("1/{nth}"), change: acquire },
    ]);
    commands
}

pub(super) fn departure(nth: u64) -> Vec<Command> {
    let name = || format!("c{nth}");
    let changes = links(&name(), false).into_iter().chain([
        Change::SetTags { kind: Kind::User, name: name(), tags: [(name(), Some(name()))].into() },
        Change::Rename { kind: Kind::User, name: name(), new_name: "left".into(), new_path: "/".into() },
        Change::DeleteVersion { policy: name(), version: 1 },
        Change::DeletePolicy(name()),
        Change::DeleteKey(name()),
        Change::Delete(Kind::User, "left".into()),
    ]);
    let others = [
        Command::BeginDeletion { name: name(), id: BucketId(nth) },
        Command::EndDeletion { name: name(), id: BucketId(nth), is_empty: true },
        Command::Cluster(stria_placement::MapChange::SetMappings(Vec::new())),
        ServiceChange::PutRemote(Default::default()).into(),
    ];
    changes.map(of_account).chain(others).collect()
}

pub(super) fn with_customers(count: u64) -> Snapshot {
    let setup = [
        Change::CreateAccount { name: "a".into(), canonical_id: "owner".into(), now_ms: 0, root_key: None },
        Change::Create(Kind::Group, entity("all")),
        Change::SetQuota { user: None, quota: QUOTA },
    ];
    let commands = setup.into_iter().map(of_account).chain((0..count).flat_map(arrival));
    commands.fold(Snapshot::default(), |state, command| state.apply(&command, compile).unwrap())
}

#[test]
fn no_command_visits_the_other_customers() {
    const MANY: usize = 400;
    let [few, many] = [20, MANY as u64].map(|count| {
        let mut state = with_customers(count);
        Vec::from_iter(arrival(count).into_iter().chain(departure(count)).map(|command| {
            let before = entries_visited();
            let next = state.apply(&command, compile).unwrap();
            let written = records::changed_records(&command, &state, &next).len();
            let visited = entries_visited() - before;
            state = next;
            (command, visited, written)
        }))
    });
    for ((command, few_visited, few_written), (_, visited, written)) in few.into_iter().zip(many) {
        assert_eq!(written, few_written, "{command:?}");
        assert!(visited < few_visited + MANY / 3, "{few_visited} and {visited} entries for {command:?}");
    }
}

#[test]
fn derived_state_equals_a_full_rebuild_after_each_command() {
    let mut state = with_customers(2);
    let lift = of_account(Change::SetQuota { user: None, quota: None });
    for command in arrival(2).into_iter().chain(departure(0)).chain([lift]).chain(departure(2)) {
        state = state.apply(&command, compile).unwrap();
        let writes = records::all(&state);
        let mut stored = records::StateRecords::default();
        for write in &writes {
            let TableWrite::Record(table, key, Some(value)) = write else { continue };
            stored[*table as usize].push((str::from_utf8(key).unwrap(), value));
        }
        assert_eq!(records::load(&stored, compile, Default::default()).unwrap(), state, "{command:?}");
    }
}
