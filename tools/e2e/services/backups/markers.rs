//! Delete markers that a backup fetches, because they have replaced a version since its scan.

use stria_backup::protocol::{Frame, Message};
use stria_engine::{
    backup::{ScanCursor, ScannedRow},
    codec, keys,
};

use super::*;

/// Sends `message` to a route below `backup`, and returns the first message of the response.
fn exchange(store: &Store, route: &str, message: &Message) -> Message {
    let mut request = Vec::new();
    message.append_to(&mut request);
    let response = store.ok(post(&format!("/-/v1/backup/{route}"), request));
    let Ok(Frame::Message(first)) = Frame::read(&mut &response.body[..]) else { panic!("no message") };
    first
}

fn scan_markers(store: &Store, pg: u16) -> Vec<ScannedRow> {
    let mut rows = Vec::new();
    let mut next = Some(ScanCursor::default());
    while let Some(cursor) = next {
        let response = exchange(store, &format!("rows/{pg}"), &Message::Scan(cursor));
        let Message::Page(page) = response else { panic!("no page") };
        rows.extend(page.groups.into_iter().flat_map(|group| group.rows));
        next = page.next;
    }
    rows.retain(|row| {
        keys::bucket_and_kind(&row.key)
            .is_some_and(|(bucket, _)| keys::version_of(bucket, &row.key).is_some())
            && codec::decode_head(&row.meta).is_some_and(|head| head.is_delete_marker)
    });
    rows
}

#[test]
fn a_fetched_delete_marker_equals_the_scanned_one() {
    let store = Store::start(&["--pg-count=8", "--bucket-defaults=classic"]);
    store.create_versioned("docs");
    // This marker has another owner than the bucket.
    store.ok(put("/docs?acl", "").with("x-amz-acl", "public-read-write"));
    delete("/docs/key").send_anonymously_to(store.ports.s3).expect(204);
    store.ok(put("/docs/key", "expired"));
    let rule = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>\
        <Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>";
    store.ok(document("/docs?lifecycle", rule));
    store.run("tier run docs");

    let mut is_by_rule = Vec::new();
    let mut has_owner = Vec::new();
    for pg in 0..8 {
        for row in scan_markers(&store, pg) {
            let scanned = codec::decode(&row.meta).expect("metadata");
            let response = exchange(&store, &format!("objects/{pg}"), &Message::Row(row.clone()));
            let Message::Row(fetched) = response else { panic!("no row") };
            assert_eq!(fetched.meta, row.meta);
            is_by_rule.push(scanned.etag.md5 != [0; 16]);
            has_owner.push(!scanned.acl.is_empty());
        }
    }
    assert_eq!(is_by_rule, [true, false]);
    assert_eq!(has_owner, [false, true]);
}
