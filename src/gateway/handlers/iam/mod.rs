//! The IAM and STS APIs, and MinIO's admin API.

pub mod logins;
pub(crate) mod minio_admin;
pub(crate) mod query_api;
pub(crate) mod quotas;
mod topics;
