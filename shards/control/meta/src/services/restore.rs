//! The control plane's part of backups: exports the metadata, and installs it in an empty store.
//!
//! ```text
//! empty ── Begin ──► restoring (rows are written, Stage adds the metadata) ── Finish ──► restored
//! ```
//!
//! The buckets appear only with `Finish`, so no client or background job sees a part of the rows.
//! Until then the store refuses all other changes of its buckets, accounts and services.
//!
//! The metadata has no size limit here: a store has held it, and only the operator may restore.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stria_accounts::SecretDecryptor;
use stria_base::SharedMap;
use stria_base::reshard::ReshardPhase;
use stria_bucket::outbox::ChangeFeed;

use super::{ServiceChange, Services};
use crate::{
    database::{Table, TableWrite},
    records::{self, StateRecords},
    state::{BUCKET_FORMAT, BucketRecord, Command, Compile, MetaError, Snapshot},
};

/// The records of each table in [`Table::STATE`], as keys and JSON texts.
type ExportedRecords = [Vec<(String, String)>; Table::STATE.len()];

/// The restore that is running, or that has filled this store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// The id of the backup.
    pub backup: String,
    /// The account of the original's operator, which this store's operator takes over.
    pub operator_account: String,
    /// The canonical id of the original's operator.
    pub operator_id: String,
    /// `None` once the restore has finished. Format 6 has kept the pieces of the metadata here.
    /// [`Services::restore_pieces`] follow those.
    pub staged: Option<Vec<String>>,
}

/// A step of a restore. Every step may be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreChange {
    /// Starts a restore into a store that has never been used. Its `staged` is ignored.
    Begin(Restore),
    /// Stores the piece with this index of the output of [`export_for_backup`].
    Stage(usize, String),
    /// Installs the staged metadata, with its services suspended and ledgers frozen.
    Finish,
}

impl From<RestoreChange> for Command {
    fn from(change: RestoreChange) -> Self {
        ServiceChange::Restore(change).into()
    }
}

impl Services {
    /// The id of the backup that is being restored, if there is one.
    #[must_use]
    pub fn running_restore(&self) -> Option<&str> {
        self.restore.as_ref().filter(|restore| restore.staged.is_some()).map(|restore| &*restore.backup)
    }

    /// The account and the canonical id that the operator has taken over from another store.
    #[must_use]
    pub fn adopted_operator(&self) -> Option<(&str, &str)> {
        let of_sites = self.sites.as_ref().map(|it| (&*it.mesh.operator_account, &*it.mesh.operator_id));
        let restored = self.restore.as_ref().filter(|restore| restore.staged.is_none());
        of_sites.or(restored.map(|it| (&*it.operator_account, &*it.operator_id)))
    }
}

/// Encodes the buckets, accounts and services as JSON. Secrets stay encrypted.
///
/// # Panics
/// Never: all records are JSON.
#[must_use]
pub fn export_for_backup(state: &Snapshot) -> String {
    let services = Arc::new(Services {
        restore: None,
        restore_pieces: SharedMap::default(),
        ..Services::clone(&state.services)
    });
    let exported = Snapshot {
        cluster: Arc::default(),
        locks: Arc::default(),
        services,
        ..super::history::without_history(state)
    };
    let (mut tables, text) = (ExportedRecords::default(), |bytes| String::from_utf8(bytes).expect("JSON"));
    for write in records::all(&exported) {
        if let TableWrite::Record(table, key, Some(value)) = write {
            tables[table as usize].push((text(key), text(value)));
        }
    }
    serde_json::to_string(&tables).expect("strings encode")
}

/// Returns the bucket `name` in the output of [`export_for_backup`], if that has one.
#[must_use]
pub fn exported_bucket(text: &str, name: &str) -> Option<BucketRecord> {
    let tables: ExportedRecords = serde_json::from_str(text).ok()?;
    let (_, record) = tables[Table::Buckets as usize].iter().find(|(key, _)| key == name)?;
    serde_json::from_str(record).ok().filter(|record: &BucketRecord| record.format == BUCKET_FORMAT)
}

/// Refuses a command that could collide with the metadata that a running restore will install.
pub(crate) fn check_not_restoring(state: &Snapshot, command: &Command) -> Result<(), MetaError> {
    match command {
        _ if state.services.running_restore().is_none() => Ok(()),
        Command::Cluster(_) | Command::Lock { .. } | Command::SkipBucketIds { .. } => Ok(()),
        Command::Service(change) if matches!(**change, ServiceChange::Restore(_)) => Ok(()),
        _ => Err(MetaError::Invalid("A backup is being restored. Run `stria restore` to its end first.")),
    }
}

