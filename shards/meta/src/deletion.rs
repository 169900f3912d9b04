//! The deletion of a bucket, in two commands.
//!
//! ```text
//! open ── BeginDeletion ──► being deleted ── EndDeletion, the bucket was empty ──► tombstone
//!   ▲                              │
//!   └──── EndDeletion, it was not ─┘
//! ```
//!
//! Invariant: a bucket is removed only after a time in which no core took writes to it. Between the two commands every core has
//! refused new writes, waited for those under way and said whether it has objects. Runs where commands are applied.

use std::sync::Arc;

use stria_base::{BucketId, BucketState};

use crate::state::{MetaError, Record, Snapshot};

impl Snapshot {
    pub(crate) fn begin_deletion(&mut self, name: &str, id: BucketId) -> Result<(), MetaError> {
        let known = self.bucket(name, id)?;
        // The two deletions would not know of each other: the one that ends first could open the bucket under the other's eyes.
        if known.is_deleting {
            return Err(MetaError::BeingDeleted);
        }
        self.put(known.with(Record { is_deleting: true, ..known.record().clone() }));
        Ok(())
    }

    pub(crate) fn end_deletion(&mut self, name: &str, id: BucketId, is_gone: bool) -> Result<(), MetaError> {
        let known = self.bucket(name, id)?;
        // A bucket that takes writes may have objects by now, whatever was found before.
        if !known.is_deleting {
            return Err(MetaError::NotBeingDeleted);
        }
        if is_gone {
            self.remove(name);
            Arc::make_mut(&mut self.states).set(id, BucketState::Gone);
            if self.quotas.of_bucket.contains_key(&id) {
                self.compile_quotas();
            }
        } else {
            self.put(known.with(Record { is_deleting: false, ..known.record().clone() }));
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

    fn end(id: BucketId, is_gone: bool) -> Command {
        Command::EndDeletion { name: "a".into(), id, is_gone }
    }

    #[test]
    fn a_bucket_is_removed_only_while_it_takes_no_writes() {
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
        assert_eq!((gone.states.of(id), gone.buckets.size()), (BucketState::Gone, 0));

        let next = run(&gone, &create).expect("the name is free again");
        assert_ne!(next.buckets["a"].bucket_id(), id, "ids are not reused");
        assert_eq!(run(&next, &begin), Err(MetaError::NoSuchBucket), "another incarnation has the name");
    }
}
