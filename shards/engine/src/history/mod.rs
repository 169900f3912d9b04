//! Keeps replaced objects for undelete windows and snapshots, and reads past states of a bucket.
//!
//! The record that replaces or removes an object or a version moves its row, with its body, to a
//! *history row*. Its parts stay. Each row records its [`Lifetime`], from which follows whether a
//! snapshot or a time sees it. Nothing is copied when a snapshot is taken: each PG only commits a
//! *cut row* with the snapshot's id. See docs/internals/history.md.
//!
//! Invariant: a row only moves from an object row to a version row, and from either to a history
//! row. A reader that visits the kinds in that order therefore misses nothing. Runs on the owner
//! shard.

mod collect;
mod cut;
mod keep;
mod view;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::{
    DataId, Hlc, PgId,
    history::{AsOf, SnapshotId},
};
use stria_env::LocalBoxFuture;
use stria_store::SpaceLevel;

pub use self::{
    collect::{CollectHistory, CollectedPage, CollectionScope, SumHistory},
    cut::{CutStep, FREEZE_NS_MAX, FreezeToken, TakeCut},
};
pub(crate) use self::{
    cut::{Freezes, decode_cut},
    keep::HistoryPlan,
    view::{Position, VisibleRow},
};
use crate::error::EngineError;

/// The span in which an object or a version has existed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lifetime {
    /// The cut at its creation. Only later snapshots see it. Rewrites of the row keep this.
    pub born: SnapshotId,
    /// Its end; `None` unless the row is a history row.
    pub removal: Option<Removal>,
}

/// The end of a [`Lifetime`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The cut at the removal, or [`SnapshotId::NONE`] if no snapshot saw the row.
    pub died: SnapshotId,
    /// The timestamp of the removal, which makes the key of the history row unique.
    pub hlc: Hlc,
    /// The time of the removal, in milliseconds since 1970. It is never ahead of `hlc`.
    pub time_ms: u64,
    /// Whether the inline body was corrupt, so that the history row has none.
    pub is_lost: bool,
}

impl Lifetime {
    /// Whether the state `as_of` has the row, whose Last-Modified time is `modified_ms`.
    #[must_use]
    pub fn is_visible(&self, modified_ms: u64, as_of: AsOf) -> bool {
        match as_of {
            AsOf::Snapshot(id) => self.born < id && self.removal.is_none_or(|it| id <= it.died),
            AsOf::Time(time_ms) => {
                modified_ms <= time_ms && self.removal.is_none_or(|it| time_ms < it.time_ms)
            }
        }
    }
}

/// Connects the history of one shard with the other replicas, of which the engine knows nothing.
pub trait PeerReplicas {
    /// Whether `pg` must refuse a record that needs `needed`, because other replicas lack space.
    fn lack_space(&self, pg: PgId, needed: SpaceLevel) -> bool;

    /// Fetches the inline body `id` of the row `key`. Returns `None` if every other replica has
    /// responded without an intact copy.
    fn fetch_inline_body<'a>(
        &'a self,
        pg: PgId,
        key: &'a [u8],
        id: DataId,
    ) -> LocalBoxFuture<'a, Result<Option<Bytes>, EngineError>>;
}
