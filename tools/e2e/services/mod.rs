//! Work that follows a write: notifications, change feeds, reports, replication, sites and
//! tiers.

mod authors;
mod backlogs;
mod backups;
mod budgets;
mod changes;
mod directory;
mod directory_faults;
mod disaster_drill;
mod encryption_by_default;
mod hostile_endpoints;
mod jobs;
mod kms;
mod logins;
mod minio_rules;
mod notifications;
mod pauses;
mod pipelining;
mod remotes;
pub mod replica_access;
mod replication;
mod replication_memory;
mod reports;
mod site_isolation;
mod sites;
mod snapshot_commands;
mod snapshots;
mod tier;
