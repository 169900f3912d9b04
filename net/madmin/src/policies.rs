//! Managed policies, which MinIO calls canned policies, and their attachments.
//!
//! Clients identify policies by name alone. An account's own policy takes precedence over a
//! built-in one of the same name.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::{Value, json};
use stria_accounts::{
    BUILTIN_POLICIES, Change, Document, Entity, Kind, ManagedPolicy, PolicyVersion, builtin_arn,
};

use crate::{
    ApiCall, ApiError, Code, Plan,
    authorize::Target,
    request::{parse_policy, time},
    response::Response,
    users::check_name,
};

/// The admin action for attaching and detaching policies.
pub const ATTACH: &str = "admin:AttachUserOrGroupPolicy";
/// MinIO's built-in policies.
const OF_MINIO: [&str; 5] = ["consoleAdmin", "diagnostics", "readonly", "readwrite", "writeonly"];
/// Most versions of a policy that are kept when its document is replaced.
const VERSIONS_KEPT: usize = 4;

/// The body of the calls that attach and detach policies.
#[derive(Deserialize)]
pub struct Association {
    #[serde(default)]
    pub policies: Vec<String>,
    #[serde(default)]
    user: String,
    #[serde(default)]
    group: String,
}

impl Association {
    /// Returns the kind and the name of the holder.
    pub fn holder(&self) -> Result<(Kind, &str), ApiError> {
        match (&*self.user, &*self.group) {
            (user, "") if !user.is_empty() => Ok((Kind::User, user)),
            ("", group) if !group.is_empty() => Ok((Kind::Group, group)),
            _ => Err(ApiError::argument("Either a user or a group is wanted.")),
        }
    }
}

/// Names of the policies that are attached to a user or group.
pub fn names(entity: &Entity) -> Vec<&str> {
    entity.attached.iter().map(|arn| name_of(arn)).collect()
}

fn name_of(arn: &str) -> &str {
    arn.rsplit('/').next().unwrap_or(arn)
}

fn attach(kind: Kind, name: &str, arn: String, is_attached: bool) -> Change {
    Change::SetAttached { kind, name: name.to_owned(), arn, is_attached }
}

/// A document as JSON.
fn json_of(document: &Document) -> Value {
    serde_json::from_str(document.text()).unwrap_or_default()
}

