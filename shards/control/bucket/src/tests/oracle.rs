//! A slow, literal model of the access rules, and random cases on which [`decide()`] has to agree
//! with it.
//!
//! The environment variable `STRIA_DECIDE_CASES` sets the number of cases: the nightly tier asks
//! for ten million.

use std::{borrow::Cow, cell::RefCell, collections::BTreeMap, sync::Arc};

use stria_base::Random;
use stria_iam::{Action, Context, Key, Permissions, Policy, Principal};

use crate::{
    ANONYMOUS_ID, Acl, AuthzRequest, BucketView, Decision, Grant, Grantee, Needs, Ownership, Permission,
    PublicAccessBlock, RequiredAccess, Settings, decide,
};

const CASES: u64 = 200_000;
const OWNER: &str = "a11ce";
const OTHER: &str = "b0b";
/// Accounts of [`OWNER`] and [`OTHER`], as policies name them.
const ACCOUNTS: [(&str, &str); 2] = [(OWNER, "111111111111"), (OTHER, "222222222222")];

/// The callers in the cases: the operator, the root user and another user of the bucket owner's
/// account, another account, and `None` for a caller without a signature. Cases give `ann` and
/// `ben` policies of their own.
fn principals() -> Vec<Option<Principal>> {
    let principal = |name: &str, id: &str, is_root, is_operator| {
        let owner_ids = vec![id.into()];
        let (name, canonical_id) = (name.into(), id.into());
        let account = ACCOUNTS.iter().find(|(owner, _)| *owner == id).map(|(_, account)| (*account).into());
        Some(Principal {
            name,
            canonical_id,
            account,
            is_root,
            is_operator,
            owner_ids,
            ..Principal::default()
        })
    };
    vec![
        principal("operator", "00", false, true),
        principal("alice", OWNER, true, false),
        principal("amy", OWNER, false, false),
        principal("bob", OTHER, true, false),
        principal("ann", OWNER, false, false),
        principal("ben", OTHER, false, false),
        None,
    ]
}

/// A statement of a bucket policy as plain data; the code under test gets it as JSON.
#[derive(Clone, Copy, Debug)]
struct Statement {
    allows: bool,
    /// The canonical id or account number to which the statement applies, or `*` for all callers.
    whom: &'static str,
    /// Whether the statement is about GetObject, PutObject and GetBucketPolicy; otherwise it is
    /// about GetObject only.
    all: bool,
    /// Whether the statement applies only when the object has the tag `a=1`.
    tagged: bool,
}

impl Statement {
    fn write(&self) -> String {
        let Self { allows, whom, all, tagged } = *self;
        let effect = if allows { "Allow" } else { "Deny" };
        let whom = match whom {
            "*" => "\"*\"".to_owned(),
            _ if whom.len() == 12 => format!("{{\"AWS\": \"{whom}\"}}"),
            _ => format!("{{\"CanonicalUser\": \"{whom}\"}}"),
        };
        let actions = if all {
            r#"["s3:GetObject", "s3:PutObject", "s3:GetBucketPolicy"]"#
        } else {
            r#""s3:GetObject""#
        };
        let condition =
            if tagged { r#", "Condition": {"StringEquals": {"s3:ExistingObjectTag/a": "1"}}"# } else { "" };
        format!(
            r#"{{"Effect": "{effect}", "Principal": {whom}, "Action": {actions}, "Resource": ["arn:aws:s3:::bkt", "arn:aws:s3:::bkt/*"]{condition}}}"#
        )
    }

    fn applies(&self, case: &Case, action: Action) -> bool {
        let id = case.principal.as_ref().map(|principal| &*principal.canonical_id);
        (self.whom == "*"
            || id == Some(self.whom)
            || ACCOUNTS.iter().any(|pair| Some(*pair) == id.map(|id| (id, self.whom))))
            && (self.all || action == Action::GetObject)
            && (!self.tagged || case.has_tag)
    }
}

/// A statement of a caller's own policy as plain data. The fields are those of [`Statement`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Own {
    allows: bool,
    all: bool,
    tagged: bool,
}

