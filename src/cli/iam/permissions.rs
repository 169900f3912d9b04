//! The short permission syntax, such as `read:docs,write:docs/in`, and its translation to and from
//! policies.
//!
//! Each verb allows what its name says and nothing else. A generated policy can be translated back.

use std::{fmt, slice};

use serde_json::{Value, json};
use stria_s3::bucket_name;

/// The prefix of bucket and object ARNs.
const S3_ARN: &str = "arn:aws:s3:::";

/// A verb of the short syntax, such as `read`.
#[derive(Debug, PartialEq)]
struct Verb {
    name: &'static str,
    /// The actions on objects that the word means.
    actions: &'static [&'static str],
    /// The actions on the bucket that show which objects, versions or uploads there are.
    listing: &'static [&'static str],
}

/// All verbs. None of them allows managing the bucket itself, such as deleting it or changing its
/// policy.
static WORDS: [Verb; 4] = [
    Verb {
        name: "read",
        actions: &[
            "s3:GetObject",
            "s3:GetObjectVersion",
            "s3:GetObjectAttributes",
            "s3:GetObjectVersionAttributes",
            "s3:GetObjectTagging",
            "s3:GetObjectVersionTagging",
        ],
        listing: &["s3:ListBucket"],
    },
    Verb {
        name: "write",
        actions: &[
            "s3:PutObject",
            "s3:PutObjectTagging",
            "s3:AbortMultipartUpload",
            "s3:ListMultipartUploadParts",
        ],
        listing: &[],
    },
    Verb { name: "delete", actions: &["s3:DeleteObject"], listing: &[] },
    Verb {
        name: "all",
        actions: &[
            "s3:GetObject",
            "s3:GetObjectVersion",
            "s3:GetObjectAttributes",
            "s3:GetObjectVersionAttributes",
            "s3:GetObjectTagging",
            "s3:GetObjectVersionTagging",
            "s3:PutObject",
            "s3:PutObjectTagging",
            "s3:PutObjectVersionTagging",
            "s3:AbortMultipartUpload",
            "s3:ListMultipartUploadParts",
            "s3:DeleteObject",
            "s3:DeleteObjectVersion",
            "s3:DeleteObjectTagging",
            "s3:DeleteObjectVersionTagging",
        ],
        listing: &["s3:ListBucket", "s3:ListBucketVersions", "s3:ListBucketMultipartUploads"],
    },
];

/// Bucket and key in a name of S3: those of `docs/k`, `s3://docs/k` and `arn:aws:s3:::docs/k` are
/// the same. The key is empty when the name is that of a bucket.
///
/// # Errors
/// When no bucket can be called like that; `*` and `?` stand for other letters.
pub fn place(name: &str) -> Result<(&str, &str), String> {
    let path = name.strip_prefix("s3://").or_else(|| name.strip_prefix(S3_ARN)).unwrap_or(name);
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    let is_letter = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.*?".contains(&byte);
    let is_pattern = bucket.contains(['*', '?']) && bucket.bytes().all(is_letter);
    if is_pattern || bucket_name::is_valid(bucket) {
        return Ok((bucket, key));
    }
    if bucket_name::is_alias(bucket) {
        return Err(format!(
            "'{bucket}' is a snapshot\nhint: the policies of its bucket apply, so name that"
        ));
    }
    Err(format!(
        "invalid bucket name '{bucket}'\nhint: names have 3 to 63 lowercase letters, digits, dashes and dots"
    ))
}

/// ARN of a bucket or object.
#[must_use]
pub fn arn(bucket: &str, key: &str) -> String {
    let slash = if key.is_empty() { "" } else { "/" };
    format!("{S3_ARN}{bucket}{slash}{key}")
}

/// One permission, such as `read:docs/in`: a verb, and the bucket or folder that it applies to.
#[derive(Clone, Debug, PartialEq)]
pub struct Permission {
    word: &'static Verb,
    bucket: String,
    /// Key of the folder, or of a single object, without a slash at its end; empty for the whole
    /// bucket.
    folder: String,
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.folder.is_empty() { "" } else { "/" };
        write!(f, "{}:{}{slash}{}", self.word.name, self.bucket, self.folder)
    }
}

