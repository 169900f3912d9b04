//! Multipart uploads: parts come in any order, their numbers and sizes have the limits of S3, and
//! CompleteMultipartUpload makes the whole object at once or nothing.

use stria_harness::{
    multipart::{PART_BYTES, complete, create, part},
    *,
};
use stria_s3::checksum::{Algorithm, Hasher};

#[test]
fn parts_can_be_uploaded_in_any_order() {
    let target = bucket("multi") + "/key%20%2B";
    let data = body(2 * PART_BYTES + 77, 1);
    let create = post(&format!("{target}?uploads"), "").with("content-type", "m/p").with("x-amz-meta-a", "1");
    let id = create.expect(200).element("UploadId").expect("an upload id");
    let last = part(&target, &id, 9, &data[2 * PART_BYTES..]);
    let replaced = part(&target, &id, 2, b"another body that is replaced");
    let first = part(&target, &id, 2, &data[..PART_BYTES]);
    let second = part(&target, &id, 5, &data[PART_BYTES..2 * PART_BYTES]);
    get(&target).expect_error(404, "NoSuchKey");
    complete(&target, &id, &[(2, &replaced), (5, &second), (9, &last)]).expect_error(400, "InvalidPart");
    let done = complete(&target, &id, &[(2, &first), (5, &second), (9, &last)]).expect(200);
    let etag = done.element("ETag").expect("an ETag").replace("&quot;", "\"");
    assert!(etag.ends_with("-3\""), "{etag}");
    let got = get(&target).expect(200).expect_body(&data);
    assert_eq!((got.must("etag"), got.must("content-type"), got.must("x-amz-meta-a")), (&*etag, "m/p", "1"));
    // A client that lost the response may repeat the request.
    complete(&target, &id, &[(2, &first), (5, &second), (9, &last)]).expect(200);
    for (first, last) in
        [(PART_BYTES - 1, PART_BYTES), (0, 2 * PART_BYTES + 10), (2 * PART_BYTES - 3, data.len() - 1)]
    {
        let range = get(&target).with("range", &format!("bytes={first}-{last}"));
        range.expect(206).expect_body(&data[first..=last]);
    }
    let second =
        get(&format!("{target}?partNumber=2")).expect(206).expect_body(&data[PART_BYTES..2 * PART_BYTES]);
    assert_eq!(second.must("x-amz-mp-parts-count"), "3");
    get(&format!("{target}?partNumber=4")).expect_error(416, "InvalidPartNumber");
}

#[test]
fn complete_rejects_invalid_part_lists() {
    let target = bucket("multi-refused") + "/key";
    let id = create(&target);
    let (one, two) = (part(&target, &id, 1, b"small"), part(&target, &id, 2, b"small too"));
    complete(&target, &id, &[(1, &one), (2, &two)]).expect_error(400, "EntityTooSmall");
    complete(&target, &id, &[(2, &two), (1, &one)]).expect_error(400, "InvalidPartOrder");
    complete(&target, &id, &[(1, &one), (1, &one)]).expect_error(400, "InvalidPartOrder");
    complete(&target, &id, &[(3, &one)]).expect_error(400, "InvalidPart");
    complete(&target, &id, &[]).expect_error(400, "MalformedXML");
    complete(&target, "no-such-id", &[(1, &one)]).expect_error(404, "NoSuchUpload");
    get(&target).expect_error(404, "NoSuchKey");
    complete(&target, &id, &[(1, &one)]).expect(200);
    get(&target).expect(200).expect_body(b"small");
}

#[test]
fn part_numbers_range_from_1_to_10000() {
    let target = bucket("part-numbers") + "/key";
    let id = create(&target);
    for number in ["0", "10001", "-1", "x", ""] {
        put(&format!("{target}?partNumber={number}&uploadId={id}"), "x").expect_error(400, "InvalidArgument");
    }
    let last = part(&target, &id, 10_000, b"x");
    complete(&target, &id, &[(10_000, &last)]).expect(200);
}

