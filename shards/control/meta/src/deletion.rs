//! Two-phase bucket deletion.
//!
//! ```text
//! open ── BeginDeletion ──► deleting ── EndDeletion (bucket was empty) ──► tombstone
//!   ▲                           │
//!   └── EndDeletion (not empty) ┘
//! ```
//!
//! S3 deletes only empty buckets, but a bucket's objects are spread over many shards. The emptiness
//! check must therefore not race with writes. `BeginDeletion` makes every core reject new writes to
//! the bucket. The host that handles the request then waits for in-flight writes and asks every
//! shard whether it holds objects of the bucket. `EndDeletion` either replaces the bucket with a
//! tombstone or reopens it.
//!
//! If that host fails between the two commands, the supervisor reopens the bucket after a timeout.
//! A standalone server reopens it at its next start.

use std::sync::Arc;

use stria_base::{BucketId, BucketState};

use crate::state::{BucketRecord, MetaError, Snapshot};

impl Snapshot {
    pub(crate) fn begin_deletion(&mut self, name: &str, id: BucketId) -> Result<(), MetaError> {
        let known = self.bucket(name, id)?;
        // Concurrent deletions are unsafe: one could reopen the bucket for writes while the other
        // is still checking that it is empty.
        if known.is_deleting {
            return Err(MetaError::BeingDeleted);
        }
        if self.states.sharding(id).is_some_and(|sharding| sharding.is_changing()) {
            return Err(MetaError::Reshard("the bucket is being resharded"));
        }
        self.put_bucket(known.with_record(BucketRecord { is_deleting: true, ..known.record().clone() }));
        Ok(())
    }

    pub(crate) fn end_deletion(&mut self, name: &str, id: BucketId, is_empty: bool) -> Result<(), MetaError> {
        let known = self.bucket(name, id)?;
        // The bucket was reopened, so an earlier emptiness check is no longer valid.
        if !known.is_deleting {
            return Err(MetaError::NotBeingDeleted);
        }
        if is_empty {
            self.remove_bucket(name);
            if self.outbox.contains_key(&id) {
                Arc::make_mut(&mut self.outbox).remove(&id);
            }
            Arc::make_mut(&mut self.states).set(id, BucketState::Gone);
        } else {
            self.put_bucket(known.with_record(BucketRecord { is_deleting: false, ..known.record().clone() }));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    fn run(state: &Snapshot, command: &Command) -> Result<Snapshot, MetaError> {
        state.apply(command, |_, _, _, _| {})
    }

    fn end(id: BucketId, is_empty: bool) -> Command {
        Command::EndDeletion { name: "a".into(), id, is_empty }
    }

    #[test]
    fn a_bucket_is_removed_only_while_writes_are_blocked() {
        let create = Command::create("a", "o");
        let open = run(&Snapshot::default(), &create).expect("the name is free");
        let id = open.buckets["a"].bucket_id();
        assert_eq!(run(&open, &create), Err(MetaError::BucketExists { owner: "o".into() }));
        assert_eq!(run(&open, &end(id, true)), Err(MetaError::NotBeingDeleted));

        let begin = Command::BeginDeletion { name: "a".into(), id };
        let deleting = run(&open, &begin).expect("it exists");
        assert_eq!((open.states.of(id), deleting.states.of(id)), (BucketState::Open, BucketState::Deleting));
        assert_eq!(run(&deleting, &begin), Err(MetaError::BeingDeleted));

        let again = run(&deleting, &end(id, false)).expect("it is being deleted");
        assert_eq!((again.states.of(id), &again.buckets), (BucketState::Open, &open.buckets));
        let gone = run(&deleting, &end(id, true)).expect("it is being deleted");
        assert_eq!((gone.states.of(id), gone.buckets.len()), (BucketState::Gone, 0));
        assert!(again.owners.contains_key(&id) && gone.owners.is_empty());

        let next = run(&gone, &create).expect("the name is free again");
        assert_ne!(next.buckets["a"].bucket_id(), id, "ids are not reused");
        assert_eq!(run(&next, &begin), Err(MetaError::NoSuchBucket), "another incarnation has the name");
    }
}
