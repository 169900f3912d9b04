//! The server's certificate.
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
    pki_types::{CertificateDer, PrivateKeyDer, pem, pem::PemObject},
    server::NoServerSessionStorage,
};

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
        self.changed = [changed(&self.certificate), changed(&self.key)];
        let chain: Result<Vec<CertificateDer<'static>>, _> =
            CertificateDer::pem_file_iter(&self.certificate).and_then(Iterator::collect);
        let chain =
            chain.and_then(|chain| if chain.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(chain) });
        let chain = chain.map_err(|error| TlsError::File {
            path: self.certificate.clone(),
            wanted: "a certificate",
            error,
        })?;
        let key = PrivateKeyDer::from_pem_file(&self.key).map_err(|error| TlsError::File {
            path: self.key.clone(),
            wanted: "a private key",
            error,
        })?;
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
        let now = [changed(&self.certificate), changed(&self.key)];
        // A missing file is probably being replaced, so leave it to the next check.
        if now == self.changed || now.contains(&None) {
            return None;
        }
        Some(self.load())
    }
}

/// Returns the TLS version of a connection as the condition key `s3:TlsVersion` writes it.
#[must_use]
pub fn version_name(connection: &rustls::CommonState) -> &'static str {
    if connection.protocol_version() == Some(rustls::ProtocolVersion::TLSv1_3) { "1.3" } else { "1.2" }
}