#[test]
fn an_aborted_upload_is_gone() {
    let target = bucket("abort") + "/key";
    let id = create(&target);
    part(&target, &id, 1, &body(100_000, 1));
    delete(&format!("{target}?uploadId={id}")).expect(204);
    get(&format!("{target}?uploadId={id}")).expect_error(404, "NoSuchUpload");
    put(&format!("{target}?partNumber=1&uploadId={id}"), "x").expect_error(404, "NoSuchUpload");
    get(&target).expect_error(404, "NoSuchKey");
}

#[test]
fn uploads_and_parts_are_listed() {
    let bucket = bucket("list-uploads");
    let ids: Vec<String> = (0..3).map(|i| create(&format!("{bucket}/key{i}"))).collect();
    let listed = get(&format!("{bucket}?uploads")).expect(200).text();
    assert_eq!(elements(&listed, "UploadId"), ids);
    let page = get(&format!("{bucket}?uploads&max-uploads=2")).expect(200);
    assert_eq!(page.element("IsTruncated").as_deref(), Some("true"));
    let (key, id) = (
        page.element("NextKeyMarker").expect("a marker"),
        page.element("NextUploadIdMarker").expect("an id"),
    );
    let rest = get(&format!("{bucket}?uploads&key-marker={key}&upload-id-marker={id}")).expect(200);
    assert_eq!(elements(&rest.text(), "UploadId"), [ids[2].clone()]);
    for number in [7, 3, 5] {
        part(&format!("{bucket}/key0"), &ids[0], number, &body(number as usize, 1));
    }
    let parts = get(&format!("{bucket}/key0?uploadId={}", ids[0])).expect(200).text();
    assert_eq!(elements(&parts, "PartNumber"), ["3", "5", "7"]);
    assert_eq!(elements(&parts, "Size"), ["3", "5", "7"]);
    let page = get(&format!("{bucket}/key0?uploadId={}&max-parts=2", ids[0])).expect(200);
    assert_eq!(
        (page.element("IsTruncated").as_deref(), page.element("NextPartNumberMarker").as_deref()),
        (Some("true"), Some("5"))
    );
    // A bucket that has only uploads in progress can be deleted.
    delete(&bucket).expect(204);
}

#[test]
fn parts_can_be_copied() {
    let bucket = bucket("copy-parts");
    let (from, to, data) = (format!("{bucket}/from"), format!("{bucket}/to"), body(PART_BYTES + 1000, 3));
    put(&from, data.clone()).expect(200);
    let id = create(&to);
    let copy = |number: u32, range: &str| {
        put(&format!("{to}?partNumber={number}&uploadId={id}"), "")
            .with("x-amz-copy-source", &from)
            .with("x-amz-copy-source-range", range)
    };
    let one = copy(1, &format!("bytes=7-{}", PART_BYTES + 6)).expect(200).element("ETag").expect("an ETag");
    let two = copy(2, "bytes=0-9").expect(200).element("ETag").expect("an ETag");
    copy(3, &format!("bytes=0-{}", data.len())).expect_error(400, "InvalidArgument");
    complete(&to, &id, &[(1, &one), (2, &two)]).expect(200);
    get(&to).expect(200).expect_body(&[&data[7..PART_BYTES + 7], &data[..10]].concat());
}

#[test]
fn upload_with_many_parts_replaces_an_object() {
    let target = bucket("replace-multi") + "/key";
    let data = body(3 * PART_BYTES, 4);
    for round in 0..2 {
        let id = create(&target);
        let etags: Vec<String> = (0..3)
            .map(|i| part(&target, &id, i + 1, &data[i as usize * PART_BYTES..][..PART_BYTES]))
            .collect();
        let parts: Vec<(u32, &str)> = (1..).zip(etags.iter().map(String::as_str)).collect();
        complete(&target, &id, &parts).expect(200);
        get(&target).expect(200).expect_body(&data);
        put(&target, format!("plain {round}")).expect(200);
        get(&target).expect(200).expect_body(format!("plain {round}").as_bytes());
    }
}

