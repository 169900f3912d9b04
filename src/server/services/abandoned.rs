//! Cleans up after requests that have died between two of their metadata commands.
//!
//! The metadata does not show whether such a request is still running, possibly on another host. A
//! repair is therefore made only if two consecutive checks find exactly the same one.

use std::rc::Rc;

use stria_env::Env;
use stria_gateway::context::CoreState;
use stria_meta::{
    Command, Snapshot,
    services::{ServiceChange, ledger_name_repairs, removal_fence_lift, snapshot_repairs},
};

/// The time without progress after which a request counts as dead, in nanoseconds.
pub(super) const ABANDONED_AFTER_NS: u64 = 60_000_000_000;

/// Returns the repairs that `snapshot` needs. Without the lease there are none, because a stale
/// snapshot may show a request as unfinished forever.
fn repairs(snapshot: &Snapshot, has_lease: bool) -> Vec<Command> {
    if !has_lease {
        return Vec::new();
    }
    let mut repairs = ledger_name_repairs(snapshot);
    repairs.extend(removal_fence_lift(&snapshot.services).map(ServiceChange::Rewrap).map(Command::from));
    repairs.extend(snapshot_repairs(snapshot));
    repairs
}

/// Makes the repairs until the server stops. Runs on the first core of every host.
pub(super) async fn repair_periodically(state: Rc<CoreState>) {
    let mut found_before: Vec<Command> = Vec::new();
    while !state.stopping.get() {
        let installed = state.snapshot_installed.notified();
        let has_lease = state.shared.lease.allows_writes();
        let found = repairs(&state.snapshot.borrow(), has_lease);
        for command in found.iter().filter(|command| found_before.contains(*command)) {
            // The previous repair may have waited long for the primary site.
            if !repairs(&state.snapshot.borrow(), state.shared.lease.allows_writes()).contains(command) {
                continue;
            }
            let outcome = state.propose(command.clone()).await.map_err(|error| error.message().to_owned());
            match outcome.and_then(|changed| changed.map(drop).map_err(|error| error.to_string())) {
                Ok(()) => tracing::info!(?command, "repaired the metadata"),
                Err(error) => tracing::warn!(?command, %error, "cannot repair the metadata; retrying"),
            }
        }
        found_before = found;
        state.env.sleep(ABANDONED_AFTER_NS).await;
        // Only another snapshot can need a repair. The lease, however, may return without one.
        if has_lease && found_before.is_empty() {
            installed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use stria_meta::services::{KmsKey, KmsKeyVersion, OldKeyState};

    use super::*;

    #[test]
    fn a_host_without_the_lease_repairs_nothing() {
        let mut snapshot = Snapshot::default();
        let services = Arc::make_mut(&mut snapshot.services);
        let versions = vec![KmsKeyVersion { id: 7_u32.to_be_bytes(), ciphertext: String::new() }];
        let key = KmsKey { remote: 1, external_id: String::new(), versions, accounts: [].into() };
        services.kms_keys.insert("key".into(), Arc::new(key));
        services.old_keys.versions.insert(7, OldKeyState::Fenced);
        assert_eq!(repairs(&snapshot, true).len(), 1);
        assert!(repairs(&snapshot, false).is_empty());
    }
}
