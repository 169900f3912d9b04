//! Compares trees and proofs with the recursive definitions of RFC 6962, and tampers with proofs.
//!
//! The client test `ledger` has Go's `sumdb` packages verify the same formats.

use std::ops::Range;

use stria_tlog::*;

fn leaf(key: &str) -> Leaf {
    Leaf {
        is_delete: false,
        key: key.into(),
        size: 5,
        sha256: sha256(&[b"hello"]),
        time_ms: 1_700_000_000_000,
    }
}

/// `MTH` of RFC 6962 §2.1, over the hashes of the leaves.
fn reference_root(leaves: &[Hash]) -> Hash {
    if leaves.len() < 2 {
        return leaves.first().copied().unwrap_or_else(|| sha256(&[]));
    }
    let (left, right) = leaves.split_at(leaves.len().next_power_of_two() / 2);
    sha256(&[&[1], &reference_root(left), &reference_root(right)])
}

/// `SUBPROOF` of RFC 6962 §2.1.2.
fn reference_consistency(old: u64, tree: Range<u64>, is_known: bool) -> Vec<Range<u64>> {
    let half = (tree.end - tree.start).next_power_of_two() / 2;
    let (left, right) = (tree.start..tree.start + half, tree.start + half..tree.end);
    let (mut proof, last) = match old {
        _ if old == tree.end - tree.start => (Vec::new(), (!is_known).then_some(tree)),
        _ if old <= half => (reference_consistency(old, left, is_known), Some(right)),
        _ => (reference_consistency(old - half, right, false), Some(left)),
    };
    proof.extend(last);
    proof
}

/// A log that stores the hashes of each tile level, as a ledger does.
#[derive(Default)]
struct Log {
    frontier: Frontier,
    levels: [Vec<Hash>; 3],
}

impl Log {
    fn of_size(size: u64) -> Self {
        let mut log = Self::default();
        for index in 0..size {
            let hash = leaf_hash(leaf(&index.to_string()).to_string().as_bytes());
            let hashes = [hash].into_iter().chain(log.frontier.push(hash));
            log.levels.iter_mut().zip(hashes).for_each(|(level, hash)| level.push(hash));
        }
        log
    }

    fn hashes(&self, subtrees: &[Range<u64>], size: u64) -> Vec<Hash> {
        let mut tiles = TileSet::for_subtrees(subtrees, size);
        for (tile, hashes) in tiles.tiles_mut() {
            assert!(tile.exists_in(size));
            hashes.extend(tile.positions().map(|at| self.levels[usize::from(tile.level)][at as usize]));
        }
        subtrees.iter().map(|subtree| tiles.hash(subtree)).collect()
    }

    fn root(&self, size: u64) -> Hash {
        self.hashes(std::slice::from_ref(&(0..size)), size)[0]
    }

    fn proof(&self, signer: &Signer, index: u64, size: u64) -> InclusionProof {
        InclusionProof {
            leaf: leaf(&index.to_string()).to_string().into(),
            index,
            hashes: self.hashes(&inclusion_path(index, size), size),
            checkpoint: signer.sign(Checkpoint { size, root: self.root(size) }),
        }
    }
}

#[test]
fn leaves_and_their_root_never_change() {
    let mut frontier = Frontier::default();
    for key in ["a", "b", "c"] {
        frontier.push(leaf_hash(leaf(key).to_string().as_bytes()));
    }
    assert_eq!(encode_base64(&frontier.root()), "sPpaFKwuveprKekBQ8ZRD9uFHN0dBhWmZQYTSirInek=");
    let odd = Leaf { is_delete: true, ..leaf("a b/é~\n") };
    assert!(odd.to_string().starts_with("stria-ledger/v1 delete a%20b%2F%C3%A9~%0A 5 2cf24dba"));
    assert_eq!(Leaf::parse(odd.to_string().as_bytes()), Ok(odd.clone()));
    assert!(Leaf::parse(odd.to_string().replace("%2F", "/").as_bytes()).is_err());
}

#[test]
fn roots_and_proofs_from_tiles_follow_the_rfc() {
    let (log, signer) = (Log::of_size(66_000), Signer::new("log", &[1; 32]));
    assert_eq!(log.frontier.root(), log.root(66_000));
    for size in (0..20).chain([255, 256, 257, 511, 513, 65_535, 65_536, 65_537, 66_000]) {
        assert_eq!(log.root(size), reference_root(&log.levels[0][..size as usize]), "size {size}");
        for index in (0..20).chain([255, 256, 65_535, 65_536, 65_999]).filter(|index| *index < size) {
            let verified = log.proof(&signer, index, size).verify(signer.verifier());
            assert_eq!(verified.map(|checkpoint| checkpoint.size), Ok(size), "leaf {index}");
        }
    }
}

#[test]
fn consistency_paths_follow_the_rfc() {
    for to in 1..100 {
        assert_eq!(consistency_path(0, to), []);
        for from in 1..=to {
            assert_eq!(
                consistency_path(from, to),
                reference_consistency(from, 0..to, true),
                "{from} to {to}"
            );
        }
    }
}

#[test]
fn any_flipped_bit_invalidates_a_proof() {
    let signer = Signer::new("stria/a/B", &[1; 32]);
    let key = VerifierKey::parse(&signer.verifier().to_string()).unwrap();
    let verify = |text: &[u8]| InclusionProof::parse(text)?.verify(&key);
    let text = Log::of_size(13).proof(&signer, 10, 13).to_string().into_bytes();
    assert!(verify(&text).is_ok());
    for at in 0..text.len() {
        assert!(verify(&text[..at]).is_err(), "truncated to {at} bytes");
        for bit in 0..8 {
            let mut changed = text.clone();
            changed[at] ^= 1 << bit;
            assert!(verify(&changed).is_err(), "bit {bit} of byte {at}");
        }
    }
}

#[test]
fn only_the_logs_own_signature_counts() {
    let (signer, checkpoint) = (Signer::new("log", &[1; 32]), Checkpoint { size: 1, root: [7; 32] });
    let forged = Signer::new("log", &[2; 32]).sign(checkpoint);
    assert_eq!(signer.verifier().open(&forged), Err(VerifyError::BadSignature));
    let cosigned = signer.sign(checkpoint) + forged.split_once("\n\n").unwrap().1;
    assert_eq!(signer.verifier().open(&cosigned), Ok(checkpoint));
}

#[test]
fn tile_paths_have_one_spelling() {
    let tile = Tile { level: 1, index: 1_234_067, width: 8 };
    assert_eq!(Tile::parse(1, "x001/x234/067.p/8"), Some(tile));
    for path in
        ["", "1", "001/234", "x000/001", "000.p/0", "000.p/256", "000.p/01", "+00", &"x999/".repeat(7)]
    {
        assert_eq!(Tile::parse(0, path), None, "{path}");
    }
    assert!(!Tile::parse(200, "000.p/1").unwrap().exists_in(u64::MAX));
}
