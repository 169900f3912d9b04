//! Measures MD5 throughput by the number of streams hashed together: `cargo bench --bench md5`.

#![expect(missing_docs, reason = "`criterion_group!` generates a public function")]

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use md5::Digest as _;
use stria_md5lanes::{Md5, update_parallel};

const BODY_BYTES: usize = 256 << 10;

fn throughput(criterion: &mut Criterion) {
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

criterion_group!(benches, throughput);
criterion_main!(benches);
