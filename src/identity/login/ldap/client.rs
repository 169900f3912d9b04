//! The exchanges with the directory. Runs only in a child process, because the library may panic.
//!
//! Each exchange has its own connection, so a directory that restarts needs no recovery. Sources:
//! RFC 4513 (authentication) and RFC 4515 (filters).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, Scope, SearchEntry, ldap_escape};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use serde::{Deserialize, Serialize};
use stria_accounts::{
    External,
    directory::{DirectoryEntry, DirectoryQuery, normalize},
};
use stria_config::logins::LdapConfig;
use stria_iam::{LDAP_PROVIDER, WebIdentity};
use stria_sandbox::MessageStream;

use super::{DirectoryError, DirectoryResponse, process::Progress};

/// The longest text of an error. The directory chooses a part of it, and the server logs it.
const ERROR_CHARS_MAX: usize = 500;
/// The attributes that identify an entry for its lifetime, in OpenLDAP and in Active Directory.
const UNIQUE_IDS: [&str; 2] = ["entryUUID", "objectGUID"];
/// The result codes of a refused password: `invalidCredentials`, and those with which directories
/// report an entry that is locked, has no password or is disabled. They must all look alike.
const BIND_REFUSALS: [u32; 4] = [49, 19, 48, 53];
/// The result codes of a DN that names no entry: `noSuchObject` and `invalidDNSyntax`.
const NO_ENTRY: [u32; 2] = [32, 34];
/// The RDN with which a login of an unknown name binds.
const UNKNOWN_USER: &str = "cn=stria-unknown-user";

impl From<ldap3::LdapError> for DirectoryError {
    fn from(error: ldap3::LdapError) -> Self {
        let text = error.to_string();
        Self::Failed(text.chars().filter(|letter| !letter.is_control()).take(ERROR_CHARS_MAX).collect())
    }
}

impl From<io::Error> for DirectoryError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// The part of [`LdapConfig`] that a child needs.
#[derive(Serialize, Deserialize)]
pub(super) struct DirectorySettings {
    url: String,
    uses_starttls: bool,
    searcher: Option<(String, String)>,
    user_bases: Vec<String>,
    user_filter: String,
    group_bases: Vec<String>,
    group_filter: String,
    matches_group_names: bool,
}

impl From<LdapConfig> for DirectorySettings {
    fn from(config: LdapConfig) -> Self {
        Self {
            url: config.url,
            uses_starttls: config.uses_starttls,
            searcher: config.searcher.map(|(dn, password)| (dn, password.0)),
            user_bases: config.user_bases,
            user_filter: config.user_filter,
            group_bases: config.group_bases,
            group_filter: config.group_filter,
            matches_group_names: config.matches_group_names,
        }
    }
}

/// A call of [`Directory`](super::Directory), as the server sends it to a child.
#[derive(Serialize, Deserialize)]
pub(super) enum DirectoryRequest {
    Login { name: String, password: String },
    User(String),
    Entry(DirectoryQuery),
}

pub(super) struct DirectoryClient {
    config: DirectorySettings,
    tls: Arc<ClientConfig>,
}