fn is_unused(state: &Snapshot) -> bool {
    let has_users = state.accounts.all().any(|account| {
        account.entities.len() + account.keys.len() + account.policies.len() + account.providers.len() > 0
    });
    // The tombstone of a deleted bucket would remove the restored rows with the same id. Skipped
    // ids count as used, because the volumes may have rows of forgotten buckets with those ids.
    state.next_bucket_id == Snapshot::default().next_bucket_id
        && !has_users
        && state.accounts.all().count() <= 1
        && *state.services == Services::default()
}

pub(super) fn change_restore(
    state: &mut Snapshot,
    change: &RestoreChange,
    compile: Compile,
) -> Result<(), MetaError> {
    let mut restore = match (change, state.services.restore.as_deref()) {
        (RestoreChange::Begin(new), _) if is_unused(state) => {
            Restore { staged: Some(Vec::new()), ..new.clone() }
        }
        (RestoreChange::Begin(new), _) if state.services.running_restore() == Some(&new.backup) => {
            return Ok(());
        }
        (RestoreChange::Begin(_), _) => {
            return Err(MetaError::Invalid(
                "The store is not new: it has or may have had buckets, users or remotes, or a part of another \
                 backup. Restore into a store on empty drives.",
            ));
        }
        (_, Some(restore)) => restore.clone(),
        (_, None) => return Err(MetaError::Invalid("No restore is running.")),
    };
    let known = state.services.restore_pieces.clone();
    match (change, &mut restore.staged) {
        (RestoreChange::Stage(index, piece), Some(staged)) if *index <= staged.len() + known.len() => {
            staged.truncate(*index);
            let pieces = &mut Arc::make_mut(&mut state.services).restore_pieces;
            for (later, _) in known.seek(|other| other <= index) {
                pieces.remove(later);
            }
            pieces.insert(*index, Arc::new(piece.clone()));
        }
        (RestoreChange::Stage(..), _) => return Err(MetaError::Invalid("The piece is out of order.")),
        (RestoreChange::Finish, staged @ Some(_)) => {
            let mut text = staged.take().unwrap_or_default().concat();
            text.extend(known.values().map(|piece| piece.as_str()));
            let unreadable = MetaError::Invalid("The backup's metadata is invalid, or from another release.");
            *state = with_exported(state, &text, compile).ok_or(unreadable)?;
        }
        (RestoreChange::Begin(_) | RestoreChange::Finish, _) => {}
    }
    Arc::make_mut(&mut state.services).restore = Some(Arc::new(restore));
    Ok(())
}

/// Returns the state with the exported metadata in place of its own.
fn with_exported(state: &Snapshot, text: &str, compile: Compile) -> Option<Snapshot> {
    let tables: ExportedRecords = serde_json::from_str(text).ok()?;
    let records: StateRecords<'_> =
        tables.each_ref().map(|table| table.iter().map(|(key, value)| (&**key, value.as_bytes())).collect());
    let loaded = records::load(&records, compile, SecretDecryptor::default()).ok()?;
    let mut next = Snapshot {
        // Ids of remotes and change feeds are epochs, which must not be used again.
        epoch: state.epoch.max(Some(loaded.epoch).filter(|epoch| *epoch < u64::MAX / 2)? + 1),
        next_bucket_id: state.next_bucket_id.max(loaded.next_bucket_id),
        accounts: Arc::new(
            state.accounts.replaced_by(records[Table::Accounts as usize].iter().copied()).ok()?,
        ),
        cluster: state.cluster.clone(),
        locks: state.locks.clone(),
        ..loaded
    };
    for bucket in next.buckets.clone().values() {
        let mut record = bucket.record().clone();
        // A new id makes the cursors of the original's feed invalid.
        let feed = record.services.change_feed.map(|feed| ChangeFeed { id: next.epoch, ..feed });
        (record.is_deleting, record.services.change_feed) = (false, feed);
        // A bucket that was being resharded is restored without rows, so none is left to move.
        if let Some(reshard) = &mut record.reshard {
            reshard.phase = ReshardPhase::Idle;
            reshard.pending.clear();
        }
        // A backup reads a version and its job at different times, so it may have only the version.
        if record.services.scans.existing > 0 || !bucket.settings.replication.is_empty() {
            record.services.scans.existing = next.epoch;
        }
        next.put_bucket(bucket.with_record(record));
    }
    super::freeze_ledgers(&mut next);
    Some(super::suspended(&next, compile).unwrap_or(next))
}

#[cfg(test)]
mod tests {
    use stria_base::reshard::{Reshard, Sharding};

    use super::*;
    use crate::{MetaStore, services::Remote};

    fn apply(state: &Snapshot, command: impl Into<Command>) -> Result<Snapshot, MetaError> {
        state.apply(&command.into(), |_, _, _, _| {})
    }

