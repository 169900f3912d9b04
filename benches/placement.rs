//! Measures the choice of twelve holders for one body, by the number of hosts and of drives in
//! each. Run it with `cargo bench --workspace --bench placement`.

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use stria_base::DataId;
use stria_placement::{ClusterMap, Drive, DriveId, Location, Topology, coded_body_id};

const FRAGMENTS: usize = 12;

fn cluster(hosts: u16, drives: u16) -> ClusterMap {
    let drive = |nth: u16| {
        let location = Location { host: format!("host-{}", nth % hosts), ..Location::default() };
        (DriveId(nth + 1), Drive { location, is_up: true, ..Drive::default() })
    };
    ClusterMap { drives: (0..hosts * drives).map(drive).collect(), ..ClusterMap::default() }
}

fn placement(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("placement");
    for (hosts, drives) in [(1, 48), (16, 24), (384, 1)] {
        let map = cluster(hosts, drives);
        let shape = format!("{hosts}x{drives}");
        let topology = Topology::of(&map);
        let is_up = |_: DriveId, drive: &Drive| drive.is_up;
        // An odd stride visits all copysets, and consecutive ones are far apart in memory.
        let mut seed = 0_u16;
        let mut next_seed = || {
            seed = seed.wrapping_add(40_503);
            seed
        };
        group.bench_function(BenchmarkId::new("compile", &shape), |bench| bench.iter(|| Topology::of(&map)));
        group.bench_function(BenchmarkId::new("uncached", &shape), |bench| {
            bench.iter(|| topology.choose(&map, &next_seed().to_le_bytes(), FRAGMENTS, &[], &is_up));
        });
        for copyset in 0..=u16::MAX {
            assert_eq!(topology.copyset(copyset, FRAGMENTS).len(), FRAGMENTS);
        }
        group.bench_function(BenchmarkId::new("cached", &shape), |bench| {
            bench.iter(|| {
                let body = coded_body_id(DataId(next_seed().into()));
                topology.choose_holders(&map, body, FRAGMENTS, &[], &is_up)
            });
        });
    }
    group.finish();
}

criterion_group!(benches, placement);
criterion_main!(benches);
