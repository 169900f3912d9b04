//! Tests of access control lists, and of the access decision against a slow model of its rules.

mod acl;
mod oracle;
