//! Measures the Merkle tree of a ledger: appends, proofs from tiles in memory, and their
//! verification. Run it with `cargo bench --workspace --bench merkle`.

use std::{hint::black_box, ops::Range};

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use stria_tlog::{
    Checkpoint, Frontier, Hash, InclusionProof, Signer, TileSet, consistency_path, inclusion_path, leaf_hash,
};

/// Sizes that are no powers of two, so that the trees have partial tiles.
const SIZES: [u64; 2] = [1_000, 1_000_000];
/// A prime step, with which proofs visit the whole tree.
const STRIDE: u64 = 7_919;

/// A tree with the hashes of all its tiles, by level.
struct Tree {
    frontier: Frontier,
    levels: Vec<Vec<Hash>>,
}

fn leaf(index: u64) -> Vec<u8> {
    format!("{index:0128}").into_bytes()
}

impl Tree {
    fn new(size: u64) -> Self {
        let mut frontier = Frontier::default();
        let mut levels = vec![Vec::new(); 4];
        for index in 0..size {
            let hash = leaf_hash(&leaf(index));
            let hashes = std::iter::once(hash).chain(frontier.push(hash));
            levels.iter_mut().zip(hashes).for_each(|(level, hash)| level.push(hash));
        }
        Self { frontier, levels }
    }

    /// Computes the hashes of a proof.
    fn prove(&self, path: &[Range<u64>]) -> Vec<Hash> {
        let mut tiles = TileSet::for_subtrees(path, self.frontier.size());
        for (tile, hashes) in tiles.tiles_mut() {
            let positions = tile.positions();
            let level = &self.levels[usize::from(tile.level)];
            hashes.extend_from_slice(&level[positions.start as usize..positions.end as usize]);
        }
        path.iter().map(|subtree| tiles.hash(subtree)).collect()
    }
}

fn merkle(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("merkle");
    group.throughput(Throughput::Elements(1));
    let (mut growing, entry) = (Frontier::default(), leaf(0));
    group.bench_function("append", |bench| bench.iter(|| growing.push(leaf_hash(black_box(&entry)))));
    let signer = Signer::new("example.com/ledger", &[7; 32]);
    for size in SIZES {
        let tree = Tree::new(size);
        let mut index = 0;
        let mut next_index = || {
            index = (index + STRIDE) % size;
            index
        };
        let checkpoint = || signer.sign(Checkpoint { size, root: tree.frontier.root() });
        group.bench_function(BenchmarkId::new("checkpoint", size), |bench| bench.iter(checkpoint));
        group.bench_function(BenchmarkId::new("inclusion", size), |bench| {
            bench.iter(|| tree.prove(&inclusion_path(next_index(), size)));
        });
        group.bench_function(BenchmarkId::new("consistency", size), |bench| {
            bench.iter(|| tree.prove(&consistency_path(next_index() + 1, size)));
        });
        let index = size / 3;
        let hashes = tree.prove(&inclusion_path(index, size));
        let proof = InclusionProof { leaf: leaf(index), index, hashes, checkpoint: checkpoint() };
        group.bench_function(BenchmarkId::new("verify", size), |bench| {
            bench.iter(|| proof.verify(signer.verifier()).expect("a valid proof"));
        });
    }
    group.finish();
}

criterion_group!(benches, merkle);
criterion_main!(benches);
