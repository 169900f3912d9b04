//! Access control lists and their stored form: the permissions of a bucket or object, and who has
//! them.
//!
//! Invariant: a stored list reads back as it was. What a list permits is decided by
//! [`crate::decide()`] alone. Source: S3 user guide, "Access control list (ACL) overview".

/// The canonical id that stands for callers without a signature, and that owns what they write.
pub const ANONYMOUS_ID: &str = "65a011a29cdf8ec533ec3d1ccaae921c";

/// A permission of an ACL grant. Stored ACLs encode each as one letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Listing a bucket, reading an object.
    Read,
    /// Writing and deleting objects of a bucket.
    Write,
    /// Reading the access control list.
    ReadAcp,
    /// Replacing the access control list.
    WriteAcp,
    /// All four permissions above.
    FullControl,
}

impl Permission {
    /// All permissions, each with its name in XML, its grant header and its letter in stored access
    /// control lists.
    pub const ALL: [(Self, &'static str, &'static str, char); 5] = [
        (Self::Read, "READ", "x-amz-grant-read", 'r'),
        (Self::Write, "WRITE", "x-amz-grant-write", 'w'),
        (Self::ReadAcp, "READ_ACP", "x-amz-grant-read-acp", 'R'),
        (Self::WriteAcp, "WRITE_ACP", "x-amz-grant-write-acp", 'W'),
        (Self::FullControl, "FULL_CONTROL", "x-amz-grant-full-control", 'f'),
    ];

    fn row(self) -> &'static (Self, &'static str, &'static str, char) {
        Self::ALL.iter().find(|row| row.0 == self).expect("the table has them all")
    }

    /// The permission's name in XML.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.row().1
    }

    /// Whether a grant of this permission includes `wanted`.
    #[must_use]
    pub fn covers(self, wanted: Self) -> bool {
        self == wanted || self == Self::FullControl
    }
}

/// The account or group to which something is granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Grantee {
    /// An account, by canonical id.
    Id(Box<str>),
    /// All callers, including anonymous ones.
    AllUsers,
    /// All callers who sign their requests.
    AuthenticatedUsers,
    /// The service that writes access logs.
    LogDelivery,
}

impl Grantee {
    /// The groups of callers that a grant can name, each with its URI and the sign that stands for
    /// it in stored access control lists; no canonical id begins with such a sign.
    const GROUPS: [(Self, &'static str, &'static str); 3] = [
        (Self::AllUsers, "http://acs.amazonaws.com/groups/global/AllUsers", "*"),
        (Self::AuthenticatedUsers, "http://acs.amazonaws.com/groups/global/AuthenticatedUsers", "@"),
        (Self::LogDelivery, "http://acs.amazonaws.com/groups/s3/LogDelivery", "%"),
    ];

    /// The group with this URI; `None` when there is none.
    #[must_use]
    pub fn of_uri(uri: &str) -> Option<Self> {
        Self::GROUPS.iter().find(|row| row.1 == uri).map(|row| row.0.clone())
    }

    /// The URI of a group; `None` when the grantee is an account.
    #[must_use]
    pub fn uri(&self) -> Option<&'static str> {
        Self::GROUPS.iter().find(|row| row.0 == *self).map(|row| row.1)
    }

    fn sign(&self) -> &str {
        match self {
            Self::Id(id) => id,
            group => Self::GROUPS.iter().find(|row| row.0 == *group).expect("the table has them all").2,
        }
    }

    /// Whether the grantee is public: all users, all authenticated users, or the anonymous
    /// canonical id.
    #[must_use]
    pub fn is_public(&self) -> bool {
        match self {
            Self::AllUsers | Self::AuthenticatedUsers => true,
            Self::Id(id) => **id == *ANONYMOUS_ID,
            Self::LogDelivery => false,
        }
    }
}

/// One grant of an access control list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The account or group that gets the permission.
    pub grantee: Grantee,
    /// The permission that the grantee gets.
    pub permission: Permission,
}

