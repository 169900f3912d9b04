//! Measures the passes that the server makes over the bytes of a body, with the server's own code.

#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use aws_lc_rs::aead;
use stria_bench::{Random, hardware::PassLimit};
use stria_erasure::Codec;
use stria_hashlanes::{HashFunction, HashStream, LANES_MAX, Md5, Sha256, update_parallel};
use stria_placement::ErasureProfile;
use stria_s3::checksum::{Algorithm, Hasher};

/// The size of the buffers in which the server receives bodies.
const BUFFER_BYTES: usize = 256 << 10;
/// The largest TLS record.
const RECORD_BYTES: usize = 16 << 10;

/// The circumstances that decide which passes a request needs.
pub(super) struct RequestPath {
    pub profile: Option<ErasureProfile>,
    /// The stored bytes per byte of a body.
    pub overhead: f64,
    pub is_https: bool,
}

/// Returns the bytes per second of `pass`, which returns the bytes that it has processed.
fn rate(duration: Duration, mut pass: impl FnMut() -> usize) -> f64 {
    let (started, mut bytes) = (Instant::now(), 0);
    while started.elapsed() < duration {
        bytes += pass();
    }
    bytes as f64 / started.elapsed().as_secs_f64()
}

fn hash_streams<F: HashFunction + Clone>(start: &HashStream<F>, count: usize, buffer: &[u8]) -> usize {
    let mut streams = vec![start.clone(); count];
    update_parallel(&mut Vec::from_iter(streams.iter_mut().map(|stream| (stream, buffer))));
    black_box(streams).len() * buffer.len()
}

fn encrypt(key: &aead::LessSafeKey, buffer: &mut [u8]) -> usize {
    for record in buffer.chunks_mut(RECORD_BYTES) {
        // The result is thrown away, so the nonce may repeat.
        let nonce = aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN]);
        black_box(key.seal_in_place_separate_tag(nonce, aead::Aad::empty(), record).is_ok());
    }
    buffer.len()
}

/// Measures each pass on this core for `duration`.
pub(super) fn measure(path: &RequestPath, duration: Duration) -> Vec<PassLimit> {
    let (buffer, mut passes) = (Random::new(1).bytes(BUFFER_BYTES), Vec::new());
    let mut add = |name: &str, (per_put, per_get), pass: &mut dyn FnMut() -> usize| {
        passes.push(PassLimit {
            name: name.to_owned(),
            bytes_per_second: rate(duration, pass),
            per_put,
            per_get,
        });
    };
    add("MD5, one upload", (0.0, 0.0), &mut || hash_streams(&Md5::new(), 1, &buffer));
    add("MD5, 16 uploads", (1.0, 0.0), &mut || hash_streams(&Md5::new(), LANES_MAX, &buffer));
    add("SHA-256, one signed payload", (0.0, 0.0), &mut || hash_streams(&Sha256::new(), 1, &buffer));
    add("SHA-256, 16 payloads or chunks", (0.0, 0.0), &mut || {
        hash_streams(&Sha256::new(), LANES_MAX, &buffer)
    });
    let checksum = |algorithm| {
        black_box(Hasher::of(algorithm, black_box(&buffer)));
        buffer.len()
    };
    add("CRC64NVME of the object", (1.0, 0.0), &mut || checksum(Algorithm::Crc64Nvme));
    add("CRC32C of stored blocks", (path.overhead, 1.0), &mut || checksum(Algorithm::Crc32c));
    let key = aead::UnboundKey::new(&aead::AES_128_GCM, &[7; 16]).expect("the key has 128 bits");
    let (key, mut records, hops) =
        (aead::LessSafeKey::new(key), buffer.clone(), f64::from(u8::from(path.is_https)));
    add("AES-128-GCM of HTTPS", (hops, hops), &mut || encrypt(&key, &mut records));
    if let Some(profile) = path.profile {
        let codec = Codec::new(profile.data, profile.parity);
        let mut parity = vec![vec![0; BUFFER_BYTES]; profile.parity.into()];
        add(&format!("Parity of {profile}"), (1.0, 0.0), &mut || {
            codec.add_to_parity(0, &buffer, &mut Vec::from_iter(parity.iter_mut().map(Vec::as_mut_slice)));
            buffer.len()
        });
    }
    passes
}
