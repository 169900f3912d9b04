//! Commands and their refusals, what identities may do, and records that give the same state again.

mod external;
mod golden;
mod incremental;
mod oracle;
mod quota;
mod transport;

use std::{borrow::Cow, collections::BTreeMap};

use stria_iam::{AccessRequest, Action, Context, Key};
use zeroize::Zeroizing;

use crate::{
    AccessKey, AccountError, Accounts, Change, Command, Document, Entity, Kind, ManagedPolicy, PolicyVersion,
    Quota, Rate, RoleSettings, SecretDecryptor,
};

const ID: &str = "111122223333";

struct Nothing;

impl Context for Nothing {
    fn budget(&self) -> &stria_iam::Budget {
        Box::leak(Box::default())
    }

    fn values(&self, _: &Key) -> Vec<Cow<'_, str>> {
        Vec::new()
    }
}

fn open(key: &AccessKey) -> Option<Zeroizing<String>> {
    key.sealed.strip_prefix("sealed:").map(|secret| Zeroizing::new(secret.to_owned()))
}

fn document(action: &str, resource: &str) -> Document {
    let text = format!(
        r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Allow","Action":"{action}","Resource":"{resource}"}}]}}"#
    );
    Document::parse(&text).expect("well formed")
}

/// A role that user `ann` may assume.
fn role(name: &str) -> Entity {
    let trust = format!(
        r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Allow","Principal":{{"AWS":"arn:aws:iam::{ID}:user/ann"}},"Action":"sts:AssumeRole"}}]}}"#
    );
    let trust = Document::parse_trust(&trust).expect("well formed");
    let terms =
        RoleSettings { trust, users: BTreeMap::new(), session_s_max: 3600, description: String::new() };
    Entity { id: format!("AROA{name}"), role: Some(terms), ..user(name) }
}

fn user(name: &str) -> Entity {
    Entity { name: name.into(), path: "/".into(), id: format!("AIDA{name}"), ..Entity::default() }
}

fn key(id: &str, user: Option<&str>) -> AccessKey {
    AccessKey {
        id: id.into(),
        user: user.map(Into::into),
        sealed: format!("sealed:secret of {id}"),
        is_active: true,
        created_ms: 7,
        ..AccessKey::default()
    }
}

fn policy(name: &str, document: Document) -> ManagedPolicy {
    ManagedPolicy {
        tags: Default::default(),
        name: name.into(),
        path: "/".into(),
        id: format!("ANPA{name}"),
        description: String::new(),
        created_ms: 7,
        versions: BTreeMap::from([(1, PolicyVersion { document, created_ms: 7 })]),
        default: 1,
        next: 2,
    }
}

struct Store(Accounts);

impl Store {
    fn new() -> Self {
        let mut store = Self(Accounts::load(std::iter::empty(), SecretDecryptor::new(open)).expect("empty"));
        store
            .run(Change::CreateAccount {
                name: "first".into(),
                canonical_id: "c0".into(),
                now_ms: 1,
                root_key: None,
            })
            .expect("new");
        store
    }

    /// Applies a change, and checks that the records that changed give the same state again.
    fn run(&mut self, change: Change) -> Result<(), AccountError> {
        let next = self.0.apply(&Command { account: ID.into(), change })?;
        let mut records: BTreeMap<String, Vec<u8>> = BTreeMap::new();
        for (before, now) in [(Accounts::default(), &self.0), (self.0.clone(), &next)] {
            for (name, text) in now.changed_since(&before) {
                match text {
                    Some(text) => drop(records.insert(name, text)),
                    None => drop(records.remove(&name).expect("it was there")),
                }
            }
        }
        let stored = records.iter().map(|(name, text)| (name.as_str(), text.as_slice()));
        assert_eq!(Accounts::load(stored, SecretDecryptor::new(open)).expect("readable"), next);
        self.0 = next;
        Ok(())
    }

    fn may(&self, key: &str, action: Action, resource: &str) -> bool {
        let identity = self.0.identity(key).expect("the key works");
        let access_request =
            AccessRequest { action, resource, principal: Some(&identity.principal), context: &Nothing };
        let permissions = identity.principal.permissions.as_ref();
        permissions
            .is_none_or(|permissions| permissions.permit(false, &|policy| policy.evaluate(&access_request)))
    }
}

fn attach(kind: Kind, name: &str, arn: &str) -> Change {
    Change::SetAttached { kind, name: name.into(), arn: arn.into(), is_attached: true }
}

