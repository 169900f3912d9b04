//! Applies the declared buckets, identities and remotes once the host serves.
//!
//! They go through the S3 port like any client's requests, so the same rules check them.

use std::{sync::atomic::Ordering, time::Duration};

use tokio::sync::oneshot;

use super::Host;
use crate::serve::banner::local_endpoint;

/// The time for which the start waits. A cluster may need longer to get a quorum.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

impl Host {
    /// Applies the declarations, and then makes health checks report that the start is over.
    pub async fn finish_start(&self) {
        let member = self.running_drives().into_iter().find_map(|drive| drive.cluster);
        if let Some((options, member)) = self.config.cluster.as_ref().zip(member) {
            super::options::warn_of_unused(&self.config, options, &member.state().cluster);
        }
        if let Some(done) = self.begin_setup() {
            drop(tokio::time::timeout(START_TIMEOUT, done).await);
        }
        self.is_ready.store(true, Ordering::Relaxed);
    }

    /// Starts a thread that repeats the declarations until no failure is transient.
    fn begin_setup(&self) -> Option<oneshot::Receiver<()>> {
        let apply = self.config.setup.applier.filter(|_| !self.config.setup.is_empty())?;
        let (config, url) = (self.config.clone(), local_endpoint(&self.config, self.listen_address()?));
        let (root, errors) = (self.cores().identity.credentials.clone(), self.setup_errors.clone());
        let (done, receiver) = oneshot::channel();
        let run = move || {
            let (_done, mut delay) = (done, RETRY_DELAY_MIN);
            loop {
                let failures = apply(&config, &url, root.clone());
                errors.store(failures.len(), Ordering::Relaxed);
                let retries = failures.iter().any(|failure| failure.is_transient);
                for failure in failures.iter().filter(|_| !retries || delay > START_TIMEOUT / 4) {
                    let (subject, error) = (&failure.subject, &failure.error);
                    let error = error.to_string().replace('\n', "; ");
                    tracing::error!(%subject, %error, retries, "cannot apply a declaration");
                }
                if !retries {
                    return;
                }
                std::thread::sleep(delay);
                delay = RETRY_DELAY_MAX.min(2 * delay);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("stria-setup".to_owned()).spawn(run) {
            tracing::error!(%error, "cannot apply the declarations");
            self.setup_errors.store(1, Ordering::Relaxed);
        }
        Some(receiver)
    }
}
