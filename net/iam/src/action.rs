//! The actions of S3 that policies allow or deny, such as `s3:GetObject`.
//!
//! Invariant: every action has one bit of an [`ActionSet`], so one test says whether a statement is
//! about an action. Source: AWS service authorization reference, "Actions, resources, and condition
//! keys for Amazon S3".

use std::sync::LazyLock;

/// Prefix of every action's name in a policy.
const PREFIX: &str = "s3:";

macro_rules! actions {
    (bucket: $($bucket:ident)* ; object: $($object:ident)* ; account: $($account:ident)*) => {
        /// An action of S3, by the name that policies use after `s3:`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Action {
            $(#[doc = concat!("`s3:", stringify!($bucket), "`, on a bucket")] $bucket,)*
            $(#[doc = concat!("`s3:", stringify!($object), "`, on objects")] $object,)*
            $(#[doc = concat!("`s3:", stringify!($account), "`, on an account")] $account,)*
        }

        impl Action {
            /// All actions with their names: those on buckets, on objects, on accounts.
            const ALL: &'static [(Self, &'static str)] = &[
                $((Self::$bucket, stringify!($bucket)),)*
                $((Self::$object, stringify!($object)),)*
                $((Self::$account, stringify!($account)),)*
            ];
            /// Number of actions on buckets.
            const ON_BUCKETS: usize = [$(Self::$bucket),*].len();
            /// Number of actions on accounts.
            const ON_ACCOUNTS: usize = [$(Self::$account),*].len();
        }
    };
}

actions! {
    bucket:
    CreateBucket DeleteBucket DeleteBucketPolicy DeleteBucketWebsite GetAccelerateConfiguration
    GetAnalyticsConfiguration GetBucketAbac GetBucketAcl GetBucketCORS GetBucketLocation GetBucketLogging
    GetBucketMetadataTableConfiguration GetBucketNotification GetBucketObjectLockConfiguration
    GetBucketOwnershipControls GetBucketPolicy GetBucketPolicyStatus GetBucketPublicAccessBlock
    GetBucketRequestPayment GetBucketTagging GetBucketVersioning GetBucketWebsite GetEncryptionConfiguration
    GetIntelligentTieringConfiguration GetInventoryConfiguration GetLifecycleConfiguration GetMetricsConfiguration
    GetReplicationConfiguration ListBucket ListBucketMultipartUploads ListBucketVersions ListTagsForResource
        ListenBucketNotification
    CreateBucketMetadataTableConfiguration DeleteBucketMetadataTableConfiguration PutAccelerateConfiguration
    PutAnalyticsConfiguration PutBucketAbac PutBucketAcl PutBucketCORS PutBucketLogging PutBucketNotification
    PutBucketObjectLockConfiguration PutBucketOwnershipControls PutBucketPolicy PutBucketPublicAccessBlock
    PutBucketRequestPayment PutBucketTagging PutBucketVersioning PutBucketWebsite PutEncryptionConfiguration
    PutIntelligentTieringConfiguration PutInventoryConfiguration PutLifecycleConfiguration PutMetricsConfiguration
    PutReplicationConfiguration TagResource UntagResource;
    object:
    AbortMultipartUpload BypassGovernanceRetention DeleteObject DeleteObjectTagging DeleteObjectVersion
    DeleteObjectVersionTagging GetObject GetObjectAcl GetObjectAttributes GetObjectLegalHold GetObjectRetention
    GetObjectTagging GetObjectTorrent GetObjectVersion GetObjectVersionAcl GetObjectVersionAttributes
    GetObjectVersionForReplication GetObjectVersionTagging GetObjectVersionTorrent InitiateReplication
    ListMultipartUploadParts ObjectOwnerOverrideToBucketOwner PutObject PutObjectAcl PutObjectLegalHold
    PutObjectRetention PutObjectTagging PutObjectVersionAcl PutObjectVersionTagging ReplicateDelete ReplicateObject
    ReplicateTags RestoreObject UpdateObjectEncryption;
    account:
    ListAllMyBuckets
}

const _: () = assert!(Action::ALL.len() <= 128);

impl Action {
    /// The action with this name, such as `s3:GetObject`, in upper or lower case; `None` when S3
    /// has no such action.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        let name = name.get(PREFIX.len()..).filter(|_| name[..PREFIX.len()].eq_ignore_ascii_case(PREFIX))?;
        let known = Self::ALL.iter().find(|(_, known)| known.eq_ignore_ascii_case(name));
        known.map(|(action, _)| action)
    }

    /// The name in policies, such as `s3:GetObject`.
    #[must_use]
    pub fn name(self) -> String {
        [PREFIX, Self::ALL[self as usize].1].concat()
    }

    /// The action that policies use instead of this one when the request names a version:
    /// `GetObjectVersion` for `GetObject`.
    #[must_use]
    pub fn on_version(self) -> Self {
        match self {
            Self::DeleteObject => Self::DeleteObjectVersion,
            Self::DeleteObjectTagging => Self::DeleteObjectVersionTagging,
            Self::GetObject => Self::GetObjectVersion,
            Self::GetObjectAcl => Self::GetObjectVersionAcl,
            Self::GetObjectAttributes => Self::GetObjectVersionAttributes,
            Self::GetObjectTagging => Self::GetObjectVersionTagging,
            Self::PutObjectAcl => Self::PutObjectVersionAcl,
            Self::PutObjectTagging => Self::PutObjectVersionTagging,
            other => other,
        }
    }
}

