//! Who owns which bytes of the volumes: device maps, allocation, superblocks, and bodies in extents.
//!
//! Invariant: this layer knows neither rows nor the log.

pub(crate) mod alloc;
pub(crate) mod backup_hold;
pub(crate) mod blocks;
pub(crate) mod body;
pub(crate) mod defrag;
pub(crate) mod map;
pub(crate) mod pins;
pub(crate) mod superblock;
pub(crate) mod volume;
pub(crate) mod volumes;
