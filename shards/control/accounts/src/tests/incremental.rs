//! Property test: after any commands, the index, the identities and the sizes equal those of a
//! state that is loaded from the records, and the index agrees with scans.

use stria_base::Random;
use stria_iam::WebIdentity;

use super::*;
use crate::{Account, External, apply::INLINE_MEMBERS_MAX, directory};

const NAMES: [&str; 4] = ["a", "A", "b", "cn=c"];

fn arn_of(policy: &str) -> String {
    format!("arn:aws:iam::{ID}:policy/{policy}")
}

fn random_external(random: &mut Random) -> Box<External> {
    let mut name = || random.one_of(&NAMES).to_owned();
    Box::new(External {
        identity: WebIdentity {
            provider: "ldap".into(),
            claims: [("groups".to_owned(), vec![name()])].into(),
        },
        subject: name(),
        policies: [name()].into(),
        groups: [name()].into(),
        confirmed_ms: 0,
        issued_s: None,
        is_gone: random.below(8) == 0,
    })
}

fn random_change(random: &mut Random) -> Change {
    let kind = random.one_of(&[Kind::User, Kind::Group]);
    let name = random.one_of(&NAMES).to_owned();
    let other = random.one_of(&NAMES).to_owned();
    let flag = random.coin();
    let document = document("s3:GetObject", &format!("arn:aws:s3:::b{}", random.below(1_000)));
    match random.below(24) {
        0 => Change::Create(kind, user(&name)),
        1 => Change::Create(Kind::User, Entity { external: Some(random_external(random)), ..user(&name) }),
        2 => Change::Create(Kind::Group, directory::new_group(&name, other, 0)),
        3 => Change::Delete(kind, name),
        4 => Change::Rename { kind, name, new_name: other, new_path: "/".into() },
        5 => Change::SetInline { kind, name, policy: "p".into(), document: flag.then_some(document) },
        6 | 7 => Change::SetAttached { kind, name, arn: arn_of(&other), is_attached: flag },
        8 => Change::SetBoundary { kind, name, arn: flag.then(|| arn_of(&other)) },
        9 => Change::SetTags { kind, name, tags: [("t".to_owned(), Some(other))].into() },
        10 | 11 => Change::SetMember { group: name, user: other, is_member: flag },
        12 => Change::SetDisabled { kind, name, is_disabled: flag && random.coin() },
        13 => Change::SetExternal(format!("AIDA{name}"), random_external(random)),
        14 => Change::CreatePolicy(policy(&name, document)),
        15 => Change::DeletePolicy(name),
        16 => Change::AddVersion { policy: name, document, is_default: flag, now_ms: 0 },
        17 => Change::SetDefaultVersion { policy: name, version: random.one_of(&[1, 2]) },
        18 => Change::CreateKey(AccessKey { expires_ms: Some(1), ..key(&name, flag.then_some(&*other)) }),
        19 => Change::CreateKey(AccessKey { policy: flag.then_some(document), ..key(&name, Some(&other)) }),
        20 => Change::SetActive { key: name, is_active: flag },
        21 => Change::DeleteKey(name),
        _ => Change::All(vec![random_change(random), random_change(random)]),
    }
}

fn compare_with_scans(account: &Account) {
    for kind in Kind::ALL {
        assert_eq!(account.count(kind), account.all(kind).count());
    }
    for name in NAMES {
        assert!(
            account
                .keys_of(Some(name))
                .eq(account.keys.values().filter(|it| it.user.as_deref() == Some(name)))
        );
        assert!(account.groups_of(name).eq(account.all(Kind::Group).filter(|it| it.members.contains(name))));
        let arn = arn_of(name);
        let entities = || account.entities.values();
        assert_eq!(
            account.attachment_count(&arn),
            entities().filter(|it| it.attached.contains(&arn)).count()
        );
        assert_eq!(
            account.boundary_count(&arn),
            entities().filter(|it| it.boundary.as_ref() == Some(&arn)).count()
        );
    }
    for group in account.all(Kind::Group) {
        let members =
            account.all(Kind::User).filter(|user| account.effective_groups(user).any(|it| it == group));
        assert!(account.effective_members(group, "").eq(members));
    }
}

fn run_histories(count: u64) {
    for seed in 1..=count {
        let mut random = Random::new(seed);
        let mut store = Store::new();
        let mut accepted = 0;
        for _ in 0..300 {
            // `run` compares the result with a state that it loads from the records.
            if store.run(random_change(&mut random)).is_ok() {
                compare_with_scans(&store.0.accounts[ID]);
                accepted += 1;
            }
        }
        assert!(accepted > 20, "seed {seed}");
    }
}

#[test]
fn incremental_state_equals_a_full_rebuild() {
    run_histories(6);
}

#[test]
#[ignore = "slow: many histories"]
fn incremental_state_equals_a_full_rebuild_in_many_histories() {
    run_histories(150);
}

#[test]
fn members_of_a_large_group_have_their_own_records() {
    let names = Vec::from_iter((0..=INLINE_MEMBERS_MAX).map(|nth| format!("U{nth}")));
    let member = |group: &str, name: &str, is_member| Change::SetMember {
        group: group.into(),
        user: name.into(),
        is_member,
    };
    let rename = |kind, name: &str, new_name: &str| Change::Rename {
        kind,
        name: name.into(),
        new_name: new_name.into(),
        new_path: "/".into(),
    };
    let mut store = Store::new();
    let users = names.iter().map(String::as_str).chain(["Ann", "Bob"]);
    store.run(Change::All(users.map(|name| Change::Create(Kind::User, user(name))).collect())).unwrap();
    // Format 6 has groups of any size in one record.
    store
        .run(Change::Create(Kind::Group, Entity { members: names.iter().cloned().collect(), ..user("All") }))
        .unwrap();
    assert!(!store.0.has_member_records());
    store.run(member("All", "Ann", true)).unwrap();
    assert!(store.0.has_member_records());
    for is_member in [true, false] {
        let before = store.0.clone();
        store.run(member("All", "Bob", is_member)).unwrap();
        let record = (format!("{ID}/member/all/Bob"), is_member.then(|| b"{}".to_vec()));
        assert_eq!(store.0.changed_since(&before), [record]);
    }
    store.run(rename(Kind::User, "Ann", "Anna")).unwrap();
    store.run(rename(Kind::Group, "All", "Staff")).unwrap();
    store.run(Change::All(names.iter().map(|name| member("Staff", name, false)).collect())).unwrap();
    store.run(member("Staff", "Anna", false)).unwrap();
    assert!(!store.0.has_member_records());
}
