//! Random sequences of changes to an account, after each of which every caller may do exactly what
//! a slow, literal model says.
//!
//! The environment variable `STRIA_IDENTITY_SEQUENCES` sets their number: the nightly tier asks
//! for a million.

use std::collections::{BTreeMap, BTreeSet};

use stria_base::Random;
use stria_iam::{AccessRequest, Action};

use super::{ID, Nothing, Store, key, policy, role, user};
use crate::{Change, Document, Identity, Kind, SessionKind, TemporaryKey};

const SEQUENCES: u64 = 3_000;
const CHANGES: usize = 12;
const USERS: [&str; 2] = ["ann", "ben"];
const GROUPS: [&str; 2] = ["all", "few"];
const ROLES: [&str; 1] = ["aid"];
const POLICIES: [&str; 2] = ["p1", "p2"];
const KEYS: [&str; 3] = ["K1", "K2", "K3"];
const ACTIONS: [Action; 2] = [Action::GetObject, Action::PutObject];
const BUCKETS: [&str; 2] = ["a", "b"];

/// A policy as plain data: one statement about one action, or both, on one bucket, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rule {
    allows: bool,
    action: Option<usize>,
    bucket: Option<usize>,
}

impl Rule {
    fn random(random: &mut Random) -> Self {
        let mut part = || random.below(3).checked_sub(1);
        let (action, bucket) = (part(), part());
        Self { allows: random.below(4) > 0, action, bucket }
    }

    fn document(self) -> Document {
        let effect = if self.allows { "Allow" } else { "Deny" };
        let action = self.action.map_or("*", |nth| ["GetObject", "PutObject"][nth]);
        let bucket = self.bucket.map_or("*", |nth| BUCKETS[nth]);
        let text = format!(
            r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"{effect}","Action":"s3:{action}","Resource":"arn:aws:s3:::{bucket}/*"}}]}}"#
        );
        Document::parse(&text).expect("well formed")
    }

    /// The rule's effect on a request, or `None` if it does not apply.
    fn says(self, (action, bucket): (usize, usize)) -> Option<bool> {
        let is_meant =
            self.action.is_none_or(|own| own == action) && self.bucket.is_none_or(|own| own == bucket);
        is_meant.then_some(self.allows)
    }
}

/// An entity as plain data.
#[derive(Clone, Debug, Default)]
struct Holder {
    inline: Option<Rule>,
    attached: BTreeSet<&'static str>,
    boundary: Option<&'static str>,
    is_disabled: bool,
}

