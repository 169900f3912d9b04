//! Condition keys: the attributes of a request that a policy can test.
//!
//! Invariant: a key that is accepted has a value whenever AWS would give it one. An unknown key is
//! refused wherever its absence would weaken a policy. Upper and lower case do not matter in the
//! names of condition keys, but they do in the keys of tags. Source: AWS service authorization
//! reference, "Condition keys for Amazon S3"; IAM user guide, "AWS global condition context keys".

use crate::Dialect;

/// A condition key: the fact of a request to which a condition or a variable of a policy refers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Key {
    /// The value of this request header; the name is in lower case.
    Header(&'static str),
    /// The value of this query parameter.
    Parameter(&'static str),
    /// The id of the version that the request names.
    VersionId,
    /// The object that the request copies, as `bucket/key`.
    CopySource,
    /// The name of the encryption key (SSE-KMS) that the request has, in the form that
    /// [`kms_key_name`] returns.
    KmsKey,
    /// The value that the request gives to the tag with this key.
    RequestTag(Box<str>),
    /// The keys of the tags that the request gives.
    RequestTagKeys,
    /// The value that the stored object has for the tag with this key.
    ExistingTag(Box<str>),
    /// The object lock mode that the request sets.
    LockMode,
    /// The end of the retention that the request sets, as a date.
    LockRetainUntil,
    /// Days until the end of the retention that the request sets, rounded up.
    LockRemainingDays,
    /// The legal hold that the request sets: `ON` or `OFF`.
    LegalHold,
    /// The region that a request to create a bucket names.
    LocationConstraint,
    /// The optional fields of a new inventory configuration.
    InventoryFields,
    /// The TLS version of the client's connection, such as `1.3`.
    TlsVersion,
    /// Whether MFA was used: false for temporary credentials, absent for permanent ones.
    MfaPresent,
    /// The groups of the calling user. The key comes from MinIO.
    Groups,
    /// Whether the request makes a whole object, not only a part of one.
    CreatesObject,
    /// How the request is authenticated: `REST-HEADER`, `REST-QUERY-STRING` or `POST`.
    AuthType,
    /// The version of the request's signature, such as `AWS4-HMAC-SHA256`.
    SignatureVersion,
    /// Milliseconds since the request was signed.
    SignatureAge,
    /// The account of the bucket's owner.
    ResourceAccount,
    /// The IP address of the client.
    SourceIp,
    /// Whether the client's connection is encrypted.
    SecureTransport,
    /// The current time, as a date.
    CurrentTime,
    /// The current time, in seconds since 1970.
    EpochTime,
    /// The ARN of the caller.
    PrincipalArn,
    /// The account of the caller.
    PrincipalAccount,
    /// The type of the caller: `Account`, `User` or `Anonymous`.
    PrincipalType,
    /// The access key of the caller.
    UserId,
    /// The name of the caller; the root user of an account has none.
    UserName,
    /// The region of the server.
    RequestedRegion,
    /// The value that the caller's user or role has for the tag with this key, which is in lower
    /// case.
    PrincipalTag(Box<str>),
    /// Whether the caller is a service of AWS, which is always false.
    ViaService,
    /// When the caller's temporary credentials were made, as a date; permanent ones have no such
    /// time.
    TokenIssueTime,
    /// A condition key of another service or of a identity provider, such as `sts:externalid`; the
    /// name is in lower case. S3 requests have values only for the claims of a
    /// [`crate::WebIdentity`].
    Other(Box<str>),
    /// A fact that no request to this server has, because it is about networks, organisations,
    /// sessions or services of AWS. The text is the name of the condition key.
    Never(&'static str),
}

/// All condition keys by their names in policies, in lower case.
static KEYS: &[(&str, Key)] = &[
    ("s3:x-amz-acl", Key::Header("x-amz-acl")),
    ("s3:x-amz-content-sha256", Key::Header("x-amz-content-sha256")),
    ("s3:x-amz-copy-source", Key::CopySource),
    ("s3:x-amz-grant-full-control", Key::Header("x-amz-grant-full-control")),
    ("s3:x-amz-grant-read", Key::Header("x-amz-grant-read")),
    ("s3:x-amz-grant-read-acp", Key::Header("x-amz-grant-read-acp")),
    ("s3:x-amz-grant-write", Key::Header("x-amz-grant-write")),
    ("s3:x-amz-grant-write-acp", Key::Header("x-amz-grant-write-acp")),
    ("s3:x-amz-metadata-directive", Key::Header("x-amz-metadata-directive")),
    ("s3:x-amz-object-ownership", Key::Header("x-amz-object-ownership")),
    ("s3:x-amz-server-side-encryption", Key::Header("x-amz-server-side-encryption")),
    ("s3:x-amz-server-side-encryption-aws-kms-key-id", Key::KmsKey),
    (
        "s3:x-amz-server-side-encryption-customer-algorithm",
        Key::Header("x-amz-server-side-encryption-customer-algorithm"),
    ),
    ("s3:x-amz-storage-class", Key::Header("x-amz-storage-class")),
    ("s3:x-amz-website-redirect-location", Key::Header("x-amz-website-redirect-location")),
    ("s3:object-lock-legal-hold", Key::LegalHold),
    ("s3:object-lock-mode", Key::LockMode),
    ("s3:object-lock-retain-until-date", Key::LockRetainUntil),
    ("s3:object-lock-remaining-retention-days", Key::LockRemainingDays),
    ("s3:if-match", Key::Header("if-match")),
    ("s3:if-none-match", Key::Header("if-none-match")),
    ("s3:objectcreationoperation", Key::CreatesObject),
    ("s3:delimiter", Key::Parameter("delimiter")),
    ("s3:max-keys", Key::Parameter("max-keys")),
    ("s3:prefix", Key::Parameter("prefix")),
    ("s3:versionid", Key::VersionId),
    ("s3:requestobjecttagkeys", Key::RequestTagKeys),
    ("s3:authtype", Key::AuthType),
    ("s3:signatureversion", Key::SignatureVersion),
    ("s3:signatureage", Key::SignatureAge),
    ("s3:resourceaccount", Key::ResourceAccount),
    ("s3:tlsversion", Key::TlsVersion),
    ("s3:locationconstraint", Key::LocationConstraint),
    ("s3:dataaccesspointaccount", Key::Never("s3:dataaccesspointaccount")),
    ("s3:dataaccesspointarn", Key::Never("s3:dataaccesspointarn")),
    ("s3:accesspointnetworkorigin", Key::Never("s3:accesspointnetworkorigin")),
    ("s3:accessgrantsinstancearn", Key::Never("s3:accessgrantsinstancearn")),
    ("s3:inventoryaccessibleoptionalfields", Key::InventoryFields),
    ("s3:destinationregion", Key::Never("s3:destinationregion")),
    ("s3:isreplicationpauserequest", Key::Never("s3:isreplicationpauserequest")),
    ("s3:accessgrantscope", Key::Never("s3:accessgrantscope")),
    ("s3:existingjoboperation", Key::Never("s3:existingjoboperation")),
    ("s3:existingjobpriority", Key::Never("s3:existingjobpriority")),
    ("s3:jobsuspendedcause", Key::Never("s3:jobsuspendedcause")),
    ("s3:requestjoboperation", Key::Never("s3:requestjoboperation")),
    ("s3:requestjobpriority", Key::Never("s3:requestjobpriority")),
    ("aws:groups", Key::Groups),
    ("aws:sourceip", Key::SourceIp),
    ("aws:securetransport", Key::SecureTransport),
    ("aws:useragent", Key::Header("user-agent")),
    ("aws:referer", Key::Header("referer")),
    ("aws:currenttime", Key::CurrentTime),
    ("aws:epochtime", Key::EpochTime),
    ("aws:principalarn", Key::PrincipalArn),
    ("aws:principalaccount", Key::PrincipalAccount),
    ("aws:principaltype", Key::PrincipalType),
    ("aws:userid", Key::UserId),
    ("aws:username", Key::UserName),
    ("aws:requestedregion", Key::RequestedRegion),
    ("aws:resourceaccount", Key::ResourceAccount),
    ("aws:assumedroot", Key::Never("aws:assumedroot")),
    ("aws:calledvia", Key::Never("aws:calledvia")),
    ("aws:calledviaawsmcp", Key::Never("aws:calledviaawsmcp")),
    ("aws:viaawsmcpservice", Key::Never("aws:viaawsmcpservice")),
    ("aws:calledviafirst", Key::Never("aws:calledviafirst")),
    ("aws:calledvialast", Key::Never("aws:calledvialast")),
    ("aws:chatbotsourcearn", Key::Never("aws:chatbotsourcearn")),
    ("aws:ec2instancesourceprivateipv4", Key::Never("aws:ec2instancesourceprivateipv4")),
    ("aws:ec2instancesourcevpc", Key::Never("aws:ec2instancesourcevpc")),
    ("aws:federatedprovider", Key::Never("aws:federatedprovider")),
    ("aws:multifactorauthage", Key::Never("aws:multifactorauthage")),
    ("aws:multifactorauthpresent", Key::MfaPresent),
    ("aws:principalisawsservice", Key::ViaService),
    ("aws:principalorgid", Key::Never("aws:principalorgid")),
    ("aws:principalorgpaths", Key::Never("aws:principalorgpaths")),
    ("aws:principalservicename", Key::Never("aws:principalservicename")),
    ("aws:principalservicenameslist", Key::Never("aws:principalservicenameslist")),
    ("aws:resourceorgid", Key::Never("aws:resourceorgid")),
    ("aws:resourceorgpaths", Key::Never("aws:resourceorgpaths")),
    ("aws:sourceaccount", Key::Never("aws:sourceaccount")),
    ("aws:sourcearn", Key::Never("aws:sourcearn")),
    ("aws:sourceidentity", Key::Never("aws:sourceidentity")),
    ("aws:sourceorgid", Key::Never("aws:sourceorgid")),
    ("aws:sourceorgpaths", Key::Never("aws:sourceorgpaths")),
    ("aws:sourceowner", Key::Never("aws:sourceowner")),
    ("aws:sourcevpc", Key::Never("aws:sourcevpc")),
    ("aws:sourcevpcarn", Key::Never("aws:sourcevpcarn")),
    ("aws:sourcevpce", Key::Never("aws:sourcevpce")),
    ("aws:tokenissuetime", Key::TokenIssueTime),
    ("aws:viaawsservice", Key::ViaService),
    ("aws:vpceaccount", Key::Never("aws:vpceaccount")),
    ("aws:vpceorgid", Key::Never("aws:vpceorgid")),
    ("aws:vpceorgpaths", Key::Never("aws:vpceorgpaths")),
    ("aws:vpcsourceip", Key::Never("aws:vpcsourceip")),
];

/// The name by which this server knows an encryption key of SSE-KMS. Clients may write it as an ARN
/// or alias, of any region and account.
#[must_use]
pub fn kms_key_name(key: &str) -> &str {
    let name = key.rsplit(':').next().unwrap_or(key);
    name.strip_prefix("key/").or_else(|| name.strip_prefix("alias/")).unwrap_or(name)
}

/// Normalizes a policy's value for a condition key to the form that requests use.
pub(crate) fn wanted_text<'t>(key: &Key, text: &'t str) -> &'t str {
    if *key != Key::KmsKey {
        return text;
    }
    // Only the text before the first variable is shortened to the name of a key: `${…}` has colons
    // that do not separate the parts of an ARN.
    let fixed = &text[..text.find("${").unwrap_or(text.len())];
    &text[fixed.len() - kms_key_name(fixed).len()..]
}

