//! Errors of control connections. Operators see them when a drive waits for its peers.

use std::{io, net::SocketAddr};

use rustls::{AlertDescription, CertificateError};
use stria_placement::{DriveId, HostId};

use crate::{operator_ca::CertificateProblem, trust::Distrust};

/// The reason why a connection to a peer could not be established or was closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error(transparent)]
    Io(io::Error),
    #[error("invalid message: {0}")]
    InvalidMessage(#[from] serde_json::Error),
    #[error("invalid message: a heartbeat does not follow from the previous one")]
    InconsistentHeartbeat,
    #[error("timed out")]
    Timeout,
    #[error("connection lost")]
    Disconnected,
    #[error("the peer has a different cluster secret")]
    DifferentSecret,
    #[error("the peer's certificate {0}; {hint}", hint = .0.hint())]
    Certificate(CertificateProblem),
    #[error(
        "the peer has refused this host's certificate; set --node-tls-cert to a valid one from a CA in the peer's --node-tls-ca (see docs/how-to/host-certificates.md)"
    )]
    CertificateRefused,
    #[error(
        "the peer runs an incompatible release; install the same release on both (see docs/how-to/upgrade.md)"
    )]
    IncompatibleRelease,
    #[error(
        "the peer has another restore id, because the two have not taken part in the same recovery from copies (see docs/how-to/start-from-copies.md)"
    )]
    DifferentRestoreId,
    #[error("drive {0} has lost its data directory, or belongs to another cluster with the same secret")]
    DifferentCluster(DriveId),
    #[error("drive {0} was left out of a disaster recovery, or was recovered separately")]
    DifferentGeneration(DriveId),
    #[error(
        "drive {0} and this drive have continued the cluster's history in different ways, because some drives were started from old copies; keep the data of the side that has a quorum, and replace the drives of the other (see docs/how-to/start-from-copies.md)"
    )]
    DifferentHistory(DriveId),
    #[error(
        "the peer also has drive {0}; give each host a unique --node-id, or rename one if two names stand for this id"
    )]
    SameDriveId(DriveId),
    #[error("the peer and {other_address} both have drive {drive}; give each host a unique --node-id")]
    DuplicateDriveId { drive: DriveId, other_address: String },
    #[error("the connection is forwarded to {0}; behind NAT or a proxy, list the hosts in --seeds")]
    Forwarded(SocketAddr),
    #[error("the peer claims to be drive {0}, but its certificate names another host")]
    ForeignDrive(DriveId),
    #[error("the peer claims to be host {0}, but its certificate names another host")]
    CertificateMismatch(HostId),
    #[error("it is none of the members that the token names")]
    NotInToken,
    #[error("the signature of drive {0} is invalid")]
    InvalidProof(DriveId),
    #[error(transparent)]
    Distrust(#[from] Distrust),
}

impl PeerError {
    /// Whether one end has refused the other for its certificate from the operator's CA.
    pub fn concerns_certificate(&self) -> bool {
        matches!(self, Self::Certificate(_) | Self::CertificateRefused)
    }
}

impl From<io::Error> for PeerError {
    fn from(error: io::Error) -> Self {
        match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
            // Each cluster secret yields its own certificate authority.
            Some(rustls::Error::InvalidCertificate(
                CertificateError::BadSignature | CertificateError::UnknownIssuer,
            )) => Self::DifferentSecret,
            Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => {
                Self::IncompatibleRelease
            }
            Some(rustls::Error::InvalidCertificate(CertificateError::Other(other))) => {
                let problem = other.0.downcast_ref::<CertificateProblem>().cloned();
                problem.map_or(Self::Io(error), Self::Certificate)
            }
            Some(rustls::Error::AlertReceived(
                AlertDescription::CertificateUnknown | AlertDescription::CertificateRequired,
            )) => Self::CertificateRefused,
            _ => Self::Io(error),
        }
    }
}