#[test]
fn a_new_user_may_do_nothing_until_a_policy_says_so() {
    let mut store = Store::new();
    store.run(Change::Create(Kind::User, user("Ann"))).expect("new");
    store.run(Change::CreateKey(key("AK1", Some("Ann")))).expect("new");
    store.run(Change::CreateKey(key("ROOT", None))).expect("new");
    assert!(store.may("ROOT", Action::PutObject, "b/k"));
    assert!(!store.may("AK1", Action::GetObject, "b/k"));
    let identity = store.0.identity("AK1").expect("it works");
    assert_eq!(&**identity.secret_key, "secret of AK1");
    assert_eq!(identity.principal.arn(), "arn:aws:iam::111122223333:user/Ann");

    let inline = document("s3:GetObject", "arn:aws:s3:::b/*");
    let set =
        |document| Change::SetInline { kind: Kind::User, name: "ann".into(), policy: "p".into(), document };
    store.run(set(Some(inline))).expect("set");
    assert!(store.may("AK1", Action::GetObject, "b/k") && !store.may("AK1", Action::GetObject, "c/k"));
    store.run(set(None)).expect("removed");
    assert!(!store.may("AK1", Action::GetObject, "b/k"));

    store.run(Change::Create(Kind::Group, user("readers"))).expect("new");
    store
        .run(attach(Kind::Group, "readers", "arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess"))
        .expect("built in");
    let join = |is_member| Change::SetMember { group: "readers".into(), user: "ANN".into(), is_member };
    store.run(join(true)).expect("joined");
    assert!(store.may("AK1", Action::GetObject, "c/k") && !store.may("AK1", Action::PutObject, "c/k"));
    store.run(join(false)).expect("left");
    assert!(!store.may("AK1", Action::GetObject, "c/k"));
}

#[test]
fn boundaries_and_policies_of_keys_narrow() {
    let mut store = Store::new();
    store.run(Change::Create(Kind::User, user("ann"))).expect("new");
    store.run(attach(Kind::User, "ann", "arn:aws:iam::aws:policy/AmazonS3FullAccess")).expect("built in");
    store.run(Change::CreatePolicy(policy("limit", document("s3:Get*", "*")))).expect("new");
    let narrowed =
        AccessKey { policy: Some(document("s3:*", "arn:aws:s3:::b/*")), ..key("AK2", Some("ann")) };
    store.run(Change::CreateKey(key("AK1", Some("ann")))).expect("new");
    store.run(Change::CreateKey(narrowed.clone())).expect("new");
    assert!(store.may("AK1", Action::PutObject, "c/k") && !store.may("AK2", Action::PutObject, "c/k"));
    let arn = "arn:aws:iam::111122223333:policy/limit";
    store
        .run(Change::SetBoundary { kind: Kind::User, name: "ann".into(), arn: Some(arn.into()) })
        .expect("set");
    assert!(!store.may("AK1", Action::PutObject, "b/k") && store.may("AK2", Action::GetObject, "b/k"));
    let in_use = store.run(Change::DeletePolicy("limit".into()));
    assert!(matches!(in_use, Err(AccountError::InUse(_))), "{in_use:?}");
    store.run(Change::CreateKey(AccessKey { id: "AK3".into(), user: None, ..narrowed })).expect("new");
    assert!(store.may("AK3", Action::PutObject, "b/k") && !store.may("AK3", Action::PutObject, "c/k"));
}

#[test]
fn versions_of_a_policy_count_one_at_a_time() {
    let mut store = Store::new();
    store.run(Change::Create(Kind::User, user("ann"))).expect("new");
    store.run(Change::CreateKey(key("AK1", Some("ann")))).expect("new");
    store.run(Change::CreatePolicy(policy("p", document("s3:GetObject", "*")))).expect("new");
    store.run(attach(Kind::User, "ann", "arn:aws:iam::111122223333:policy/p")).expect("there");
    let add = |is_default| Change::AddVersion {
        policy: "p".into(),
        document: document("s3:PutObject", "*"),
        is_default,
        now_ms: 9,
    };
    store.run(add(false)).expect("added");
    assert!(store.may("AK1", Action::GetObject, "b/k"));
    store.run(Change::SetDefaultVersion { policy: "p".into(), version: 2 }).expect("there");
    assert!(store.may("AK1", Action::PutObject, "b/k") && !store.may("AK1", Action::GetObject, "b/k"));
    let refused = store.run(Change::DeleteVersion { policy: "p".into(), version: 2 });
    assert!(matches!(refused, Err(AccountError::InUse(_))), "{refused:?}");
    store.run(Change::DeleteVersion { policy: "p".into(), version: 1 }).expect("it does not count");
    for _ in 0..4 {
        store.run(add(true)).expect("below the limit");
    }
    assert!(matches!(store.run(add(true)), Err(AccountError::Limit(_))));
    assert_eq!(store.0.account(ID).expect("there").policies["p"].default, 6, "numbers are not used again");
}

