//! Users of company logins: how they are found, their groups, and the end of their rules.

use stria_iam::WebIdentity;

use super::*;
use crate::{Author, External, LoginPolicy, SessionKind, TemporaryKey, directory};

const END_MS: u64 = 5_000;

pub(super) fn person(subject: &str, group_dn: &str) -> External {
    let claims = [("groups".to_owned(), vec![group_dn.to_owned()])].into();
    External {
        identity: WebIdentity { provider: "ldap".into(), claims },
        subject: subject.into(),
        policies: Default::default(),
        groups: Default::default(),
        confirmed_ms: 0,
        issued_s: None,
        is_gone: false,
    }
}

pub(super) fn store_with(ann: &External) -> Store {
    let mut store = Store::new();
    let account = store.0.account(ID).expect("it exists");
    store.run(account.create_external(ann.clone(), "ann", "AIDAann".into(), 1)).expect("new");
    store
}

#[test]
fn a_person_is_found_through_renames_until_its_user_is_deleted() {
    let (ann, other) = (person("1", ""), person("2", ""));
    let mut store = store_with(&ann);
    let name_of =
        |store: &Store, external: &External| Some(store.0.account(ID)?.external_user(external)?.name.clone());
    // The id of one user may be the subject of another.
    store.run(Change::Create(Kind::User, Entity { id: "1".into(), ..user("a") })).expect("new");
    let (name, new_name) = ("ann@ldap".to_owned(), "Anna".to_owned());
    store.run(Change::Rename { kind: Kind::User, name, new_name, new_path: "/".into() }).expect("free");
    assert_eq!([name_of(&store, &ann), name_of(&store, &other)], [Some("Anna".into()), None]);
    store.run(Change::SetExternal("AIDAann".into(), Box::new(other.clone()))).expect("known");
    assert_eq!([name_of(&store, &ann), name_of(&store, &other)], [None, Some("Anna".into())]);
    store.run(Change::Delete(Kind::User, "anna".into())).expect("unused");
    assert_eq!(name_of(&store, &other), None);
}

#[test]
fn only_its_dn_leads_to_a_group_of_the_directory() {
    let dn = r"CN=Sales\, A+B, OU=Köln,DC=example";
    let group = directory::new_group(dn, "AGPA1".into(), 1);
    assert_eq!(directory::group_dn(&group).as_deref(), Some(r"cn=sales\, a+b,ou=köln,dc=example"));
    let mut store = Store::new();
    store.run(Change::Create(Kind::Group, group.clone())).expect("new");
    let account = store.0.account(ID).expect("it exists");
    assert!(account.gives_access_to(&person("1", dn)));
    assert!(!account.gives_access_to(&person("1", r"CN=Sales\, A+B, OU=Bonn,DC=example")));
    assert!(!account.gives_access_to(&External { groups: [group.name].into(), ..person("1", "") }));
    let mut of_provider = person("1", dn);
    of_provider.identity.provider = "id.example".into();
    assert!(!account.gives_access_to(&of_provider));
}

#[test]
fn an_author_ends_with_its_login_also_behind_a_role() {
    let ann = person("1", "");
    let mut store = store_with(&ann);
    store.run(Change::CreateKey(key("AK1", Some("ann@ldap")))).expect("new");
    store.run(Change::Create(Kind::Role, role("writer"))).expect("new");
    let user = store.0.identity("AK1").expect("the key works").principal.clone();
    let session = TemporaryKey {
        access_key: "ASIA1".into(),
        secret_key: String::new(),
        account: ID.into(),
        parent: "AK1".into(),
        of: SessionKind::Role { id: "AROAwriter".into(), session: "s".into(), parent_mark: None },
        issued_ms: 0,
        expires_ms: 1,
        limits: Vec::new(),
        web_identity: None,
        external_user: user.external_user(),
        tags: vec![stria_iam::SessionTag { key: "Team".into(), value: "red".into(), is_transitive: false }],
    };
    let role = store.0.of_role(&session).expect("the role exists").principal;
    let authors =
        [Author::new(&store.0, &user, None, None), Author::new(&store.0, &role, Some(&session), None)];
    let logins = LoginPolicy { providers: vec!["ldap".to_owned()], lifetime_ms: END_MS };
    let tags = authors[1].principal(&store.0, &logins, 0, |_| None).expect("it is active").tags;
    assert_eq!(tags, [("team".into(), "red".into())], "a denial may depend on the session tags");
    let act = |store: &Store, provider: &str, lifetime_ms, now_ms| {
        let logins = LoginPolicy { providers: vec![provider.to_owned()], lifetime_ms };
        authors.each_ref().map(|it| it.principal(&store.0, &logins, now_ms, |_| None).is_some())
    };
    assert_eq!(act(&store, "ldap", END_MS, END_MS - 1), [true; 2]);
    assert_eq!(act(&store, "ldap", END_MS, END_MS), [false; 2]);
    assert_eq!(act(&store, "ldap", END_MS / 2, END_MS - 1), [false; 2]);
    assert_eq!(act(&store, "id.example", END_MS, 0), [false; 2]);
    let gone = External { is_gone: true, ..ann };
    store.run(Change::SetExternal("AIDAann".into(), Box::new(gone))).expect("known");
    assert_eq!(act(&store, "ldap", END_MS, 0), [false; 2]);
}

#[test]
fn an_older_token_changes_nothing() {
    let token = |issued_s, group_dn| External { issued_s: Some(issued_s), ..person("1", group_dn) };
    let stored = token(2, "cn=readers");
    let older = External { confirmed_ms: END_MS, ..token(1, "cn=admins") };
    assert!(!stored.is_outdated_by(&older, END_MS));
    assert!(!stored.is_outdated_by(&token(3, "cn=readers"), END_MS));
    assert!(stored.is_outdated_by(&token(3, "cn=admins"), END_MS));
    assert_eq!([62, 63].map(|at_s| stored.is_issued_long_before(&token(at_s, "cn=readers"))), [false, true]);
    let mut store = store_with(&stored);
    store.run(Change::SetExternal("AIDAann".into(), Box::new(older))).expect("known");
    let user = store.0.account(ID).expect("it exists").external_user(&stored).expect("known");
    assert_eq!(user.external.as_deref(), Some(&stored));
}

#[test]
fn a_user_of_the_directory_is_found_without_a_scan() {
    let create = |nth: usize| {
        let name = format!("u{nth}");
        let mut external = person(&name, "");
        external.identity.claims.insert("username".to_owned(), vec![name.clone()]);
        external.identity.claims.insert("user".to_owned(), vec![format!("UID={name},DC=example")]);
        Change::Create(Kind::User, Entity { external: Some(Box::new(external)), ..user(&name) })
    };
    let [few, many] = [3, 30].map(|count| {
        let mut store = Store::new();
        store.run(Change::All((0..count).map(create).collect())).expect("new");
        let before = stria_base::shared_map::entries_visited();
        for name in ["U1", "uid=u1, dc=example"] {
            let found = store.0.accounts[ID].directory_users(name).map(|user| user.name.as_str());
            assert_eq!(Vec::from_iter(found), ["u1"]);
        }
        stria_base::shared_map::entries_visited() - before
    });
    assert_eq!(few, many);
}
