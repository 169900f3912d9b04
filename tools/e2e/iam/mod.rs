//! Authentication, authorization, accounts and quotas.

pub mod access;
pub mod acls;
mod anonymous_rate;
pub mod authorization;
pub mod cluster_access;
pub mod identities;
pub mod matrix;
pub mod minio_admin;
pub mod oidc;
pub mod policies;
pub mod policy_budget;
mod quota_rows;
pub mod quotas;
pub mod revocation;
pub mod roles;
pub mod routes;
pub mod user_commands;
pub mod users;
