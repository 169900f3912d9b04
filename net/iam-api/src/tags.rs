//! Tag operations, which are the same for users, roles, managed policies and OIDC providers.

use std::collections::BTreeMap;

use stria_accounts::{Change, Kind, Provider};

use crate::{
    ApiCall, Plan,
    error::{ApiError, Code},
    form::{TAGS_MAX, is_same_tag},
    page::page,
    response::{self, Response},
};

/// Tag values by their keys.
pub type Tags = BTreeMap<String, String>;

/// The type of resource that a tag operation names.
#[derive(Clone, Copy)]
pub enum Tagged {
    Entity(Kind),
    Policy,
    Provider,
}

impl ApiCall<'_> {
    /// Adds tags to a resource. A tag replaces one whose key differs only in case.
    pub fn tag(&self, resource: Tagged) -> Result<Plan, ApiError> {
        self.edit_tags(resource, |tags| {
            self.form.require_list("Tags")?;
            let new = self.form.tags()?;
            tags.retain(|key, _| !new.keys().any(|other| is_same_tag(key, other)));
            tags.extend(new);
            if tags.len() > TAGS_MAX {
                let text = format!("Cannot exceed quota for tags: {TAGS_MAX}");
                return Err(ApiError::new(Code::LimitExceeded, text));
            }
            Ok(())
        })
    }

    pub fn untag(&self, resource: Tagged) -> Result<Plan, ApiError> {
        self.edit_tags(resource, |tags| {
            self.form.require_list("TagKeys")?;
            let removed = self.form.members("TagKeys")?;
            if removed.len() > TAGS_MAX {
                let text = format!("TagKeys has more than {TAGS_MAX} members.");
                return Err(ApiError::new(Code::ValidationError, text));
            }
            tags.retain(|key, _| !removed.iter().any(|other| is_same_tag(key, other)));
            Ok(())
        })
    }

    pub fn list_tags(&self, resource: Tagged) -> Result<Plan, ApiError> {
        let tags = match resource {
            Tagged::Entity(kind) => self.named(kind)?.tags.clone(),
            Tagged::Policy => self.policy()?.tags.clone(),
            Tagged::Provider => self.provider()?.tags.clone(),
        };
        let items = tags.iter().map(|tag| (tag.0.clone(), response::tag(tag)));
        Ok(self.reads(Response::with(page(&self.form, "Tags", items)?)))
    }

    /// Returns the tags of the managed policy or OIDC provider `arn`, for `aws:ResourceTag`.
    pub fn tags_of(&self, arn: &str) -> Option<&Tags> {
        let policy = self.account.policy_by_arn(arn).map(|policy| &policy.tags);
        policy.or_else(|| self.provider_by_arn(arn).map(|provider| &provider.tags))
    }

    /// Authorizes the operation and plans the change that `edit` makes to the resource's tags.
    fn edit_tags(
        &self,
        resource: Tagged,
        edit: impl FnOnce(&mut Tags) -> Result<(), ApiError>,
    ) -> Result<Plan, ApiError> {
        let edited = |tags: &Tags| {
            let mut tags = tags.clone();
            edit(&mut tags).map(|()| tags)
        };
        let change = match resource {
            Tagged::Entity(kind) => {
                let entity = self.named(kind)?;
                Change::SetTags { kind, name: entity.name.clone(), tags: edited(&entity.tags)? }
            }
            Tagged::Policy => {
                let policy = self.own_policy()?;
                Change::SetPolicyTags { tags: edited(&self.account.policies[&policy].tags)?, policy }
            }
            Tagged::Provider => {
                let known = self.provider()?;
                let provider = Provider { tags: edited(&known.tags)?, ..Provider::clone(known) };
                Change::SetProvider { provider, is_new: false }
            }
        };
        Ok(self.changes(change, Response::EMPTY))
    }
}
