//! The secondary index of an account, which answers every question that would need a scan.
//!
//! Invariant: the index is a function of the account's records. It is never stored, and changes
//! only through [`AccountIndex::update`], which follows the differences between two states.

use std::sync::Arc;

use stria_base::{SharedMap, shared_map::EntryChange};

use crate::{
    directory, quota,
    record::{Entity, Kind},
    state::Account,
};

/// Overhead of one link, and of the item of a set that it may stand for, in bytes.
const LINK_BYTES: usize = 160;

/// The meaning of a link from a source to a target. Names of entities are in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Relation {
    /// From a unique id, or the subject of an external user, to the entity.
    Id(Kind),
    /// From the ARN of a policy to an entity that has it attached or as its boundary.
    PolicyHolder(Kind),
    /// From the name of a policy to an external user whose login names it.
    PolicyClaim,
    /// From the name of a policy in lower case to its name.
    PolicyName,
    /// From a group to a member, or to an external user whose login may name the group.
    UserOfGroup,
    /// From a user to a group to which it was added.
    GroupOfUser,
    /// From a login name or a normalized DN to a user from the directory.
    DirectoryName,
    /// From a [`key_holder`] to an access key.
    Key,
    /// Counts the entities of a kind. It has neither source nor target.
    EntityCount(Kind),
    /// Counts the attachments of the policy with an ARN. It has no target.
    AttachmentCount,
    /// Counts the uses as a boundary of the policy with an ARN. It has no target.
    BoundaryCount,
    /// Counts the groups that have member records. It has neither source nor target.
    LargeGroupCount,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    relation: Relation,
    source: Arc<str>,
    target: Arc<str>,
}

impl Link {
    fn new(relation: Relation, source: &str, target: &str) -> Self {
        Self { relation, source: source.into(), target: target.into() }
    }
}

/// Returns the name under which the keys of `user` are indexed. That of the root user is empty.
pub(crate) fn key_holder(user: Option<&str>) -> String {
    user.unwrap_or_default().to_lowercase()
}

/// The links between the records of one account, and their size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AccountIndex {
    /// The number of reasons for each link.
    links: SharedMap<Link, usize>,
    /// The estimated memory of the records and links.
    pub(crate) bytes: usize,
}

impl AccountIndex {
    /// Returns the targets of `source` in order, beginning at `first`.
    pub(crate) fn targets<'a>(
        &'a self,
        relation: Relation,
        source: &str,
        first: &str,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        let start = (relation, source, first);
        let links = self.links.seek(|link| (link.relation, &*link.source, &*link.target) < start);
        let source = source.to_owned();
        links
            .take_while(move |(link, _)| link.relation == relation && *link.source == *source)
            .map(|(link, _)| &*link.target)
    }

    /// Returns the value of a relation that counts.
    pub(crate) fn count(&self, relation: Relation, source: &str) -> usize {
        self.links.get(&Link::new(relation, source, "")).copied().unwrap_or_default()
    }

    /// Turns the index of the records of `before` into that of `after`.
    pub(crate) fn update(&mut self, before: &Account, after: &Account) {
        for change in after.entities.changes_since(&before.entities) {
            self.resize(&change, quota::entity_bytes);
            self.update_entity(&change);
        }
        for change in after.keys.changes_since(&before.keys) {
            self.resize(&change, quota::key_bytes);
            self.relink(&change, |key| {
                vec![Link::new(Relation::Key, &key_holder(key.user.as_deref()), change.key)]
            });
        }
        for change in after.policies.changes_since(&before.policies) {
            self.resize(&change, quota::policy_bytes);
            let name = change.key;
            self.relink(&change, |_| vec![Link::new(Relation::PolicyName, &name.to_ascii_lowercase(), name)]);
        }
        for change in after.providers.changes_since(&before.providers) {
            self.resize(&change, quota::provider_bytes);
        }
    }

    fn update_entity(&mut self, change: &EntryChange<'_, (Kind, String), Arc<Entity>>) {
        let (kind, name) = change.key;
        self.relink(change, |entity| entity_links(*kind, name, entity));
        let absent = Entity::default();
        let old = change.old.map_or(&absent, Arc::as_ref);
        let new = change.new.map_or(&absent, Arc::as_ref);
        for arn in new.attached.changes_since(&old.attached) {
            self.adjust(Link::new(Relation::PolicyHolder(*kind), arn.key, name), arn.new.is_some());
            self.adjust(Link::new(Relation::AttachmentCount, arn.key, ""), arn.new.is_some());
        }
        for member in new.members.changes_since(&old.members) {
            let user = member.key.to_lowercase();
            self.adjust(Link::new(Relation::UserOfGroup, name, &user), member.new.is_some());
            self.adjust(Link::new(Relation::GroupOfUser, &user, name), member.new.is_some());
        }
    }

    fn resize<K, T>(&mut self, change: &EntryChange<'_, K, Arc<T>>, bytes_of: fn(&T) -> usize) {
        self.bytes += change.new.map(Arc::as_ref).map_or(0, bytes_of);
        self.bytes -= change.old.map(Arc::as_ref).map_or(0, bytes_of);
    }

    fn relink<K, T>(&mut self, change: &EntryChange<'_, K, T>, links_of: impl Fn(&T) -> Vec<Link>) {
        let old = change.old.map(&links_of);
        let new = change.new.map(&links_of);
        if old != new {
            old.into_iter().flatten().for_each(|link| self.adjust(link, false));
            new.into_iter().flatten().for_each(|link| self.adjust(link, true));
        }
    }

    /// Adds or removes one reason for `link`.
    fn adjust(&mut self, link: Link, is_added: bool) {
        let bytes = LINK_BYTES + link.source.len() + link.target.len();
        let reasons = self.links.get(&link).copied().unwrap_or_default();
        if is_added {
            self.bytes += bytes;
            self.links.insert(link, reasons + 1);
            return;
        }
        assert!(reasons > 0, "the index lacks {link:?}");
        self.bytes -= bytes;
        match reasons {
            1 => self.links.remove(&link),
            _ => self.links.insert(link, reasons - 1),
        };
    }
}

/// Returns the links of an entity, except those of its attachments and members.
fn entity_links(kind: Kind, name: &str, entity: &Entity) -> Vec<Link> {
    let link = |relation, source: &str| Link::new(relation, source, name);
    let mut links =
        vec![Link::new(Relation::EntityCount(kind), "", ""), link(Relation::Id(kind), &entity.id)];
    if entity.has_member_records {
        links.push(Link::new(Relation::LargeGroupCount, "", ""));
    }
    if let Some(arn) = &entity.boundary {
        links.extend([link(Relation::PolicyHolder(kind), arn), Link::new(Relation::BoundaryCount, arn, "")]);
    }
    if let Some(external) = &entity.external {
        links.push(link(Relation::Id(kind), &external.subject));
        links.extend(external.policies.iter().map(|policy| link(Relation::PolicyClaim, policy)));
        links.extend(directory::user_names(entity).map(|known| link(Relation::DirectoryName, &known)));
        let of_directory = external.identity.values("ldap:groups").iter().map(|dn| directory::group_name(dn));
        let groups = external.groups.iter().map(|group| group.to_lowercase()).chain(of_directory);
        links.extend(groups.map(|group| link(Relation::UserOfGroup, &group)));
    }
    links
}
