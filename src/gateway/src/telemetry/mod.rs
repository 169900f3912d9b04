//! Metrics, request logs, hot-key tracking and process statistics.

pub mod hot_keys;
pub mod latency;
pub mod logs;
pub mod metrics;
pub mod process;
pub mod sample;
