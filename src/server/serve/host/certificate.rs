//! Loads and reloads the host's certificate from the operator's CA. Runs on the control thread.

use rustls::pki_types::UnixTime;
use stria_config::tls::{HostCertificateFiles, LOOK_INTERVAL, TlsError};
use stria_peer::operator_ca::SharedCertificate;

use crate::{serve::checks, task};

/// The time between two warnings that the certificate expires, in seconds.
const WARNING_INTERVAL_S: u64 = 3_600;

/// A certificate that is in use, and the files from which it is renewed.
pub(super) struct WatchedCertificate {
    files: HostCertificateFiles,
    pub shared: SharedCertificate,
}

impl WatchedCertificate {
    pub fn load(mut files: HostCertificateFiles) -> Result<Self, TlsError> {
        checks::warn_if_accessible(files.key());
        if files.authorities.is_none() {
            tracing::warn!("other hosts need no certificate; set --node-tls-ca once all of them have one");
        }
        Ok(Self { shared: SharedCertificate::new(files.load()?), files })
    }

    /// Applies every change of the files, and warns before the certificate expires. Never returns.
    pub async fn watch(self) {
        let Self { mut files, shared } = self;
        let (mut last_error, mut next_warning_s) = (None, 0);
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let reloaded;
            (reloaded, files) = task::blocking(move || (files.reload(), files)).await;
            match reloaded.map(|loaded| loaded.map_err(|error| error.to_string().replace('\n', "; "))) {
                None => {}
                Some(Ok(certificate)) => {
                    shared.replace(certificate);
                    (last_error, next_warning_s) = (None, 0);
                    tracing::info!("reloaded the TLS certificate and the CAs of the peer port");
                }
                Some(Err(error)) if last_error.as_ref() == Some(&error) => {}
                Some(Err(error)) => {
                    tracing::error!(%error, "cannot reload the TLS certificate of the peer port; keeping the previous one");
                    shared.mark_failed_reload();
                    last_error = Some(error);
                }
            }
            let now = UnixTime::now();
            let Some(seconds_left) =
                shared.seconds_left_if_few(now).filter(|_| now.as_secs() >= next_warning_s)
            else {
                continue;
            };
            if seconds_left == 0 {
                next_warning_s = now.as_secs() + WARNING_INTERVAL_S;
                tracing::error!(
                    "the certificate in --node-tls-cert has expired, so other hosts refuse this one; renew it"
                );
            } else {
                next_warning_s = now.as_secs() + WARNING_INTERVAL_S.min(seconds_left);
                tracing::warn!(
                    seconds_left,
                    "the certificate in --node-tls-cert is expiring; renew it, or other hosts will refuse this one"
                );
            }
        }
    }
}
