//! Bodies of several pages: the cache, read-ahead, and aws-chunked uploads.

use stria_harness::{
    server::{Server, metric, topology},
    *,
};
use stria_s3::checksum::Algorithm;

const MIB: usize = 1 << 20;

#[test]
fn ranges_are_exact_while_the_cache_fills_page_by_page() {
    let folder = tempfile::tempdir().expect("a directory");
    // A host of a cluster with the smallest budget has no memory for whole pages.
    let server = Server::start_in(topology(), folder.path(), &["--memory=512M"]);
    let port = server.ports.s3;
    let data = body(4 * MIB + 300_001, 1);
    put("/pages", "").send_to(port).expect(200);
    put("/pages/plain", data.clone()).send_to(port).expect(200);
    put("/pages/encrypted", data.clone())
        .with("x-amz-server-side-encryption", "AES256")
        .send_to(port)
        .expect(200);
    // Each host has its own cache, and a connection stays on its host.
    let mut connection = Connection::open_to(port);
    let counter = |name| metric(server.setup(), name, "") as usize;
    for key in ["/pages/plain", "/pages/encrypted"] {
        let mut read = |start: usize, end: usize| {
            connection.write(&get(key).with("range", &format!("bytes={start}-{}", end - 1)).bytes());
            connection.response("GET").expect(206).expect_body(&data[start..end]);
        };
        let cached_before = counter("stria_cache_bytes");
        (0..data.len()).step_by(300_000).for_each(|start| read(start, data.len().min(start + 300_000)));
        assert_eq!(counter("stria_cache_bytes"), cached_before, "a scan admits nothing");

        (0..3).for_each(|_| read(2 * MIB + 100_001, 2 * MIB + 700_000));
        assert_eq!((counter("stria_cache_bytes") - cached_before) / MIB, 1, "only the hot page is cached");

        read(1, data.len() - 1);
        read(0, data.len());
        let misses = counter("stria_cache_misses_total");
        read(0, data.len());
        (1..=4).for_each(|page| read(page * MIB - 2_000, page * MIB + 1));
        assert_eq!(counter("stria_cache_misses_total"), misses, "{key} is cached");
    }
}

#[test]
fn parts_are_looked_up_ahead_of_the_client_once_and_only_within_the_range() {
    let store = store::Store::start_in(server::Topology::Drive, &["--memory=512M"]);
    store.ok(put("/parts", ""));
    let data = body(15 * MIB + 100, 4);
    let id = store.ok(post("/parts/k?uploads", "")).element("UploadId").expect("an id");
    let upload = |(number, part): (u32, &[u8])| {
        let target = format!("/parts/k?partNumber={number}&uploadId={id}");
        store.ok(put(&target, part.to_vec())).must("etag").to_owned()
    };
    let etags: Vec<String> = (1..).zip(data.chunks(5 * MIB)).map(upload).collect();
    let parts: Vec<(u32, &str)> = (1..).zip(etags.iter().map(String::as_str)).collect();
    store.ok(multipart::complete("/parts/k", &id, &parts));
    let lookups = || metric(&store.setup, "stria_calls_total", "FindPart");
    let mut connection = Connection::open_to(store.setup.listen.port());
    for (range, count) in [(1..data.len(), 4), (5 * MIB - 1..10 * MIB, 2), (6 * MIB..7 * MIB, 1)] {
        let expected = lookups() + count;
        connection.write(
            &get("/parts/k").with("range", &format!("bytes={}-{}", range.start, range.end - 1)).bytes(),
        );
        // The client has read nothing yet, and the socket's buffers do not hold three parts.
        wait_for("the lookups", || (lookups() >= expected).then_some(()));
        connection.response("GET").expect(206).expect_body(&data[range]);
        assert_eq!(lookups(), expected);
    }
}

#[test]
fn aws_chunked_bodies_are_decoded_across_buffers() {
    let bucket = bucket("chunked-buffers");
    for payload in [Payload::Chunks, Payload::UnsignedChunksTrailer(Algorithm::Crc32)] {
        for size in [MIB / 4 - 1, MIB / 4, MIB + 77] {
            let (target, data) = (format!("{bucket}/{size}"), body(size, 2));
            put(&target, data.clone()).payload(payload).expect(200);

            let mut damaged = put(&target, body(size, 3)).payload(payload).bytes();
            damaged[size - 1_000] ^= 1;
            let mut connection = Connection::open();
            connection.write(&damaged);
            assert!([400, 403].contains(&connection.response("PUT").status));
            get(&target).expect(200).expect_body(&data);
        }
    }
}

/// Reads ranges of bodies that are just large enough for their lookups to omit checksums.
fn expect_ranges_of_huge_bodies(port: u16) {
    let data = body(65 * MIB + 77, 5);
    let size = data.len();
    put("/huge", "").send_to(port).expect(200);
    put("/huge/plain", data.clone()).send_to(port).expect(200);
    put("/huge/sse", data.clone()).with("x-amz-server-side-encryption", "AES256").send_to(port).expect(200);
    let id = post("/huge/parts?uploads", "").send_to(port).expect(200).element("UploadId").expect("an id");
    let part =
        put(&format!("/huge/parts?partNumber=1&uploadId={id}"), data.clone()).send_to(port).expect(200);
    multipart::complete("/huge/parts", &id, &[(1, part.must("etag"))]).send_to(port).expect(200);
    for key in ["/huge/plain", "/huge/sse", "/huge/parts"] {
        for (header, range) in [
            ("bytes=0-9".to_owned(), 0..10),
            (format!("bytes={}-{}", 30 * MIB - 1, 33 * MIB - 1), 30 * MIB - 1..33 * MIB),
            (format!("bytes=-{MIB}"), size - MIB..size),
            (format!("bytes={}-", 63 * MIB), 63 * MIB..size),
        ] {
            // Repeated reads are extended to the pages that the cache admits.
            for _ in 0..3 {
                get(key).with("range", &header).send_to(port).expect(206).expect_body(&data[range.clone()]);
            }
        }
        get(key).with("range", &format!("bytes={}-", 2 * size)).send_to(port).expect(416);
        let stale = get(key).with("range", "bytes=0-9").with("if-range", "\"other\"");
        stale.send_to(port).expect(200).expect_body(&data);
    }
}

#[test]
#[ignore = "slow: load"]
fn ranges_of_huge_bodies_are_exact() {
    let store = store::Store::start_in(server::Topology::Drive, &["--memory=512M"]);
    expect_ranges_of_huge_bodies(store.setup.listen.port());
}

#[test]
#[ignore = "slow: load"]
fn ranges_of_huge_coded_bodies_are_exact() {
    let server = drives::DriveServer::start(5, &["--pg-count=8"]);
    wait_for("new threshold", || server.run(&["cluster", "set", "ec-threshold", "1M"]).ok());
    expect_ranges_of_huge_bodies(server.ports.s3);
    server.wait_for_status("three bodies with 3+2", |status| status.erasure.fragments == 3 * 5);
}
