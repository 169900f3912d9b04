//! Describes the changes that a request has planned, for the logs.
//!
//! The description comes from the command that is proposed, never from the request, so a caller
//! cannot choose it. It has no secret, and a document appears as its SHA-256.

use std::fmt::{Display, Write};

use stria_accounts::{
    AccessKey, Account, Accounts, Change, Entity, Kind, Quota, SessionKind, TagChanges, TemporaryKey,
};
use stria_bucket::{Acl, Grantee};
use stria_meta::{
    Command, Snapshot,
    services::{KmsChange, ServiceChange, SiteChange, TierChange},
};
use stria_s3::{
    checksum::{Algorithm, Hasher},
    config::settings::ACL,
};

/// The longest value, in characters. Valid names and ARNs are shorter.
const VALUE_CHARS_MAX: usize = 2048;
/// The configurations of a bucket that are only a few switches, and therefore appear in full.
const SHORT_CONFIGS: [&str; 6] =
    ["encryption", "object-lock", "ownershipControls", "publicAccessBlock", "requestPayment", "versioning"];

/// Appends ` NAME=VALUE` to `text`. A value that could pass for several is quoted.
pub(super) fn append(text: &mut String, name: &str, value: &str) {
    let space = if text.is_empty() { "" } else { " " };
    let is_plain = value.bytes().all(|byte| byte.is_ascii_graphic() && !b"\";".contains(&byte));
    let _ = match is_plain {
        true => write!(text, "{space}{name}={value}"),
        false => write!(text, "{space}{name}={value:?}"),
    };
}

/// The description of one change.
pub struct ChangeRecord {
    /// The kind of the change, followed by its targets and values.
    pub(super) text: String,
    /// The user that it is about, or else the group.
    pub(super) user: Option<String>,
}

impl ChangeRecord {
    /// Begins the description of a change of the kind `verb`.
    #[must_use]
    pub fn new(verb: &str) -> Self {
        Self { text: verb.to_owned(), user: None }
    }

