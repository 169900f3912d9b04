//! Operations on policies: managed ones, and those that belong to one user or group.

use std::{collections::BTreeMap, sync::Arc};

use stria_accounts::{
    ATTACHED_MAX, BUILTIN_POLICIES, Change, Document, Entity, Kind, ManagedPolicy, PolicyVersion, builtin_arn,
};

use crate::{
    ApiCall, Plan,
    entities::parameter,
    error::{ApiError, Code},
    page::{marker, page, select_page},
    response::{self, Node, Response, escaped},
};

/// The values of the policy usage filter.
const USAGES: [&str; 2] = ["PermissionsPolicy", "PermissionsBoundary"];

/// Whether a user or group uses the managed policy `arn` for `usage`, one of [`USAGES`], or for
/// either.
fn uses(entity: &Entity, arn: &str, usage: Option<&str>) -> bool {
    let is_for = |wanted: &str| usage.is_none_or(|usage| usage == wanted);
    (is_for(USAGES[0]) && entity.attached.contains(arn))
        || (is_for(USAGES[1]) && entity.boundary.as_deref() == Some(arn))
}

fn missing(text: String) -> ApiError {
    ApiError::new(Code::NoSuchEntity, text)
}

fn version(number: u32, version: &PolicyVersion, is_default: bool) -> Vec<(&'static str, Node)> {
    vec![
        ("VersionId", format!("v{number}").into()),
        ("IsDefaultVersion", is_default.into()),
        ("CreateDate", Node::Time(version.created_ms)),
    ]
}

/// A built-in policy in the form of a managed one.
fn built_in((name, document): &(&str, Document)) -> ManagedPolicy {
    ManagedPolicy {
        name: (*name).to_owned(),
        path: "/".to_owned(),
        id: format!("ANPA{}", name.to_uppercase()),
        description: "Built-in policy".to_owned(),
        created_ms: 0,
        versions: BTreeMap::from([(1, PolicyVersion { document: document.clone(), created_ms: 0 })]),
        default: 1,
        next: 2,
        tags: BTreeMap::new(),
    }
}