#[test]
fn names_are_case_insensitive_and_follow_a_rename() {
    let mut store = Store::new();
    store.run(Change::Create(Kind::User, user("Ann"))).expect("new");
    assert!(matches!(store.run(Change::Create(Kind::User, user("ANN"))), Err(AccountError::Exists(_))));
    store.run(Change::CreateKey(key("AK1", Some("Ann")))).expect("new");
    store.run(Change::Create(Kind::Group, user("g"))).expect("new");
    store.run(Change::SetMember { group: "g".into(), user: "ann".into(), is_member: true }).expect("joined");
    let rename = |name: &str, new_name: &str| Change::Rename {
        kind: Kind::User,
        name: name.into(),
        new_name: new_name.into(),
        new_path: "/x/".into(),
    };
    store.run(rename("ann", "Eve")).expect("free");
    let account = store.0.account(ID).expect("there");
    assert_eq!(account.groups_of("Eve").count(), 1);
    assert_eq!(&*store.0.identity("AK1").expect("it works").principal.name, "Eve");
    assert!(matches!(store.run(Change::Delete(Kind::User, "eve".into())), Err(AccountError::InUse(_))));
    store
        .run(Change::SetDisabled { kind: Kind::User, name: "eve".into(), is_disabled: true })
        .expect("there");
    assert!(store.0.identity("AK1").is_none(), "her keys are refused");
    store.run(Change::DeleteKey("AK1".into())).expect("there");
    assert!(
        matches!(store.run(Change::Delete(Kind::User, "eve".into())), Err(AccountError::InUse(_))),
        "in a group"
    );
    store.run(Change::SetMember { group: "g".into(), user: "eve".into(), is_member: false }).expect("left");
    store.run(Change::Delete(Kind::User, "eve".into())).expect("nothing depends on her");
    assert!(matches!(store.run(rename("eve", "ann")), Err(AccountError::Missing(_))));
}

#[test]
fn quotas_and_rates_are_set_and_removed() {
    let mut store = Store::new();
    store.run(Change::Create(Kind::User, user("Ann"))).expect("new");
    store.run(Change::CreateKey(key("AK1", Some("Ann")))).expect("new");
    let quota = Quota { bytes: Some(1_000), objects: None };
    for user in [None, Some("ann".to_owned())] {
        let set = |quota| Change::SetQuota { user: user.clone(), quota };
        assert!(matches!(store.run(set(None)), Err(AccountError::Missing(_))), "there is none yet");
        store.run(set(Some(quota))).expect("set");
    }
    let account = store.0.account(ID).expect("there");
    assert_eq!(account.record.quota, Some(quota));
    assert_eq!(account.entity(Kind::User, "ann").expect("there").quota, Some(quota));
    assert_eq!(quota.limit().objects, u64::MAX);
    assert_eq!(Quota::from(quota.limit()), quota);
    let rate = Some(Rate { requests: 5.try_into().ok(), bytes: None });
    store.run(Change::SetRate { key: "AK1".into(), rate }).expect("there");
    assert_eq!(store.0.identity("AK1").expect("it works").rate, rate);
    store.run(Change::SetRate { key: "AK1".into(), rate: None }).expect("there");
    assert_eq!(store.0.identity("AK1").expect("it works").rate, None);
}

#[test]
fn the_policies_of_a_disabled_group_do_not_count() {
    let mut store = Store::new();
    let all = Change::All(vec![
        Change::Create(Kind::User, user("ann")),
        Change::CreateKey(key("AK1", Some("ann"))),
        Change::Create(Kind::Group, user("writers")),
        Change::SetMember { group: "writers".into(), user: "ann".into(), is_member: true },
        attach(Kind::Group, "writers", "arn:aws:iam::aws:policy/readwrite"),
    ]);
    store.run(all).expect("all are possible");
    let disable =
        |is_disabled| Change::SetDisabled { kind: Kind::Group, name: "writers".into(), is_disabled };
    assert!(store.may("AK1", Action::PutObject, "b/k"));
    store.run(disable(true)).expect("there");
    assert!(!store.may("AK1", Action::PutObject, "b/k"));
    store.run(disable(false)).expect("there");
    assert!(store.may("AK1", Action::PutObject, "b/k"));
}

#[test]
fn changes_that_belong_together_take_effect_together_or_not_at_all() {
    let mut store = Store::new();
    let half = Change::All(vec![
        Change::Create(Kind::User, user("ann")),
        attach(Kind::User, "ann", "arn:aws:iam::aws:policy/nothing"),
    ]);
    assert!(matches!(store.run(half), Err(AccountError::Missing(_))));
    assert!(store.0.account(ID).expect("there").entity(Kind::User, "ann").is_none());
    store.run(Change::CreateKey(key("AK1", None))).expect("new");
    assert!(matches!(store.run(Change::CreateKey(key("AK1", None))), Err(AccountError::Exists(_))));
    let renewed = AccessKey { sealed: "sealed:another".into(), ..key("AK1", None) };
    store
        .run(Change::All(vec![Change::DeleteKey("AK1".into()), Change::CreateKey(renewed)]))
        .expect("it is free again by then");
    assert_eq!(&**store.0.identity("AK1").expect("it works").secret_key, "another");
}

#[test]
fn no_two_accounts_have_the_same_access_key() {
    let mut store = Store::new();
    store.run(Change::CreateKey(key("AK1", None))).expect("new");
    let second = |change| Command { account: "444455556666".into(), change };
    let name =
        Change::CreateAccount { name: "second".into(), canonical_id: "c1".into(), now_ms: 1, root_key: None };
    let two = store.0.apply(&second(name)).expect("new");
    let taken = two.apply(&second(Change::All(vec![Change::CreateKey(key("AK1", None))])));
    assert!(matches!(taken, Err(AccountError::Exists(_))), "{taken:?}");
}
