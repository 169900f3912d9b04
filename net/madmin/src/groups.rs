//! Groups.

use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Value, json};
use stria_accounts::{Change, Entity, Kind};

use crate::{
    ApiCall, ApiError, Code, Plan,
    authorize::Target,
    policies::names,
    response::Response,
    users::{check_name, removal},
};

/// The admin action and the IAM action for adding members, and for removing them.
const ADD: [&str; 2] = ["admin:AddUserToGroup", "iam:AddUserToGroup"];
const REMOVE: [&str; 2] = ["admin:RemoveUserFromGroup", "iam:RemoveUserFromGroup"];

/// The body of `update-group-members`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Members {
    group: String,
    #[serde(default)]
    members: Vec<String>,
    #[serde(default)]
    is_remove: bool,
}

impl ApiCall<'_> {
    /// The group with this name.
    pub fn group(&self, name: &str) -> Result<&Arc<Entity>, ApiError> {
        let found = self.account.entity(Kind::Group, name);
        found.ok_or_else(|| ApiError::new(Code::NoSuchGroup, "The specified group does not exist."))
    }

    pub fn precheck_members(&self) -> Result<(), ApiError> {
        let check = |[admin, iam]: [&str; 2]| self.check_for_any(admin, iam, Kind::Group);
        check(REMOVE).or_else(|_| check(ADD))
    }

    /// Adds users to a group, creating it if necessary, or removes them. A removal with no members
    /// deletes an empty group.
    pub fn update_members(&self) -> Result<Plan, ApiError> {
        let asked: Members = self.fields()?;
        let [admin_action, iam_action] = if asked.is_remove { REMOVE } else { ADD };
        self.check(admin_action, iam_action, Target::Entity(Kind::Group, &asked.group))?;
        let mut changes = Vec::new();
        if asked.is_remove {
            let group = self.group(&asked.group)?;
            if asked.members.is_empty() && !group.members.is_empty() {
                let text = "The specified group is not empty - cannot remove it.";
                return Err(ApiError::new(Code::GroupNotEmpty, text));
            }
            if asked.members.is_empty() {
                changes = removal(Kind::Group, group);
            }
        } else if self.account.entity(Kind::Group, &asked.group).is_none() {
            check_name("The group", &asked.group)?;
            let id = format!("AGPA{}", (self.request.random)(17));
            let (path, created_ms) = ("/".to_owned(), self.request.now_ms);
            let group = Entity { name: asked.group.clone(), path, id, created_ms, ..Entity::default() };
            changes.push(Change::Create(Kind::Group, group));
        }
        for member in &asked.members {
            let (group, user) = (asked.group.clone(), self.user(member)?.name.clone());
            changes.push(Change::SetMember { group, user, is_member: !asked.is_remove });
        }
        self.check_changes(admin_action, &changes)?;
        Ok(self.changes(changes, Response::Done))
    }

    pub fn group_info(&self) -> Result<Plan, ApiError> {
        let name = self.needed("group")?;
        self.check("admin:GetGroup", "iam:GetGroup", Target::Entity(Kind::Group, &name))?;
        let group = self.group(&name)?;
        let members: Vec<&str> = self.account.effective_members(group, "").map(|user| &*user.name).collect();
        let shown = json!({
            "name": group.name,
            "status": if group.is_disabled { "disabled" } else { "enabled" },
            "members": members,
            "policy": names(group).join(","),
        });
        Ok(Response::Json(shown).into())
    }

    pub fn list_groups(&self) -> Result<Plan, ApiError> {
        self.check("admin:ListGroups", "iam:ListGroups", Target::Account)?;
        let all: Vec<Value> = self.account.all(Kind::Group).map(|group| group.name.clone().into()).collect();
        Ok(Response::Json(all.into()).into())
    }
}
