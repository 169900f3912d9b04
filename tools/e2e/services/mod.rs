//! Work that follows a write: notifications, change feeds, reports, replication, sites and
//! tiers.

mod authors;
mod backups;
mod budgets;
mod changes;
mod disaster_drill;
mod external;
mod jobs;
mod kms;
mod logins;
mod notifications;
mod remotes;
pub mod replica_access;
mod replication;
mod replication_memory;
mod reports;
mod sites;
pub mod store;
mod tier;
pub mod webhook;
