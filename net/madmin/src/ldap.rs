//! Attaches policies to the users and groups of an LDAP directory, which clients name by their DNs.
//!
//! An attachment needs the entry to exist, and creates the user or the
//! [group](stria_accounts::directory) that stands for it. A detachment does not ask the directory,
//! so it also works for entries that are gone.

use stria_accounts::{
    Change, Entity, Kind,
    directory::{self, DirectoryEntry, DirectoryQuery},
};

use crate::{
    ApiCall, ApiError, Code, Plan,
    policies::{ATTACH, Association, names},
};

impl ApiCall<'_> {
    /// Returns the user from the directory that has this DN or login name.
    pub fn directory_user(&self, name: &str) -> Option<&Entity> {
        let users = self.account.directory_users(name);
        // A person who has left may have had the same name.
        users.min_by_key(|user| user.external.iter().any(|external| external.is_gone)).map(|user| &**user)
    }

    /// Returns the entry that is to get policies, if the caller may attach any to its kind.
    pub fn directory_query(&self) -> Result<DirectoryQuery, ApiError> {
        if self.account.record.id != self.request.operator.arn_account() {
            let text = "Access Denied. The users of the directory belong to the operator's account.";
            return Err(ApiError::new(Code::AccessDenied, text));
        }
        let asked: Association = self.fields()?;
        let (kind, name) = asked.holder()?;
        let (action, query) = match kind {
            Kind::User => ("iam:AttachUserPolicy", DirectoryQuery::User(name.to_owned())),
            _ => ("iam:AttachGroupPolicy", DirectoryQuery::Group(name.to_owned())),
        };
        self.check_for_any(ATTACH, action, kind).map(|()| query)
    }

    pub fn attach_to_entry(&self, entry: Option<&DirectoryEntry>) -> Result<Plan, ApiError> {
        let (query, account, now_ms) = (self.directory_query()?, self.account, self.request.now_ms);
        let id = |prefix: &str| format!("{prefix}{}", (self.request.random)(17));
        let (kind, known, creation) = match entry.ok_or_else(|| not_found(&query))? {
            DirectoryEntry::User(user) => {
                let name = user.identity.values("ldap:username").concat();
                let creation = account.create_external(user.clone(), &name, id("AIDA"), now_ms);
                (Kind::User, account.external_user(user), creation)
            }
            DirectoryEntry::Group(dn) => {
                let creation = Change::Create(Kind::Group, directory::new_group(dn, id("AGPA"), now_ms));
                (Kind::Group, account.directory_group(dn), creation)
            }
        };
        let policies = self.fields::<Association>()?.policies;
        if let Some(holder) = known {
            let (changes, response) = self.change_attachments(kind, holder, &policies, true)?;
            return Ok(self.changes(changes, response));
        }
        let Change::Create(_, holder) = &creation else { unreachable!("both kinds are created") };
        // The changes are authorized on the ARN that the holder will have, which includes its path.
        let mut account = account.clone();
        account.entities.insert((kind, holder.name.to_lowercase()), holder.clone().into());
        let call = ApiCall { account: &account, ..*self };
        call.check_changes(ATTACH, std::slice::from_ref(&creation))?;
        let (mut changes, response) = call.change_attachments(kind, holder, &policies, true)?;
        changes.insert(0, creation);
        Ok(self.changes(changes, response))
    }

    pub fn detach_from_entry(&self) -> Result<Plan, ApiError> {
        let asked: Association = self.fields()?;
        let (kind, name) = asked.holder()?;
        let holder = if kind == Kind::User {
            let has_any =
                |user: &Entity| names(user).iter().any(|it| asked.policies.iter().any(|name| name == it));
            let users = self.account.directory_users(name).filter(|it| has_any(it));
            // A person who has left may have had the same name.
            users.min_by_key(|user| user.external.iter().any(|external| external.is_gone))
        } else {
            self.account.directory_group(name)
        };
        let without_policies = Entity { name: name.to_owned(), ..Entity::default() };
        let holder = holder.map_or(&without_policies, |holder| &**holder);
        let (mut changes, response) = self.change_attachments(kind, holder, &asked.policies, false)?;
        let is_unused =
            changes.len() == holder.attached.len() && holder.inline.is_empty() && holder.members.is_empty();
        let deletion = [Change::Delete(Kind::Group, holder.name.clone())];
        if kind == Kind::Group && is_unused && self.check_changes(ATTACH, &deletion).is_ok() {
            changes.extend(deletion);
        }
        Ok(self.changes(changes, response))
    }
}

fn not_found(query: &DirectoryQuery) -> ApiError {
    let (code, name, options) = match query {
        DirectoryQuery::User(name) => (Code::NoSuchUser, name, "--ldap-user-base and --ldap-user-filter"),
        DirectoryQuery::Group(dn) => (Code::NoSuchGroup, dn, "--ldap-group-base; a group needs its full DN"),
    };
    ApiError::new(code, format!("The directory has no entry {name}. Check --ldap-url, {options}."))
}