    /// Adds a target or a value.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Display) -> Self {
        append(&mut self.text, name, &format!("{:.VALUE_CHARS_MAX$}", value.to_string()));
        self
    }

    /// Adds each of `values` under the same name.
    #[must_use]
    pub fn with_all(self, name: &str, values: impl IntoIterator<Item = impl Display>) -> Self {
        values.into_iter().fold(self, |record, value| record.with(name, value))
    }

    /// Adds the origin of `url`. Its path and its query may be secrets.
    #[must_use]
    pub fn with_origin(self, url: &str) -> Self {
        self.with("Origin", Vec::from_iter(url.split(['/', '?']).take(3)).join("/"))
    }

    /// Adds each grant of `acl`, as `PERMISSION:GRANTEE`.
    #[must_use]
    pub fn with_grants(self, acl: &Acl) -> Self {
        acl.grants.iter().fold(self, |record, grant| {
            let grantee: &str = match &grant.grantee {
                Grantee::Id(id) => id,
                group => group.uri().and_then(|uri| uri.rsplit('/').next()).unwrap_or_default(),
            };
            record.with("Grant", format!("{}:{grantee}", grant.permission.name()))
        })
    }

    /// Describes temporary credentials by the role or user that the server has resolved.
    #[must_use]
    pub fn of_session(key: &TemporaryKey, accounts: &Accounts) -> Self {
        let record = Self::new("CreateSession").with("AccessKeyId", &key.access_key);
        let name = |kind: Kind, id: &str| {
            accounts.account(&key.account)?.entity_by_id(kind, id).map(|entity| entity.name.clone())
        };
        let record = match &key.of {
            SessionKind::Holder { .. } => record,
            SessionKind::Role { id, session, .. } => {
                record.with_all("RoleName", name(Kind::Role, id)).with("RoleSessionName", session)
            }
            SessionKind::Login { id } => record.with_all("UserName", name(Kind::User, id)),
        };
        let transitive = key.tags.iter().filter(|tag| tag.is_transitive);
        let record = record
            .with_all("Tag", key.tags.iter().map(|tag| format!("{},{}", tag.key, tag.value)))
            .with_all("TransitiveTagKey", transitive.map(|tag| &tag.key));
        let record = key.limits.iter().fold(record, |record, policy| record.with_document(policy.text()));
        record.with("ExpiresMs", key.expires_ms).with("AccountId", &key.account)
    }

    /// Adds the stored `value` of the bucket's configuration `name`.
    fn with_config(self, name: &str, value: &str) -> Self {
        match Acl::decode(value.as_bytes()).filter(|_| name == ACL) {
            Some(acl) => self.with_grants(&acl),
            None if SHORT_CONFIGS.contains(&name) => self.with("Value", value),
            None => self.with_document(stria_iam::split_bindings(value).0),
        }
    }

    fn with_document(self, text: &str) -> Self {
        self.with(
            "Sha256",
            const_hex::encode(Hasher::of(Algorithm::Sha256, text.as_bytes()).digest.as_bytes()),
        )
    }

    fn with_entity(mut self, kind: Kind, name: &str) -> Self {
        if kind == Kind::User || kind == Kind::Group && self.user.is_none() {
            self.user = Some(name.to_owned());
        }
        let parameter = match kind {
            Kind::User => "UserName",
            Kind::Group => "GroupName",
            Kind::Role => "RoleName",
        };
        self.with(parameter, name)
    }

    fn with_user(self, user: Option<&str>) -> Self {
        user.into_iter().fold(self, |record, name| record.with_entity(Kind::User, name))
    }

    fn with_key_id(self, account: Option<&Account>, id: &str) -> Self {
        let key = account.and_then(|account| account.keys.get(id));
        self.with_user(key.and_then(|key| key.user.as_deref())).with("AccessKeyId", id)
    }

    fn with_key(self, key: &AccessKey) -> Self {
        let record = self.with_user(key.user.as_deref()).with("AccessKeyId", &key.id);
        let record = record.with("Active", key.is_active).with_all("ExpiresMs", key.expires_ms);
        key.policy.iter().fold(record, |record, policy| record.with_document(policy.text()))
    }

    fn with_tags(self, tags: &TagChanges) -> Self {
        tags.iter().fold(self, |record, (key, value)| match value {
            Some(value) => record.with("Tag", format!("{key}={value}")),
            None => record.with("Untag", key),
        })
    }

    fn with_quota(self, quota: Option<Quota>) -> Self {
        let Quota { bytes, objects } = quota.unwrap_or_default();
        self.with_all("MaxBytes", bytes).with_all("MaxObjects", objects)
    }

    fn with_new_entity(self, kind: Kind, entity: &Entity) -> Self {
        let record = self.with_entity(kind, &entity.name).with("Path", &entity.path);
        let tags = entity.tags.iter().map(|(key, value)| format!("{key}={value}"));
        let record = record.with_all("PermissionsBoundary", &entity.boundary).with_all("Tag", tags);
        let record = record.with_all("PolicyArn", entity.attached.iter());
        let record = entity.external.iter().fold(record, |record, external| record.with_claims(external));
        entity.role.iter().fold(record, |record, role| {
            record.with("MaxSessionDuration", role.session_s_max).with_document(role.trust.text())
        })
    }

    /// Adds the names that the provider gives. Many of them may mean nothing here.
    fn with_claims(self, external: &stria_accounts::External) -> Self {
        let record = self.with("Gone", external.is_gone).with_all("PolicyName", &external.policies);
        record.with_all("GroupName", &external.groups)
    }
}

