//! The Linux implementation of `Env`.

pub mod env;
pub mod net;
pub mod phases;
