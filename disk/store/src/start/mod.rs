//! Startup and offline tools: formatting volumes, replaying logs, loading runs, and rebuilding or
//! inspecting a corrupt store.
//!
//! Nothing here runs once a store accepts writes.

pub(crate) mod check;
pub(crate) mod inspect;
mod load;
pub(crate) mod log_reader;
pub(crate) mod open;
pub(crate) mod rebuild;
pub(crate) mod recent_records;
pub(crate) mod recover;
pub(crate) mod replay;
pub(crate) mod report;
