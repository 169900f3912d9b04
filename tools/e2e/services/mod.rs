//! Work that follows a write: notifications, change feeds, reports, replication, sites and
//! tiers.

mod backups;
mod changes;
mod external;
mod kms;
mod notifications;
mod remotes;
mod replica_access;
mod replication;
mod replication_memory;
mod reports;
mod sites;
mod store;
mod tier;
pub mod webhook;
