//! Decides which other hosts this one trusts.
//!
//! A TLS certificate proves only the cluster secret, which a removed host still knows. Therefore
//! each drive also signs the certificate of its process with its own key (`DriveProof`). A process
//! is trusted while one of its drives is
//!
//! - in the cluster map with that key, and not removed; or
//! - not in the map yet, and either invited by a member's join token that is still valid, or in
//!   the map of a member or of the Raft leader, which may be newer than this host's; or
//! - not in the map yet, and no removed drive has had one of this host's secrets.
//!
//! If this host requires certificates from an [`operator_ca`](crate::operator_ca), the one from the
//! process's latest handshake must also still be valid.
//!
//! A host without a cluster trusts all that know the secret. A process that is not trusted gets
//! heartbeats, from which it learns why, and nothing else. The decision is made for each control
//! request, and in each round of heartbeats for the connections of the data cores.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::{Arc, Weak},
    time::Duration,
};

use aws_lc_rs::digest::{SHA256, digest};
use rustls::pki_types::{CertificateDer, UnixTime};
use serde::{Deserialize, Serialize};
use stria_base::Secret;
use stria_placement::{ClusterMap, Drive, DriveId, DriveState, HostId};
use stria_supervisor::{MonoTime, reachable_peers};
use tokio::sync::watch;

use crate::{
    attached::AttachedDrive,
    clock::{self, mono_now},
    drive_key::{DriveProof, Invitation},
    error::PeerError,
    identity::{Identity, KEY_BYTES},
    operator_ca::SharedCertificate,
    secret,
    token::{TokenError, authority_keys},
};

/// The time after which a peer's certificate from the operator's CA is verified again.
const VERIFICATION_INTERVAL: Duration = Duration::from_secs(5);

/// The SHA-256 of a host's certificate, which is new at every start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CertificateId(pub(crate) [u8; 32]);

impl CertificateId {
    /// Returns the id of the first certificate of a chain.
    #[must_use]
    pub fn of(certificates: Option<&[CertificateDer<'_>]>) -> Option<Self> {
        digest(&SHA256, certificates?.first()?).as_ref().try_into().ok().map(Self)
    }

    /// Returns the id that stands for a client without a certificate. It belongs to one TLS session
    /// (RFC 8446, section 7.5), so a server cannot pass a proof for it on to another.
    pub(crate) fn of_session<D>(session: &rustls::ConnectionCommon<D>) -> std::io::Result<Self> {
        session.export_keying_material([0; 32], b"stria join", None).map(Self).map_err(std::io::Error::other)
    }
}

/// The reason why a process that knows the cluster secret is not trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Distrust {
    /// The process has presented no drive.
    #[error("the peer runs no drive")]
    #[serde(rename = "NoNode")]
    NoDrive,
    /// The drive has been removed from the cluster.
    #[error("drive {0} has been removed from the cluster")]
    Removed(DriveId),
    /// The cluster map has another key for the drive.
    #[error("drive {0} has lost its data directory, or belongs to another cluster with the same secret")]
    DifferentKey(DriveId),
    /// The drive is new, and the secret no longer admits new drives.
    #[error(
        "drive {0} needs a join token, because the host of a removed drive knows the cluster secret\nhint: start its host with --cluster-token and the output of `stria cluster token`, or change the secret"
    )]
    NeedsToken(DriveId),
    /// The process's certificate from the operator's CA has become invalid since its handshake.
    #[error("the host's certificate has expired, or its CA is no longer trusted")]
    InvalidCertificate,
}

/// The permission of a host to use data connections, which ends when the host loses its trust.
#[derive(Clone)]
pub struct TrustGrant(Weak<()>);

impl TrustGrant {
    /// Whether the host is still trusted. Reads one word, which changes only when connections open.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// The trusted hosts, as the data cores look them up after a handshake. Clones share the table.
#[derive(Clone)]
pub struct TrustedHosts {
    grants: watch::Sender<BTreeMap<CertificateId, TrustGrant>>,
    _own: Arc<()>,
}

impl TrustedHosts {
    pub(crate) fn new(own: CertificateId) -> Self {
        let holder = Arc::new(());
        let grants = [(own, TrustGrant(Arc::downgrade(&holder)))].into();
        Self { grants: watch::Sender::new(grants), _own: holder }
    }