/// Describes the changes of `command`, which `state` does not have yet. Those that the path of
/// their request describes are left out.
pub(super) fn describe(command: &Command, state: &Snapshot) -> Vec<ChangeRecord> {
    let record = match command {
        Command::Account(command) => {
            let mut records = Vec::new();
            let account = state.accounts.account(&command.account).map(|account| &**account);
            add_account_changes(&mut records, account, &command.change);
            return records.into_iter().map(|record| record.with("AccountId", &command.account)).collect();
        }
        Command::CreateBucket { name, configs, .. } => {
            let record = ChangeRecord::new("CreateBucket").with("Bucket", name);
            let record = record.with_all("Config", configs.keys());
            configs.get(ACL).into_iter().fold(record, |record, acl| record.with_config(ACL, acl))
        }
        Command::SetConfig { config, value: Some(value), .. } => {
            ChangeRecord::new("SetConfig").with("Name", config).with_config(config, value)
        }
        Command::SetConfig { config, .. } => ChangeRecord::new("DeleteConfig").with("Name", config),
        Command::SetQuota { bucket, quota, .. } => {
            ChangeRecord::new("SetQuota").with("Bucket", bucket).with_quota(*quota)
        }
        Command::Service(change) => return Vec::from_iter(describe_service_change(change, state)),
        _ => return Vec::new(),
    };
    vec![record]
}

fn describe_service_change(change: &ServiceChange, state: &Snapshot) -> Option<ChangeRecord> {
    let new = ChangeRecord::new;
    let remote_name = |id: u64| state.services.remote_by_id(id).map(|remote| remote.name.clone());
    Some(match change {
        ServiceChange::PutRemote(remote) => {
            let grants = remote.grants.iter().map(|grant| format!("{}:{}", grant.owner, grant.bucket));
            let record = new("PutRemote").with("Name", &remote.name).with_origin(&remote.url);
            record.with("Shared", remote.is_shared).with_all("Grant", grants)
        }
        ServiceChange::RemoveRemote(id) => new("RemoveRemote").with_all("Name", remote_name(*id)),
        ServiceChange::Kms(KmsChange::Add(name, key)) => new("AddKey")
            .with("Name", name)
            .with_all("Remote", remote_name(key.remote))
            .with("KeyId", &key.external_id)
            .with_all("Allow", &key.accounts),
        ServiceChange::Kms(KmsChange::ChangeAccounts(name, allowed, disallowed)) => {
            new("ShareKey").with("Name", name).with_all("Allow", allowed).with_all("Disallow", disallowed)
        }
        ServiceChange::Tier(class, TierChange::Set(tier)) => new("SetTier")
            .with("StorageClass", class)
            .with_all("Remote", remote_name(tier.remote))
            .with("Bucket", &tier.bucket)
            .with("Prefix", &tier.prefix),
        ServiceChange::Sites(SiteChange::Add(name, site)) => {
            new("AddSite").with("Name", name).with_origin(&site.url).with("ReadOnly", site.is_read_only)
        }
        ServiceChange::Sites(SiteChange::Place(bucket, placement)) => new("PlaceBucket")
            .with("Bucket", bucket)
            .with("Mode", format!("{:?}", placement.mode))
            .with("Home", placement.home),
        _ => return None,
    })
}

fn add_account_changes(records: &mut Vec<ChangeRecord>, account: Option<&Account>, change: &Change) {
    match change {
        Change::All(changes) => {
            changes.iter().for_each(|change| add_account_changes(records, account, change))
        }
        change => records.push(describe_account_change(account, change)),
    }
}

