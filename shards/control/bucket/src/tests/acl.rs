//! Stored access control lists read back as they were, and corrupt ones are refused.

use proptest::prelude::*;

use crate::Acl;

#[test]
fn corrupt_acls_do_not_decode() {
    for stored in ["", "\nrbob", "alice\n", "alice\nr", "alice\nxbob", "alice\n\nrbob"] {
        assert_eq!(Acl::decode(stored.as_bytes()), None, "{stored:?}");
    }
}

proptest! {
    #[test]
    fn decoding_never_panics_and_encoding_is_read_back(bytes: Vec<u8>) {
        if let Some(acl) = Acl::decode(&bytes) {
            prop_assert_eq!(Acl::decode(acl.encode().as_bytes()), Some(acl));
        }
    }
}
