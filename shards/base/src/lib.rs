//! Shared basic types: ids, units, limits, checksums, timestamps, throttles and error classes.
//!
//! Invariant: everything here is a plain value. There is no I/O, no clock and no unseeded
//! randomness, so any core or tool may use it. This crate knows nothing of the S3 protocol, HTTP,
//! disks or sockets.

pub mod bucket_states;
pub mod checksum;
pub mod class;
mod client;
pub mod consistency;
pub mod date;
pub mod hash;
pub mod history;
pub mod hlc;
pub mod ids;
pub mod ledger;
pub mod limits;
pub mod map;
pub mod quota;
pub mod random;
pub mod reshard;
pub mod secret;
pub mod shared_map;
pub mod site;
pub mod space;
mod text;
pub mod throttle;
pub mod units;
pub mod versioning;

pub use bucket_states::{BucketState, BucketStates};
pub use class::ErrorClass;
pub use client::client_of;
pub use hlc::{Hlc, HlcClock};
pub use ids::{BucketId, CoreId, DataId, PgId, ShardId, VolumeId};
pub use map::{FixedMap, FixedSet};
pub use quota::{Amount, Quotas};
pub use random::Random;
pub use secret::{Credentials, Secret};
pub use shared_map::{SharedMap, SharedSet};
pub use site::SiteName;
pub use space::SpaceUsage;
pub use text::counted;
pub use throttle::{ByteThrottle, Throttle};
pub use units::{GIB, KIB, MIB};
pub use versioning::Versioning;