    /// Returns the grant of the host with this certificate, if it is trusted.
    #[must_use]
    pub fn grant_of(&self, certificate: CertificateId) -> Option<TrustGrant> {
        self.grants.borrow().get(&certificate).filter(|grant| grant.is_valid()).cloned()
    }

    /// Trusts a host until the result is dropped.
    fn grant(&self, certificate: CertificateId) -> Arc<()> {
        let holder = self.grant_of(certificate).and_then(|grant| grant.0.upgrade()).unwrap_or_default();
        self.grants.send_modify(|grants| {
            grants.retain(|_, grant| grant.is_valid());
            grants.insert(certificate, TrustGrant(Arc::downgrade(&holder)));
        });
        holder
    }
}

/// Another process, and the drives that have proven to run in it. Its control connections share it.
pub(crate) struct PeerProcess {
    pub certificate: CertificateId,
    host: HostId,
    /// A drive that stops keeps its entry, because its process may continue to serve clients.
    proofs: RefCell<BTreeMap<DriveId, DriveProof>>,
    /// Present while the process was trusted at the last check.
    grant: RefCell<Option<Arc<()>>>,
    /// The chain of the latest handshake.
    chain: RefCell<Vec<CertificateDer<'static>>>,
    /// The time at which `chain` was last verified; `None` once it has failed.
    verified_at: Cell<Option<MonoTime>>,
}

impl PeerProcess {
    /// Records the chain that a handshake has just verified.
    pub fn set_chain(&self, chain: Option<&[CertificateDer<'static>]>) {
        self.chain.replace(chain.unwrap_or_default().to_vec());
        self.verified_at.set(Some(mono_now()));
    }

    /// Checks that its certificate from the operator's CA, if it needs one, has not become invalid.
    pub fn check_certificate(&self) -> Result<(), Distrust> {
        self.verified_at.get().map(drop).ok_or(Distrust::InvalidCertificate)
    }

    /// Verifies the chain again, if that is due.
    fn verify_chain(&self, operator: &SharedCertificate) {
        let (now, chain) = (mono_now(), self.chain.borrow());
        let is_due =
            self.verified_at.get().is_some_and(|then| now.duration_since(then) >= VERIFICATION_INTERVAL);
        let Some((first, rest)) = chain.split_first().filter(|_| is_due) else { return };
        let verified = operator.current().verify_peer(first, rest, UnixTime::now());
        self.verified_at.set(verified.is_ok().then_some(now));
        if let Err(problem) = verified {
            tracing::warn!(host = %self.host, error = %PeerError::Certificate(problem), "disconnecting a peer");
        }
    }

    /// Verifies and records the proofs of a heartbeat.
    pub fn add_proofs(&self, proofs: &[Arc<DriveProof>]) -> Result<(), PeerError> {
        let mut known = self.proofs.borrow_mut();
        for proof in proofs {
            if known.get(&proof.drive) == Some(proof) {
                continue;
            }
            if !proof.drive.belongs_to(self.host) || !proof.is_valid_for(self.certificate) {
                return Err(PeerError::InvalidProof(proof.drive));
            }
            known.insert(proof.drive, DriveProof::clone(proof));
        }
        Ok(())
    }
}

/// The processes that have connected to this host, or it to them. Runs on the `peers` thread.
pub(crate) struct PeerProcesses {
    /// The ids of this host's secrets.
    secrets: Vec<u32>,
    /// The public keys of the CAs of those secrets.
    authorities: Vec<[u8; KEY_BYTES]>,
    trusted: TrustedHosts,
    /// The certificate of this process, which connects to itself to learn its address.
    own: CertificateId,
    operator: Option<SharedCertificate>,
    processes: RefCell<BTreeMap<CertificateId, Rc<PeerProcess>>>,
}

impl PeerProcesses {
    pub fn new(secret: &Secret, identity: &Identity, operator: Option<SharedCertificate>) -> Self {
        let (trusted, own) = (identity.trusted.clone(), identity.certificate);
        let authorities = authority_keys(secret);
        Self {
            secrets: secret::ids(secret),
            authorities,
            trusted,
            own,
            operator,
            processes: RefCell::default(),
        }
    }

