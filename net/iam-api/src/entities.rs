//! Operations on users, groups and, where they are alike, roles.

use std::sync::Arc;

use stria_accounts::{Change, Entity, GROUPS_PER_USER_MAX, Kind};

use crate::{
    ApiCall, Plan,
    error::{ApiError, Code},
    form::check_name,
    page::{marker, page},
    response::{self, Node, Response},
};

/// The parameter that names an entity.
pub fn parameter(kind: Kind) -> &'static str {
    match kind {
        Kind::User => "UserName",
        Kind::Group => "GroupName",
        Kind::Role => "RoleName",
    }
}

/// Validates a new name. Users and roles have at most 64 characters, groups 128.
fn check_new_name(kind: Kind, parameter: &str, name: &str) -> Result<(), ApiError> {
    if kind != Kind::Group && name.len() > 64 {
        let text = format!("The specified value for {parameter} is invalid. It has more than 64 letters.");
        return Err(ApiError::new(Code::ValidationError, text));
    }
    check_name(parameter, name)
}

impl ApiCall<'_> {
    /// The entity that the request names, once the caller may do the operation with it.
    pub fn named(&self, kind: Kind) -> Result<&Arc<Entity>, ApiError> {
        let name = self.form.name(parameter(kind))?;
        let found = self.account.entity(kind, &name);
        // Do not reveal to an unauthorized caller whether the entity exists.
        let unknown = || format!("arn:aws:iam::{}:{}/{name}", self.account.record.id, kind.name());
        self.check_on(&found.map_or_else(unknown, |entity| self.account.arn(kind, entity)), found)?;
        found.ok_or_else(|| {
            let text = format!("The {} with name {name} cannot be found.", kind.name());
            ApiError::new(Code::NoSuchEntity, text)
        })
    }

    /// The user that the request names, or the caller when it names none; `None` for the root user.
    pub fn named_or_self(&self) -> Result<Option<&Arc<Entity>>, ApiError> {
        let principal = self.request.principal;
        if self.form.get("UserName")?.is_some() {
            return self.named(Kind::User).map(Some);
        }
        let own = self.account.user(principal);
        self.check_on(&principal.arn(), own)?;
        if own.is_none() && !principal.is_root {
            let text = "Must specify userName when calling with non-User credentials";
            return Err(ApiError::new(Code::ValidationError, text.to_owned()));
        }
        Ok(own)
    }

    pub fn create(&self, kind: Kind) -> Result<Plan, ApiError> {
        let prefix = match kind {
            Kind::User => "AIDA",
            Kind::Group => "AGPA",
            Kind::Role => "AROA",
        };
        let has_tags = kind != Kind::Group;
        let entity = Entity {
            name: self.form.name(parameter(kind))?,
            path: self.form.path("Path")?,
            id: format!("{prefix}{}", (self.request.random)(17)),
            created_ms: self.request.now_ms,
            boundary: if has_tags { self.form.get("PermissionsBoundary")? } else { None },
            tags: if has_tags { self.form.tags()? } else { Default::default() },
            role: if kind == Kind::Role { Some(self.terms()?) } else { None },
            ..Entity::default()
        };
        check_new_name(kind, parameter(kind), &entity.name)?;
        self.check(&self.account.arn(kind, &entity))?;
        let shown = response::entity(self, kind, &entity);
        let name = match kind {
            Kind::User => "User",
            Kind::Group => "Group",
            Kind::Role => "Role",
        };
        Ok(self.changes(Change::Create(kind, entity), Response::with(vec![(name, shown)])))
    }

    pub fn get_user(&self) -> Result<Plan, ApiError> {
        let user = match self.named_or_self()? {
            Some(user) => response::entity(self, Kind::User, user),
            None => {
                let record = &self.account.record;
                Node::Fields(vec![
                    ("UserId", record.id.as_str().into()),
                    ("Arn", format!("arn:aws:iam::{}:root", record.id).into()),
                    ("CreateDate", Node::Time(record.created_ms)),
                ])
            }
        };
        Ok(self.reads(Response::with(vec![("User", user)])))
    }

    pub fn list(&self, kind: Kind) -> Result<Plan, ApiError> {
        self.check("*")?;
        let prefix = self.form.path_prefix()?;
        let all = self
            .account
            .all_from(kind, &marker(&self.form)?)
            .filter(|entity| entity.path.starts_with(&prefix));
        let list = match kind {
            Kind::User => "Users",
            Kind::Group => "Groups",
            Kind::Role => "Roles",
        };
        let shown = all.map(|entity| (entity.name.to_lowercase(), response::entity(self, kind, entity)));
        Ok(self.reads(Response::with(page(&self.form, list, shown)?)))
    }

    pub fn rename(&self, kind: Kind) -> Result<Plan, ApiError> {
        let entity = self.named(kind)?;
        let parameter = if kind == Kind::User { "NewUserName" } else { "NewGroupName" };
        let new_name = self.form.get(parameter)?.unwrap_or_else(|| entity.name.clone());
        check_new_name(kind, parameter, &new_name)?;
        let new_path = if self.form.get("NewPath")?.is_some() {
            self.form.path("NewPath")?
        } else {
            entity.path.clone()
        };
        let renamed = Entity { name: new_name.clone(), path: new_path.clone(), ..Entity::default() };
        self.check_on(&self.account.arn(kind, &renamed), Some(entity))?;
        let change = Change::Rename { kind, name: entity.name.clone(), new_name, new_path };
        Ok(self.changes(change, Response::EMPTY))
    }

    pub fn delete(&self, kind: Kind) -> Result<Plan, ApiError> {
        let entity = self.named(kind)?;
        Ok(self.changes(Change::Delete(kind, entity.name.clone()), Response::EMPTY))
    }

    pub fn set_boundary(&self, kind: Kind, is_set: bool) -> Result<Plan, ApiError> {
        let name = self.named(kind)?.name.clone();
        let arn = is_set.then(|| self.form.needed("PermissionsBoundary")).transpose()?;
        Ok(self.changes(Change::SetBoundary { kind, name, arn }, Response::EMPTY))
    }

    pub fn set_disabled(&self, kind: Kind, is_disabled: bool) -> Result<Plan, ApiError> {
        let name = self.named(kind)?.name.clone();
        Ok(self.changes(Change::SetDisabled { kind, name, is_disabled }, Response::EMPTY))
    }

    pub fn get_group(&self) -> Result<Plan, ApiError> {
        let group = self.named(Kind::Group)?;
        let shown = self.account.effective_members(group, &marker(&self.form)?).map(|user| {
            let is_from_login = !group.members.contains(&user.name);
            (user.name.to_lowercase(), response::membership(self, Kind::User, user, is_from_login))
        });
        let mut fields = vec![("Group", response::entity(self, Kind::Group, group))];
        fields.extend(page(&self.form, "Users", shown)?);
        Ok(self.reads(Response::with(fields)))
    }

    pub fn set_member(&self, is_member: bool) -> Result<Plan, ApiError> {
        let (group, user) = (self.named(Kind::Group)?.name.clone(), self.form.name("UserName")?);
        let name = self.account.entity(Kind::User, &user).map_or("", |user| &user.name);
        let others = self.account.groups_of(name).filter(|other| other.name != group);
        if is_member && others.count() >= GROUPS_PER_USER_MAX {
            let text = format!("Cannot exceed quota for GroupsPerUser: {GROUPS_PER_USER_MAX}");
            return Err(ApiError::new(Code::LimitExceeded, text));
        }
        Ok(self.changes(Change::SetMember { group, user, is_member }, Response::EMPTY))
    }

    pub fn list_groups_for_user(&self) -> Result<Plan, ApiError> {
        let user = self.named(Kind::User)?;
        let shown = self.account.effective_groups(user).map(|group| {
            let is_from_login = !group.members.contains(&user.name);
            (group.name.to_lowercase(), response::membership(self, Kind::Group, group, is_from_login))
        });
        Ok(self.reads(Response::with(page(&self.form, "Groups", shown)?)))
    }
}
