//! The commands that a [hold](stria_placement::ClusterHold) refuses.

use crate::{
    Command, MetaError, Snapshot,
    services::{HistoryChange, RewrapChange, ServiceChange},
};

/// Refuses `command` if it would make copies from before and after it inconsistent.
pub(crate) fn check_not_held(state: &Snapshot, command: &Command) -> Result<(), MetaError> {
    let Some(hold) = state.cluster.hold else { return Ok(()) };
    let is_refused = match command {
        // Failovers, the leases of locks and the cleanup after dead requests continue.
        Command::Cluster(_)
        | Command::Lock { .. }
        | Command::SkipBucketIds { .. }
        | Command::EndDeletion { is_empty: false, .. } => false,
        Command::Reshard { .. } => true,
        // The rows in an earlier copy may need a key that a rewrap would retire.
        Command::Service(change) => match &**change {
            ServiceChange::Rewrap(step) => !matches!(step, RewrapChange::Lift(_)),
            // A backup only reads.
            ServiceChange::History(
                HistoryChange::BeginBackup(_)
                | HistoryChange::RenewBackup(_)
                | HistoryChange::EndBackup(_)
                | HistoryChange::AbandonBackup(_),
            ) => false,
            _ => hold.pauses_writes,
        },
        _ => hold.pauses_writes,
    };
    if is_refused { Err(MetaError::Held) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use stria_base::reshard::ReshardChange;
    use stria_placement::{ClusterHold, MapChange};

    use super::*;
    use crate::MetaStore;

    #[test]
    fn a_hold_survives_a_restart_and_refuses_what_it_pauses() {
        let directory = tempfile::tempdir().unwrap();
        let open = || MetaStore::open(directory.path(), |_, _, _, _| {}, Default::default()).unwrap();
        let refusal = |command: &Command| open().apply(command).unwrap().err();
        assert_eq!(refusal(&Command::create("a", "o")), None);
        let id = open().snapshot().buckets["a"].bucket_id();
        let reshard = Command::Reshard { bucket: "a".into(), id, change: ReshardChange::Cancel };
        for (name, pauses_writes) in [("b", false), ("c", true)] {
            let hold = ClusterHold { id: 1, until_ms: 2, pauses_writes };
            assert_eq!(refusal(&Command::Cluster(MapChange::BeginHold(hold))), None);
            assert_eq!(refusal(&reshard), Some(MetaError::Held));
            assert_eq!(refusal(&Command::create(name, "o")), pauses_writes.then_some(MetaError::Held));
            assert_eq!(refusal(&Command::Cluster(MapChange::EndHold(1))), None);
        }
        assert_eq!(refusal(&Command::create("c", "o")), None);
    }
}
