//! Copies the default encryption of a bucket.
//!
//! Keys are not copied. A bucket keeps SSE-KMS if the destination has a key of the same name, and
//! gets SSE-S3 otherwise.

use stria_client::xml_text;

use crate::{
    bucket::BucketMigration,
    client::{RequestError, Transient},
    settings::BucketSettings,
};

const SSE_S3: &str = "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>\
    <SSEAlgorithm>AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>";
/// The object key of the upload that tries an SSE-KMS key.
const PROBE_KEY: &str = "stria-migrate-probe";

impl BucketMigration<'_> {
    /// Sets the default encryption of the destination, unless that has a default key already.
    pub(crate) fn copy_encryption(&self) -> Result<(), RequestError> {
        if self.destination.mentions("encryption", "aws:kms")? {
            return Ok(());
        }
        let Some(document) = self.source.setting("encryption")? else { return Ok(()) };
        let Some(algorithm) = xml_text(&document, "SSEAlgorithm") else { return Ok(()) };
        if !algorithm.starts_with("aws:kms") {
            return self.destination.set("encryption", SSE_S3);
        }
        // Unlike MinIO, Stria refuses anonymous reads and writes under SSE-KMS, as S3 does.
        let reason = if self.migration.is_from_minio() && self.source.policy()?.is_some() {
            "which would refuse the anonymous callers of its policy".to_owned()
        } else {
            let key = xml_text(&document, "KMSMasterKeyID");
            match self.try_kms_key(key).and_then(|()| self.destination.set("encryption", document)) {
                Err(error) if !error.is_transient() => format!("because its key cannot be used: {error}"),
                outcome => return outcome,
            }
        };
        self.migration.note(self.source.name, format!("uses SSE-S3 instead of SSE-KMS, {reason}"));
        self.destination.set("encryption", SSE_S3)
    }

    /// Begins and aborts an upload under a key, or under the default key for `None`. No listing
    /// shows all the keys that a bucket may use.
    fn try_kms_key(&self, key: Option<String>) -> Result<(), RequestError> {
        let upload = self.destination.key_request("POST", PROBE_KEY).query("uploads", "");
        let mut upload = upload.header("x-amz-server-side-encryption", "aws:kms");
        if let Some(key) = key {
            upload = upload.header("x-amz-server-side-encryption-aws-kms-key-id", key);
        }
        self.destination.store.fetch(&upload)?;
        self.abort_uploads(Some(PROBE_KEY))
    }
}
