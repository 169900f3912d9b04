//! The options `create-bucket` and `default-undelete-window`: the buckets that the server creates
//! at its start, and the window that new buckets get.

use serde_json::json;

use super::{
    WINDOW_RULE, parse_window,
    resolve::{ConfigError, Reader},
};

/// A setting that a declared bucket starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketFeature {
    /// Versioning.
    Versioned,
    /// Object Lock, which includes versioning.
    Locked,
    /// SSE-S3 as the default encryption.
    Encrypted,
    /// Anyone may list and read the objects.
    PublicRead,
    /// Anyone may write and delete objects.
    PublicWrite,
}

const FEATURES: [(&str, BucketFeature); 5] = [
    ("versioned", BucketFeature::Versioned),
    ("locked", BucketFeature::Locked),
    ("encrypted", BucketFeature::Encrypted),
    ("public-read", BucketFeature::PublicRead),
    ("public-write", BucketFeature::PublicWrite),
];

/// The actions on the bucket and on its objects that a feature allows to everyone. They are those
/// of `mc anonymous set download` and `upload`.
const PUBLIC_ACTIONS: [(BucketFeature, [&[&str]; 2]); 2] = [
    (BucketFeature::PublicRead, [&["s3:GetBucketLocation", "s3:ListBucket"], &["s3:GetObject"]]),
    (
        BucketFeature::PublicWrite,
        [
            &["s3:GetBucketLocation", "s3:ListBucketMultipartUploads"],
            &["s3:AbortMultipartUpload", "s3:DeleteObject", "s3:ListMultipartUploadParts", "s3:PutObject"],
        ],
    ),
];

pub(super) const NAME_RULE: &str =
    "use a name of 3 to 63 lower-case letters, digits, dots and dashes, other than minio";

pub(super) fn is_valid_name(name: &str) -> bool {
    stria_s3::bucket_name::is_valid(name) && name != "minio"
}

/// Returns the policy that makes `bucket` as public as its `features` say; `None` if it is private.
#[must_use]
pub fn public_policy(bucket: &str, features: &[BucketFeature]) -> Option<String> {
    let resources = [format!("arn:aws:s3:::{bucket}"), format!("arn:aws:s3:::{bucket}/*")];
    let statements: Vec<_> = PUBLIC_ACTIONS
        .into_iter()
        .filter(|(feature, _)| features.contains(feature))
        .flat_map(|(_, actions)| actions.into_iter().zip(&resources))
        .map(|(actions, arn)| json!({ "Effect": "Allow", "Principal": "*", "Action": actions, "Resource": arn }))
        .collect();
    (!statements.is_empty()).then(|| json!({ "Version": "2012-10-17", "Statement": statements }).to_string())
}

/// Returns the undelete window of new buckets in seconds, if the option is given.
pub(super) fn default_window(read: &Reader<'_>) -> Result<Option<u64>, ConfigError> {
    super::services::parsed(read, "default-undelete-window", parse_window, WINDOW_RULE)
}

/// Parses values of the form `NAME[:FEATURE]...`.
pub(super) fn read(read: &Reader<'_>) -> Result<Vec<(String, Vec<BucketFeature>)>, ConfigError> {
    const OPTION: &str = "create-bucket";
    let parse = |text: String| {
        let mut words = text.trim().split(':');
        let name = words.next().unwrap_or_default();
        let feature = |word| FEATURES.iter().find(|(known, _)| *known == word).map(|(_, feature)| *feature);
        let wanted = match words.map(feature).collect::<Option<Vec<_>>>() {
            None => format!("follow the name with any of :{}", FEATURES.map(|(word, _)| word).join(", :")),
            Some(_) if !is_valid_name(name) => NAME_RULE.to_owned(),
            Some(features) => return Ok((name.to_owned(), features)),
        };
        Reader::wrong(OPTION, (text.clone(), read.text(OPTION).expect("it was given").1), wanted)
    };
    read.many(OPTION).into_iter().map(parse).collect()
}
