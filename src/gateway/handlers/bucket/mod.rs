//! S3 operations on buckets, including listings and static websites.

pub(crate) mod bucket_config;
pub(crate) mod bucket_policy;
pub(crate) mod cors;
pub(crate) mod create_bucket;
pub(crate) mod default_config;
pub mod delete_bucket;
mod destinations;
pub(crate) mod get_bucket_location;
pub(crate) mod head_bucket;
pub(crate) mod list_buckets;
pub(crate) mod list_metadata;
pub(crate) mod list_objects;
pub mod listing;
pub(crate) mod resource_tags;
pub(crate) mod website;