/// An access key or a session as plain data.
#[derive(Clone, Copy, Debug)]
struct Credential {
    of: (Kind, &'static str),
    is_active: bool,
    rule: Option<Rule>,
}

/// A minimal model of an account.
#[derive(Clone, Debug, Default)]
struct Model {
    holders: BTreeMap<(Kind, &'static str), Holder>,
    members: BTreeSet<(&'static str, &'static str)>,
    policies: BTreeMap<&'static str, Rule>,
    keys: BTreeMap<&'static str, Credential>,
}

impl Model {
    /// Whether the credentials permit an action, or `None` if they are rejected.
    fn may(&self, credential: &Credential, wanted: (usize, usize)) -> Option<bool> {
        let own = self.holders.get(&credential.of).filter(|own| credential.is_active && !own.is_disabled)?;
        let groups = self.members.iter().filter(|(_, user)| credential.of == (Kind::User, user));
        let groups = groups
            .filter_map(|(group, _)| self.holders.get(&(Kind::Group, group)).filter(|it| !it.is_disabled));
        let rules = groups.chain([own]).flat_map(|holder| {
            holder.inline.into_iter().chain(holder.attached.iter().map(|name| self.policies[name]))
        });
        let granted: Vec<bool> = rules.filter_map(|rule| rule.says(wanted)).collect();
        let boundary = own.boundary.is_none_or(|name| self.policies[name].says(wanted) == Some(true));
        let narrowed = credential.rule.is_none_or(|rule| rule.says(wanted) == Some(true));
        Some(!granted.is_empty() && !granted.contains(&false) && boundary && narrowed)
    }
}

/// A random change, and what it does to the model when the account accepts it.
fn change(random: &mut Random) -> (Change, Box<dyn FnOnce(&mut Model)>) {
    let kind = random.one_of(&Kind::ALL);
    let name = match kind {
        Kind::User => random.one_of(&USERS),
        Kind::Group => random.one_of(&GROUPS),
        Kind::Role => random.one_of(&ROLES),
    };
    let (text, rule, on) = (name.to_owned(), Rule::random(random), random.below(3) > 0);
    let managed = random.one_of(&POLICIES);
    let arn = format!("arn:aws:iam::{ID}:policy/{managed}");
    let holder = move |model: &mut Model, set: &dyn Fn(&mut Holder)| {
        set(model.holders.get_mut(&(kind, name)).expect("the account has it"));
    };
    match random.below(10) {
        0 | 1 => {
            let entity = if kind == Kind::Role { role(name) } else { user(name) };
            let add = move |model: &mut Model| drop(model.holders.insert((kind, name), Holder::default()));
            (Change::Create(kind, entity), Box::new(add))
        }
        2 if !on => {
            let remove = move |model: &mut Model| drop(model.holders.remove(&(kind, name)));
            (Change::Delete(kind, text), Box::new(remove))
        }
        2 | 3 => {
            let document = on.then(|| rule.document());
            let set = move |model: &mut Model| holder(model, &|it| it.inline = on.then_some(rule));
            (Change::SetInline { kind, name: text, policy: "own".into(), document }, Box::new(set))
        }
        4 => {
            let set = move |model: &mut Model| {
                holder(model, &|it| {
                    if on {
                        it.attached.insert(managed)
                    } else {
                        it.attached.remove(managed)
                    };
                });
            };
            (Change::SetAttached { kind, name: text, arn, is_attached: on }, Box::new(set))
        }
        5 => {
            let set = move |model: &mut Model| holder(model, &|it| it.boundary = on.then_some(managed));
            (Change::SetBoundary { kind, name: text, arn: on.then_some(arn) }, Box::new(set))
        }
        6 => {
            let (group, user) = (random.one_of(&GROUPS), random.one_of(&USERS));
            let set = move |model: &mut Model| {
                if on {
                    model.members.insert((group, user))
                } else {
                    model.members.remove(&(group, user))
                };
            };
            (Change::SetMember { group: group.into(), user: user.into(), is_member: on }, Box::new(set))
        }
        7 => {
            let add = move |model: &mut Model| {
                model.policies.insert(managed, rule);
            };
            (Change::CreatePolicy(policy(managed, rule.document())), Box::new(add))
        }
        8 => {
            let set = move |model: &mut Model| holder(model, &|it| it.is_disabled = !on);
            (Change::SetDisabled { kind, name: text, is_disabled: !on }, Box::new(set))
        }
        _ => change_key(random, rule, on),
    }
}

fn change_key(random: &mut Random, rule: Rule, on: bool) -> (Change, Box<dyn FnOnce(&mut Model)>) {
    let (id, user, is_narrow) = (random.one_of(&KEYS), random.one_of(&USERS), random.below(3) == 0);
    match random.below(4) {
        0 => {
            let set = move |model: &mut Model| model.keys.get_mut(id).expect("it is there").is_active = on;
            (Change::SetActive { key: id.into(), is_active: on }, Box::new(set))
        }
        1 if !on => {
            let remove = move |model: &mut Model| {
                model.keys.remove(id);
            };
            (Change::DeleteKey(id.into()), Box::new(remove))
        }
        _ => {
            let made =
                Credential { of: (Kind::User, user), is_active: true, rule: is_narrow.then_some(rule) };
            let policy = is_narrow.then(|| rule.document());
            let add = move |model: &mut Model| {
                model.keys.insert(id, made);
            };
            (Change::CreateKey(crate::AccessKey { policy, ..key(id, Some(user)) }), Box::new(add))
        }
    }
}

fn may(identity: &Identity, (action, bucket): (usize, usize)) -> bool {
    let (principal, resource) = (&identity.principal, format!("{}/k", BUCKETS[bucket]));
    let access_request = AccessRequest {
        action: ACTIONS[action],
        resource: &resource,
        principal: Some(principal),
        context: &Nothing,
    };
    let permissions = principal.permissions.as_ref().expect("users and roles have policies");
    permissions.permit(false, &|policy| policy.evaluate(&access_request))
}

/// The identity of temporary credentials that the first access key asked for, for itself or for the
/// role, narrowed by `rule`.
fn session(store: &Store, is_of_role: bool, rule: Option<Rule>) -> Option<Identity> {
    let of = match is_of_role {
        false => SessionKind::Holder { secret_mark: 0 },
        true => SessionKind::Role { id: format!("AROA{}", ROLES[0]), session: "s".into(), parent_mark: None },
    };
    let key = TemporaryKey {
        web_identity: None,
        external_user: None,
        tags: Vec::new(),
        access_key: "ASIA".into(),
        secret_key: "secret".into(),
        account: ID.into(),
        parent: KEYS[0].into(),
        of,
        issued_ms: 1,
        expires_ms: 2,
        limits: rule.into_iter().map(Rule::document).collect(),
    };
    if is_of_role { store.0.of_role(&key) } else { Some(key.of_holder(store.0.identity(KEYS[0])?)) }
}

#[test]
fn caller_permissions_match_the_model() {
    let sequences = std::env::var("STRIA_IDENTITY_SEQUENCES").ok().and_then(|text| text.parse().ok());
    let sequences = sequences.unwrap_or(SEQUENCES);
    let mut random = Random::new(20_261_221);
    let (empty, mut allowed, mut refused, mut asked) = (Store::new(), 0_u64, 0_u64, 0_u64);
    for nth in 0..sequences {
        let (mut store, mut model) = (Store(empty.0.clone()), Model::default());
        for _ in 0..CHANGES {
            let (change, note) = change(&mut random);
            let command = crate::Command { account: ID.into(), change };
            if let Ok(next) = store.0.apply(&command) {
                (store, _) = (Store(next), note(&mut model));
            }
            let wanted = (random.below(2), random.below(2));
            for (id, credential) in &model.keys {
                let found = store.0.identity(id).map(|identity| may(identity, wanted));
                assert_eq!(
                    found,
                    model.may(credential, wanted),
                    "{nth}: {id} {wanted:?} {command:?} {model:?}"
                );
                asked += 1;
                allowed += u64::from(found == Some(true));
                refused += u64::from(found.is_none());
            }
            let is_of_role = random.below(2) == 0;
            let rule = (random.below(2) == 0).then(|| Rule::random(&mut random));
            let found = session(&store, is_of_role, rule).map(|identity| may(&identity, wanted));
            let role = Credential { of: (Kind::Role, ROLES[0]), is_active: true, rule: None };
            let holder = if is_of_role { Some(&role) } else { model.keys.get(KEYS[0]) };
            let allows = |rule: Rule| rule.says(wanted) == Some(true);
            let expected = holder.and_then(|holder| model.may(holder, wanted));
            let expected = expected.map(|may| may && rule.is_none_or(allows));
            assert_eq!(found, expected, "{nth}: {holder:?} {rule:?} {wanted:?} {model:?}");
        }
    }
    assert!(allowed > asked / 50 && refused > asked / 50, "{allowed} of {asked} allowed, {refused} refused");
}
