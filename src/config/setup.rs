//! The tables of the configuration file that declare buckets, policies, users, keys and remotes.
//!
//! A server applies them at every start, and `stria apply` at any time. A setting that is declared
//! replaces the stored one. Whatever is not declared stays as it is.

use std::{collections::BTreeMap, path::PathBuf};

use serde::{Deserialize, Deserializer, de::Error};
use stria_base::{Credentials, Secret};
use stria_iam::Policy;

use super::{BucketFeature, Config, WINDOW_RULE, parse_duration, parse_size, parse_window};

/// The names of the tables.
pub(super) const TABLES: [&str; 5] = ["bucket", "policy", "user", "key", "remote"];

/// Applies the declarations of a configuration to the local server at a URL, as its root user.
pub type Applier = fn(&Config, &str, Credentials) -> Vec<SetupFailure>;

/// A declaration could not be applied.
#[derive(Clone, Debug, serde::Serialize)]
pub struct SetupFailure {
    /// The declaration, such as `user ann`.
    pub subject: String,
    /// The reason.
    pub error: String,
    /// Whether another attempt may succeed.
    #[serde(skip)]
    pub is_transient: bool,
}

/// All declarations.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Setup {
    /// The `[[bucket]]` tables.
    pub bucket: Vec<DeclaredBucket>,
    /// The `[[policy]]` tables.
    pub policy: Vec<DeclaredPolicy>,
    /// The `[[user]]` tables.
    pub user: Vec<DeclaredUser>,
    /// The `[[key]]` tables.
    pub key: Vec<DeclaredKey>,
    /// The `[[remote]]` tables.
    pub remote: Vec<DeclaredRemote>,
    /// The option `default-undelete-window` in seconds, which is 0 for `off`.
    #[serde(skip)]
    pub default_window_s: Option<u64>,
    /// The function with which a server applies them. The command line provides it, because it has
    /// the clients of the APIs.
    #[serde(skip)]
    pub applier: Option<Applier>,
}

/// The access of anonymous callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PublicAccess {
    /// None. The bucket has no policy.
    None,
    /// Listing and reading.
    Read,
    /// Writing and deleting.
    Write,
    /// Both.
    ReadWrite,
}

/// A bucket. A field that is `None` leaves its setting alone.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclaredBucket {
    /// Its name.
    pub name: String,
    /// The access of anonymous callers.
    pub public: Option<PublicAccess>,
    /// The bucket policy, as JSON.
    pub policy: Option<String>,
    /// The file with that policy.
    pub policy_file: Option<PathBuf>,
    /// Whether versioning is enabled. `false` suspends it.
    pub versioning: Option<bool>,
    /// Whether Object Lock is enabled, which cannot be undone.
    pub object_lock: Option<bool>,
    /// Whether new objects are encrypted by default.
    pub encryption: Option<bool>,
    /// The SSE-KMS key of that encryption, instead of SSE-S3.
    pub kms_key: Option<String>,
    /// The limit on its size in bytes; `u64::MAX` removes the limit.
    #[serde(default, deserialize_with = "size")]
    pub quota: Option<u64>,
    /// The origins whose pages may use it.
    pub cors_origins: Option<Vec<String>>,
    /// The lifecycle rules.
    pub lifecycle: Option<Vec<DeclaredLifecycleRule>>,
    /// The notification rules.
    pub notification: Option<Vec<DeclaredNotification>>,
    /// The length of the undelete window in seconds; 0 turns it off.
    #[serde(default, deserialize_with = "window")]
    pub undelete_window: Option<u64>,
    /// The effect of a full store on that window.
    pub when_full: Option<WhenFull>,
    /// The snapshot schedule.
    pub snapshots: Option<DeclaredSchedule>,
}

/// The response of a full store to a write that needs history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WhenFull {
    /// It refuses the write.
    Refuse,
    /// It drops the oldest history that no snapshot needs.
    Evict,
}