impl DirectoryClient {
    /// Reads the system's trusted certificates, which blocks.
    pub fn new(config: DirectorySettings) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the provider supports them");
        let tls = Arc::new(tls.with_root_certificates(roots).with_no_client_auth());
        Self { config, tls }
    }

    /// Runs `request` on a new connection, and reports its progress to `server`.
    pub async fn execute(&self, request: DirectoryRequest, server: &mut MessageStream) -> DirectoryResponse {
        let settings =
            LdapConnSettings::new().set_starttls(self.config.uses_starttls).set_config(self.tls.clone());
        let (connection, mut ldap) = LdapConnAsync::with_settings(settings, &self.config.url).await?;
        let exchange = async {
            if self.config.searcher.is_some() {
                self.bind_as_searcher(&mut ldap).await?;
            }
            server.send(&Progress::Connected).await?;
            let user = match &request {
                DirectoryRequest::Login { name, password } => {
                    self.log_in(&mut ldap, name, password, server).await?
                }
                DirectoryRequest::Entry(query) => return self.find_entry(&mut ldap, query).await,
                DirectoryRequest::User(name) => self.find_user(&mut ldap, name).await?,
            };
            Ok(user.map(DirectoryEntry::User))
        };
        tokio::select! {
            found = exchange => found,
            ended = connection.drive() => Err(ended.err().unwrap_or(ldap3::LdapError::EndOfStream).into()),
        }
    }

    /// Binds as the searching account, or anonymously if there is none.
    async fn bind_as_searcher(&self, ldap: &mut Ldap) -> Result<(), DirectoryError> {
        let (dn, password) = self.config.searcher.clone().unwrap_or_default();
        ldap.simple_bind(&dn, &password).await?.success()?;
        Ok(())
    }

    /// Checks a password. An unknown name takes the same requests as a wrong password.
    async fn log_in(
        &self,
        ldap: &mut Ldap,
        name: &str,
        password: &str,
        server: &mut MessageStream,
    ) -> Result<Option<External>, DirectoryError> {
        let name = name.trim().to_lowercase();
        let user = self.search_user(ldap, &name).await?;
        let base = self.config.user_bases.first().map_or("", String::as_str);
        let dn = user.as_ref().map_or_else(|| format!("{UNKNOWN_USER},{base}"), |user| user.dn.clone());
        server.send(&Progress::MayBind(if user.is_some() { dn.clone() } else { name.clone() })).await?;
        if !server.receive::<bool>().await? {
            return Err(DirectoryError::Busy);
        }
        let bound = ldap.simple_bind(&dn, password).await?;
        let Some(user) = user.filter(|_| !BIND_REFUSALS.contains(&bound.rc)) else { return Ok(None) };
        bound.success()?;
        self.bind_as_searcher(ldap).await?;
        self.describe(ldap, &user, &name).await
    }

    async fn find_user(&self, ldap: &mut Ldap, name: &str) -> Result<Option<External>, DirectoryError> {
        let name = name.trim().to_lowercase();
        let Some(user) = self.search_user(ldap, &name).await? else { return Ok(None) };
        self.describe(ldap, &user, &name).await
    }

    async fn find_entry(&self, ldap: &mut Ldap, query: &DirectoryQuery) -> DirectoryResponse {
        match query {
            DirectoryQuery::User(name) if !name.contains('=') => {
                Ok(self.find_user(ldap, name).await?.map(DirectoryEntry::User))
            }
            DirectoryQuery::User(dn) => {
                let Some(entry) = self.read(ldap, dn).await? else { return Ok(None) };
                let name = stored_name(&entry, &self.config.user_filter, "").unwrap_or_default();
                let user = self.find_user(ldap, &name).await?;
                Ok(user.filter(|it| it.identity.values("ldap:user") == [entry.dn]).map(DirectoryEntry::User))
            }
            DirectoryQuery::Group(dn) => {
                let is_searched = |entry: &SearchEntry| {
                    let dn = format!(",{}", normalize(&entry.dn));
                    self.config.group_bases.iter().any(|base| dn.ends_with(&format!(",{}", normalize(base))))
                };
                Ok(self
                    .read(ldap, dn)
                    .await?
                    .filter(is_searched)
                    .map(|entry| DirectoryEntry::Group(entry.dn)))
            }
        }
    }

    /// Returns the entry `dn` with the attributes that hold login names.
    async fn read(&self, ldap: &mut Ldap, dn: &str) -> Result<Option<SearchEntry>, DirectoryError> {
        let attributes = Vec::from_iter(name_attributes(&self.config.user_filter).chain(["cn"]));
        let result = ldap.search(dn, Scope::Base, "(objectClass=*)", attributes).await?;
        if NO_ENTRY.contains(&result.1.rc) {
            return Ok(None);
        }
        Ok(result.success()?.0.into_iter().find(|entry| !entry.is_ref()).map(SearchEntry::construct))
    }

    /// Returns the only entry with the login name `name`.
    async fn search_user(&self, ldap: &mut Ldap, name: &str) -> Result<Option<SearchEntry>, DirectoryError> {
        let config = &self.config;
        let attributes = Vec::from_iter(UNIQUE_IDS.into_iter().chain(name_attributes(&config.user_filter)));
        let mut users =
            search(ldap, &config.user_bases, &fill(&config.user_filter, name, ""), &attributes).await?;
        if users.len() > 1 { Err(DirectoryError::Ambiguous) } else { Ok(users.pop()) }
    }

    /// Returns the claims and groups of `user`, which a search for the name `typed` has found.
    async fn describe(
        &self,
        ldap: &mut Ldap,
        user: &SearchEntry,
        typed: &str,
    ) -> Result<Option<External>, DirectoryError> {
        let config = &self.config;
        let Some(name) = &stored_name(user, &config.user_filter, typed) else { return Ok(None) };
        // Policies and groups may refer to that name, so it must not be another person's too.
        if name != typed && self.search_user(ldap, name).await?.is_some_and(|other| other.dn != user.dn) {
            return Err(DirectoryError::Ambiguous);
        }
        let groups =
            search(ldap, &config.group_bases, &fill(&config.group_filter, name, &user.dn), &["cn"]).await?;
        // The owner of a group can often add values to its `cn`, but cannot rename it.
        let names = groups.iter().filter_map(|group| rdn_value(&group.dn, "cn"));
        let unique = UNIQUE_IDS.iter().flat_map(|name| values(user, name)).map(const_hex::encode).min();
        let claims = [
            ("user", vec![user.dn.clone()]),
            ("username", vec![name.to_owned()]),
            ("groups", groups.iter().map(|group| group.dn.clone()).collect()),
        ];
        let claims = BTreeMap::from(claims.map(|(name, values)| (name.to_owned(), values)));
        Ok(Some(External {
            identity: WebIdentity { provider: LDAP_PROVIDER.to_owned(), claims },
            subject: unique.unwrap_or_else(|| user.dn.to_lowercase()),
            policies: BTreeSet::new(),
            groups: names.filter(|_| config.matches_group_names).collect(),
            confirmed_ms: 0,
            issued_s: None,
            is_gone: false,
        }))
    }
}

