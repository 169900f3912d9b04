//! Validation of commands that does not depend on the state.
//!
//! Every drive applies a committed command, and applies it again after a restart if it failed. A
//! command that panics or cannot be stored would therefore stop the whole cluster permanently. The
//! API layers validate their input; these checks keep the state machine safe even if one of them
//! does not.

use stria_accounts::{Change, Entity, Kind};
use stria_base::{MIB, limits::BUCKET_CONFIG_BYTES_MAX};
use stria_locks::LockKind;

use crate::{
    Command, MetaError,
    services::{
        KmsChange, LedgerChange, RestoreChange, ServiceChange, SiteChange, TierChange, history::ALIAS_SUFFIX,
    },
};

/// Maximum size of an encoded command. It fits the largest allowed bucket configuration, fully
/// escaped.
const COMMAND_BYTES_MAX: usize = 7 * MIB as usize;

impl Command {
    /// Refuses a command that the state machine cannot apply. Runs on every drive.
    pub(crate) fn validate(&self) -> Result<(), MetaError> {
        match self {
            Self::CreateBucket { pgs, .. } if !pgs.is_power_of_two() => {
                Err(MetaError::Invalid("the number of placement groups is not a power of two"))
            }
            Self::CreateBucket { name, .. } if name.ends_with(ALIAS_SUFFIX) => {
                Err(MetaError::Invalid("the name is reserved for snapshots"))
            }
            Self::Lock {
                change: stria_locks::LockChange::Acquire { kind: LockKind::Barrier(0), .. },
                ..
            } => Err(MetaError::Invalid("a barrier needs at least one party")),
            // The slash separates the account from the rest of a record's key.
            Self::Account(command) if command.account.contains('/') => {
                Err(MetaError::Invalid("an account id contains a slash"))
            }
            Self::Account(command) => validate_account_change(&command.change),
            _ => Ok(()),
        }
    }

    /// Refuses a command that other drives could not receive or decode, or that is too large for
    /// any state and would only fill the log. Runs before it is proposed.
    pub(crate) fn check_transferable(&self) -> Result<(), MetaError> {
        if matches!(self, Self::SetConfig { value: Some(text), .. } if text.len() > BUCKET_CONFIG_BYTES_MAX) {
            return Err(MetaError::TooManyConfigs);
        }
        // RPC messages nest the command a few levels deep, which uses up some of the JSON decoder's
        // recursion limit.
        type Nested<T> = [[[[[[[[T; 1]; 1]; 1]; 1]; 1]; 1]; 1]; 1];
        let nested: Nested<&Self> = [[[[[[[[self]]]]]]]];
        let encoded = serde_json::to_vec(&nested).ok().filter(|encoded| encoded.len() <= COMMAND_BYTES_MAX);
        let decoded = encoded.and_then(|encoded| serde_json::from_slice::<Nested<Self>>(&encoded).ok());
        decoded.map(drop).ok_or(MetaError::Invalid("the change is too large: the limit is 7 MiB"))
    }

    /// Whether the command can make the state larger. Such commands are refused on a full drive.
    pub(crate) fn may_add_state(&self) -> bool {
        match self {
            Self::CreateBucket { .. } => true,
            Self::SetConfig { value, .. } => value.is_some(),
            Self::Lock { change, .. } => matches!(change, stria_locks::LockChange::Acquire { .. }),
            Self::Account(command) => may_add_account_state(&command.change),
            Self::Service(change) => may_add_service_state(change),
            Self::BeginDeletion { .. }
            | Self::EndDeletion { .. }
            | Self::SetQuota { .. }
            | Self::Reshard { .. }
            | Self::SkipBucketIds { .. }
            | Self::Cluster(_) => false,
        }
    }
}

fn validate_account_change(change: &Change) -> Result<(), MetaError> {
    match change {
        Change::All(changes) => changes.iter().try_for_each(validate_account_change),
        // The slash separates the group from the user in the key of a member's record.
        Change::Create(Kind::Group, Entity { name, .. })
        | Change::Rename { kind: Kind::Group, new_name: name, .. }
            if name.contains('/') =>
        {
            Err(MetaError::Invalid("the name of a group contains a slash"))
        }
        Change::ReplaceKey { seen, key } if seen.id != key.id => {
            Err(MetaError::Invalid("an access key cannot change its id"))
        }
        Change::CreatePolicy(policy) if !policy.versions.contains_key(&policy.default) || policy.next > 2 => {
            Err(MetaError::Invalid("a new policy has invalid version numbers"))
        }
        _ => Ok(()),
    }
}

fn may_add_service_state(change: &ServiceChange) -> bool {
    if let ServiceChange::History(change) = change {
        return change.may_add_state();
    }
    matches!(
        change,
        ServiceChange::PutRemote(_)
            | ServiceChange::Sites(SiteChange::CreateFor(..) | SiteChange::ReserveName(..))
            | ServiceChange::Ledger(LedgerChange::Create(..))
            | ServiceChange::Kms(KmsChange::Add(..))
            | ServiceChange::Restore(RestoreChange::Stage(..))
            | ServiceChange::Tier(_, TierChange::Set(_))
    )
}

fn may_add_account_state(change: &Change) -> bool {
    match change {
        Change::All(changes) => changes.iter().any(may_add_account_state),
        Change::SetInline { document, .. } => document.is_some(),
        Change::SetAttached { is_attached: adds, .. } | Change::SetMember { is_member: adds, .. } => *adds,
        Change::DeleteAccount
        | Change::Delete(..)
        | Change::DeleteProvider(_)
        | Change::DeletePolicy(_)
        | Change::DeleteVersion { .. }
        | Change::DeleteKey(_)
        | Change::SetActive { .. }
        | Change::SetManaged { .. }
        | Change::SetDisabled { .. } => false,
        _ => true,
    }
}