impl Key {
    /// Name of the [`Key::Other`] that holds the keys of the tags in a request.
    pub const TAG_KEYS: &'static str = "aws:tagkeys";
    /// Start of the names of the [`Key::Other`] that hold the values of the tags in a request.
    pub const REQUEST_TAG_PREFIX: &'static str = "aws:requesttag/";

    /// The name of the condition key in policies, in lower case except for the keys of tags.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::RequestTag(tag) => format!("s3:requestobjecttag/{tag}"),
            Self::ExistingTag(tag) => format!("s3:existingobjecttag/{tag}"),
            Self::Never(name) => (*name).to_owned(),
            Self::Other(name) => name.to_string(),
            Self::PrincipalTag(tag) => format!("aws:principaltag/{tag}"),
            key => KEYS.iter().find(|(_, known)| known == key).map_or("", |(name, _)| name).to_owned(),
        }
    }

    /// The condition key with this name; `None` when S3 has no such key.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let lower = name.to_ascii_lowercase();
        if crate::web_identity::is_claim(&lower) {
            return Some(Self::Other(lower.into()));
        }
        if let Some((family, _)) = lower.split_once('/') {
            let tag = &name[family.len() + 1..];
            return match family {
                _ if tag.is_empty() => None,
                "s3:requestobjecttag" => Some(Self::RequestTag(tag.into())),
                "s3:existingobjecttag" => Some(Self::ExistingTag(tag.into())),
                "aws:principaltag" => Some(Self::PrincipalTag(tag.to_lowercase().into())),
                // S3 has resource tags only for buckets with ABAC enabled, which is not
                // implemented.
                "aws:requesttag" | "aws:resourcetag" => Some(Self::Other(lower.into())),
                "s3:buckettag" => Some(Self::Never("s3:buckettag")),
                "s3:accesspointtag" => Some(Self::Never("s3:accesspointtag")),
                _ => None,
            };
        }
        if lower == Self::TAG_KEYS {
            return Some(Self::Other(lower.into()));
        }
        KEYS.iter().find(|(known, _)| *known == lower).map(|(_, key)| key.clone())
    }

    /// Parses a key name as `dialect` means it. On MinIO a user's ID is its name.
    pub(crate) fn parse_in(name: &str, dialect: Dialect) -> Option<Self> {
        match Self::parse(name)? {
            Self::UserId if dialect == Dialect::Minio => Some(Self::UserName),
            key => Some(key),
        }
    }

    /// Returns the length of the text that the key owns, in bytes.
    pub(crate) fn text_len(&self) -> usize {
        match self {
            Self::RequestTag(text)
            | Self::ExistingTag(text)
            | Self::PrincipalTag(text)
            | Self::Other(text) => text.len(),
            _ => 0,
        }
    }

    /// Parses a condition key of the form `SERVICE:NAME`. Returns `None` if it has another form, or
    /// if the service is `s3` or `aws`.
    #[must_use]
    pub fn of_other_service(name: &str) -> Option<Self> {
        let (service, rest) = name.split_once(':')?;
        let is_known = ["s3", "aws"].iter().any(|known| service.eq_ignore_ascii_case(known));
        (!is_known && !service.is_empty() && !rest.is_empty())
            .then(|| Self::Other(name.to_ascii_lowercase().into()))
    }

    /// Whether the value of the condition key comes from the stored object, not from the request.
    pub(crate) fn is_of_object(&self) -> bool {
        matches!(self, Self::ExistingTag(_))
    }

    /// Returns whether the key belongs to an operation outside S3, or to its target.
    pub(crate) fn is_of_service(&self) -> bool {
        matches!(self, Self::Other(name) if !crate::web_identity::is_claim(name))
    }

    /// Returns whether the key's value may differ between the objects of one DeleteObjects request.
    pub(crate) fn may_vary_in_batch(&self) -> bool {
        use Key::*;
        match self {
            Header(name) => *name == "if-match",
            TlsVersion | MfaPresent | Groups | AuthType | SignatureVersion | SignatureAge
            | ResourceAccount | SourceIp | SecureTransport | CurrentTime | EpochTime | PrincipalArn
            | PrincipalAccount | PrincipalType | UserId | UserName | RequestedRegion | PrincipalTag(_)
            | ViaService | TokenIssueTime | Never(_) => false,
            _ => true,
        }
    }

    /// Returns whether the key's value may come with the request body or from the copied object.
    pub(crate) fn is_of_body(&self) -> bool {
        match self {
            Self::RequestTag(_) | Self::RequestTagKeys | Self::LocationConstraint | Self::InventoryFields => {
                true
            }
            Self::LockMode | Self::LockRetainUntil | Self::LockRemainingDays | Self::LegalHold => true,
            Self::Other(name) => **name == *Self::TAG_KEYS || name.starts_with(Self::REQUEST_TAG_PREFIX),
            _ => false,
        }
    }

    /// Whether the value is a header that describes the object which a request writes.
    pub(crate) fn is_object_header(&self) -> bool {
        matches!(self, Self::KmsKey) || matches!(self, Self::Header(name) if name.starts_with("x-amz-"))
    }

    /// Whether fixing the value of this key restricts a wildcard grant to specific callers. Source:
    /// S3 user guide, "The meaning of public". Unlike on AWS, SSE-KMS keys do not qualify, because
    /// any caller may use them here.
    pub(crate) fn limits_callers(&self) -> bool {
        match self {
            Self::PrincipalArn | Self::PrincipalAccount | Self::UserId => true,
            Self::Never(name) => matches!(
                *name,
                "aws:principalorgid"
                    | "aws:sourceaccount"
                    | "aws:sourcearn"
                    | "aws:sourceowner"
                    | "aws:sourcevpc"
                    | "aws:sourcevpce"
                    | "s3:dataaccesspointaccount"
                    | "s3:dataaccesspointarn"
            ),
            _ => false,
        }
    }
}
