//! Metrics, request logs, hot-key tracking and process statistics.

mod drive_name;
pub mod hot_keys;
pub mod latency;
pub mod logs;
pub mod metrics;
pub mod process;
pub mod sample;
pub mod topology;

pub use self::drive_name::LocalDriveName;
