//! The change of the map with which a cluster starts from copies of its drives.
//!
//! It follows a reset of the Raft voters, in the same offline transaction. No PG has a quorum that
//! can be trusted, because every replica may have forgotten records. All PGs therefore restart from
//! their best copies, and are frozen as after any other [`Recovery`](crate::Recovery).

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::{ClusterMap, DriveId, PgMapping, ProcessId, RecordedPosition, RecoveryPhase};

/// The state in which a recovery from copies leaves the drives and the PGs. That of a standalone
/// server has neither.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRecovery {
    /// The *restore id*, which is random and not 0. It is also the last boot id of every drive.
    pub id: u64,
    /// The last incarnation of every drive. It is beyond those in all copies.
    pub incarnation: u64,
    /// The peer addresses of the drives that take part.
    pub addresses: BTreeMap<DriveId, String>,
    /// The mapping of each PG, indexed by PG id.
    pub pgs: Vec<PgMapping>,
}

impl CopyRecovery {
    pub(crate) fn apply_to(&self, map: &mut ClusterMap) {
        for (id, address) in &self.addresses {
            let Some(drive) = map.drives.get_mut(id) else { continue };
            drive.address.clone_from(address);
            drive.process_id = ProcessId::default();
            drive.incarnation = self.incarnation;
            drive.boot_ids = vec![self.id];
            drive.position = RecordedPosition::default();
            drive.is_up = false;
            drive.is_stopping = false;
        }
        for ((pg, known), mapping) in (0..).zip(&mut map.pgs).zip(&self.pgs) {
            *known = Arc::new(mapping.clone());
            map.recovered.insert(pg, RecoveryPhase::Frozen);
        }
        crate::recovery::mark_all_out_of_sync(map);
        map.generation.is_pending = false;
        map.is_from_copies = true;
    }
}

#[cfg(test)]
mod tests {
    use stria_base::PgId;

    use super::*;
    use crate::{Drive, MapChange, initial_mappings, topology::tests::hosts};

    const CHANGE: &str = r#"{"RecoverFromCopies":{"id":7,"incarnation":9,"addresses":{"1":"a:1"},"pgs":[{"epoch":5,"primary":1,"incarnation":9,"acting":[1],"last_acting":[1],"learners":[],"transfer_target":null}]}}"#;

    #[test]
    fn everything_is_frozen_until_the_operator_resumes_and_only_the_copies_may_start() {
        let before = hosts(1, 3);
        let before = before.apply(&MapChange::SetMappings(initial_mappings(&before, 1))).expect("accepted");
        let change: MapChange = serde_json::from_str(CHANGE).expect("decodes");
        assert_eq!(serde_json::to_string(&change).expect("encodes"), CHANGE);
        let map = before.apply(&change).expect("accepted");
        assert!(map.pgs[0].epoch == 5 && map.is_recovered(PgId(0)) && map.is_from_copies);
        assert!(!map.apply(&MapChange::ResumeRecovery).expect("accepted").is_from_copies);
        let entry = &map.drives[&DriveId(1)];
        let start = |boot_ids| entry.check_restart(&Drive { incarnation: 10, boot_ids, ..entry.clone() });
        assert!(start(vec![7, 8]).is_ok() && start(vec![6, 8]).is_err());
    }
}
