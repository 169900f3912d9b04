//! The parts of an [`Engine`] that belong to one data service each.
//!
//! The engine itself reads and writes objects. A service's calls, and its hooks in those writes,
//! are the methods of its facet. A facet borrows the engine, so it costs nothing to create.

use stria_env::Env;

use crate::Engine;

macro_rules! facets {
    ($(#[doc = $doc:literal] $visibility:vis $accessor:ident: $name:ident;)*) => {
        $(
            #[doc = $doc]
            $visibility struct $name<'a, E: Env> {
                pub(crate) engine: &'a Engine<E>,
            }

            impl<E: Env> Copy for $name<'_, E> {}

            impl<E: Env> Clone for $name<'_, E> {
                fn clone(&self) -> Self {
                    *self
                }
            }
        )*

        impl<E: Env> Engine<E> {
            $(
                #[doc = $doc]
                #[must_use]
                $visibility fn $accessor(&self) -> $name<'_, E> {
                    $name { engine: self }
                }
            )*
        }
    };
}

facets! {
    /// The export of rows for a backup, and their import by a restore.
    pub(crate) backup: Backup;
    /// The deletions that lifecycle rules make.
    pub(crate) expiration: Expiration;
    /// The change feeds and watches of buckets, and the events of reads.
    pub(crate) feeds: Feeds;
    /// The history rows and cuts of undelete windows and snapshots.
    pub history: History;
    /// The entries, hashes and segments of ledgers.
    pub(crate) ledgers: Ledgers;
    /// The outbox's queues of jobs, with their counters and limits.
    pub queues: Queues;
    /// Both ends of the replication between buckets and sites.
    pub replication: Replication;
    /// The key fence, and the rewrapping of data keys.
    pub rewrapping: Rewrapping;
    /// The bodies and segments in cold tiers.
    pub tiering: Tiering;
}
