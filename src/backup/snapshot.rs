//! The snapshot that a backup reads, and the hosts through which it does so.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use stria_api::{
    backup::BackupRenewal,
    routes::{BeginBackup, Call, EndBackup, RenewBackup},
};
use stria_base::history::SnapshotId;
use stria_client::{Request, RequestError, retry::Transient};

use crate::{BackupError, Endpoint, endpoint::retry_read, transfer::Transfer};

/// The store deletes a snapshot that has not been renewed for a minute.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a request about the snapshot `id`. It ends soon enough for the next renewal.
fn request_about<C: Call<Request = ()>>(id: SnapshotId) -> Request {
    let mut request = C::request_with(&[&id.to_string()], &());
    request.timeout = RENEWAL_INTERVAL;
    request
}

/// A snapshot of all buckets. A thread renews it until it is dropped, which deletes it.
pub(crate) struct Snapshot<'a> {
    server: &'a Endpoint,
    pub id: SnapshotId,
    unavailable_pgs: BTreeSet<usize>,
    /// Dropping this ends the thread.
    _renewing: mpsc::Sender<()>,
}

impl<'a> Snapshot<'a> {
    pub fn begin(server: &'a Endpoint) -> Result<Self, BackupError> {
        let begun = server.call::<BeginBackup>(&[], &())?;
        let (_renewing, dropped) = mpsc::channel();
        let (client, renewal) = (server.0.clone(), request_about::<RenewBackup>(begun.snapshot));
        thread::spawn(move || {
            while dropped.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // If too many renewals fail, the reads report that the snapshot has lapsed.
                let _ = client.fetch_once(&renewal);
            }
        });
        let unavailable_pgs = begun.unavailable_pgs.iter().map(|pg| pg.0.into()).collect();
        Ok(Self { server, id: begun.snapshot, unavailable_pgs, _renewing })
    }

    /// Whether `pg` is part of the snapshot.
    pub fn has(&self, pg: usize) -> bool {
        !self.unavailable_pgs.contains(&pg)
    }

    /// Fails unless the snapshot still exists.
    pub fn renew(&self) -> Result<(), BackupError> {
        let renewal = self.server.call::<RenewBackup>(&[&self.id.to_string()], &())?;
        if renewal.exists { Ok(()) } else { Err(BackupError::SnapshotLapsed) }
    }
}

impl Drop for Snapshot<'_> {
    fn drop(&mut self) {
        // If this fails, the snapshot lapses.
        let _ = self.server.0.fetch_once(&request_about::<EndBackup>(self.id));
    }
}

struct Host<'a> {
    endpoint: &'a Endpoint,
    has_failed: AtomicBool,
}

/// Sends each read to the host that had the PG's primary when the backup began. Any host can serve
/// any PG, so a later failover only adds a hop.
pub(crate) struct Hosts<'a> {
    server: &'a Endpoint,
    transfer: &'a Transfer,
    hosts: Vec<Host<'a>>,
    /// The index in `hosts` for each PG whose primary one of them has.
    primaries: BTreeMap<usize, usize>,
}

impl<'a> Hosts<'a> {
    /// Asks `endpoints` for their PGs. Only a host of the same store knows the snapshot.
    ///
    /// # Errors
    /// If an endpoint refuses the credentials or belongs to another store. One that is down only
    /// causes a warning.
    pub fn ask(
        snapshot: &Snapshot<'a>,
        endpoints: &'a [Endpoint],
        transfer: &'a Transfer,
    ) -> Result<Self, BackupError> {
        let renewal = request_about::<RenewBackup>(snapshot.id);
        let ask = |endpoint: &Endpoint| endpoint.0.fetch_once(&renewal)?.parse::<BackupRenewal>();
        let mut all =
            Self { server: snapshot.server, transfer, hosts: Vec::new(), primaries: BTreeMap::new() };
        for endpoint in endpoints {
            let reason = match ask(endpoint) {
                Ok(BackupRenewal { exists: true, local_pgs }) => {
                    all.primaries.extend(local_pgs.iter().map(|pg| (pg.0.into(), all.hosts.len())));
                    all.hosts.push(Host { endpoint, has_failed: AtomicBool::new(false) });
                    continue;
                }
                Err(error) if error.is_transient() => {
                    all.warn_of(&error);
                    continue;
                }
                Ok(_) => snapshot.renew().map(|()| "it belongs to another store".to_owned())?,
                Err(error) => error.to_string(),
            };
            return Err(BackupError::Invalid(format!(
                "cannot read from {}: {reason}\nhint: --hosts takes the S3 endpoints of this store's hosts",
                endpoint.0.endpoint
            )));
        }
        Ok(all)
    }

    fn warn_of(&self, error: &RequestError) {
        self.transfer.warn(&format!("{error}; reading through {} instead", self.server.0.endpoint));
    }

    /// Runs `attempt` with the host of `pg`. If that has ever failed, runs it with the store's
    /// endpoint, and with retries.
    pub fn read<T>(
        &self,
        pg: usize,
        mut attempt: impl FnMut(&Endpoint) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        let host = self.primaries.get(&pg).map(|index| &self.hosts[*index]);
        if let Some(host) = host.filter(|host| !host.has_failed.load(Relaxed)) {
            match attempt(host.endpoint) {
                // The attempt may also have failed to write to the repository.
                Err(BackupError::Request(error)) if error.endpoint() == Some(&host.endpoint.0.endpoint) => {
                    if !error.is("SlowDown") && !host.has_failed.swap(true, Relaxed) {
                        self.warn_of(&error);
                    }
                }
                Err(BackupError::Request(_) | BackupError::PgUnavailable) => {}
                outcome => return outcome,
            }
        }
        retry_read(|| attempt(self.server))
    }
}
