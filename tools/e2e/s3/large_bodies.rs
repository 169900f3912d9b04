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
