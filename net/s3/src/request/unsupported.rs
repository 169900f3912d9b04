//! Headers that ask for something this server does not do yet.
//!
//! Invariant: an object is never stored with less protection than its headers requested; the
//! request is refused instead. Runs on any core.

use stria_http::Head;

use crate::error::S3Error;

/// Headers that are refused with 501, whatever their value.
const NOT_YET: [&str; 1] = ["x-amz-server-side-encryption-context"];

/// Refuses a request whose headers request something that is not implemented.
///
/// # Errors
/// `NotImplemented` naming the header.
pub fn check(head: &Head) -> Result<(), S3Error> {
    for (name, _) in head.headers() {
        // The first bytes of nearly every header already show that it is not in the list.
        if !name.get(..6).is_some_and(|start| start.eq_ignore_ascii_case(b"x-amz-")) {
            continue;
        }
        if let Some(known) = NOT_YET.iter().find(|known| name.eq_ignore_ascii_case(known.as_bytes())) {
            return Err(S3Error::header_not_implemented(known));
        }
    }
    Ok(())
}
