//! Work that follows a write: notifications, change feeds, reports, replication and sites.

mod backups;
mod changes;
mod kms;
mod notifications;
mod remotes;
mod replication;
mod reports;
mod sites;
mod store;
mod webhook;