impl Own {
    /// The compiled policy of these statements. Compiled once, because cases repeat them.
    fn policy(statements: &[Self]) -> Arc<Policy> {
        thread_local! { static COMPILED: RefCell<BTreeMap<Vec<Own>, Arc<Policy>>> = const { RefCell::new(BTreeMap::new()) }; }
        COMPILED.with_borrow_mut(|compiled| {
            compiled.entry(statements.to_vec()).or_insert_with(|| Self::compile(statements)).clone()
        })
    }

    fn compile(statements: &[Self]) -> Arc<Policy> {
        let write = |own: &Self| {
            let Self { allows, all, tagged } = *own;
            let text = Statement { allows, whom: "*", all, tagged }.write();
            text.replace(r#""Principal": "*", "#, "")
        };
        let text = statements.iter().map(write).collect::<Vec<_>>().join(",");
        let text = format!(r#"{{"Version": "2012-10-17", "Statement": [{text}]}}"#);
        Arc::new(Policy::parse_identity(text.as_bytes()).expect("well formed"))
    }

    /// Whether the statements deny the case, and whether they allow it.
    fn say(statements: &[Self], case: &Case) -> (bool, bool) {
        let applies =
            |own: &&Self| (own.all || case.action == Action::GetObject) && (!own.tagged || case.has_tag);
        let says = |allows| statements.iter().filter(applies).any(|own| own.allows == allows);
        (says(false), says(true))
    }
}

/// The policies of a caller: its own, its permissions boundary, the one of its session. Only the
/// first is always there.
type Own3 = [Option<Vec<Own>>; 3];

fn own_policies(random: &mut Random) -> Own3 {
    let mut some = || {
        let mut own =
            || Own { allows: random.below(4) != 0, all: random.coin(), tagged: random.below(6) == 0 };
        let statements: Vec<Own> = (0..2).map(|_| own()).collect();
        statements
    };
    let [granted, boundary, session] = [some(), some(), some()];
    [Some(granted), random.coin().then_some(boundary), random.coin().then_some(session)]
}

#[derive(Debug)]
struct Case {
    principal: Option<Principal>,
    /// The caller's own policies; `None` for a caller that may do what its account may.
    own: Option<Own3>,
    settings: Settings,
    statements: Vec<Statement>,
    action: Action,
    needs: Needs,
    /// The access control list of the object, if it has one; the outer `None` means that the object
    /// was not looked up.
    object: Option<Option<Acl>>,
    has_tag: bool,
}

impl Context for Case {
    fn budget(&self) -> &stria_iam::Budget {
        Box::leak(Box::default())
    }

    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        match key {
            Key::ExistingTag(_) if self.has_tag => vec!["1".into()],
            _ => Vec::new(),
        }
    }
}

fn list(random: &mut Random) -> Acl {
    let owner = random.one_of(&[OWNER, OTHER, ANONYMOUS_ID]).into();
    let grantees = [
        Grantee::Id(OWNER.into()),
        Grantee::Id(OTHER.into()),
        Grantee::Id(ANONYMOUS_ID.into()),
        Grantee::AllUsers,
        Grantee::AuthenticatedUsers,
        Grantee::LogDelivery,
    ];
    let permissions = [Permission::Read, Permission::Write, Permission::FullControl];
    let grants = (0..random.below(3))
        .map(|_| Grant { grantee: random.one_of(&grantees), permission: random.one_of(&permissions) })
        .collect();
    Acl { owner, grants }
}

fn case(random: &mut Random, principals: &[Option<Principal>]) -> Case {
    let statements: Vec<Statement> = (0..random.below(3))
        .map(|_| Statement {
            allows: random.coin(),
            whom: random.one_of(&["*", OWNER, OTHER, ACCOUNTS[0].1, ACCOUNTS[1].1]),
            all: random.coin(),
            tagged: random.below(4) == 0,
        })
        .collect();
    let text: Vec<String> = statements.iter().map(Statement::write).collect();
    let text = format!(r#"{{"Version": "2012-10-17", "Statement": [{}]}}"#, text.join(","));
    let policy =
        (!statements.is_empty()).then(|| Policy::parse(text.as_bytes(), "bkt").expect("well formed"));
    let settings = Settings {
        ownership: random.one_of(&[Ownership::Enforced, Ownership::Preferred, Ownership::Writer]),
        public_access: PublicAccessBlock {
            ignore_public_acls: random.coin(),
            restrict_public_buckets: random.coin(),
            ..PublicAccessBlock::default()
        },
        acl: random.coin().then(|| list(random)),
        policy,
        ..Settings::default()
    };
    let needs = [
        Needs::Nothing,
        Needs::BucketOwner,
        Needs::Bucket(Permission::Read),
        Needs::Bucket(Permission::Write),
        Needs::Upload,
        Needs::Object(Permission::Read),
        Needs::ObjectOwner,
    ];
    let mut principal = random.one_of(principals);
    let has_own = principal.as_ref().is_some_and(|it| ["ann", "ben"].contains(&&*it.name));
    let own = has_own.then(|| own_policies(random));
    if let (Some(principal), Some([granted, boundary, session])) = (&mut principal, &own) {
        let policy = |statements: &Option<Vec<Own>>| statements.as_ref().map(|all| Own::policy(all));
        let (boundary, session) = (policy(boundary), policy(session));
        let permissions = Permissions {
            granted: policy(granted).into_iter().collect(),
            boundary,
            limits: session.map(|it| vec![it]).into_iter().collect(),
            ..Permissions::default()
        };
        principal.permissions = Some(Arc::new(permissions));
    }
    Case {
        principal,
        own,
        settings,
        statements,
        action: random.one_of(&[Action::GetObject, Action::PutObject, Action::GetBucketPolicy]),
        needs: random.one_of(&needs),
        object: random.coin().then(|| random.coin().then(|| list(random))),
        has_tag: random.coin(),
    }
}

/// Whether the caller's own policies permit the case. A bucket's policy that names the caller, not
/// only its account, grants by itself within one account: `is_granted`.
fn own_permit(case: &Case, is_granted: bool) -> bool {
    let Some(own) = &case.own else { return true };
    let reported = own.each_ref().map(|all| all.as_ref().map_or((false, true), |all| Own::say(all, case)));
    let [(_, granted), (_, boundary), (_, session)] = reported;
    !reported.iter().any(|(denies, _)| *denies) && session && (is_granted || (granted && boundary))
}

/// Whether a statement of the bucket's policy allows the case to its caller, and not only to the
/// caller's account, which a canonical id stands for as well.
fn names_caller(case: &Case) -> bool {
    case.statements.iter().any(|s| s.allows && s.whom == "*" && s.applies(case, case.action))
}

/// Whether the access rules permit the case. They are applied one after the other, as the user
/// guide of S3 states them.
fn read_slowly(case: &Case) -> bool {
    let settings = &case.settings;
    let account = case.principal.as_ref().map(|principal| &*principal.canonical_id);
    let is_operator = case.principal.as_ref().is_some_and(|principal| principal.is_operator);
    let owns_bucket = is_operator || account == Some(OWNER);
    let list = case.object.clone().flatten();
    let ignores_public = settings.public_access.ignore_public_acls;
    let owner_of_object = match (&list, settings.ownership) {
        (None, _) | (_, Ownership::Enforced) => OWNER,
        (Some(list), _) => &list.owner,
    };

    let policy_is_public = case.statements.iter().any(|statement| statement.allows && statement.whom == "*");
    let is_root =
        is_operator || (owns_bucket && case.principal.as_ref().is_some_and(|principal| principal.is_root));
    let policy_counts = !(is_root && case.action == Action::GetBucketPolicy);
    let applying = |allows: bool| {
        let statements = case.statements.iter();
        statements.filter(|s| s.allows == allows).any(|s| s.applies(case, case.action)) && policy_counts
    };
    if applying(false) {
        return false;
    }
    let permission_counts = (owner_of_object == OWNER || case.needs == Needs::Upload)
        && (owns_bucket || !settings.public_access.restrict_public_buckets || !policy_is_public);
    if applying(true) && permission_counts {
        return own_permit(case, owns_bucket && names_caller(case));
    }
    if !own_permit(case, false) {
        return false;
    }

    let is_known_as = |id: &str| match account {
        Some(account) => account == id,
        None => id == ANONYMOUS_ID && !ignores_public,
    };
    let grants = |list: &Acl, wanted: Permission| {
        list.grants.iter().any(|grant| {
            let enough = grant.permission == wanted || grant.permission == Permission::FullControl;
            let means_caller = match &grant.grantee {
                Grantee::Id(id) => is_known_as(id),
                Grantee::AllUsers => !ignores_public,
                Grantee::AuthenticatedUsers => !ignores_public && account.is_some(),
                Grantee::LogDelivery => false,
            };
            enough && means_caller
        })
    };
    let lists_count = settings.ownership != Ownership::Enforced;
    match case.needs {
        Needs::Nothing => true,
        Needs::BucketOwner | Needs::History => owns_bucket,
        Needs::Bucket(wanted) => {
            let list = settings.acl.as_ref().filter(|_| lists_count);
            owns_bucket || list.is_some_and(|list| is_known_as(&list.owner) || grants(list, wanted))
        }
        Needs::Upload => {
            let can_be_others = lists_count || !case.statements.is_empty();
            owns_bucket || (can_be_others && list.is_some_and(|list| account == Some(&*list.owner)))
        }
        Needs::Object(wanted) => match list.filter(|_| lists_count) {
            Some(list) => is_operator || is_known_as(&list.owner) || grants(&list, wanted),
            None => owns_bucket,
        },
        Needs::ObjectOwner => match list.filter(|_| lists_count) {
            Some(list) => is_operator || is_known_as(&list.owner),
            None => owns_bucket,
        },
    }
}

#[test]
fn decisions_match_the_model() {
    compare_with_the_model(CASES / 20);
}

#[test]
#[ignore = "slow: many cases"]
fn many_decisions_match_the_model() {
    let cases = std::env::var("STRIA_DECIDE_CASES").ok().and_then(|text| text.parse().ok()).unwrap_or(CASES);
    compare_with_the_model(cases);
}

fn compare_with_the_model(cases: u64) {
    let (mut random, principals) = (Random::new(20_261_220), principals());
    let (mut allowed, mut later) = (0_u64, 0_u64);
    for nth in 0..cases {
        let mut case = case(&mut random, &principals);
        let ask = |case: &Case| {
            let actions: &'static [Action] = match case.action {
                Action::GetObject => &[Action::GetObject],
                Action::PutObject => &[Action::PutObject],
                _ => &[Action::GetBucketPolicy],
            };
            let want = RequiredAccess { actions, needs: case.needs };
            let key = (case.action != Action::GetBucketPolicy).then_some("k");
            let bucket = BucketView { name: "bkt", owner: OWNER, settings: &case.settings };
            let object = case.object.as_ref().map(Option::as_ref);
            let ask = AuthzRequest { want, key, is_version: false, context: case };
            decide(case.principal.as_ref(), &bucket, &ask, object)
        };
        match ask(&case) {
            Decision::NeedsObjectAcl => {
                assert!(case.needs.is_about_object() && case.object.is_none(), "case {nth}: {case:?}");
                later += 1;
            }
            decision => {
                let may = decision == Decision::Allowed;
                if case.needs.is_about_object() && case.object.is_none() {
                    // The code under test decided before the object was looked up, so the response
                    // has to be right whatever object there is.
                    for (object, has_tag) in [(None, false), (None, true), (Some(list(&mut random)), true)] {
                        (case.object, case.has_tag) = (Some(object), has_tag);
                        assert_eq!(may, read_slowly(&case), "case {nth} was decided too early: {case:?}");
                    }
                } else {
                    assert_eq!(may, read_slowly(&case), "case {nth}: {case:?}");
                    allowed += u64::from(may);
                }
            }
        }
    }
    assert!(
        allowed > cases / 20 && later > cases / 20,
        "{allowed} allowed, {later} later: the cases say nothing"
    );
}
