//! The errors of remotes, classified by what the caller may do next.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

/// A remote is misconfigured, or an exchange with it failed.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct RemoteError {
    /// The class of the failure.
    pub kind: RemoteErrorKind,
    /// A description without secrets or HTTP response bodies.
    pub message: String,
}

/// The class of a [`RemoteError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemoteErrorKind {
    /// The URL or another setting is invalid.
    InvalidConfig,
    /// The egress rules forbid the address.
    AddressNotAllowed,
    /// Nothing was sent, or the connection broke.
    Unreachable,
    /// A speculative request was not sent, because others need the connections.
    Busy,
    /// The remote did not respond in time. The request may still take effect.
    TimedOut,
    /// The remote responded with an error that may go away, such as 403, 404 or 503.
    Rejected,
    /// The remote will never accept this message: 400, 413, 422, or a broker's size limit.
    Refused,
}

impl RemoteError {
    pub(crate) fn new(kind: RemoteErrorKind, message: impl Display) -> Self {
        Self { kind, message: message.to_string() }
    }

    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(RemoteErrorKind::InvalidConfig, message)
    }

    pub(crate) fn unreachable(message: impl Display) -> Self {
        Self::new(RemoteErrorKind::Unreachable, message)
    }

    pub(crate) fn rejected(message: impl Display) -> Self {
        Self::new(RemoteErrorKind::Rejected, message)
    }

    pub(crate) fn refused(message: impl Display) -> Self {
        Self::new(RemoteErrorKind::Refused, message)
    }

    pub(crate) fn timed_out() -> Self {
        Self::new(RemoteErrorKind::TimedOut, "the remote did not respond in time")
    }

    pub(crate) fn closed() -> Self {
        Self::unreachable("the connection was closed")
    }

    /// Describes a broken connection by the innermost cause of `error`.
    pub(crate) fn broken(error: &(dyn std::error::Error + 'static)) -> Self {
        let cause = std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error);
        Self::unreachable(format!("the connection failed: {cause}"))
    }
}
