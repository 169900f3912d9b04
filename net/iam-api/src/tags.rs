//! Tag operations, which are the same for users, roles, managed policies and OIDC providers.

use std::collections::BTreeMap;

use stria_accounts::{Change, Kind, TAGS_MAX, TagChanges};

use crate::{
    ApiCall, Plan,
    error::{ApiError, Code},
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
        self.edit_tags(resource, || {
            self.form.require_list("Tags")?;
            Ok(self.form.tags()?.into_iter().map(|(key, value)| (key, Some(value))).collect())
        })
    }

    pub fn untag(&self, resource: Tagged) -> Result<Plan, ApiError> {
        self.edit_tags(resource, || {
            self.form.require_list("TagKeys")?;
            let removed = self.form.members("TagKeys")?;
            if removed.len() > TAGS_MAX {
                let text = format!("TagKeys has more than {TAGS_MAX} members.");
                return Err(ApiError::new(Code::ValidationError, text));
            }
            Ok(removed.into_iter().map(|key| (key, None)).collect())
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

    /// Authorizes the operation, and plans the changes that `parse` then reads from the request.
    fn edit_tags(
        &self,
        resource: Tagged,
        parse: impl FnOnce() -> Result<TagChanges, ApiError>,
    ) -> Result<Plan, ApiError> {
        let change = match resource {
            Tagged::Entity(kind) => {
                Change::SetTags { kind, name: self.named(kind)?.name.clone(), tags: parse()? }
            }
            Tagged::Policy => Change::SetPolicyTags { policy: self.own_policy()?, tags: parse()? },
            Tagged::Provider => {
                Change::SetProviderTags { provider: self.provider()?.name().to_owned(), tags: parse()? }
            }
        };
        Ok(self.changes(change, Response::EMPTY))
    }
}