/// Returns the entries below `bases` that match, ordered by their DNs. Referrals are not followed.
async fn search(
    ldap: &mut Ldap,
    bases: &[String],
    filter: &str,
    attributes: &[&str],
) -> Result<Vec<SearchEntry>, DirectoryError> {
    let mut found = BTreeMap::new();
    for base in bases {
        let (entries, _) = ldap.search(base, Scope::Subtree, filter, attributes).await?.success()?;
        let entries = entries.into_iter().filter(|entry| !entry.is_ref()).map(SearchEntry::construct);
        found.extend(entries.map(|entry| (entry.dn.clone(), entry)));
    }
    Ok(found.into_values().collect())
}

/// Returns the attributes that `filter` compares with the login name, as in `(uid=%s)`.
fn name_attributes(filter: &str) -> impl Iterator<Item = &str> {
    filter.split(['(', ')']).filter_map(|comparison| comparison.strip_suffix("=%s"))
}

/// Returns the values of an attribute, whose name is not case-sensitive.
fn values<'e>(entry: &'e SearchEntry, attribute: &'e str) -> impl Iterator<Item = &'e [u8]> {
    let texts = entry.attrs.iter().filter(|(name, _)| name.eq_ignore_ascii_case(attribute));
    let binaries = entry.bin_attrs.iter().filter(|(name, _)| name.eq_ignore_ascii_case(attribute));
    let texts = texts.flat_map(|(_, values)| values).map(String::as_bytes);
    texts.chain(binaries.flat_map(|(_, values)| values).map(Vec::as_slice))
}

/// Returns the login name as the directory stores it.
///
/// A directory matches many spellings of a name (RFC 4518), so the `typed` one could evade a policy
/// that names its user. It counts only if the entry shows no name and it has no such variants.
fn stored_name(user: &SearchEntry, filter: &str, typed: &str) -> Option<String> {
    let of_attribute = |attribute| {
        let least = || values(user, attribute).min().map(|name| String::from_utf8_lossy(name).into_owned());
        let named = rdn_value(&user.dn, attribute).filter(|_| values(user, attribute).count() > 1);
        named.or_else(least)
    };
    let stored = name_attributes(filter).find_map(of_attribute).map(|name| name.to_lowercase());
    stored.or_else(|| typed.bytes().all(|byte| byte.is_ascii_graphic()).then(|| typed.to_owned()))
}

/// Returns the value of the first part of `dn`, if that part has only `attribute`. Source: RFC
/// 4514.
fn rdn_value(dn: &str, attribute: &str) -> Option<String> {
    let (_, rest) = dn.split_once('=').filter(|(name, _)| name.eq_ignore_ascii_case(attribute))?;
    let (mut rest, mut value) = (rest.as_bytes(), Vec::new());
    loop {
        rest = match rest {
            [] | [b',', ..] => return String::from_utf8(value).ok(),
            [b'+', ..] => return None,
            [b'\\', high, low, rest @ ..] if high.is_ascii_hexdigit() => {
                value.extend(const_hex::decode([*high, *low]).ok()?);
                rest
            }
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                value.push(*byte);
                rest
            }
        };
    }
}

/// Replaces `%s` with `name` and `%d` with `dn`. Neither can add to the filter's structure.
fn fill(filter: &str, name: &str, dn: &str) -> String {
    let pieces = filter.split("%s").map(|piece| piece.replace("%d", &ldap_escape(dn)));
    pieces.collect::<Vec<_>>().join(&ldap_escape(name))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_single_valued_rdn_names_a_group() {
        for (dn, name) in [
            ("CN=chess,cn=admins,dc=example", Some("chess")),
            (r"cn=admins\,x,dc=example", Some("admins,x")),
            (r"cn=a\2Bb", Some("a+b")),
            ("cn=admins+cn=chess,dc=example", None),
            ("ou=admins,dc=example", None),
        ] {
            assert_eq!(super::rdn_value(dn, "cn").as_deref(), name, "{dn}");
        }
    }

    #[test]
    fn names_cannot_change_a_filter() {
        assert_eq!(
            super::fill("(|(uid=%s)(member=%d))", "*)%d", "cn=%s"),
            r"(|(uid=\2a\29%d)(member=cn=%s))"
        );
    }
}
