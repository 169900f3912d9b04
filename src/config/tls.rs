//! The certificates of the server: that for its clients, and that for other hosts.
//!
//! Cores only receive a certificate that was read completely and matches its key. If new files do
//! not match, the old certificate stays in use. Runs on the main and control threads; cores receive
//! the finished settings by message.

use std::{
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rustls::{
    ServerConfig,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem, pem::PemObject},
    server::NoServerSessionStorage,
};
use stria_peer::operator_ca::{CertificateProblem, CertificateRules, HostCertificate};

/// Pause between two checks whether the files of the certificate were changed.
pub const LOOK_INTERVAL: Duration = Duration::from_secs(10);

/// A certificate cannot be used. Each message ends with a `hint:` line.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The file of the certificate or of the key cannot be read, or does not hold what it should.
    #[error("{}", file_message(path, wanted, error))]
    File {
        /// Path of the file with the certificate or the key.
        path: PathBuf,
        /// A description of the expected content.
        wanted: &'static str,
        /// The reason why this file cannot be used.
        #[source]
        error: pem::Error,
    },
    /// Certificate and private key do not belong together, or are of an unknown kind.
    #[error("cannot use the certificate {} with its key: {error}\nhint: set --tls-key to the certificate's private key", path.display())]
    Pair {
        /// Path of the certificate.
        path: PathBuf,
        /// Why certificate and key cannot be used together.
        #[source]
        error: rustls::Error,
    },
    /// Other hosts would not accept this host's certificate, or that of a CA is malformed.
    #[error("the certificate {} {problem}\nhint: {}", path.display(), problem.hint())]
    Host {
        /// Path of the certificate.
        path: PathBuf,
        /// The reason why it cannot be used.
        #[source]
        problem: CertificateProblem,
    },
}

fn file_message(path: &Path, wanted: &str, error: &pem::Error) -> String {
    let path = path.display();
    match error {
        pem::Error::Io(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            format!(
                "cannot read {path}: {error}\nhint: give this user access to the file and its directories"
            )
        }
        pem::Error::Io(error) => {
            format!("cannot read {path}: {error}\nhint: use a PEM file that contains {wanted}")
        }
        error => format!("{path} is not {wanted}: {error}\nhint: use a PEM file that contains one"),
    }
}

/// The files of a certificate and its key.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    certificate: PathBuf,
    key: PathBuf,
    /// The change times of the files when they were last read; `None` if a file was missing or has
    /// not been read.
    changed: [Option<(i64, i64)>; 2],
}

/// Returns a file's `ctime`, which also covers permission changes, as seconds and nanoseconds.
fn changed(path: &Path) -> Option<(i64, i64)> {
    std::fs::metadata(path).map(|found| (found.ctime(), found.ctime_nsec())).ok()
}

impl CertificateFiles {
    /// Names the files of a certificate and its private key; they are not read yet.
    #[must_use]
    pub fn new(certificate: &Path, key: &Path) -> Self {
        Self { certificate: certificate.to_owned(), key: key.to_owned(), changed: [None; 2] }
    }

    /// Reads the files into TLS settings: TLS 1.2 and 1.3, HTTP/1.1, resumption by tickets that any
    /// core accepts.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn load(&mut self) -> Result<Arc<ServerConfig>, TlsError> {
        let (chain, key) = self.read()?;
        let pair = |error| TlsError::Pair { path: self.certificate.clone(), error };
        let provider = Arc::new(aws_lc_rs::default_provider());
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let mut config =
            builder.map_err(pair)?.with_no_client_auth().with_single_cert(chain, key).map_err(pair)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.ticketer = aws_lc_rs::Ticketer::new().map_err(pair)?;
        Ok(Arc::new(config))
    }

    /// Reads the files of certificate and key again when they were changed; `None` when they were
    /// not.
    pub fn reload(&mut self) -> Option<Result<Arc<ServerConfig>, TlsError>> {
        is_replaced(&self.changed, &self.change_times()).then(|| self.load())
    }

    fn change_times(&self) -> [Option<(i64, i64)>; 2] {
        [changed(&self.certificate), changed(&self.key)]
    }

    fn read(&mut self) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
        self.changed = self.change_times();
        let chain = read_certificates(&self.certificate)?;
        let key = PrivateKeyDer::from_pem_file(&self.key).map_err(|error| TlsError::File {
            path: self.key.clone(),
            wanted: "a private key",
            error,
        })?;
        Ok((chain, key))
    }
}

/// Whether files that had the change times `before` are to be read again. A missing file is
/// probably being replaced, so it is left to the next check.
fn is_replaced(before: &[Option<(i64, i64)>], now: &[Option<(i64, i64)>]) -> bool {
    now != before && !now.contains(&None)
}

/// Reads the certificates in a file, which must have at least one.
fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let all = all.and_then(|all| if all.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(all) });
    all.map_err(|error| TlsError::File { path: path.to_owned(), wanted: "a certificate", error })
}

/// The files of a host's certificate from the operator's CA, and of the CAs that it trusts.
#[derive(Clone, Debug)]
pub struct HostCertificateFiles {
    own: CertificateFiles,
    /// The trusted CAs; `None` if peers need no certificate.
    pub authorities: Option<PathBuf>,
    /// The change time of `authorities` when it was last read.
    authorities_changed: Option<(i64, i64)>,
    /// The name that the certificates of all hosts must have.
    name: Option<ServerName<'static>>,
    /// Whether the last attempt to load the files has failed.
    has_failed: bool,
}

impl HostCertificateFiles {
    pub(crate) fn new(
        own: CertificateFiles,
        authorities: Option<PathBuf>,
        name: Option<ServerName<'static>>,
    ) -> Self {
        Self { own, authorities, authorities_changed: None, name, has_failed: false }
    }

    /// Returns the path of the private key.
    #[must_use]
    pub fn key(&self) -> &Path {
        &self.own.key
    }

    /// Reads the files, and checks the certificate as a peer with the same options would.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn load(&mut self) -> Result<HostCertificate, TlsError> {
        self.authorities_changed = self.authorities.as_deref().and_then(changed);
        let (chain, key) = self.own.read()?;
        let read_rules = |path: &Path| {
            CertificateRules::new(read_certificates(path)?, self.name.clone())
                .map_err(|problem| TlsError::Host { path: path.to_owned(), problem })
        };
        let rules = self.authorities.as_deref().map(read_rules).transpose()?;
        HostCertificate::new(chain, key, rules, UnixTime::now())
            .map_err(|problem| TlsError::Host { path: self.own.certificate.clone(), problem })
    }

    /// Reads the files again if they were changed, or if the last attempt has failed, because a
    /// certificate may have become valid since. Returns `None` otherwise.
    pub fn reload(&mut self) -> Option<Result<HostCertificate, TlsError>> {
        let has_new_authorities = self
            .authorities
            .as_deref()
            .is_some_and(|path| is_replaced(&[self.authorities_changed], &[changed(path)]));
        let is_due = self.has_failed
            || has_new_authorities
            || is_replaced(&self.own.changed, &self.own.change_times());
        let loaded = is_due.then(|| self.load())?;
        self.has_failed = loaded.is_err();
        Some(loaded)
    }
}

/// Returns the TLS version of a connection as the condition key `s3:TlsVersion` writes it.
#[must_use]
pub fn version_name(connection: &rustls::CommonState) -> &'static str {
    if connection.protocol_version() == Some(rustls::ProtocolVersion::TLSv1_3) { "1.3" } else { "1.2" }
}
