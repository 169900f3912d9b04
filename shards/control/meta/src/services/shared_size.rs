//! Keeps the state that sites share small enough for one message.
//!
//! A larger state could not be sent, so no further change would reach the other sites, not even the
//! revocation of a key. Changes that do not enlarge the state are always accepted.

use stria_accounts::AccountError;

use super::{ServiceChange, SiteChange, shared_journal::shared_bytes};
use crate::{Command, MetaError, Snapshot};

/// The largest shared state, as JSON. A command may have 7 MiB.
const SHARED_BYTES_MAX: usize = 6 << 20;
/// Above this size, only small accounts may grow, so that one account cannot stop the others.
pub(crate) const CROWDED_BYTES: usize = 4 << 20;
/// The most bytes of bucket configurations and IAM state that a small account has.
const SMALL_ACCOUNT_BYTES: usize = 512 << 10;

/// Refuses the shared `command`, which leads to `next`, if it enlarges the state too far.
pub(crate) fn check_shared_size(
    before: &Snapshot,
    command: &Command,
    next: &Snapshot,
) -> Result<(), MetaError> {
    if let Command::Service(change) = command {
        return match &**change {
            ServiceChange::Sites(SiteChange::CreateFor(_, create)) => check_shared_size(before, create, next),
            // The primary does not know how much the owner of another site's ledgers has.
            ServiceChange::Sites(SiteChange::ReserveName(..)) if shared_bytes(next) > CROWDED_BYTES => {
                Err(MetaError::TooManyConfigs)
            }
            _ => Ok(()),
        };
    }
    let owner = match command {
        _ if !command.may_add_state() => None,
        Command::CreateBucket { owner, .. } => Some(owner),
        Command::SetConfig { bucket, .. } => next.buckets.get(bucket).map(|bucket| &bucket.owner),
        Command::Account(command) => {
            next.accounts.account(&command.account).map(|it| &it.record.canonical_id)
        }
        _ => None,
    };
    let Some(owner) = owner else { return Ok(()) };
    let bytes = shared_bytes(next);
    let of_account = || {
        next.usage_of(owner).config_bytes
            + next.accounts.by_canonical_id(owner).map_or(0, |it| it.memory_bytes())
    };
    let fits = bytes <= CROWDED_BYTES || bytes <= SHARED_BYTES_MAX && of_account() <= SMALL_ACCOUNT_BYTES;
    if fits || bytes <= shared_bytes(before) {
        return Ok(());
    }
    Err(match command {
        Command::Account(_) => MetaError::Account(AccountError::Limit(format!(
            "Cannot exceed quota for the bucket settings and IAM records that linked sites share: {CROWDED_BYTES} bytes"
        ))),
        _ => MetaError::TooManyConfigs,
    })
}