/// An access control list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl {
    /// Canonical id of the owner, to whom everything is permitted.
    pub owner: Box<str>,
    /// The grants, in the order they were given.
    pub grants: Vec<Grant>,
}

impl Acl {
    /// The ACL that gives the owner full control and has no other grants.
    #[must_use]
    pub fn private(owner: &str) -> Self {
        let grant = Grant { grantee: Grantee::Id(owner.into()), permission: Permission::FullControl };
        Self { owner: owner.into(), grants: vec![grant] }
    }

    /// Whether the ACL has a grant to a public grantee.
    #[must_use]
    pub fn is_public(&self) -> bool {
        self.grants.iter().any(|grant| grant.grantee.is_public())
    }

    /// Whether the access control list is the one that [`Acl::private`] makes for `owner`.
    #[must_use]
    pub fn is_private_of(&self, owner: &str) -> bool {
        *self == Self::private(owner)
    }

    /// Whether the access control list gives full control to the account with the canonical id
    /// `id`.
    #[must_use]
    pub fn gives_all_to(&self, id: &str) -> bool {
        self.grants.iter().any(|grant| {
            grant.permission == Permission::FullControl && grant.grantee == Grantee::Id(id.into())
        })
    }

    /// Returns the header `name` of a request that would give an object this list: `x-amz-acl` if a
    /// canned ACL equals it, and otherwise `x-amz-grant-*`. A private list needs no header.
    #[must_use]
    pub fn request_header(&self, name: &str, bucket_owner: &str) -> Option<String> {
        let others = self.grants.iter().filter(|grant| grant.grantee.sign() != &*self.owner);
        let others = Vec::from_iter(others.map(|grant| (&grant.grantee, grant.permission)));
        let canned = match others[..] {
            [(Grantee::AllUsers, Permission::Read)] => "public-read",
            [(Grantee::AllUsers, Permission::Read), (Grantee::AllUsers, Permission::Write)] => {
                "public-read-write"
            }
            [(Grantee::AuthenticatedUsers, Permission::Read)] => "authenticated-read",
            [(Grantee::Id(id), Permission::Read)] if **id == *bucket_owner => "bucket-owner-read",
            [(Grantee::Id(id), Permission::FullControl)] if **id == *bucket_owner => {
                "bucket-owner-full-control"
            }
            _ => {
                let granted = others.iter().filter(|(_, permission)| permission.row().2 == name);
                let grantees = Vec::from_iter(granted.map(|(grantee, _)| match grantee.uri() {
                    Some(uri) => format!("uri={uri}"),
                    None => format!("id={}", grantee.sign()),
                }));
                return (!grantees.is_empty()).then(|| grantees.join(","));
            }
        };
        (name == "x-amz-acl").then(|| canned.to_owned())
    }

    /// The stored form of the access control list: the owner, then a line for each grant, which
    /// begins with the letter of its permission.
    #[must_use]
    pub fn encode(&self) -> String {
        let mut out = self.owner.to_string();
        for grant in &self.grants {
            out.push('\n');
            out.push(grant.permission.row().3);
            out.push_str(grant.grantee.sign());
        }
        out
    }

    /// Decodes an access control list from its stored form; `None` when the text is not a valid
    /// list.
    #[must_use]
    pub fn decode(stored: &[u8]) -> Option<Self> {
        let mut lines = std::str::from_utf8(stored).ok()?.split('\n');
        let owner = lines.next().filter(|owner| !owner.is_empty())?.into();
        let mut grants = Vec::new();
        for line in lines {
            let mut letters = line.chars();
            let letter = letters.next()?;
            let permission = Permission::ALL.iter().find(|row| row.3 == letter)?.0;
            let name = letters.as_str();
            let group = Grantee::GROUPS.iter().find(|row| row.2 == name).map(|row| row.0.clone());
            let grantee = match group {
                Some(group) => group,
                None if name.is_empty() => return None,
                None => Grantee::Id(name.into()),
            };
            grants.push(Grant { grantee, permission });
        }
        Some(Self { owner, grants })
    }
}
