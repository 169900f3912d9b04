//! The client side of a backup hold, which keeps a running server from reusing space that the
//! backup may still need.
//!
//! The lease is renewed for as long as the value lives, and expires on the server if this process
//! dies. A separate thread renews it, because one read from a slow drive can outlast the lease.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use stria_api::client::AdminClient;
use stria_datadir::backup::BackupStarted;
use stria_placement::NodeId;
use stria_store::{BACKUP_HOLD_TTL_NS, VolumeImage};

use super::BackupError;

/// Pause between two renewals.
const RENEW_PAUSE: Duration = Duration::from_nanos(BACKUP_HOLD_TTL_NS / 5);
/// Pause between two attempts to begin a lease while the server starts.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A lease: until it ends, the server does not reuse space that comes free.
pub struct Lease {
    admin: AdminClient,
    node: NodeId,
    id: u64,
    is_lost: Arc<AtomicBool>,
    /// A thread renews the lease for as long as this sender exists.
    _alive: mpsc::Sender<()>,
}

impl Lease {
    /// Begins a lease at the server with the admin port `admin`, and waits while this server is
    /// still starting. `node` selects one of several drives. Also returns what has to be copied of
    /// each volume.
    ///
    /// # Errors
    /// When the server does not respond, or rejects.
    pub fn begin(admin: AdminClient, node: NodeId) -> Result<(Self, Vec<VolumeImage>), BackupError> {
        let mut waits = false;
        let begun = loop {
            match admin.request("POST", &format!("/backup?node={node}")).map_err(BackupError::Admin)? {
                (200, body) => break body,
                (503, why) => {
                    if !std::mem::replace(&mut waits, true) {
                        eprintln!("waiting: {}", why.trim_end());
                    }
                    thread::sleep(RETRY_PAUSE);
                }
                (_, why) => return Err(BackupError::Refused(why)),
            }
        };
        let begun: Option<BackupStarted> = serde_json::from_str(&begun).ok();
        let decoded = begun.and_then(|BackupStarted { id, volumes }| {
            Some((id, volumes.into_iter().map(|image| image.decode()).collect::<Option<Vec<_>>>()?))
        });
        let (id, images) = decoded.ok_or_else(|| {
            BackupError::Refused(format!(
                "{} is not the admin port of a Stria server of this release",
                admin.address
            ))
        })?;
        let (alive, ended) = mpsc::channel::<()>();
        let is_lost = Arc::new(AtomicBool::new(false));
        let (lost_flag, renewing) = (is_lost.clone(), admin.clone());
        thread::spawn(move || {
            while ended.recv_timeout(RENEW_PAUSE) == Err(mpsc::RecvTimeoutError::Timeout) {
                // A failed renewal is retried later. Only the response to [`Lease::end`] tells for
                // certain whether the lease held.
                if let Ok((410, _)) = renewing.request("POST", &format!("/backup/renew?id={id}&node={node}"))
                {
                    lost_flag.store(true, Ordering::Relaxed);
                }
            }
        });
        Ok((Self { admin, node, id, is_lost, _alive: alive }, images))
    }

    /// Whether the server has ended the lease: then the rest need not be copied, because the backup
    /// cannot succeed.
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    /// Ends the lease.
    ///
    /// # Errors
    /// `Refused` when the server had ended the lease before: the copy may then mix old and new
    /// data, and is no backup.
    pub fn end(self) -> Result<(), BackupError> {
        let path = format!("/backup/end?id={}&node={}", self.id, self.node);
        match self.admin.request("POST", &path).map_err(BackupError::Admin)? {
            (200, _) => Ok(()),
            (_, why) => Err(BackupError::Refused(why)),
        }
    }
}
