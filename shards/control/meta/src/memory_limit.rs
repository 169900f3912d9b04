//! Keeps the metadata in proportion to the memory budget of a small host.
//!
//! The limits of the state machine are constants, because all replicas must refuse the same
//! commands. They suit a budget of 1 GiB. A host with less evaluates a client's command before it
//! proposes it, and applies lower limits. The commands in flight at one moment may exceed those.

use stria_accounts::{ACCOUNT_BYTES_MAX, AccountError, RESERVED_BYTES};

use crate::{Command, MetaError, Snapshot, state::Compile};

/// The IAM state of one account, that of all accounts, and the bucket settings of one account may
/// each take one part in this many of the budget.
const ACCOUNT_SHARE: usize = 8;
const STORE_SHARE: usize = 2;
const CONFIG_SHARE: usize = 16;

/// Whether a host with a budget of `memory_bytes` must [`check`] this command.
#[must_use]
pub fn applies_to(command: &Command, memory_bytes: usize) -> bool {
    memory_bytes / ACCOUNT_SHARE < ACCOUNT_BYTES_MAX
        && matches!(command, Command::Account(_) | Command::CreateBucket { .. } | Command::SetConfig { .. })
}

/// Evaluates `command`, which may take long. Other refusals are left to the state machine, because
/// `state` may be outdated.
///
/// # Errors
/// If the command takes an account further above its share of `memory_bytes`.
pub fn check(
    state: &Snapshot,
    command: &Command,
    compile: Compile,
    memory_bytes: usize,
) -> Result<(), MetaError> {
    let Ok(next) = state.apply_locally(command, compile) else { return Ok(()) };
    let account_max = memory_bytes / ACCOUNT_SHARE;
    let store_max = memory_bytes / STORE_SHARE;
    for change in next.accounts.changed_accounts(&state.accounts) {
        let [old, new] = [change.old, change.new].map(|it| it.map_or(0, |account| account.memory_bytes()));
        if new > old.max(RESERVED_BYTES) && (new > account_max || next.accounts.memory_bytes() > store_max) {
            return Err(MetaError::Account(AccountError::Limit(format!(
                "Cannot exceed quota for the compiled size of users, keys and policies: {account_max} bytes \
                 per account, and {store_max} in all. The server's --memory raises it."
            ))));
        }
    }
    for change in next.usage.changes_since(&state.usage) {
        let [old, new] = [change.old, change.new].map(|it| it.map_or(0, |usage| usage.config_bytes));
        if new > old.max(memory_bytes / CONFIG_SHARE) {
            return Err(MetaError::Invalid(
                "The bucket settings of an account may take a sixteenth of the server's --memory.",
            ));
        }
    }
    Ok(())
}
