//! Compiles the configurations that a bucket keeps as texts into its settings.
//!
//! Invariant: a text that this release cannot read is taken for the strictest setting of its kind.
//! Configurations are compiled when they are stored and when the server starts, never for a single
//! request.

use stria_base::{Versioning, consistency::BucketConsistency};
use stria_bucket::{
    Acl, DefaultEncryption, LockSettings, Ownership, PublicAccessBlock, Settings, settings::DefaultRetention,
};
use stria_iam::Policy;

use super::{
    checks::number_of, cors, destinations, lifecycle, named, replication, tags, tree::Element, website,
};
use crate::lock::LockMode;

/// The name under which a bucket keeps its policy. The stored text is the document as the client
/// sent it.
pub const POLICY: &str = "policy";
/// The name under which a bucket keeps its access control list.
pub const ACL: &str = "acl";
/// The name under which a bucket keeps its object lock configuration.
pub const LOCK: &str = "object-lock";

/// Compiles the configuration that a bucket stores as `name` into the bucket's settings; `stored`
/// is `None` when there is none.
pub fn compile(settings: &mut Settings, bucket: &str, name: &str, stored: Option<&str>) {
    // `None`: the bucket has no such configuration. `Some(None)`: it has one, but this release
    // cannot parse the stored text.
    let document = || stored.map(|stored| named(name).and_then(|kind| kind.load(stored)));
    match name {
        "versioning" => {
            settings.versioning = document().map_or(Versioning::Off, |it| versioning(it.as_ref()));
        }
        "ownershipControls" => {
            settings.ownership = document().map_or(Ownership::Writer, |it| ownership(it.as_ref()));
        }
        "publicAccessBlock" => {
            settings.public_access =
                document().map_or_else(Default::default, |it| public_access(it.as_ref()));
        }
        ACL => settings.acl = stored.and_then(|stored| Acl::decode(stored.as_bytes())),
        "requestPayment" => {
            let by_requester = |it: Element| it.text_of("Payer") == Some("Requester");
            settings.requester_pays = document().is_some_and(|it| it.is_none_or(by_requester));
        }
        POLICY => {
            let parse = |text: &str| Policy::parse_stored(text, bucket);
            settings.policy = stored.map(|text| parse(text).unwrap_or_else(|_| Policy::denying_all()));
        }
        "encryption" => {
            let document = document();
            settings.blocks_client_keys = document.as_ref().is_some_and(|it| blocks_client_keys(it.as_ref()));
            settings.encryption = document.and_then(|it| default_encryption(it.as_ref()));
        }
        LOCK => {
            let default = |it: Option<Element>| it.as_ref().and_then(default_retention);
            settings.lock = document().map(|it| LockSettings { default: default(it) });
        }
        "cors" => settings.cors = document().map(|it| it.as_ref().map(cors::compile).unwrap_or_default()),
        "website" => settings.website = document().flatten().as_ref().map(website::compile),
        "lifecycle" => {
            settings.lifecycle = document().map(|it| it.as_ref().map(lifecycle::compile).unwrap_or_default());
        }
        "replication" => {
            settings.is_replicated = stored.is_some();
            settings.replication =
                document().flatten().as_ref().map(replication::compile).unwrap_or_default();
        }
        "notification" => {
            settings.notifications =
                document().flatten().as_ref().map(destinations::notifications).unwrap_or_default();
        }
        "logging" => settings.logging = document().flatten().as_ref().and_then(destinations::logging),
        _ if name.starts_with("inventory/") => {
            let (id, document) =
                (&name["inventory/".len()..], stored.and_then(|it| named("inventory")?.load(it)));
            match document.as_ref().and_then(destinations::inventory) {
                Some(inventory) => settings.inventories.insert(id.to_owned(), inventory),
                None => settings.inventories.remove(id),
            };
        }
        "tagging" => {
            settings.consistency = document().flatten().as_ref().map(consistency).unwrap_or_default()
        }
        // The other configurations decide about no request.
        _ => {}
    }
}

fn consistency(tagging: &Element) -> BucketConsistency {
    let mut settings = BucketConsistency::default();
    for (key, value) in tags::of(tagging, usize::MAX).unwrap_or_default().pairs() {
        // An invalid value has been refused when the tags were put.
        let _ = settings.apply_tag(key, value);
    }
    settings
}

fn versioning(document: Option<&Element>) -> Versioning {
    match document.and_then(|document| document.text_of("Status")) {
        Some("Suspended") => Versioning::Suspended,
        _ => Versioning::Enabled,
    }
}

fn ownership(document: Option<&Element>) -> Ownership {
    let word = document.and_then(|document| document.child("Rule")?.text_of("ObjectOwnership"));
    let known = Ownership::ALL.iter().find(|(_, name)| Some(*name) == word);
    known.map_or(Ownership::Enforced, |(ownership, _)| *ownership)
}

fn public_access(document: Option<&Element>) -> PublicAccessBlock {
    let is_on = |name| document.is_none_or(|document| document.text_of(name) == Some("true"));
    PublicAccessBlock {
        block_public_acls: is_on("BlockPublicAcls"),
        ignore_public_acls: is_on("IgnorePublicAcls"),
        block_public_policy: is_on("BlockPublicPolicy"),
        restrict_public_buckets: is_on("RestrictPublicBuckets"),
    }
}

fn default_encryption(document: Option<&Element>) -> Option<DefaultEncryption> {
    let Some(document) = document else { return Some(DefaultEncryption::Server) };
    let rule = document.child("Rule")?;
    let default = rule.child("ApplyServerSideEncryptionByDefault")?;
    Some(match default.text_of("SSEAlgorithm") {
        Some("AES256") => DefaultEncryption::Server,
        _ => DefaultEncryption::Kms {
            key: default.text_of("KMSMasterKeyID").map(Box::from),
            by_bucket: rule.text_of("BucketKeyEnabled") == Some("true"),
        },
    })
}

