//! S3 operations on objects and object versions.

pub(crate) mod copy_object;
pub(crate) mod delete_object;
pub(crate) mod delete_objects;
pub(crate) mod encryption;
pub(crate) mod get_object;
pub(crate) mod get_object_attributes;
pub(crate) mod lifecycle;
pub(crate) mod new_object;
pub mod object_lock;
pub mod object_meta;
pub(crate) mod object_tagging;
pub(crate) mod post_object;
pub(crate) mod put_object;
pub mod restore_object;
pub(crate) mod select;
pub mod store_body;
pub(super) mod update_encryption;
pub(crate) mod versions;
pub mod write_batch;
