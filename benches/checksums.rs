//! Measures the checksums of S3, the checksum of stored blocks, and MD5 and SHA-256 by the number
//! of streams hashed together. Run it with `cargo bench --workspace --bench checksums`.

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use md5::Digest as _;
use stria_base::{DataId, checksum::block_crc};
use stria_hashlanes::{HashFunction, HashStream, Md5, Sha256, update_parallel};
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

fn lanes(criterion: &mut Criterion) {
    let body = vec![7; BODY_BYTES];
    let mut group = criterion.benchmark_group("md5");
    group.throughput(Throughput::Bytes(BODY_BYTES as u64));
    group.bench_function("md-5 crate", |bench| bench.iter(|| md5::Md5::digest(&body)));
    group.finish();
    streams(criterion, "md5", &Md5::new());
    streams(criterion, "sha256", &Sha256::new());
}

fn streams<F: HashFunction + Clone>(criterion: &mut Criterion, name: &str, start: &HashStream<F>) {
    let bodies: Vec<Vec<u8>> = (0..16u8).map(|n| vec![n; BODY_BYTES]).collect();
    let mut group = criterion.benchmark_group(name);
    for count in [1, 2, 3, 4, 6, 7, 8, 12, 16] {
        group.throughput(Throughput::Bytes((count * BODY_BYTES) as u64));
        group.bench_function(BenchmarkId::new("streams", count), |bench| {
            bench.iter(|| {
                let mut hashers = vec![start.clone(); count];
                update_parallel(&mut Vec::from_iter(
                    hashers.iter_mut().zip(bodies.iter().map(Vec::as_slice)),
                ));
                hashers
            });
        });
    }
    group.finish();
}

criterion_group!(benches, algorithms, lanes);
criterion_main!(benches);
