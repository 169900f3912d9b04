//! Checksums of bodies, and the five values of `x-amz-content-sha256` that say how a body is
//! protected: an object with the right checksum is stored, one with a wrong checksum is not (B-05
//! and B-06 in docs/reference/features.md).

use stria_harness::*;
use stria_s3::checksum::{Algorithm, Hasher};

/// Sizes in bytes: bodies of up to 32 KiB are stored in the log, larger ones in extents; the
/// largest are sent in several chunks.
const SIZES: [usize; 6] = [0, 1, 32 << 10, (32 << 10) + 1, 256 << 10, 1_000_000];

#[test]
fn every_payload_mode_works_at_every_size() {
    let bucket = bucket("payload-modes");
    for size in SIZES {
        let data = body(size, 1);
        for (i, payload) in [
            Payload::Sha256,
            Payload::Unsigned,
            Payload::Chunks,
            Payload::ChunksTrailer(Algorithm::Crc32),
            Payload::UnsignedChunksTrailer(Algorithm::Crc64Nvme),
        ]
        .into_iter()
        .enumerate()
        {
            let target = format!("{bucket}/{size}-{i}");
            let response = put(&target, data.clone()).payload(payload).send();
            assert_eq!(response.status, 200, "{payload:?} {size}: {}", response.text());
            get(&target).expect(200).expect_body(&data);
        }
    }
}

#[test]
fn streaming_payloads_need_no_content_length() {
    let target = bucket("chunked-transfer") + "/key";
    let payloads = [
        Payload::Chunks,
        Payload::ChunksTrailer(Algorithm::Crc32),
        Payload::UnsignedChunksTrailer(Algorithm::Crc32),
    ];
    for payload in payloads {
        for size in [100, 300_000] {
            let data = body(size, 7);
            let request =
                put(&target, data.clone()).payload(payload).unsigned("transfer-encoding", "chunked");
            let (mut bytes, framed) = Request { send_length: false, ..request }.parts();
            // The chunks of HTTP do not line up with those of aws-chunked.
            for chunk in framed.chunks(50_000) {
                bytes.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
                bytes.extend_from_slice(chunk);
                bytes.extend_from_slice(b"\r\n");
            }
            bytes.extend_from_slice(b"0\r\n\r\n");
            let mut connection = Connection::open();
            connection.write(&bytes);
            connection.response("PUT").expect(200);
            get(&target).expect(200).expect_body(&data);
        }
    }
}

#[test]
fn every_algorithm_works_as_header_and_trailer() {
    let target = bucket("algorithms") + "/key";
    for size in [1000, 100_000] {
        let data = body(size, 2);
        for algorithm in Algorithm::ALL {
            let value = Hasher::of(algorithm, &data).to_base64();
            let header = put(&target, data.clone()).with(&algorithm.header().to_lowercase(), &value);
            let trailers = [Payload::ChunksTrailer(algorithm), Payload::UnsignedChunksTrailer(algorithm)]
                .map(|payload| put(&target, data.clone()).payload(payload));
            for request in [vec![header], trailers.to_vec()].concat() {
                let request = request.with("x-amz-sdk-checksum-algorithm", algorithm.name());
                assert_eq!(request.expect(200).must(algorithm.header()), value);
                let response =
                    get(&target).with("x-amz-checksum-mode", "ENABLED").expect(200).expect_body(&data);
                assert_eq!(response.must(algorithm.header()), value, "{algorithm:?}");
                assert_eq!(response.must("x-amz-checksum-type"), "FULL_OBJECT");
                delete(&target).expect(204);
            }
        }
    }
}

#[test]
fn default_checksum_is_crc64nvme() {
    let (target, data) = (bucket("default-sum") + "/key", body(70_000, 3));
    put(&target, data.clone()).expect(200);
    let response = head(&target).with("x-amz-checksum-mode", "ENABLED").expect(200);
    assert_eq!(
        response.must("x-amz-checksum-crc64nvme"),
        Hasher::of(Algorithm::Crc64Nvme, &data).to_base64()
    );
}

#[test]
fn wrong_digests_store_nothing() {
    let bucket = bucket("wrong-digests");
    for size in [10, 100_000] {
        let (target, data) = (format!("{bucket}/{size}"), body(size, 4));
        for algorithm in Algorithm::ALL {
            let other = Hasher::of(algorithm, b"another body").to_base64();
            put(&target, data.clone())
                .with(&algorithm.header().to_lowercase(), &other)
                .expect_error(400, "BadDigest");
        }
        let other = Hasher::of(Algorithm::Md5, b"another body").to_base64();
        put(&target, data.clone()).with("content-md5", &other).expect_error(400, "BadDigest");
        put(&target, data.clone()).with("content-md5", "no base64!").expect_error(400, "InvalidDigest");
        put(&target, data.clone()).with("x-amz-checksum-crc32", "AAAA").expect_error(400, "InvalidRequest");
        get(&target).expect_error(404, "NoSuchKey");
        let right = Hasher::of(Algorithm::Md5, &data).to_base64();
        put(&target, data).with("content-md5", &right).expect(200);
    }
}