/// The number of scheduled snapshots that a bucket keeps of each period. With 0, none is taken.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DeclaredSchedule {
    /// The number of hourly snapshots.
    pub hourly: u16,
    /// The number of daily snapshots.
    pub daily: u16,
    /// The number of weekly snapshots.
    pub weekly: u16,
}

/// A lifecycle rule. Its times are in days.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclaredLifecycleRule {
    /// The start of the keys that it applies to.
    #[serde(default)]
    pub prefix: String,
    /// The age at which objects expire.
    #[serde(default, deserialize_with = "days")]
    pub expire_after: Option<u64>,
    /// The time for which noncurrent versions are kept.
    #[serde(default, deserialize_with = "days")]
    pub expire_noncurrent_after: Option<u64>,
    /// The age at which incomplete uploads are aborted.
    #[serde(default, deserialize_with = "days")]
    pub abort_uploads_after: Option<u64>,
    /// The age at which objects move to `storage_class`.
    #[serde(default, deserialize_with = "days")]
    pub transition_after: Option<u64>,
    /// The class of that transition.
    pub storage_class: Option<String>,
}

/// A notification rule.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclaredNotification {
    /// The name of the remote that receives the events.
    pub remote: String,
    /// The types of events, such as `s3:ObjectCreated:*`.
    pub events: Vec<String>,
    /// The start of the keys.
    pub prefix: Option<String>,
    /// The end of the keys.
    pub suffix: Option<String>,
}

/// A managed policy, with the semantics of AWS.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclaredPolicy {
    /// Its name.
    pub name: String,
    /// The document, as JSON.
    pub document: Option<String>,
    /// The file with the document.
    pub document_file: Option<PathBuf>,
}

/// A user.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclaredUser {
    /// Its name, which is also its access key if it has a secret.
    pub name: String,
    /// The secret of that key.
    #[serde(default, deserialize_with = "secret")]
    pub secret: Option<Secret>,
    /// The file with that secret.
    pub secret_file: Option<PathBuf>,
    /// Its permissions, in the syntax of `stria user allow`.
    pub can: Option<String>,
    /// All its managed policies.
    pub policies: Option<Vec<String>>,
}

/// A further access key of a user.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclaredKey {
    /// The access key id.
    pub name: String,
    /// The name of its user.
    pub user: String,
    /// Its secret.
    #[serde(default, deserialize_with = "secret")]
    pub secret: Option<Secret>,
    /// The file with that secret.
    pub secret_file: Option<PathBuf>,
}

/// A remote, with the fields of `stria remote add`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclaredRemote {
    /// Its name.
    pub name: String,
    /// Its address.
    pub url: String,
    /// The access key or user name.
    pub user: Option<String>,
    /// The secret key or password.
    #[serde(default, deserialize_with = "secret")]
    pub secret: Option<Secret>,
    /// The file with that secret.
    pub secret_file: Option<PathBuf>,
    /// The value of the header `Authorization`.
    #[serde(default, deserialize_with = "secret")]
    pub authorization: Option<Secret>,
    /// The file with that value.
    pub authorization_file: Option<PathBuf>,
    /// The region for which requests are signed.
    pub region: Option<String>,
    /// Further headers of every request.
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// Whether a broker is reached over TLS.
    #[serde(default)]
    pub tls: bool,
    /// Further trusted certificates, as PEM.
    pub ca: Option<String>,
    /// The file with those certificates.
    pub ca_file: Option<PathBuf>,
    /// Whether a full queue blocks writes, instead of dropping events.
    #[serde(default)]
    pub block_when_full: bool,
}

fn secret<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Secret>, D::Error> {
    String::deserialize(from).map(|text| Some(Secret(text)))
}

fn size<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    let text = String::deserialize(from)?;
    let bytes = if text == "none" { Some(u64::MAX) } else { parse_size(&text).filter(|bytes| *bytes > 0) };
    bytes.map(Some).ok_or_else(|| D::Error::custom("use a size above 0, such as \"10G\", or \"none\""))
}