    fn begin(backup: &str) -> RestoreChange {
        RestoreChange::Begin(Restore { backup: backup.into(), ..Restore::default() })
    }

    #[test]
    fn restore_installs_the_metadata_only_at_its_end() {
        let original =
            apply(&Snapshot { epoch: 90, ..Snapshot::default() }, Command::create("b", "o")).unwrap();
        let original = apply(&original, ServiceChange::PutRemote(Remote::default())).unwrap();
        assert!(apply(&original, begin("one")).is_err());

        let (text, mut state) =
            (export_for_backup(&original), apply(&Snapshot::default(), begin("one")).unwrap());
        assert!(apply(&state, begin("two")).is_err() && apply(&state, Command::create("c", "o")).is_err());
        assert!(apply(&state, RestoreChange::Stage(1, "".into())).is_err());
        for (index, piece) in [(0, "lost"), (0, &text[..9]), (1, &text[9..])] {
            assert!(apply(&state, RestoreChange::Finish).is_err());
            state = apply(&apply(&state, begin("one")).unwrap(), RestoreChange::Stage(index, piece.into()))
                .unwrap();
        }
        assert!(state.buckets.is_empty());

        let state = apply(&apply(&state, RestoreChange::Finish).unwrap(), RestoreChange::Finish).unwrap();
        assert!(state.buckets == original.buckets && state.epoch > original.epoch);
        assert!(state.services.remote_by_id(original.epoch).unwrap().is_paused);
        assert!(apply(&state, begin("one")).is_err() && apply(&state, Command::create("c", "o")).is_ok());
    }

    #[test]
    fn a_restored_bucket_is_not_being_resharded() {
        let mut original = apply(&Snapshot::default(), Command::create("b", "o")).unwrap();
        let bucket = original.buckets["b"].clone();
        let reshard =
            Some(Reshard { attempt: 1, target: 8, phase: ReshardPhase::Copying, pending: [0].into() });
        original.put_bucket(bucket.with_record(BucketRecord { reshard, ..bucket.record().clone() }));
        let is_changing =
            |state: &Snapshot| state.states.sharding(bucket.bucket_id()).is_some_and(Sharding::is_changing);
        assert!(is_changing(&original));
        let changes =
            [begin("one"), RestoreChange::Stage(0, export_for_backup(&original)), RestoreChange::Finish];
        let restored =
            changes.into_iter().fold(Snapshot::default(), |state, change| apply(&state, change).unwrap());
        assert!(!is_changing(&restored));
    }

    #[test]
    fn each_piece_is_written_once_and_survives_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let open = || MetaStore::open(directory.path(), |_, _, _, _| {}, SecretDecryptor::default()).unwrap();
        let text = export_for_backup(&apply(&Snapshot::default(), Command::create("b", "o")).unwrap());
        let mut store = open();
        store.apply(&begin("one").into()).unwrap().unwrap();
        for (index, piece) in [&text[..1], &text[1..2], &text[2..]].into_iter().enumerate() {
            let command = Command::from(RestoreChange::Stage(index, piece.into()));
            let before = store.snapshot();
            let next = store.apply(&command).unwrap().unwrap();
            let writes = records::changed_records(&command, &before, &next);
            let [TableWrite::Record(_, key, Some(value))] = &writes[..] else { panic!("{writes:?}") };
            assert_eq!(*key, format!("restore/piece/{index}").into_bytes());
            assert_eq!(*value, serde_json::to_vec(piece).unwrap());
        }
        drop(store);
        open().apply(&RestoreChange::Finish.into()).unwrap().unwrap();
        let state = open().snapshot();
        assert!(state.buckets.contains_key("b") && state.services.restore_pieces.is_empty());
    }

    #[test]
    fn a_store_that_may_have_forgotten_buckets_is_not_new() {
        let skip = Command::SkipBucketIds { last: stria_base::BucketId(0) };
        let state = apply(&Snapshot::default(), skip).unwrap();
        let refused = apply(&state, begin("one"));
        assert!(matches!(refused, Err(MetaError::Invalid(text)) if text.contains("empty drives")));
    }

    #[test]
    fn stored_names_do_not_change() {
        let restore = r#"{"backup":"b","operator_account":"a","operator_id":"i","staged":["s"]}"#;
        let text = format!(
            r#"[{{"Restore":{{"Begin":{restore}}}}},{{"Restore":{{"Stage":[1,"s"]}}}},{{"Restore":"Finish"}}]"#
        );
        let changes: Vec<ServiceChange> = serde_json::from_str(&text).unwrap();
        assert_eq!(serde_json::to_string(&changes).unwrap(), text);
    }
}
