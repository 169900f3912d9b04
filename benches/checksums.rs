//! Measures the checksums of S3, the checksum of stored blocks, and MD5 by the number of streams
//! hashed together. Run it with `cargo bench --workspace --bench checksums`.

#![expect(missing_docs, reason = "`criterion_group!` generates a public function")]

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use md5::Digest as _;
use stria_base::{DataId, checksum::block_crc};
use stria_md5lanes::{Md5, update_parallel};
use stria_s3::checksum::{Algorithm, Hasher};

const BODY_BYTES: usize = 256 << 10;

fn algorithms(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("checksum");
    for bytes in [4 << 10, 1 << 20] {
        let body = vec![7; bytes];
        group.throughput(Throughput::Bytes(bytes as u64));
        group.bench_function(BenchmarkId::new("stored block", bytes), |bench| {
            bench.iter(|| block_crc(DataId(1), 0, black_box(&body)));
        });
        for algorithm in Algorithm::ALL {
            group.bench_function(BenchmarkId::new(algorithm.name(), bytes), |bench| {
                bench.iter(|| Hasher::of(algorithm, black_box(&body)));
            });
        }
    }
    group.finish();
}

fn md5_lanes(criterion: &mut Criterion) {
    let bodies: Vec<Vec<u8>> = (0..16u8).map(|n| vec![n; BODY_BYTES]).collect();
    let mut group = criterion.benchmark_group("md5");
    group.throughput(Throughput::Bytes(BODY_BYTES as u64));
    group.bench_function("md-5 crate", |bench| bench.iter(|| md5::Md5::digest(&bodies[0])));
    for count in [1, 2, 3, 4, 8, 9, 12, 16] {
        group.throughput(Throughput::Bytes((count * BODY_BYTES) as u64));
        group.bench_function(BenchmarkId::new("streams", count), |bench| {
            bench.iter(|| {
                let mut hashers = vec![Md5::new(); count];
                let mut streams: Vec<_> =
                    hashers.iter_mut().zip(&bodies).map(|(md5, body)| (md5, &body[..])).collect();
                update_parallel(&mut streams);
                hashers
            });
        });
    }
    group.finish();
}

criterion_group!(benches, algorithms, md5_lanes);
criterion_main!(benches);