fn days<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    const DAY_S: u64 = 86_400;
    let seconds = parse_duration(&String::deserialize(from)?).filter(|seconds| seconds % DAY_S == 0);
    seconds.map(|it| Some(it / DAY_S)).ok_or_else(|| D::Error::custom("use whole days, such as \"30d\""))
}

fn window<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    parse_window(&String::deserialize(from)?).map(Some).ok_or_else(|| D::Error::custom(WINDOW_RULE))
}

/// Moves the content of `file` into `value`.
fn load<T>(value: &mut Option<T>, file: &mut Option<PathBuf>, wrap: fn(String) -> T) -> Result<(), String> {
    let Some(path) = file.take() else { return Ok(()) };
    if value.is_some() {
        return Err(format!("a value is given both directly and in {}", path.display()));
    }
    let text =
        std::fs::read_to_string(&path).map_err(|it| format!("cannot read {}: {it}", path.display()))?;
    *value = Some(wrap(text.trim_end_matches(['\r', '\n']).to_owned()));
    Ok(())
}

fn require(holds: bool, wanted: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(wanted.to_owned()) }
}

fn check_key(name: &str, secret: Option<&Secret>) -> Result<(), String> {
    let Some(secret) = secret else { return Ok(()) };
    if let Some(wanted) = super::identity::wrong_access_key(name) {
        return Err(format!("for its name, {wanted}"));
    }
    super::identity::wrong_secret_key(&secret.0)
        .map_or(Ok(()), |wanted| Err(format!("for its secret, {wanted}")))
}

impl DeclaredBucket {
    /// Returns the settings that the bucket must have from its creation on.
    #[must_use]
    pub fn features(&self) -> Vec<BucketFeature> {
        let is_public = |kind| self.public.is_some_and(|it| it == kind || it == PublicAccess::ReadWrite);
        let features = [
            (self.versioning == Some(true), BucketFeature::Versioned),
            (self.object_lock == Some(true), BucketFeature::Locked),
            (self.encryption == Some(true) || self.kms_key.is_some(), BucketFeature::Encrypted),
            (is_public(PublicAccess::Read), BucketFeature::PublicRead),
            (is_public(PublicAccess::Write), BucketFeature::PublicWrite),
        ];
        features.into_iter().filter_map(|(is_wanted, feature)| is_wanted.then_some(feature)).collect()
    }

    fn load(&mut self) -> Result<(), String> {
        load(&mut self.policy, &mut self.policy_file, String::from)?;
        require(super::buckets::is_valid_name(&self.name), super::buckets::NAME_RULE)?;
        require(self.public.is_none() || self.policy.is_none(), "give either `public` or a policy")?;
        let is_locked = self.object_lock == Some(true);
        require(!is_locked || self.versioning != Some(false), "`object_lock` needs versioning")?;
        require(self.kms_key.is_none() || self.encryption != Some(false), "`kms_key` needs encryption")?;
        let has_window = self.undelete_window.is_some_and(|seconds| seconds > 0);
        require(self.when_full.is_none() || has_window, "`when_full` needs an `undelete_window`")?;
        for rule in self.lifecycle.iter().flatten() {
            let is_paired = rule.transition_after.is_some() == rule.storage_class.is_some();
            require(is_paired, "give both `transition_after` and `storage_class`")?;
        }
        let mut events = self.notification.iter().flatten().flat_map(|rule| &rule.events);
        require(events.all(|event| event.starts_with("s3:")), "name events like \"s3:ObjectCreated:*\"")?;
        let parse = |policy: &String| Policy::parse(policy.as_bytes(), &self.name).map(drop);
        self.policy.iter().try_for_each(parse).map_err(|error| error.to_string())
    }
}

