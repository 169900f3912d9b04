//! Objects, multipart uploads and listings for the PGs that one shard owns.
//!
//! Invariant: a write is checked, sequenced and published only on its owner shard, and the store
//! makes it visible only once it is as durable as promised. This crate knows nothing of HTTP, XML,
//! signatures, sockets or other shards. Each operation arrives as a plain value (see `calls`), and
//! the engine cannot tell whether it came from this core or another.

pub mod backup;
pub mod batch;
pub mod bucket_replication;
pub mod cache;
mod call_properties;
pub mod calls;
pub mod codec;
mod copy_in_place;
pub mod error;
pub mod events;
pub mod expire;
pub mod facets;
#[cfg(test)]
mod golden;
pub mod history;
mod index_shares;
mod key_lock;
pub mod keys;
pub mod large_bodies;
pub mod layout;
mod layouts;
pub mod ledger;
pub mod list;
mod locator;
pub mod lock;
pub mod multipart;
pub mod object;
pub mod outbox;
pub mod pack_audit;
mod packs;
pub mod precondition;
pub mod quota;
mod quota_account;
mod reads;
pub mod reshard;
mod retired;
pub mod rewrap;
pub mod rewrite;
mod row_kind;
mod sequenced;
pub mod survey;
mod sweep;
pub mod tier;
mod update_metadata;
mod usage;
mod versions;
mod writes;

mod engine;

pub use calls::{Call, Operation, Reply};
pub use engine::{Engine, EngineConfig};
pub use error::EngineError;
pub use events::{EventSink, StorageEvent};
pub use layouts::{LayoutObserver, decode_layout};
pub use object::{Etag, ObjectMeta, StoredChecksum};
pub use quota_account::divide_quota;
pub use retired::decode_retired;
pub use row_kind::is_decodable;
pub use usage::BucketUsage;