fn describe_account_change(account: Option<&Account>, change: &Change) -> ChangeRecord {
    let new = ChangeRecord::new;
    let either = |is_first: &bool, first, second| new(if *is_first { first } else { second });
    let policy = |verb, name| new(verb).with("PolicyName", name);
    match change {
        Change::All(_) => unreachable!("the caller describes each part"),
        Change::CreateAccount { name, root_key, .. } => new("CreateAccount")
            .with("AccountName", name)
            .with_all("AccessKeyId", root_key.iter().map(|key| &key.id)),
        Change::DeleteAccount => new("DeleteAccount"),
        Change::Create(kind, entity) => new("Create").with_new_entity(*kind, entity),
        Change::Delete(kind, name) => new("Delete").with_entity(*kind, name),
        Change::Rename { kind, name, new_name, new_path } => {
            new("Rename").with_entity(*kind, name).with("NewName", new_name).with("NewPath", new_path)
        }
        Change::SetInline { kind, name, policy: own, document } => match document {
            Some(document) => {
                policy("PutInline", own).with_entity(*kind, name).with_document(document.text())
            }
            None => policy("DeleteInline", own).with_entity(*kind, name),
        },
        Change::SetAttached { kind, name, arn, is_attached } => {
            either(is_attached, "Attach", "Detach").with_entity(*kind, name).with("PolicyArn", arn)
        }
        Change::SetBoundary { kind, name, arn } => {
            new("SetBoundary").with_entity(*kind, name).with_all("PermissionsBoundary", arn)
        }
        Change::SetTags { kind, name, tags } => new("SetTags").with_entity(*kind, name).with_tags(tags),
        Change::SetMember { group, user, is_member } => either(is_member, "AddMember", "RemoveMember")
            .with_entity(Kind::Group, group)
            .with_entity(Kind::User, user),
        Change::SetDisabled { kind, name, is_disabled } => {
            either(is_disabled, "Disable", "Enable").with_entity(*kind, name)
        }
        Change::SetTerms { role, terms } => new("UpdateRole")
            .with_entity(Kind::Role, role)
            .with("MaxSessionDuration", terms.session_s_max)
            .with_document(terms.trust.text()),
        Change::SetProvider { provider, .. } => new("SetProvider")
            .with("Url", &provider.url)
            .with_all("ClientID", &provider.client_ids)
            .with_all("Thumbprint", &provider.thumbprints),
        Change::DeleteProvider(name) => new("DeleteProvider").with("Url", name),
        Change::SetProviderTags { provider, tags } => new("SetTags").with("Url", provider).with_tags(tags),
        Change::CreatePolicy(created) => {
            policy("CreatePolicy", &created.name).with_document(created.current().document.text())
        }
        Change::DeletePolicy(name) => policy("DeletePolicy", name),
        Change::SetPolicyTags { policy: name, tags } => policy("SetTags", name).with_tags(tags),
        Change::AddVersion { policy: name, document, is_default, .. } => {
            policy("AddVersion", name).with("SetAsDefault", is_default).with_document(document.text())
        }
        Change::DeleteVersion { policy: name, version } => {
            policy("DeleteVersion", name).with("VersionId", format!("v{version}"))
        }
        Change::SetDefaultVersion { policy: name, version } => {
            policy("SetDefaultVersion", name).with("VersionId", format!("v{version}"))
        }
        Change::CreateKey(key) => new("CreateKey").with_key(key),
        Change::SetActive { key, is_active } => {
            either(is_active, "EnableKey", "DisableKey").with_key_id(account, key)
        }
        Change::SetManaged { key, is_managed } => {
            new("SetManaged").with_key_id(account, key).with("Managed", is_managed)
        }
        Change::ReplaceKey { seen, key } => {
            new("UpdateKey").with_key(key).with("NewSecret", seen.sealed != key.sealed)
        }
        Change::DeleteKey(id) => new("DeleteKey").with_key_id(account, id),
        Change::SetQuota { user, quota } => new("SetQuota").with_user(user.as_deref()).with_quota(*quota),
        Change::SetRate { key, rate } => new("SetRate")
            .with_key_id(account, key)
            .with_all("RequestsPerSecond", rate.and_then(|rate| rate.requests))
            .with_all("BytesPerSecond", rate.and_then(|rate| rate.bytes)),
        Change::SetExternal(id, external) => {
            let user = account.and_then(|account| account.entity_by_id(Kind::User, id));
            new("UpdateLogin").with_user(user.map(|user| user.name.as_str())).with_claims(external)
        }
    }
}
