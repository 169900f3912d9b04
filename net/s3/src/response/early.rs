//! The end of a response whose status 200 was sent before its outcome was known.

use crate::xml::{DECLARATION, Writer};

/// Converts an ordinary response into the rest of an early one, whose head and XML declaration have
/// been sent. The version id in `head` becomes the last element of the document.
#[must_use]
pub fn after_early_status(head: &[u8], document: &[u8]) -> Vec<u8> {
    let root = document.strip_prefix(DECLARATION).unwrap_or(document);
    let closing_tag = root.iter().rposition(|byte| *byte == b'<').unwrap_or(root.len());
    let mut out = root[..closing_tag].to_vec();
    let mut lines = head.split(|byte| *byte == b'\n');
    if let Some(id) = lines.find_map(|line| line.strip_prefix(b"x-amz-version-id:")) {
        Writer::fragment(&mut out).bytes("VersionId", id.trim_ascii());
    }
    out.extend_from_slice(&root[closing_tag..]);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_new_version_id_moves_into_the_document() {
        let document = [DECLARATION, &b"<Result><ETag>e</ETag></Result>"[..]].concat();
        let source = "HTTP/1.1 200 OK\r\nx-amz-copy-source-version-id: 1\r\n";
        assert_eq!(after_early_status(source.as_bytes(), &document), b"<Result><ETag>e</ETag></Result>");
        let both = format!("{source}x-amz-version-id: 2\r\n\r\n");
        assert_eq!(
            after_early_status(both.as_bytes(), &document),
            b"<Result><ETag>e</ETag><VersionId>2</VersionId></Result>"
        );
    }
}
