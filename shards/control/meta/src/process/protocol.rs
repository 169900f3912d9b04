//! The messages between the server and a metadata process.
//!
//! A message is its length as a little-endian `u64`, followed by its postcard encoding. Both sides
//! run the same binary, so the protocol has no version.

use std::{
    borrow::Cow,
    ffi::OsString,
    io::{self, Read, Write},
    os::unix::net::UnixStream,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    MetaStoreError,
    database::{Table, TableScan, TableWrite},
};

const LENGTH_BYTES: usize = size_of::<u64>();

/// A call of the [`Database`](crate::database::Database) method of the same name.
#[derive(Serialize, Deserialize)]
pub(super) enum DatabaseRequest<'r> {
    /// Closes the database, if one is open, and opens that in this directory.
    Open(OsString),
    Get(Table, Vec<u8>),
    Scan(TableScan),
    ReadState,
    Write(Cow<'r, [TableWrite]>),
    HasSpace,
    Usage,
    VerifyPages,
    Verify,
    PollScrub {
        should_wait: bool,
    },
    Digest,
    CopyTo(OsString),
}

/// The result of the method that a request names.
pub(super) type DatabaseResponse<T> = Result<T, RemoteError>;

/// A [`MetaStoreError`], reduced to the cases that callers tell apart.
#[derive(Serialize, Deserialize)]
pub(super) enum RemoteError {
    Full,
    Locked,
    Corrupt(String),
    Other(String),
}

impl From<MetaStoreError> for RemoteError {
    fn from(error: MetaStoreError) -> Self {
        match error {
            MetaStoreError::Full => Self::Full,
            MetaStoreError::Locked => Self::Locked,
            MetaStoreError::Corrupt(reason) => Self::Corrupt(reason),
            // The database decodes no records, so it reports corruption in no other way.
            other => Self::Other(other.to_string()),
        }
    }
}

impl From<RemoteError> for MetaStoreError {
    fn from(error: RemoteError) -> Self {
        match error {
            RemoteError::Full => Self::Full,
            RemoteError::Locked => Self::Locked,
            RemoteError::Corrupt(reason) => Self::Corrupt(reason),
            RemoteError::Other(text) => Self::Remote(text),
        }
    }
}

pub(super) fn send(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut frame = vec![0; LENGTH_BYTES];
    postcard::to_extend(message, &mut frame).map_err(io::Error::other)?;
    let length = (frame.len() - LENGTH_BYTES) as u64;
    frame[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    socket.write_all(&frame)
}

/// Waits for a message. Fails with [`io::ErrorKind::UnexpectedEof`] if the socket was shut down.
pub(super) fn receive<T: DeserializeOwned>(mut socket: &UnixStream) -> io::Result<T> {
    let mut length = [0; LENGTH_BYTES];
    socket.read_exact(&mut length)?;
    let mut message = vec![0; u64::from_le_bytes(length) as usize];
    socket.read_exact(&mut message)?;
    postcard::from_bytes(&message).map_err(io::Error::other)
}
