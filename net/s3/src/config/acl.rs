//! Reads access control lists from requests, and writes them in responses.
//!
//! Invariant: an access control list in a request is taken whole or refused, never stored in part.
//! Runs on any core. `stria_bucket::Acl` is the stored form of the list, and decides what the list
//! permits.

mod request;
#[cfg(test)]
mod tests;

use stria_bucket::Grantee;
pub use stria_bucket::{ANONYMOUS_ID, Acl};

pub use self::request::{Directory, Parties, check_closed, from_document, from_headers, is_harmless, of_put};
use crate::{response::Owner, xml::Writer};

/// Canonical id of the AWS service that bundles machine images, to which `aws-exec-read` grants
/// access.
const EXEC_ID: &str = "6aa5a366c34c1cbe25dc49211496e913e0351eb0e8c37aa3477e40942ec6b97c";
/// Most grants that an access control list may have.
pub const GRANTS_MAX: usize = 100;

/// Writes an access control list as the response to a request that reads it. `shown` gives the id
/// and the name to show for an account, from its canonical id.
pub fn write<'a>(acl: &'a Acl, out: &mut Vec<u8>, shown: impl Fn(&'a str) -> Owner<'a>) {
    let mut xml = Writer::document(out);
    xml.open_root("AccessControlPolicy");
    shown(&acl.owner).write("Owner", &mut xml);
    xml.open("AccessControlList");
    // S3 specifies no order. Groups come first, as in Ceph, whose tests compare by position.
    let mut grants = Vec::from_iter(&acl.grants);
    grants.sort_by_key(|grant| matches!(grant.grantee, Grantee::Id(_)));
    for grant in grants {
        xml.open("Grant");
        match &grant.grantee {
            Grantee::Id(id) => {
                xml.open_grantee("CanonicalUser");
                shown(id).write_fields(&mut xml);
            }
            group => {
                xml.open_grantee("Group");
                xml.optional("URI", group.uri());
            }
        }
        xml.close("Grantee");
        xml.text("Permission", grant.permission.name());
        xml.close("Grant");
    }
    xml.close("AccessControlList");
    xml.close("AccessControlPolicy");
}
