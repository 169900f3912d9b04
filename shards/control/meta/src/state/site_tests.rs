//! Compares the deltas between sites with the exchange of the whole state, and counts their work.

use stria_accounts::{AccessKey, Kind, SecretDecryptor};
use stria_base::{SiteName, shared_map::entries_visited};

use super::{
    scaling_tests::{arrival, compile, departure, entity, of_account, with_customers},
    *,
};
use crate::services::{
    Site, SiteChange, SiteMesh, SitePosition, shared_delta, shared_digest, shared_journal::shared_bytes,
};

fn run(state: &Snapshot, command: impl Into<Command>) -> Snapshot {
    state.apply(&command.into(), compile).unwrap()
}

fn site(name: &str) -> SiteName {
    SiteName::parse(name).unwrap()
}

/// Returns a primary and a secondary site. Their ciphertexts are the secrets in any case.
fn linked(customers: u64) -> (Snapshot, Snapshot) {
    let opener = SecretDecryptor::new(|key| Some(key.sealed.to_lowercase().into()));
    let accounts = Arc::new(Accounts::load(std::iter::empty(), opener).unwrap());
    let mut east = with_customers(customers);
    east.accounts = Arc::new(accounts.patched(&east.accounts.changed_since(&accounts)).unwrap());
    let mesh = SiteMesh {
        position: SitePosition { term: 1, primary: site("east"), version: 0 },
        members: [(site("east"), Site::default())].into(),
        removed: BTreeMap::new(),
        ledgers: BTreeMap::new(),
        resyncs: 0,
        operator_account: String::new(),
        operator_id: String::new(),
    };
    east = run(&east, SiteChange::Found(mesh, String::new()));
    east = run(&east, SiteChange::Add(site("west"), Site::default()));
    let join = SiteChange::Join(site("west"), east.shared_state().unwrap(), Some(String::new()));
    (east, run(&Snapshot { accounts, ..Snapshot::default() }, join))
}

fn delta(from: &Snapshot, to: &Snapshot) -> Option<SiteChange> {
    shared_delta(from, to.services.sites.as_ref()?.mesh.position, shared_digest(to)).map(SiteChange::Patch)
}

/// Applies a delta to `west`, and checks it against the whole state.
fn synced(east: &Snapshot, west: &Snapshot) -> Snapshot {
    let whole = east.shared_state().unwrap();
    assert_eq!(shared_bytes(east), serde_json::to_vec(&whole).unwrap().len());
    let patched = run(west, delta(east, west).unwrap());
    assert_eq!(patched, run(west, SiteChange::Sync(whole)));
    patched
}

fn key(id: &str, sealed: &str) -> AccessKey {
    AccessKey { id: id.into(), sealed: sealed.into(), is_active: true, ..AccessKey::default() }
}

#[test]
fn a_delta_has_the_effect_of_the_whole_state() {
    let (mut east, first) = linked(2);
    let mut west = first.clone();
    let of_other = |change| Command::Account(stria_accounts::Command { account: "0".into(), change }.into());
    let root_key = Some(key("c0", "moved"));
    let others = [
        of_other(Change::CreateAccount { name: "b".into(), canonical_id: "b".into(), now_ms: 0, root_key }),
        of_other(Change::DeleteKey("c0".into())),
        of_other(Change::DeleteAccount),
        SiteChange::Add(site("north"), Site::default()).into(),
    ];
    for command in arrival(2).into_iter().chain(departure(0)).chain(others).chain(departure(2)) {
        if east.is_shared(&command) {
            east = run(&east, command);
            west = synced(&east, &west);
            synced(&east, &first);
        }
    }
}

#[test]
fn deltas_follow_a_group_into_member_records_and_back() {
    let (mut east, west) = linked(0);
    let members = |users: std::ops::Range<u32>, is_member| {
        Change::All(
            users
                .map(|nth| Change::SetMember { group: "all".into(), user: format!("u{nth}"), is_member })
                .collect(),
        )
    };
    let mut earlier = vec![west];
    for change in [
        Change::All((0..70).map(|nth| Change::Create(Kind::User, entity(&format!("u{nth}")))).collect()),
        members(0..2, true),
        members(2..70, true),
        Change::Rename {
            kind: Kind::Group,
            name: "all".into(),
            new_name: "all".into(),
            new_path: "/a/".into(),
        },
        members(0..70, false),
        members(0..1, true),
    ] {
        east = run(&east, of_account(change));
        let mut results = Vec::from_iter(earlier.iter().map(|west| synced(&east, west)));
        earlier.extend(results.pop());
    }
}

#[test]
fn a_delta_applies_only_to_its_base() {
    let (east, west) = linked(0);
    let east = run(&east, Command::create("a", "owner"));
    let moved_on = synced(&east, &west);
    let east = run(&east, Command::create("b", "owner"));
    assert_eq!(run(&moved_on, delta(&east, &west).unwrap()).shared_state(), moved_on.shared_state());
}

#[test]
fn a_site_with_another_secret_at_the_same_position_gets_no_delta() {
    let (east, west) = linked(0);
    let with_key = |sealed: &str| run(&east, of_account(Change::CreateKey(key("k", sealed))));
    let west = synced(&with_key("secret"), &west);
    let has_delta = |sealed: &str| delta(&run(&with_key(sealed), SiteChange::Resync), &west).is_some();
    assert!(has_delta("SECRET"));
    assert!(!has_delta("other"));
}

#[test]
fn no_shared_change_visits_or_sends_the_other_customers() {
    const MANY: usize = 400;
    let [few, many] = [40, MANY as u64].map(|count| {
        let (mut east, mut west) = linked(count);
        let commands: [Command; 2] = [
            of_account(Change::Create(Kind::User, entity("new"))),
            SiteChange::CreateFor(site("west"), Command::create("new", "owner").into()).into(),
        ];
        commands.map(|command| {
            let before = entries_visited();
            east = run(&east, command);
            let patch = delta(&east, &west).unwrap();
            assert!(serde_json::to_vec(&patch).unwrap().len() < 2_000);
            west = run(&west, patch);
            entries_visited() - before
        })
    });
    for (few, many) in few.into_iter().zip(many) {
        assert!(many < few + MANY * 3 / 4, "{few} and {many} entries");
    }
}