impl ApiCall<'_> {
    /// The managed policy that the request names, once the caller may do the operation with it.
    pub fn policy(&self) -> Result<Arc<ManagedPolicy>, ApiError> {
        let arn = self.form.needed("PolicyArn")?;
        self.check(&arn)?;
        let own = self.account.policy_by_arn(&arn).cloned();
        let found = own.or_else(|| {
            BUILTIN_POLICIES
                .iter()
                .find(|(name, _)| builtin_arn(name) == arn)
                .map(|it| Arc::new(built_in(it)))
        });
        found.ok_or_else(|| missing(format!("Policy {arn} was not found.")))
    }

    /// Name of a policy of this account that the request wants to change.
    pub fn own_policy(&self) -> Result<String, ApiError> {
        let arn = self.form.needed("PolicyArn")?;
        self.check(&arn)?;
        let found = self.account.policy_by_arn(&arn).map(|policy| policy.name.clone());
        found.ok_or_else(|| missing(format!("Policy {arn} was not found among the account's own.")))
    }

    pub fn create_policy(&self) -> Result<Plan, ApiError> {
        let created_ms = self.request.now_ms;
        let (name, path) = (self.form.name("PolicyName")?, self.form.path("Path")?);
        if path.contains("//") || !path.chars().all(|c| c.is_ascii_alphanumeric() || "/.,+@=_-".contains(c)) {
            let text = "The path of a policy may contain only letters, digits and .,+@=_- between slashes.";
            return Err(ApiError::new(Code::ValidationError, text.to_owned()));
        }
        let document = self.form.document()?;
        let policy = ManagedPolicy {
            name,
            path,
            id: format!("ANPA{}", (self.request.random)(17)),
            description: self.form.text_up_to("Description", 1000)?,
            created_ms,
            versions: BTreeMap::from([(1, PolicyVersion { document, created_ms })]),
            default: 1,
            next: 2,
            tags: self.form.tags()?,
        };
        self.check(&self.account.policy_arn(&policy))?;
        let shown = self.shown(&policy);
        Ok(self.changes(Change::CreatePolicy(policy), Response::with(vec![("Policy", shown)])))
    }

    pub fn get_policy(&self) -> Result<Plan, ApiError> {
        let policy = self.policy()?;
        Ok(self.reads(Response::with(vec![("Policy", self.shown(&policy))])))
    }

    fn shown(&self, policy: &ManagedPolicy) -> Node {
        let mut fields = response::policy(self.account, policy, self.arn(policy));
        fields.extend(response::tags(&policy.tags));
        Node::Fields(fields)
    }

    fn arn(&self, policy: &ManagedPolicy) -> String {
        let is_built_in = policy.created_ms == 0;
        if is_built_in { builtin_arn(&policy.name) } else { self.account.policy_arn(policy) }
    }

    pub fn list_policies(&self) -> Result<Plan, ApiError> {
        self.check("*")?;
        let scope = self.form.word("Scope", &["All", "AWS", "Local"])?.unwrap_or("All");
        let prefix = self.form.path_prefix()?;
        let is_attached = self.form.get("OnlyAttached")?.as_deref() == Some("true");
        let usage = self.form.word("PolicyUsageFilter", &USAGES)?.or(is_attached.then_some(USAGES[0]));
        let built_in: Vec<ManagedPolicy> = BUILTIN_POLICIES.iter().map(built_in).collect();
        let is_wanted = |policy: &&ManagedPolicy| {
            let is_used = |usage| match usage {
                "PermissionsPolicy" => self.account.attachment_count(&self.arn(policy)) > 0,
                _ => self.account.boundary_count(&self.arn(policy)) > 0,
            };
            policy.path.starts_with(&prefix) && usage.is_none_or(is_used)
        };
        let mut wanted = Vec::new();
        if scope != "AWS" {
            let marker = marker(&self.form)?;
            let own = self.account.policies.seek(|name| *name <= marker).map(|(_, policy)| &**policy);
            wanted.extend(own.filter(is_wanted).take(self.form.items_max()? + 1));
        }
        if scope != "Local" {
            wanted.extend(built_in.iter().filter(is_wanted));
        }
        wanted.sort_by_key(|policy| &policy.name);
        let fields = |policy| Node::Fields(response::policy(self.account, policy, self.arn(policy)));
        let shown = wanted.into_iter().map(|policy| (policy.name.clone(), fields(policy)));
        Ok(self.reads(Response::with(page(&self.form, "Policies", shown)?)))
    }

    pub fn delete_policy(&self) -> Result<Plan, ApiError> {
        Ok(self.changes(Change::DeletePolicy(self.own_policy()?), Response::EMPTY))
    }

    pub fn create_version(&self) -> Result<Plan, ApiError> {
        let (policy, document, now_ms) = (self.own_policy()?, self.form.document()?, self.request.now_ms);
        let is_default = self.form.get("SetAsDefault")?.as_deref() == Some("true");
        let next = self.account.policies[&policy].next;
        let made = PolicyVersion { document: document.clone(), created_ms: now_ms };
        let shown = Node::Fields(version(next, &made, is_default));
        let change = Change::AddVersion { policy, document, is_default, now_ms };
        Ok(self.changes(change, Response::with(vec![("PolicyVersion", shown)])))
    }

    pub fn get_version(&self) -> Result<Plan, ApiError> {
        let (policy, number) = (self.policy()?, self.form.version()?);
        let found = policy
            .versions
            .get(&number)
            .ok_or_else(|| missing(format!("Policy {} version v{number} does not exist.", policy.name)))?;
        let mut shown = vec![("Document", escaped(&found.document))];
        shown.extend(version(number, found, policy.default == number));
        Ok(self.reads(Response::with(vec![("PolicyVersion", Node::Fields(shown))])))
    }

    pub fn list_versions(&self) -> Result<Plan, ApiError> {
        let policy = self.policy()?;
        let shown = policy.versions.iter().map(|(number, it)| {
            (format!("{number:010}"), Node::Fields(version(*number, it, policy.default == *number)))
        });
        Ok(self.reads(Response::with(page(&self.form, "Versions", shown)?)))
    }

    pub fn delete_version(&self) -> Result<Plan, ApiError> {
        let (policy, version) = (self.own_policy()?, self.form.version()?);
        Ok(self.changes(Change::DeleteVersion { policy, version }, Response::EMPTY))
    }

    pub fn set_default_version(&self) -> Result<Plan, ApiError> {
        let (policy, version) = (self.own_policy()?, self.form.version()?);
        Ok(self.changes(Change::SetDefaultVersion { policy, version }, Response::EMPTY))
    }

    pub fn list_entities_for_policy(&self) -> Result<Plan, ApiError> {
        drop(self.policy()?);
        let (arn, prefix) = (self.form.needed("PolicyArn")?, self.form.path_prefix()?);
        let usage = self.form.word("PolicyUsageFilter", &USAGES)?;
        let kinds = ["User", "Group", "Role", "LocalManagedPolicy", "AWSManagedPolicy"];
        let only = self.form.word("EntityFilter", &kinds)?;
        // One marker covers all three lists; it sorts as the entities do.
        let marker = marker(&self.form)?;
        let kinds = Kind::ALL
            .into_iter()
            .filter(|kind| only.is_none_or(|only| only.eq_ignore_ascii_case(kind.name())));
        let lists = kinds.filter_map(|kind| {
            let list = format!("{}/", kind as u8);
            let first = marker.strip_prefix(&list).or((marker < list).then_some(""))?;
            let holders = self.account.policy_holders(&arn, kind, first);
            Some(holders.map(move |entity| (format!("{list}{}", entity.name.to_lowercase()), (kind, entity))))
        });
        let items = lists
            .flatten()
            .filter(|(_, (_, entity))| entity.path.starts_with(&prefix) && uses(entity, &arn, usage));
        let (entities, mut fields) = select_page(&self.form, items)?;
        for (kind, list, id) in [
            (Kind::Group, "PolicyGroups", "GroupId"),
            (Kind::User, "PolicyUsers", "UserId"),
            (Kind::Role, "PolicyRoles", "RoleId"),
        ] {
            let members = entities.iter().filter(|item| item.0 == kind).map(|(_, entity)| {
                Node::Fields(vec![(parameter(kind), (&*entity.name).into()), (id, (&*entity.id).into())])
            });
            fields.push((list, Node::List(members.collect())));
        }
        Ok(self.reads(Response::with(fields)))
    }

    pub fn set_attached(&self, kind: Kind, is_attached: bool) -> Result<Plan, ApiError> {
        let entity = self.named(kind)?;
        let (name, arn) = (entity.name.clone(), self.form.needed("PolicyArn")?);
        if is_attached && entity.attached.len() >= ATTACHED_MAX && !entity.attached.contains(&arn) {
            let text = format!("Cannot exceed quota for PoliciesPerEntity: {ATTACHED_MAX}");
            return Err(ApiError::new(Code::LimitExceeded, text));
        }
        Ok(self.changes(Change::SetAttached { kind, name, arn, is_attached }, Response::EMPTY))
    }

    pub fn list_attached(&self, kind: Kind) -> Result<Plan, ApiError> {
        let (entity, prefix) = (self.named(kind)?, self.form.path_prefix()?);
        let is_below = |arn: &&String| {
            let path = arn.find('/').zip(arn.rfind('/')).map_or("/", |(first, last)| &arn[first..=last]);
            path.starts_with(&prefix)
        };
        let shown = entity.attached.iter().filter(is_below).map(|arn| {
            let name = arn.rsplit('/').next().unwrap_or_default();
            (arn.clone(), Node::Fields(vec![("PolicyName", name.into()), ("PolicyArn", arn.as_str().into())]))
        });
        Ok(self.reads(Response::with(page(&self.form, "AttachedPolicies", shown)?)))
    }

    pub fn put_inline(&self, kind: Kind) -> Result<Plan, ApiError> {
        let name = self.named(kind)?.name.clone();
        let (policy, document) = (self.form.name("PolicyName")?, Some(self.form.document()?));
        Ok(self.changes(Change::SetInline { kind, name, policy, document }, Response::EMPTY))
    }

    pub fn get_inline(&self, kind: Kind) -> Result<Plan, ApiError> {
        let (entity, policy) = (self.named(kind)?, self.form.name("PolicyName")?);
        let found = entity.inline.get(&policy).ok_or_else(|| {
            missing(format!("The {} policy with name {policy} cannot be found.", kind.name()))
        })?;
        Ok(self.reads(Response::with(vec![
            (parameter(kind), entity.name.as_str().into()),
            ("PolicyName", policy.into()),
            ("PolicyDocument", escaped(found)),
        ])))
    }

    pub fn delete_inline(&self, kind: Kind) -> Result<Plan, ApiError> {
        let (name, policy) = (self.named(kind)?.name.clone(), self.form.name("PolicyName")?);
        Ok(self.changes(Change::SetInline { kind, name, policy, document: None }, Response::EMPTY))
    }

    pub fn list_inline(&self, kind: Kind) -> Result<Plan, ApiError> {
        let entity = self.named(kind)?;
        let names = entity.inline.keys().map(|name| (name.clone(), name.as_str().into()));
        Ok(self.reads(Response::with(page(&self.form, "PolicyNames", names)?)))
    }
}
