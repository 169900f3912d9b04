//! The lists of the users and groups that policies are attached to.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde_json::{Value, json};
use stria_accounts::{Entity, Kind, builtin_arn, directory};

use crate::{ApiCall, ApiError, Plan, authorize::Target, policies::names, request::time, response::Response};

/// The maximum number of names in one response.
const NAMES_MAX: usize = 100_000;

/// The way in which a call names users and groups.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Naming {
    /// By their names.
    Builtin,
    /// By their DNs. Those that are not from the directory are left out.
    Directory,
}

impl Naming {
    pub fn name_of(self, kind: Kind, entity: &Entity) -> Option<String> {
        match (self, kind) {
            (Self::Builtin, _) => Some(entity.name.clone()),
            (Self::Directory, Kind::User) => directory::user_dn(entity),
            (Self::Directory, _) => directory::group_dn(entity),
        }
    }
}

impl ApiCall<'_> {
    /// Lists the policy attachments of the requested users, groups and policies, or all attachments
    /// if none are given.
    pub fn policy_entities(&self, naming: Naming) -> Result<Plan, ApiError> {
        self.check("admin:ListUserPolicies", "iam:ListEntitiesForPolicy", Target::Account)?;
        let normal =
            |name: String| if naming == Naming::Directory { directory::normalize(&name) } else { name };
        let [users, groups] = [self.all("user")?, self.all("group")?]
            .map(|all| BTreeSet::from_iter(all.into_iter().map(normal)));
        let policies = BTreeSet::from_iter(self.all("policy")?);
        let is_everything = users.is_empty() && groups.is_empty() && policies.is_empty();
        let named = |kind: Kind| {
            let candidates = match kind {
                _ if is_everything => Vec::from_iter(self.account.all(kind)),
                Kind::User => self.find_entities(naming, kind, &users, &policies),
                _ => self.find_entities(naming, kind, &groups, &policies),
            };
            candidates.into_iter().filter_map(move |it| Some((naming.name_of(kind, it)?, &**it)))
        };
        let holding = |kind| named(kind).filter(|(_, entity)| !entity.attached.is_empty());
        let is_wanted = |(name, user): &(String, &Entity)| {
            is_everything
                || users.contains(name)
                || naming == Naming::Directory
                    && directory::user_names(user).any(|known| users.contains(&known))
        };
        let user_rows = self.user_rows(naming, named(Kind::User).filter(is_wanted))?;
        let group_rows: Vec<Value> = holding(Kind::Group)
            .filter(|(name, _)| is_everything || groups.contains(name))
            .map(|(name, group)| json!({ "group": name, "policies": names(group) }))
            .collect();
        let mut holders: BTreeMap<&str, [Vec<String>; 2]> = BTreeMap::new();
        for (list, kind) in [Kind::User, Kind::Group].into_iter().enumerate() {
            for (name, entity) in holding(kind) {
                for policy in names(entity).into_iter().filter(|it| is_everything || policies.contains(*it)) {
                    holders.entry(policy).or_default()[list].push(name.clone());
                }
            }
        }
        let policy_rows: Vec<Value> = holders
            .into_iter()
            .map(|(name, [users, groups])| json!({ "policy": name, "users": users, "groups": groups }))
            .collect();
        let mut response = json!({ "timestamp": time(self.request.now_ms) });
        for (name, rows) in
            [("userMappings", user_rows), ("groupMappings", group_rows), ("policyMappings", policy_rows)]
        {
            if !rows.is_empty() {
                response[name] = rows.into();
            }
        }
        Ok(Response::Sealed(response).into())
    }

    /// Returns the entities that have one of the `wanted` names or one of the `policies`, by name.
    fn find_entities(
        &self,
        naming: Naming,
        kind: Kind,
        wanted: &BTreeSet<String>,
        policies: &BTreeSet<String>,
    ) -> Vec<&Arc<Entity>> {
        let account = self.account;
        let mut found: Vec<&Arc<Entity>> = Vec::new();
        for name in wanted {
            match (naming, kind) {
                (Naming::Builtin, _) => found.extend(account.entity(kind, name)),
                (Naming::Directory, Kind::User) => found.extend(account.directory_users(name)),
                (Naming::Directory, _) => found.extend(account.directory_group(name)),
            }
        }
        for name in policies {
            let own = account.policies.get(name).map(|policy| account.policy_arn(policy));
            for arn in own.into_iter().chain([builtin_arn(name)]) {
                found.extend(account.policy_holders(&arn, kind, ""));
            }
        }
        found.sort_by_cached_key(|entity| entity.name.to_lowercase());
        found.dedup_by(|next, previous| next.name == previous.name);
        found
    }

    /// Describes the policies of `users`, and those of their groups.
    fn user_rows<'e>(
        &self,
        naming: Naming,
        users: impl Iterator<Item = (String, &'e Entity)>,
    ) -> Result<Vec<Value>, ApiError> {
        let (mut rows, mut listed) = (Vec::new(), 0);
        for (name, user) in users {
            let mut groups = Vec::new();
            for group in self.account.effective_groups(user).filter(|it| !it.attached.is_empty()) {
                listed += 10 + group.attached.len();
                if listed > NAMES_MAX {
                    let text = "The response would be too large. Specify users, groups or policies.";
                    return Err(ApiError::argument(text));
                }
                let name = naming.name_of(Kind::Group, group).unwrap_or_else(|| group.name.clone());
                groups.push(json!({ "group": name, "policies": names(group) }));
            }
            let mut row = json!({ "user": name, "policies": names(user) });
            if !groups.is_empty() {
                row["memberOfMappings"] = groups.into();
            }
            rows.push(row);
        }
        Ok(rows)
    }
}
