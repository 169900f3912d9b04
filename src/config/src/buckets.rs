//! The option `create-bucket`: buckets that the server creates at its start.

use super::resolve::{ConfigError, Reader};

/// The features that a declared bucket starts with. Each includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketFeatures {
    /// None.
    Plain,
    /// Versioning.
    Versioned,
    /// Object Lock.
    Locked,
}

/// Parses the values `NAME`, `NAME:versioned` and `NAME:locked`.
pub(super) fn read(read: &Reader<'_>) -> Result<Vec<(String, BucketFeatures)>, ConfigError> {
    const OPTION: &str = "create-bucket";
    let parse = |text: String| {
        let (name, features) = match text.trim().split_once(':') {
            None => (text.trim(), Some(BucketFeatures::Plain)),
            Some((name, "versioned")) => (name, Some(BucketFeatures::Versioned)),
            Some((name, "locked")) => (name, Some(BucketFeatures::Locked)),
            Some((name, _)) => (name, None),
        };
        let wanted = match features {
            None => "use NAME, NAME:versioned or NAME:locked",
            Some(_) if !stria_s3::bucket_name::is_valid(name) || name == "minio" => {
                "use a name of 3 to 63 lower-case letters, digits, dots and dashes, other than minio"
            }
            Some(features) => return Ok((name.to_owned(), features)),
        };
        Reader::wrong(OPTION, (text, read.text(OPTION).expect("it was given").1), wanted.to_owned())
    };
    read.many(OPTION).into_iter().map(parse).collect()
}