fn blocks_client_keys(document: Option<&Element>) -> bool {
    let Some(document) = document else { return true };
    let blocked = document.child("Rule").and_then(|rule| rule.child("BlockedEncryptionTypes"));
    blocked.is_some_and(|types| types.all("EncryptionType").any(|kind| kind.text == "SSE-C"))
}

fn default_retention(document: &Element) -> Option<DefaultRetention> {
    let rule = document.child("Rule")?.child("DefaultRetention")?;
    let number = |name| number_of(rule, name).and_then(|number| u64::try_from(number).ok());
    let days = number("Days").or_else(|| number("Years").map(|years| years * 365))?;
    let mode = LockMode::from_name(rule.text_of("Mode")?.as_bytes())?;
    Some(DefaultRetention { is_compliance: mode == LockMode::Compliance, days })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{code::ErrorCode, config::KINDS};

    /// The settings that a client's document gives, or the error with which the document is
    /// refused.
    fn settings(name: &str, content: &str) -> Result<Settings, ErrorCode> {
        let kind = named(name).expect("a kind");
        let xml = format!("<{0}>{content}</{0}>", kind.root);
        let document = kind.parse(xml.as_bytes(), None).map_err(|error| error.code)?;
        let mut settings = Settings::default();
        compile(&mut settings, "b", name, Some(&kind.stored(&document)));
        Ok(settings)
    }

    #[test]
    fn unreadable_texts_are_strict() {
        let mut found = Settings::default();
        let set = |found: &mut Settings, stored| {
            let names = KINDS.iter().map(|kind| kind.name).chain([POLICY, ACL]);
            names.for_each(|name| compile(found, "b", name, stored));
        };
        set(&mut found, Some("\n<"));
        assert_eq!((found.versioning, found.ownership), (Versioning::Enabled, Ownership::Enforced));
        assert!(found.public_access.ignore_public_acls && found.public_access.restrict_public_buckets);
        assert_eq!((&found.policy, &found.acl), (&Some(Policy::denying_all()), &None));
        assert!(found.blocks_client_keys && found.encryption == Some(DefaultEncryption::Server));
        assert!(
            found.requester_pays
                && found.lock.is_some()
                && found.cors == Some(stria_bucket::cors::Cors::default())
        );
        set(&mut found, None);
        assert_eq!(found, Settings::default(), "nothing is left of a removed configuration");
    }

    #[test]
    fn default_encryption_of_new_objects() {
        let by_default = |inner: &str| {
            settings(
                "encryption",
                &format!(
                    "<Rule><ApplyServerSideEncryptionByDefault>{inner}</ApplyServerSideEncryptionByDefault><BucketKeyEnabled>true</BucketKeyEnabled></Rule>"
                ),
            )
        };
        let server = by_default("<SSEAlgorithm>AES256</SSEAlgorithm>").expect("good");
        assert_eq!((server.encryption, server.blocks_client_keys), (Some(DefaultEncryption::Server), false));
        let kms = by_default("<SSEAlgorithm>aws:kms</SSEAlgorithm><KMSMasterKeyID>a&amp;b</KMSMasterKeyID>");
        let wanted = DefaultEncryption::Kms { key: Some("a&b".into()), by_bucket: true };
        assert_eq!(kms.expect("good").encryption, Some(wanted));
        let blocked = "<Rule><BlockedEncryptionTypes><EncryptionType>SSE-C</EncryptionType></BlockedEncryptionTypes></Rule>";
        let blocked = settings("encryption", blocked).expect("good");
        assert_eq!((blocked.encryption, blocked.blocks_client_keys), (None, true));
        for (wrong, code) in [
            (
                "<SSEAlgorithm>AES256</SSEAlgorithm><KMSMasterKeyID>k</KMSMasterKeyID>",
                ErrorCode::InvalidArgument,
            ),
            ("<SSEAlgorithm>aws:kms:dsse</SSEAlgorithm>", ErrorCode::NotImplemented),
            ("<SSEAlgorithm>DES</SSEAlgorithm>", ErrorCode::MalformedXML),
            ("", ErrorCode::MalformedXML),
        ] {
            assert_eq!(by_default(wrong).map(drop), Err(code), "{wrong}");
        }
    }

    #[test]
    fn default_retention_of_new_objects() {
        let locks = |period: &str| {
            let rule =
                format!("<Rule><DefaultRetention><Mode>GOVERNANCE</Mode>{period}</DefaultRetention></Rule>");
            settings(LOCK, &format!("<ObjectLockEnabled>Enabled</ObjectLockEnabled>{rule}"))
        };
        let days = |period| locks(period).expect("good").lock.and_then(|lock| lock.default).map(|d| d.days);
        assert_eq!((days("<Days>3</Days>"), days("<Years>2</Years>")), (Some(3), Some(730)));
        let bare = settings(LOCK, "<ObjectLockEnabled>Enabled</ObjectLockEnabled>").expect("good");
        assert_eq!(bare.lock, Some(LockSettings::default()));
        for (period, code) in [
            ("", ErrorCode::MalformedXML),
            ("<Days>1</Days><Years>1</Years>", ErrorCode::MalformedXML),
            ("<Days>0</Days>", ErrorCode::InvalidArgument),
            ("<Years>101</Years>", ErrorCode::InvalidArgument),
        ] {
            assert_eq!(locks(period).map(drop), Err(code), "{period}");
        }
    }
}