#[test]
fn payload_must_match_its_signature() {
    let bucket = bucket("other-payload");
    for (i, payload) in [
        Payload::Sha256,
        Payload::Chunks,
        Payload::ChunksTrailer(Algorithm::Crc32),
        Payload::UnsignedChunksTrailer(Algorithm::Crc32),
    ]
    .into_iter()
    .enumerate()
    {
        for size in [100, 200_000] {
            let target = format!("{bucket}/{i}-{size}");
            let (head, mut framed) = put(&target, body(size, 5)).payload(payload).parts();
            // A byte of the body; where the body comes in chunks, the header of the first chunk
            // ends before it.
            framed[98] ^= 1;
            let mut connection = Connection::open();
            connection.write(&[head, framed].concat());
            let response = connection.response("PUT");
            assert!((400..404).contains(&response.status), "{payload:?} {size}: {}", response.text());
            get(&target).expect_error(404, "NoSuchKey");
        }
    }
    still_serves();
}

#[test]
fn multipart_objects_have_checksums() {
    use stria_harness::multipart::{PART_BYTES, complete};
    let bucket = bucket("multi-sums");
    let data = body(PART_BYTES + 1000, 6);
    for (algorithm, kind) in [
        (Algorithm::Crc32, "FULL_OBJECT"),
        (Algorithm::Crc32c, "COMPOSITE"),
        (Algorithm::Crc64Nvme, "FULL_OBJECT"),
        (Algorithm::Sha256, "COMPOSITE"),
        (Algorithm::Sha512, "COMPOSITE"),
        (Algorithm::Md5, "COMPOSITE"),
        (Algorithm::Xxhash128, "COMPOSITE"),
    ] {
        let target = format!("{bucket}/{}", algorithm.name());
        let create = post(&format!("{target}?uploads"), "")
            .with("x-amz-checksum-algorithm", algorithm.name())
            .with("x-amz-checksum-type", kind);
        let id = create.expect(200).element("UploadId").expect("an id");
        let etags = [(1, &data[..PART_BYTES]), (2, &data[PART_BYTES..])].map(|(number, piece)| {
            let value = Hasher::of(algorithm, piece).to_base64();
            let part = put(&format!("{target}?partNumber={number}&uploadId={id}"), piece)
                .with(&algorithm.header().to_lowercase(), &value);
            part.expect(200).must("etag").to_owned()
        });
        if kind == "COMPOSITE" {
            let plain = complete(&target, &id, &[(1, &etags[0]), (2, &etags[1])]);
            plain.expect_error(400, "InvalidRequest");
        }
        let element = algorithm.element();
        let parts = [(1, &etags[0], &data[..PART_BYTES]), (2, &etags[1], &data[PART_BYTES..])];
        let parts: String = parts
            .iter()
            .map(|(number, etag, piece)| {
                let value = Hasher::of(algorithm, piece).to_base64();
                format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag><{element}>{value}</{element}></Part>")
            })
            .collect();
        let xml = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        post(&format!("{target}?uploadId={id}"), xml).expect(200);
        let second =
            head(&format!("{target}?partNumber=2")).with("x-amz-checksum-mode", "ENABLED").expect(206);
        assert_eq!(second.must(algorithm.header()), Hasher::of(algorithm, &data[PART_BYTES..]).to_base64());
        let range = get(&target).with("range", "bytes=0-9").with("x-amz-checksum-mode", "ENABLED");
        assert_eq!(range.expect(206).header(algorithm.header()), None, "a range has no checksum");
        let response = head(&target).with("x-amz-checksum-mode", "ENABLED").expect(200);
        assert_eq!(response.must("x-amz-checksum-type"), kind);
        let found = response.must(algorithm.header());
        if kind == "FULL_OBJECT" {
            assert_eq!(found, Hasher::of(algorithm, &data).to_base64());
        } else {
            let digests: Vec<u8> = [&data[..PART_BYTES], &data[PART_BYTES..]]
                .iter()
                .flat_map(|piece| Hasher::of(algorithm, piece).digest.as_bytes().to_vec())
                .collect();
            assert_eq!(found, format!("{}-2", Hasher::of(algorithm, &digests).to_base64()));
        }
    }
}

#[test]
fn unsigned_payload_is_not_aws_chunked() {
    let target = bucket("unsigned-chunked") + "/key";
    let request = put(&target, "x").payload(Payload::Unsigned).with("content-encoding", "aws-chunked");
    request.with("x-amz-decoded-content-length", "1").expect_error(400, "InvalidArgument");
}

#[test]
fn decoded_length_of_a_streaming_payload_is_signed() {
    let target = bucket("no-decoded-length") + "/key";
    let (head, framed) = put(&target, "x").payload(Payload::Chunks).parts();
    let head = String::from_utf8(head)
        .expect("ASCII")
        .replace("x-amz-decoded-content-length: 1", "x-amz-decoded-content-length: 2");
    let mut connection = Connection::open();
    connection.write(&[head.into_bytes(), framed].concat());
    connection.response("PUT").expect_error(403, "SignatureDoesNotMatch");
    get(&target).expect_error(404, "NoSuchKey");
}