#[test]
fn complete_honours_preconditions() {
    let target = bucket("multi-condition") + "/key";
    put(&target, "there").expect(200);
    let id = create(&target);
    let one = part(&target, &id, 1, b"x");
    complete(&target, &id, &[(1, &one)]).with("if-none-match", "*").expect_error(412, "PreconditionFailed");
    get(&target).expect(200).expect_body(b"there");
    delete(&target).expect(204);
    let late = complete(&target, &id, &[(1, &one)]).with("if-none-match", "*");
    late.expect_error(409, "ConditionalRequestConflict");
    let id = create(&target);
    let one = part(&target, &id, 1, b"x");
    complete(&target, &id, &[(1, &one)]).with("if-none-match", "*").expect(200);
}

/// Regression: a client that timed out and repeated CompleteMultipartUpload, while the server was
/// still working on the first request, got NoSuchUpload.
#[test]
fn two_completes_at_the_same_time_both_succeed() {
    let bucket = bucket("complete-twice");
    for round in 0..20 {
        let target = format!("{bucket}/key-{round}");
        let id = create(&target);
        let one = part(&target, &id, 1, b"x");
        let both: Vec<Response> = std::thread::scope(|scope| {
            let ask = || scope.spawn(|| complete(&target, &id, &[(1, &one)]).send());
            [ask(), ask()].map(|asked| asked.join().expect("an answer")).into()
        });
        let summary: Vec<_> =
            both.iter().map(|response| (response.status, response.element("Code"))).collect();
        assert_eq!(summary, [(200, None), (200, None)], "round {round}");
        assert_eq!(both[0].element("ETag"), both[1].element("ETag"));
    }
}

#[test]
fn the_largest_legal_part_list_is_parsed() {
    let target = format!("{}/k", bucket("largest-part-list"));
    let created =
        post(&format!("{target}?uploads"), "").with("x-amz-checksum-algorithm", "SHA512").expect(200);
    let (etag, checksum) = ("0".repeat(32), stria_http::base64::encode(&[0; 64]));
    let part = |number| {
        format!(
            "\n  <Part>\n    <ETag>&quot;{etag}&quot;</ETag>\n    <ChecksumSHA512>{checksum}</ChecksumSHA512>\n    \
             <PartNumber>{number}</PartNumber>\n  </Part>"
        )
    };
    let parts: String = (1..=10_000).map(part).collect();
    let id = created.element("UploadId").expect("an id");
    post(
        &format!("{target}?uploadId={id}"),
        format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"),
    )
    .expect_error(400, "InvalidPart");
}

#[test]
fn the_largest_legal_batch_delete_is_parsed() {
    let entry = format!("<Object><Key>{}</Key></Object>", "&quot;".repeat(1024));
    let xml = format!("<Delete><Quiet>true</Quiet>{}</Delete>", entry.repeat(1000));
    let md5 = stria_s3::checksum::Hasher::of(stria_s3::checksum::Algorithm::Md5, xml.as_bytes()).to_base64();
    post(&format!("{}?delete", bucket("largest-batch")), xml).with("content-md5", md5.as_ref()).expect(200);
}

#[test]
fn a_completion_and_its_repetition_verify_their_checksums() {
    let target = bucket("complete-checksums") + "/key";
    let id = post(&format!("{target}?uploads"), "").expect(200).element("UploadId").expect("an id");
    let upload = format!("{target}?uploadId={id}");
    let etag = put(&format!("{upload}&partNumber=1"), "part").expect(200).must("etag").to_owned();
    let part = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
    let list = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
    let complete = |name: &str, algorithm, of: &str| {
        post(&upload, list.clone()).with(name, &Hasher::of(algorithm, of.as_bytes()).to_base64()).send()
    };
    complete("content-md5", Algorithm::Md5, "other").expect_error(400, "BadDigest");
    complete("content-md5", Algorithm::Md5, &list).expect(200);
    complete("x-amz-checksum-crc64nvme", Algorithm::Crc64Nvme, "other").expect_error(400, "BadDigest");
    complete("x-amz-checksum-crc64nvme", Algorithm::Crc64Nvme, "part").expect(200);
}
