//! The exchanges with the directory. Runs only in a child process, because the library may panic.
//!
//! Each exchange has its own connection, so a directory that restarts needs no recovery. Sources:
//! RFC 4513 (authentication) and RFC 4515 (filters).

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, Scope, SearchEntry, ldap_escape};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use serde::{Deserialize, Serialize};
use stria_accounts::{
    External,
    directory::{DirectoryEntry, DirectoryQuery, normalize},
};
use stria_base::Secret;
use stria_config::logins::LdapConfig;
use stria_iam::{LDAP_PROVIDER, WebIdentity};

use super::{DirectoryError, DirectoryResponse, TIMEOUT};

/// The longest text of an error. The directory chooses a part of it, and the server logs it.
const ERROR_CHARS_MAX: usize = 500;
/// The attributes that identify an entry for its lifetime, in OpenLDAP and in Active Directory.
const UNIQUE_IDS: [&str; 2] = ["entryUUID", "objectGUID"];
/// The result code of a wrong password.
const INVALID_CREDENTIALS: u32 = 49;
/// The result codes of a DN that names no entry: `noSuchObject` and `invalidDNSyntax`.
const NO_ENTRY: [u32; 2] = [32, 34];

impl From<ldap3::LdapError> for DirectoryError {
    fn from(error: ldap3::LdapError) -> Self {
        let text = error.to_string();
        Self::Failed(text.chars().filter(|letter| !letter.is_control()).take(ERROR_CHARS_MAX).collect())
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
        }
    }
}

/// A call of [`Directory`](super::Directory), as the server sends it to a child.
#[derive(Serialize, Deserialize)]
pub(super) enum DirectoryRequest {
    User { name: String, password: Option<String> },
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

    pub async fn execute(&self, request: DirectoryRequest) -> DirectoryResponse {
        match request {
            DirectoryRequest::User { name, password } => {
                Ok(self.find(&name, password.map(Secret).as_ref()).await?.map(DirectoryEntry::User))
            }
            DirectoryRequest::Entry(query) => self.find_entry(&query).await,
        }
    }

    async fn find(&self, name: &str, password: Option<&Secret>) -> Result<Option<External>, DirectoryError> {
        let name = name.trim().to_lowercase();
        self.connected(|mut ldap| async move { self.search_and_bind(&mut ldap, &name, password).await }).await
    }

    async fn find_entry(&self, query: &DirectoryQuery) -> DirectoryResponse {
        match query {
            DirectoryQuery::User(name) if !name.contains('=') => {
                Ok(self.find(name, None).await?.map(DirectoryEntry::User))
            }
            DirectoryQuery::User(dn) => {
                let Some(entry) = self.read(dn).await? else { return Ok(None) };
                let name = stored_name(&entry, &self.config.user_filter, "").unwrap_or_default();
                let user = self.find(&name, None).await?;
                Ok(user.filter(|it| it.identity.values("ldap:user") == [entry.dn]).map(DirectoryEntry::User))
            }
            DirectoryQuery::Group(dn) => {
                let is_searched = |entry: &SearchEntry| {
                    let dn = format!(",{}", normalize(&entry.dn));
                    self.config.group_bases.iter().any(|base| dn.ends_with(&format!(",{}", normalize(base))))
                };
                Ok(self.read(dn).await?.filter(is_searched).map(|entry| DirectoryEntry::Group(entry.dn)))
            }
        }
    }

    /// Returns the entry `dn` with the attributes that hold login names.
    async fn read(&self, dn: &str) -> Result<Option<SearchEntry>, DirectoryError> {
        let attributes = Vec::from_iter(name_attributes(&self.config.user_filter).chain(["cn"]));
        let read = |mut ldap: Ldap| async move {
            let result = ldap.search(dn, Scope::Base, "(objectClass=*)", attributes).await?;
            if NO_ENTRY.contains(&result.1.rc) {
                return Ok(None);
            }
            Ok(result.success()?.0.into_iter().find(|entry| !entry.is_ref()).map(SearchEntry::construct))
        };
        self.connected(read).await
    }

    /// Runs `work` on a new connection that is bound as the searching account.
    async fn connected<T, F>(&self, work: impl FnOnce(Ldap) -> F) -> Result<T, DirectoryError>
    where
        F: Future<Output = Result<T, DirectoryError>>,
    {
        let is_connected = &Cell::new(false);
        let exchange = async {
            let settings =
                LdapConnSettings::new().set_starttls(self.config.uses_starttls).set_config(self.tls.clone());
            let (connection, mut ldap) = LdapConnAsync::with_settings(settings, &self.config.url).await?;
            let bind_and_work = async move {
                if let Some((dn, password)) = &self.config.searcher {
                    ldap.simple_bind(dn, password).await?.success()?;
                }
                is_connected.set(true);
                work(ldap).await
            };
            tokio::select! {
                found = bind_and_work => found,
                ended = connection.drive() => Err(ended.err().unwrap_or(ldap3::LdapError::EndOfStream).into()),
            }
        };
        match tokio::time::timeout(TIMEOUT, exchange).await.unwrap_or(Err(DirectoryError::Timeout)) {
            Err(error) if !is_connected.get() => Err(DirectoryError::Unreachable(error.to_string())),
            outcome => outcome,
        }
    }

    async fn search_and_bind(
        &self,
        ldap: &mut Ldap,
        name: &str,
        password: Option<&Secret>,
    ) -> Result<Option<External>, DirectoryError> {
        let config = &self.config;
        let attributes = Vec::from_iter(UNIQUE_IDS.into_iter().chain(name_attributes(&config.user_filter)));
        let users =
            search(ldap, &config.user_bases, &fill(&config.user_filter, name, ""), &attributes).await?;
        let user = match &users[..] {
            [] => return Ok(None),
            [user] => user,
            _ => return Err(DirectoryError::Ambiguous),
        };
        let Some(name) = &stored_name(user, &config.user_filter, name) else { return Ok(None) };
        let groups =
            search(ldap, &config.group_bases, &fill(&config.group_filter, name, &user.dn), &["cn"]).await?;
        if let Some(password) = password {
            let bound = ldap.simple_bind(&user.dn, &password.0).await?;
            if bound.rc == INVALID_CREDENTIALS {
                return Ok(None);
            }
            bound.success()?;
        }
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
            groups: groups.iter().flat_map(|group| group.attrs.values().flatten()).cloned().collect(),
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
    let stored = name_attributes(filter).find_map(|attribute| values(user, attribute).min());
    let stored = stored.map(|name| String::from_utf8_lossy(name).to_lowercase());
    stored.or_else(|| typed.bytes().all(|byte| byte.is_ascii_graphic()).then(|| typed.to_owned()))
}

/// Replaces `%s` with `name` and `%d` with `dn`. Neither can add to the filter's structure.
fn fill(filter: &str, name: &str, dn: &str) -> String {
    let pieces = filter.split("%s").map(|piece| piece.replace("%d", &ldap_escape(dn)));
    pieces.collect::<Vec<_>>().join(&ldap_escape(name))
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_cannot_change_a_filter() {
        assert_eq!(
            super::fill("(|(uid=%s)(member=%d))", "*)%d", "cn=%s"),
            r"(|(uid=\2a\29%d)(member=cn=%s))"
        );
    }
}