    /// Checks that the token behind `invitation` admits new drives to the cluster of `map` now.
    pub fn check_invitation(&self, invitation: &Invitation, map: &ClusterMap) -> Result<(), TokenError> {
        invitation.check(map.drives.values(), &self.authorities, clock::now_ms() / 1_000)
    }

    /// Returns the process of `host` that has `certificate`. A new one replaces those of that host
    /// that have no control connection.
    pub fn get(&self, host: HostId, certificate: CertificateId) -> Rc<PeerProcess> {
        let mut processes = self.processes.borrow_mut();
        processes.retain(|id, it| *id == certificate || it.host != host || Rc::strong_count(it) > 1);
        let new = || PeerProcess {
            certificate,
            host,
            proofs: RefCell::default(),
            grant: RefCell::default(),
            chain: RefCell::default(),
            verified_at: Cell::new(None),
        };
        processes.entry(certificate).or_insert_with(|| Rc::new(new())).clone()
    }

    /// Decides whether the cluster of `member` trusts `process`, and tells the data cores.
    pub fn check(&self, process: &PeerProcess, member: Option<&AttachedDrive>) -> Result<(), Distrust> {
        let mut decision = member.map_or(Ok(()), |_| Err(Distrust::NoDrive));
        for proof in process.proofs.borrow().values() {
            decision = decision.or_else(|_| member.map_or(Ok(()), |member| self.check_drive(proof, member)));
        }
        let decision = process.check_certificate().and(decision);
        let mut grant = process.grant.borrow_mut();
        if grant.is_some() != decision.is_ok() {
            *grant = decision.ok().map(|()| self.trusted.grant(process.certificate));
        }
        decision
    }

    /// Checks all processes again, and forgets those that are neither trusted nor connected.
    pub fn check_all(&self, member: Option<&AttachedDrive>) {
        let mut processes = self.processes.borrow_mut();
        if let Some(operator) = &self.operator {
            let peers = processes.values().filter(|process| process.certificate != self.own);
            peers.for_each(|process| process.verify_chain(operator));
        }
        processes.retain(|_, process| self.check(process, member).is_ok() || Rc::strong_count(process) > 1);
    }

    fn check_drive(&self, proof: &DriveProof, member: &AttachedDrive) -> Result<(), Distrust> {
        let (id, map) = (proof.drive, member.local.cluster_map());
        let leads = |id| member.local.raft_status().leader == Some(id);
        match map.drives.get(&id) {
            Some(drive) if is_member_with(drive, &proof.key) => return Ok(()),
            // The leader may have to finish replicating its own removal.
            Some(drive) if drive.keys.public == proof.key && leads(id) => return Ok(()),
            Some(drive) if drive.state == DriveState::Removed => return Err(Distrust::Removed(id)),
            Some(_) => return Err(Distrust::DifferentKey(id)),
            None => {}
        }
        let knows_secret = |drive: &Drive| {
            drive.state == DriveState::Removed
                && drive.keys.secrets.iter().any(|id| self.secrets.contains(id))
        };
        let is_current = |it: &Invitation| self.check_invitation(it, &map).is_ok();
        let is_invited = proof.invitation.as_ref().is_some_and(is_current);
        let is_in_newer_map = || {
            let is_member = |id| map.drives.get(&id).is_some_and(|drive| drive.state != DriveState::Removed);
            member.connections.with_table(|table| {
                reachable_peers(&table.peers, mono_now())
                    .filter(|(id, _)| is_member(*id) || leads(*id))
                    .filter_map(|(_, peer)| peer.heartbeat.drives.get(&id))
                    .any(|drive| is_member_with(drive, &proof.key))
            })
        };
        let is_admitted = is_invited || !map.drives.values().any(knows_secret) || is_in_newer_map();
        is_admitted.then_some(()).ok_or(Distrust::NeedsToken(id))
    }
}

/// Whether `drive` belongs to the cluster, and has the public key `key`.
pub(crate) fn is_member_with(drive: &Drive, key: &str) -> bool {
    drive.state != DriveState::Removed && drive.keys.public == key
}