impl Permission {
    fn parse(text: &str) -> Result<Self, String> {
        let wanted = text.split_once(':').filter(|(_, place)| !place.is_empty());
        let wanted = wanted.and_then(|(name, place)| Some((WORDS.iter().find(|it| it.name == name)?, place)));
        let (word, name) = wanted.ok_or_else(|| {
            format!("invalid permission '{text}'\nhint: use read:BUCKET, write:BUCKET, delete:BUCKET or all:BUCKET, optionally with a folder: read:docs/in")
        })?;
        let (bucket, folder) = place(name)?;
        // A folder is also written as `in/` or `in/*`, and a whole bucket as `docs/*`.
        let is_all = folder == "*" || folder.ends_with("/*");
        let folder = folder[..folder.len() - usize::from(is_all)].trim_end_matches('/');
        Ok(Self { word, bucket: bucket.to_owned(), folder: folder.to_owned() })
    }

    /// Translates a policy statement back into a permission; `None` if no permission generates it.
    #[must_use]
    pub fn of_statement(statement: &Value) -> Option<Self> {
        let word = WORDS.iter().find(|word| statement["Action"] == json!(word.actions))?;
        let place = statement["Resource"][0].as_str()?;
        let right = Self::parse(&format!("{}:{place}", word.name)).ok()?;
        (right.statements()[0] == *statement).then_some(right)
    }

    /// Returns the object actions that the permission allows, and the ARN that they apply to.
    #[must_use]
    pub fn reach(&self) -> (&'static [&'static str], String) {
        let key = if self.folder.is_empty() { "*" } else { &*self.folder };
        (self.word.actions, arn(&self.bucket, key))
    }

    /// The statements that allow this. The first is about objects.
    fn statements(&self) -> Vec<Value> {
        let allow = |actions: &[&str], resources: &[String]| json!({"Effect": "Allow", "Action": actions, "Resource": resources});
        let (bucket, (actions, place)) = (arn(&self.bucket, ""), self.reach());
        let below = format!("{}/*", self.folder);
        let mut objects = vec![place];
        if !self.folder.is_empty() {
            objects.push(arn(&self.bucket, &below));
        }
        // Clients such as `mc` ask where a bucket is before they do anything with it.
        let location = allow(&["s3:GetBucketLocation"], slice::from_ref(&bucket));
        let mut all = vec![allow(actions, &objects), location];
        if !self.word.listing.is_empty() {
            let mut listing = allow(self.word.listing, slice::from_ref(&bucket));
            if !self.folder.is_empty() {
                listing["Condition"] = json!({"StringLike": {"s3:prefix": below}});
            }
            all.push(listing);
        }
        all
    }
}

/// The contents of a policy that was generated from the short syntax.
#[derive(Default)]
pub struct Allowed {
    /// The permissions.
    pub rights: Vec<Permission>,
    /// Statements that were added to the policy by other means.
    others: Vec<Value>,
}

impl Allowed {
    /// Parses a comma-separated list of permissions.
    ///
    /// # Errors
    /// The first invalid permission, with a hint.
    pub fn parse(words: &str) -> Result<Self, String> {
        let words = words.split(',').map(str::trim).filter(|word| !word.is_empty());
        let rights = words.map(Permission::parse).collect::<Result<Vec<_>, _>>()?;
        if rights.is_empty() {
            return Err("no permission specified\nhint: use a permission such as read:BUCKET".to_owned());
        }
        Ok(Self { rights, others: Vec::new() })
    }

    /// Reads the document of a policy.
    #[must_use]
    pub fn read(document: &str) -> Self {
        let document: Value = serde_json::from_str(document).unwrap_or_default();
        let all = match &document["Statement"] {
            Value::Array(all) => all.clone(),
            Value::Null => Vec::new(),
            one => vec![one.clone()],
        };
        let rights: Vec<Permission> = all.iter().filter_map(Permission::of_statement).collect();
        let known: Vec<Value> = rights.iter().flat_map(Permission::statements).collect();
        Self { rights, others: all.into_iter().filter(|it| !known.contains(it)).collect() }
    }