/// Parts of the names of AWS's and MinIO's actions for features that this server lacks.
const FOREIGN_ACTIONS: [&str; 15] = [
    "accessgrant",
    "accesspoint",
    "accountpublicaccessblock",
    "bucketmetadata",
    "bucketqos",
    "createsession",
    "deletebucketcors",
    "fanout",
    "forcedeletebucket",
    "headbucket",
    "job",
    "listennotification",
    "pausereplication",
    "resetbucketreplicationstate",
    "storagelens",
];

/// Whether `name` starts with `s3:`, but matches no action of this server, of AWS or of MinIO.
pub(crate) fn is_misspelled(name: &str) -> bool {
    let lower = name.to_ascii_lowercase();
    lower.starts_with(PREFIX)
        && ActionSet::named(name).is_empty()
        && !FOREIGN_ACTIONS.iter().any(|part| lower.contains(part))
}

/// Number of places in the longest action name, plus one for its end.
const PLACES: usize = 48;

/// The names of all actions, arranged so that a pattern is matched against all of them at once. A
/// document can hold more than a thousand patterns.
struct NameTable {
    /// For each letter and each place, the actions whose name has that letter there.
    letters: [[u128; PLACES]; 26],
    /// For each length, the actions whose name has it.
    lengths: [u128; PLACES],
}

static NAME_TABLE: LazyLock<NameTable> = LazyLock::new(|| {
    let mut table = NameTable { letters: [[0; PLACES]; 26], lengths: [0; PLACES] };
    for (action, name) in Action::ALL {
        table.lengths[name.len()] |= 1 << *action as u8;
        for (place, letter) in name.to_ascii_lowercase().bytes().enumerate() {
            table.letters[usize::from(letter - b'a')][place] |= 1 << *action as u8;
        }
    }
    table
});

impl NameTable {
    /// Returns the actions that match a pattern in lower case.
    fn matching(&self, pattern: &[u8]) -> u128 {
        // For each place, the actions whose name up to there matches the pattern so far.
        let mut matched = [0; PLACES];
        matched[0] = u128::MAX;
        for byte in pattern {
            let wanted = match byte {
                b'*' => {
                    (1..PLACES).for_each(|place| matched[place] |= matched[place - 1]);
                    continue;
                }
                b'?' => &[u128::MAX; PLACES],
                b'a'..=b'z' => &self.letters[usize::from(byte - b'a')],
                _ => return 0,
            };
            for place in (1..PLACES).rev() {
                matched[place] = matched[place - 1] & wanted[place - 1];
            }
            matched[0] = 0;
        }
        matched.iter().zip(&self.lengths).fold(0, |all, (matched, ends)| all | matched & ends)
    }
}

/// A set of S3 actions, one bit for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ActionSet(u128);

impl ActionSet {
    /// All actions on buckets.
    pub(crate) const ON_BUCKETS: Self = Self((1 << Action::ON_BUCKETS) - 1);
    /// All actions on objects.
    pub(crate) const ON_OBJECTS: Self =
        Self(((1 << (Action::ALL.len() - Action::ON_ACCOUNTS)) - 1) & !Self::ON_BUCKETS.0);

    /// The actions that a name in a policy stands for, with `*` and `?` as wildcards; empty for an
    /// unknown name. Upper and lower case do not matter.
    pub(crate) fn named(name: &str) -> Self {
        let lower = name.to_ascii_lowercase();
        let pattern = match lower.strip_prefix(PREFIX) {
            Some(pattern) => pattern,
            None if lower == "*" => "*",
            None => return Self::default(),
        };
        Self(NAME_TABLE.matching(pattern.as_bytes()))
    }

    /// Returns the set with `action` added or removed.
    pub(crate) fn with(self, action: Action, is_member: bool) -> Self {
        Self(self.0 & !(1 << action as u8) | u128::from(is_member) << action as u8)
    }

    pub(crate) fn contains(self, action: Action) -> bool {
        self.0 & 1 << action as u8 != 0
    }

    pub(crate) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(crate) fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(crate) fn complement(self) -> Self {
        Self(((1 << Action::ALL.len()) - 1) & !self.0)
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }
}
