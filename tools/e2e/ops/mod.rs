//! Operating a server: start and stop, monitoring, overload, backup and repair.

pub mod admin_access;
pub mod audit_log;
pub mod backup;
pub mod bench;
pub mod command_line;
pub mod declarations;
pub mod devices;
pub mod formats;
pub mod fsck;
pub mod lost_volume;
pub mod metrics;
pub mod migrate;
pub mod minio_setup;
pub mod missing_volume;
pub mod operator;
pub mod overload;
pub mod paged_index;
pub mod process;
pub mod profile;
pub mod repair;
pub mod request_log;
pub mod scrub;
pub mod start_up;
pub mod telemetry;
pub mod top;
pub mod undo;