impl ApiCall<'_> {
    /// ARN of the policy with this name.
    fn arn_of(&self, name: &str) -> Result<String, ApiError> {
        let own = self.account.policies.get(name).map(|policy| self.account.policy_arn(policy));
        let built_in = || BUILTIN_POLICIES.iter().find(|(known, _)| *known == name);
        own.or_else(|| built_in().map(|(name, _)| builtin_arn(name)))
            .ok_or_else(|| ApiError::new(Code::NoSuchPolicy, "The canned policy does not exist."))
    }

    /// The ARNs of policies whose names are separated by commas.
    fn arns_of(&self, names: &str) -> Result<BTreeSet<String>, ApiError> {
        let names = names.split(',').map(str::trim).filter(|name| !name.is_empty());
        names.map(|name| self.arn_of(name)).collect()
    }

    /// Refuses a caller that can do none of `verbs` (`Attach`, `Detach`) for any user or group.
    pub fn precheck_attachments(&self, verbs: &[&str]) -> Result<(), ApiError> {
        let check = |verb: &&str| {
            self.check_for_any(ATTACH, &format!("iam:{verb}GroupPolicy"), Kind::Group)
                .or_else(|_| self.check_for_any(ATTACH, &format!("iam:{verb}UserPolicy"), Kind::User))
        };
        verbs.iter().map(check).reduce(Result::or).expect("there is a verb")
    }

    /// Returns the user or group whose attachments are to change.
    fn holder(&self, kind: Kind, name: &str) -> Result<&Entity, ApiError> {
        let action = if kind == Kind::User { "iam:AttachUserPolicy" } else { "iam:AttachGroupPolicy" };
        self.existing(kind, name, |target| self.check(ATTACH, action, target))
    }

    /// Authorizes changes of attachments. A call that changes nothing reveals what is attached, so
    /// it needs the permission to list that.
    fn check_attachments(&self, kind: Kind, name: &str, changes: &[Change]) -> Result<(), ApiError> {
        if changes.is_empty() {
            let action = if kind == Kind::User {
                "iam:ListAttachedUserPolicies"
            } else {
                "iam:ListAttachedGroupPolicies"
            };
            return self.check(ATTACH, action, Target::Entity(kind, name));
        }
        self.check_changes(ATTACH, changes)
    }

    /// The changes that leave exactly these policies attached to a user or group, which may be
    /// about to be made.
    pub fn attachments(&self, kind: Kind, name: &str, policies: &str) -> Result<Vec<Change>, ApiError> {
        let wanted = self.arns_of(policies)?;
        let holder = self.account.entity(kind, name);
        let attached = BTreeSet::from_iter(holder.iter().flat_map(|it| it.attached.iter().cloned()));
        let gone = attached.difference(&wanted).map(|arn| attach(kind, name, arn.clone(), false));
        let new = wanted.difference(&attached).map(|arn| attach(kind, name, arn.clone(), true));
        Ok(gone.chain(new).collect())
    }

    pub fn set_policies(&self) -> Result<Plan, ApiError> {
        self.precheck_attachments(&["Detach", "Attach"])?;
        let is_group = self.get("isGroup")?.as_deref() == Some("true");
        let kind = if is_group { Kind::Group } else { Kind::User };
        let name = self.holder(kind, &self.needed("userOrGroup")?)?.name.clone();
        let policies = self.get("policyName")?.unwrap_or_default();
        let changes = self.attachments(kind, &name, &policies)?;
        self.check_attachments(kind, &name, &changes)?;
        Ok(self.changes(changes, Response::Done))
    }

    pub fn attach_policies(&self, is_attached: bool) -> Result<Plan, ApiError> {
        let asked: Association = self.fields()?;
        let (kind, name) = asked.holder()?;
        let holder = self.holder(kind, name)?;
        let (changes, response) = self.change_attachments(kind, holder, &asked.policies, is_attached)?;
        Ok(self.changes(changes, response))
    }

    /// Returns the authorized changes that attach or detach `policies`, and the response.
    pub fn change_attachments(
        &self,
        kind: Kind,
        holder: &Entity,
        policies: &[String],
        is_attached: bool,
    ) -> Result<(Vec<Change>, Response), ApiError> {
        let mut changed = BTreeMap::new();
        for name in policies {
            let arn = self.arn_of(name)?;
            if holder.attached.contains(&arn) != is_attached {
                changed.insert(name, arn);
            }
        }
        let changes: Vec<Change> =
            changed.values().map(|arn| attach(kind, &holder.name, arn.clone(), is_attached)).collect();
        self.check_attachments(kind, &holder.name, &changes)?;
        if changed.is_empty() {
            let text = "The specified policy change is already in effect.";
            return Err(ApiError::new(Code::NoChange, text));
        }
        let list = if is_attached { "policiesAttached" } else { "policiesDetached" };
        let response = json!({
            list: changed.keys().collect::<Vec<_>>(),
            "updatedAt": time(self.request.now_ms),
        });
        Ok((changes, Response::Sealed(response)))
    }

    pub fn precheck_put_policy(&self) -> Result<(), ApiError> {
        let name = self.needed("name")?;
        let check = |action| self.check("admin:CreatePolicy", action, Target::Policy(&name));
        check("iam:CreatePolicyVersion").or_else(|_| check("iam:CreatePolicy"))
    }

    /// Makes a policy, or gives it another document. Documents from before are kept as older
    /// versions, up to the limit.
    pub fn put_policy(&self) -> Result<Plan, ApiError> {
        let (name, now_ms) = (self.needed("name")?, self.request.now_ms);
        check_name("The policy", &name)?;
        if BUILTIN_POLICIES.iter().any(|(known, _)| *known == name) {
            let text = format!("The policy {name} is built in. Choose another name.");
            return Err(ApiError::argument(text));
        }
        let text =
            std::str::from_utf8(self.body).map_err(|_| ApiError::argument("The policy is not UTF-8."))?;
        let document = parse_policy(text)?;
        let Some(known) = self.account.policies.get(&name) else {
            let policy = ManagedPolicy {
                tags: Default::default(),
                id: format!("ANPA{}", (self.request.random)(17)),
                path: "/".to_owned(),
                description: String::new(),
                created_ms: now_ms,
                versions: BTreeMap::from([(1, PolicyVersion { document, created_ms: now_ms })]),
                default: 1,
                next: 2,
                name,
            };
            let changes = vec![Change::CreatePolicy(policy)];
            self.check_changes("admin:CreatePolicy", &changes)?;
            return Ok(self.changes(changes, Response::Done));
        };
        let arn = self.account.policy_arn(known);
        if self.account.is_policy_in_use(&arn) {
            // This changes the permissions of every entity that the policy is attached to.
            self.check(ATTACH, "iam:CreatePolicyVersion", Target::Policy(&name))?;
        }
        let others = known.versions.keys().filter(|version| **version != known.default);
        let surplus = known.versions.len().saturating_sub(VERSIONS_KEPT);
        let oldest =
            others.take(surplus).map(|it| Change::DeleteVersion { policy: name.clone(), version: *it });
        let mut changes: Vec<Change> = oldest.collect();
        changes.push(Change::AddVersion { policy: name, document, is_default: true, now_ms });
        self.check_changes("admin:CreatePolicy", &changes)?;
        Ok(self.changes(changes, Response::Done))
    }

    pub fn remove_policy(&self) -> Result<Plan, ApiError> {
        let name = self.needed("name")?;
        self.check("admin:DeletePolicy", "iam:DeletePolicy", Target::Policy(&name))?;
        let Some(known) = self.account.policies.get(&name) else {
            self.arn_of(&name)?;
            return Err(ApiError::argument(format!("The policy {name} is built in.")));
        };
        let others = known.versions.keys().filter(|version| **version != known.default);
        let versions = others.map(|it| Change::DeleteVersion { policy: name.clone(), version: *it });
        let changes: Vec<Change> = versions.chain([Change::DeletePolicy(name.clone())]).collect();
        self.check_changes("admin:DeletePolicy", &changes)?;
        Ok(self.changes(changes, Response::Done))
    }

    /// Refuses a caller that may not read the document of the policy `name`.
    fn check_readable(&self, admin_action: &str, name: &str) -> Result<(), ApiError> {
        let arn = self.arn_of(name).ok().filter(|_| !self.account.policies.contains_key(name));
        self.check(
            admin_action,
            "iam:GetPolicyVersion",
            arn.as_deref().map_or(Target::Policy(name), Target::Arn),
        )
    }

    pub fn policy_info(&self) -> Result<Plan, ApiError> {
        let name = self.needed("name")?;
        self.check_readable("admin:GetPolicy", &name)?;
        let arn = self.arn_of(&name)?;
        let document = self.account.document(&arn).map(json_of).unwrap_or_default();
        if self.get("v")?.as_deref() != Some("2") {
            return Ok(Response::Json(document).into());
        }
        let mut shown = json!({ "PolicyName": name, "Policy": document });
        if let Some(policy) = self.account.policies.get(&name) {
            shown["CreateDate"] = time(policy.created_ms).into();
            shown["UpdateDate"] = time(policy.current().created_ms).into();
        }
        Ok(Response::Json(shown).into())
    }

    pub fn list_policies(&self) -> Result<Plan, ApiError> {
        const ACTION: &str = "admin:ListUserPolicies";
        self.check(ACTION, "iam:ListPolicies", Target::Account)?;
        let built_in = BUILTIN_POLICIES.iter().filter(|(name, _)| OF_MINIO.contains(name));
        let own = self.account.policies.values().map(|policy| (&*policy.name, &policy.current().document));
        let all = built_in.map(|(name, document)| (*name, document)).chain(own);
        let visible = self.visible(all, |(name, _)| self.check_readable(ACTION, name).is_ok())?;
        // Parsed documents would take many times the memory of their text.
        let mut text = String::from("{");
        for (name, document) in visible.into_iter().collect::<BTreeMap<_, _>>() {
            text.extend([
                if text.len() > 1 { "," } else { "" },
                &json!(name).to_string(),
                ":",
                document.text(),
            ]);
        }
        Ok(Response::JsonText(text + "}").into())
    }
}
