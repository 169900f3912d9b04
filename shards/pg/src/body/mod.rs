//! Streams large bodies to and from the drives, on the core that serves the client.
//!
//! The core that owns the PG allocates and pins extents, but the data does not pass through it: the
//! client's core reads and writes the drives through its own queue. A body is durable before a row
//! references it, and each block is verified before any of its bytes is returned.

mod replica_selector;
mod sink;
mod source;

use stria_base::DataId;
use stria_env::Env;

pub use self::{
    sink::BodySink,
    source::{BodySource, READ_CHUNK_BYTES},
};

/// Returns a random id for a new body.
pub fn new_data_id<E: Env>(env: &E) -> DataId {
    DataId(u128::from(env.random()) << 64 | u128::from(env.random()))
}
