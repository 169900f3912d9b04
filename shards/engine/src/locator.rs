//! Locators, which identify the object or upload that a call refers to.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::{BucketId, PgId};

use crate::{
    keys::{self, UploadId},
    object::ObjectMeta,
    rewrite::RowLocator,
};

/// An object key of a bucket, and the PG to which it belongs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ObjectLocator {
    /// The PG to which the key belongs.
    pub pg: PgId,
    /// Id of the bucket's incarnation.
    pub bucket: BucketId,
    /// The object key.
    pub key: Bytes,
}

impl ObjectLocator {
    /// Keys of the rows that may have the body of the object or version that `meta` describes.
    #[must_use]
    pub fn rows(&self, meta: &ObjectMeta) -> Vec<Box<[u8]>> {
        match meta.lifetime().removal {
            Some(_) => vec![RowLocator::of_version(self, meta).row],
            None => self.live_rows(meta),
        }
    }

    /// Keys of the object row, and of the version row if `meta` has a version.
    pub(crate) fn live_rows(&self, meta: &ObjectMeta) -> Vec<Box<[u8]>> {
        let version = meta.version.map(|version| keys::version(self.bucket, &self.key, version.id));
        std::iter::once(keys::object(self.bucket, &self.key)).chain(version).collect()
    }
}

/// Names a multipart upload by its key and its id.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UploadLocator {
    /// The key of the object that the upload will become.
    pub locator: ObjectLocator,
    /// Id of the upload.
    pub id: UploadId,
}
