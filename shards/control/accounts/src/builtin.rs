//! The built-in managed policies of every account: AWS's policies for S3, and MinIO's.

use std::sync::LazyLock;

use stria_iam::Dialect::{Aws, Minio};

use crate::record::Document;

/// Account that ARNs of built-in policies name.
const OWNER: &str = "aws";

const ALL: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"*","Resource":"*"}]}"#;
const S3_ALL: &str =
    r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":["s3:*"],"Resource":"*"}]}"#;
const S3_READ: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":["s3:Get*","s3:List*"],"Resource":"*"}]}"#;
const READ_OBJECTS: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":["s3:GetBucketLocation","s3:GetObject"],"Resource":["arn:aws:s3:::*"]}]}"#;
const WRITE_OBJECTS: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":["s3:PutObject"],"Resource":["arn:aws:s3:::*"]}]}"#;
const IAM_ALL: &str =
    r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":["iam:*"],"Resource":"*"}]}"#;
const IAM_READ: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":["iam:Get*","iam:List*"],"Resource":"*"}]}"#;
const DIAGNOSTICS: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":["admin:ServerInfo","admin:Prometheus"],"Resource":"*"}]}"#;

/// Names and documents of the built-in policies.
pub static BUILTIN_POLICIES: LazyLock<Vec<(&str, Document)>> = LazyLock::new(|| {
    [
        ("AdministratorAccess", ALL, Aws),
        ("AmazonS3FullAccess", S3_ALL, Aws),
        ("AmazonS3ReadOnlyAccess", S3_READ, Aws),
        ("IAMFullAccess", IAM_ALL, Aws),
        ("IAMReadOnlyAccess", IAM_READ, Aws),
        ("consoleAdmin", ALL, Minio),
        ("readwrite", S3_ALL, Minio),
        ("readonly", READ_OBJECTS, Minio),
        ("writeonly", WRITE_OBJECTS, Minio),
        ("diagnostics", DIAGNOSTICS, Minio),
    ]
    .map(|(name, text, dialect)| {
        (name, Document::parse_in(text, dialect).expect("built-in policies are well formed"))
    })
    .into()
});

/// The ARN of a built-in policy.
#[must_use]
pub fn arn(name: &str) -> String {
    format!("arn:aws:iam::{OWNER}:policy/{name}")
}

/// The built-in policy with this ARN; `None` when there is none.
pub fn find(wanted: &str) -> Option<&'static Document> {
    let wanted = wanted.strip_prefix("arn:aws:iam::")?.strip_prefix(OWNER)?.strip_prefix(":policy/")?;
    BUILTIN_POLICIES.iter().find(|(name, _)| *name == wanted).map(|(_, document)| document)
}