impl Setup {
    /// Returns whether nothing is declared.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let tables =
            self.bucket.len() + self.policy.len() + self.user.len() + self.key.len() + self.remote.len();
        tables == 0 && self.default_window_s.is_none()
    }

    /// Returns whether the configuration file itself contains a secret.
    pub(super) fn has_secrets(&self) -> bool {
        let of_keys = self.user.iter().map(|it| &it.secret).chain(self.key.iter().map(|it| &it.secret));
        of_keys.chain(self.remote.iter().flat_map(|it| [&it.secret, &it.authorization])).any(Option::is_some)
    }

    /// Reads the files that the declarations name, and checks what needs no server.
    ///
    /// # Errors
    /// The first declaration that is wrong, with the reason.
    pub fn load(&mut self) -> Result<(), String> {
        let mut names = std::collections::BTreeSet::new();
        let mut check = |subject: String, outcome: Result<(), String>| {
            // IAM ignores case in the names of users and policies.
            let ignores_case = subject.starts_with("user ") || subject.starts_with("policy ");
            let name = if ignores_case { subject.to_lowercase() } else { subject.clone() };
            let is_new = require(names.insert(name), "it is declared twice");
            outcome.and(is_new).map_err(|why| format!("{subject}: {why}"))
        };
        for bucket in &mut self.bucket {
            check(format!("bucket {}", bucket.name), bucket.load())?;
        }
        for DeclaredPolicy { name, document, document_file } in &mut self.policy {
            let loaded = load(document, document_file, String::from).and_then(|()| {
                let document = document.as_deref().ok_or("give `document` or `document_file`")?;
                Policy::parse_identity(document.as_bytes()).map(drop).map_err(|error| error.to_string())
            });
            check(format!("policy {name}"), loaded)?;
        }
        for DeclaredUser { name, secret, secret_file, .. } in &mut self.user {
            let loaded = load(secret, secret_file, Secret).and_then(|()| check_key(name, secret.as_ref()));
            check(format!("user {name}"), loaded)?;
        }
        for DeclaredKey { name, secret, secret_file, .. } in &mut self.key {
            let loaded = load(secret, secret_file, Secret).and_then(|()| check_key(name, secret.as_ref()));
            check(
                format!("key {name}"),
                loaded.and(require(secret.is_some(), "give `secret` or `secret_file`")),
            )?;
        }
        for remote in &mut self.remote {
            let loaded = load(&mut remote.secret, &mut remote.secret_file, Secret)
                .and(load(&mut remote.authorization, &mut remote.authorization_file, Secret))
                .and(load(&mut remote.ca, &mut remote.ca_file, String::from));
            check(format!("remote {}", remote.name), loaded)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_named_before_a_server_starts() {
        for (text, wanted) in [
            ("[[bucket]]\nname = 'A'", "bucket A: use a name"),
            ("[[bucket]]\nname = 'abc'\npublic = 'read'\npolicy = '{}'", "either"),
            ("[[bucket]]\nname = 'abc'\nversioned = true", "unknown field `versioned`"),
            ("[[bucket]]\nname = 'abc'\nlifecycle = [{ expire_after = '36h' }]", "whole days"),
            ("[[policy]]\nname = 'p'\ndocument = '{}'", "policy p: "),
            ("[[user]]\nname = 'ann'\nsecret = 'short'", "user ann: for its secret"),
            ("[[bucket]]\nname = 'abc'\nnotification = [{ remote = 'r', events = ['put'] }]", "name events"),
            ("[[user]]\nname = 'ann'\n[[user]]\nname = 'Ann'", "declared twice"),
            ("[[bucket]]\nname = 'abc'\nquota = '0'", "above 0"),
            ("[[bucket]]\nname = 'abc'\nundelete_window = '24'", "with its unit"),
            ("[[bucket]]\nname = 'abc'\nundelete_window = 'off'\nwhen_full = 'evict'", "needs an"),
            ("[[bucket]]\nname = 'abc'\nsnapshots = { monthly = 3 }", "unknown field `monthly`"),
            ("[[key]]\nname = 'k'\nuser = 'ann'\nsecret_file = '/missing'", "cannot read /missing"),
        ] {
            let loaded =
                toml::from_str::<Setup>(text).map_err(|it| it.to_string()).and_then(|mut it| it.load());
            let error = loaded.expect_err(text);
            assert!(error.contains(wanted), "{error}");
        }
    }
}