    /// Whether nothing is allowed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rights.is_empty() && self.others.is_empty()
    }

    /// The rights as [`Allowed::parse`] reads them.
    #[must_use]
    pub fn words(&self) -> String {
        self.rights.iter().map(Permission::to_string).collect::<Vec<_>>().join(",")
    }

    /// Like [`Allowed::words`], but also mentions statements that the short syntax cannot express.
    #[must_use]
    pub fn describe(&self) -> String {
        match (self.rights.is_empty(), self.others.is_empty()) {
            (_, true) => self.words(),
            (true, false) => "custom statements".to_owned(),
            (false, false) => format!("{} and custom statements", self.words()),
        }
    }

    /// The document of the policy that allows this.
    #[must_use]
    pub fn document(&self) -> String {
        let mut all: Vec<Value> = Vec::new();
        for statement in
            self.rights.iter().flat_map(Permission::statements).chain(self.others.iter().cloned())
        {
            // Rights for the same bucket have statements in common.
            if !all.contains(&statement) {
                all.push(statement);
            }
        }
        format!("{:#}", json!({"Version": "2012-10-17", "Statement": all}))
    }
}

/// The word that allows this action, such as `s3:GetObject`, and little else; `None` when none
/// does.
#[must_use]
pub fn word_for(action: &str) -> Option<&'static str> {
    let allows = |word: &&Verb| word.actions.contains(&action) || word.listing.contains(&action);
    WORDS.iter().filter(|word| word.name != "all").find(allows).map(|word| word.name)
}

#[cfg(test)]
mod tests {
    use stria_iam::Policy;

    use super::*;

    fn document(rights: &str) -> String {
        Allowed::parse(rights).expect("understood").document()
    }

    #[test]
    fn words_become_policies() {
        for valid in ["read:docs", "write:docs/in/, delete:docs", "all:*", "read:docs/in/*", "read:team-*"] {
            let text = document(valid);
            Policy::parse_identity(text.as_bytes()).unwrap_or_else(|error| panic!("{text}: {error}"));
        }
        let folder = document("read:docs/in");
        for part in ["\"arn:aws:s3:::docs/in\"", "\"arn:aws:s3:::docs/in/*\"", "\"s3:prefix\": \"in/*\""] {
            assert!(folder.contains(part), "{part}: {folder}");
        }
        for same in ["read:docs/in/", "read:docs/in/*", "read:s3://docs/in", "read:arn:aws:s3:::docs/in/*"] {
            assert_eq!(document(same), folder, "{same}");
        }
        let all = document("all:docs");
        for part in ["s3:*", "Policy", "DeleteBucket", "Acl"] {
            assert!(!all.contains(part), "nothing about the bucket itself: {all}");
        }
        for bad in [
            "",
            "docs",
            "read",
            "read:",
            "fetch:docs",
            "read:docs,write",
            "read:Docs",
            "read:s3://",
            "all:/k",
        ] {
            assert!(Allowed::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn rights_are_read_back_and_taken_one_by_one() {
        let words = "read:docs,write:docs,all:docs/in,delete:*";
        let mut allowed = Allowed::read(&document(words));
        assert_eq!(allowed.words(), words);
        allowed.rights.remove(0);
        assert_eq!(allowed.document(), document("write:docs,all:docs/in,delete:*"));
        let foreign = r#"{"Statement":{"Effect":"Deny","Action":"s3:*","Resource":"*"}}"#;
        let kept = Allowed::read(foreign);
        assert!(kept.rights.is_empty() && !kept.is_empty() && kept.document().contains("Deny"));
        assert_eq!(kept.describe(), "custom statements");
    }

    #[test]
    fn advice_is_narrow() {
        assert_eq!(word_for("s3:GetObject"), Some("read"));
        assert_eq!(word_for("s3:ListBucket"), Some("read"));
        assert_eq!(word_for("s3:DeleteObjectVersion"), None);
    }
}
