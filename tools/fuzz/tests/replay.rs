//! Runs every fuzz target on the files of its corpus and on mutations of them, with a stable
//! compiler.
//!
//! The mutations come from a fixed sequence, so a failure repeats; it prints the input to put into
//! the corpus. `FUZZ_ROUNDS` sets the mutations per seed.

use std::path::Path;

use stria_base::Random;

#[expect(clippy::disallowed_methods, reason = "a test of the tools reads its seeds; no core runs here")]
fn seeds(target: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    let mut files: Vec<_> = std::fs::read_dir(&folder)
        .unwrap_or_else(|error| panic!("{}: {error}", folder.display()))
        .map(|entry| entry.expect("a readable folder").path())
        .collect();
    files.sort();
    assert!(!files.is_empty(), "no seeds in {}", folder.display());
    files.iter().map(|file| std::fs::read(file).expect("a readable file")).collect()
}

const TOKENS: [&[u8]; 16] = [
    b"\r\n",
    b"\n",
    b"\0",
    b":",
    b" ",
    b"%2F",
    b"%00",
    b"&",
    b"?",
    b"=",
    b"<",
    b"&lt;",
    b"chunked",
    b"0",
    b"ffffffff",
    b"\r\n\r\n",
];

fn mutate(bytes: &mut Vec<u8>, random: &mut Random) {
    for _ in 0..=random.below(4) {
        let at = random.below(bytes.len() + 1);
        match random.below(5) {
            0 if at < bytes.len() => bytes[at] = random.below(256) as u8,
            1 if at < bytes.len() => bytes[at] ^= 1 << random.below(8),
            2 if at < bytes.len() => {
                let end = (at + 1 + random.below(8)).min(bytes.len());
                bytes.drain(at..end);
            }
            3 => {
                let end = (at + random.below(16)).min(bytes.len());
                let piece = bytes[at..end].to_vec();
                bytes.splice(at..at, piece);
            }
            _ => {
                bytes.splice(at..at, TOKENS[random.below(TOKENS.len())].iter().copied());
            }
        }
    }
}

/// The name and input of a running fuzz target. The input is printed if the target panics.
struct Report<'a>(&'a str, &'a [u8]);

impl Drop for Report<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}: {:?}", self.0, String::from_utf8_lossy(self.1));
            eprintln!("bytes: {:?}", self.1);
        }
    }
}

#[test]
fn targets_pass_on_corpus_and_mutations() {
    let rounds = std::env::var("FUZZ_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(2000);
    for (name, target) in stria_fuzz::TARGETS {
        let mut random = Random::new(0x9e37_79b9_7f4a_7c15);
        for seed in seeds(name) {
            let mut bytes = seed.clone();
            for round in 0..rounds {
                let _report = Report(name, &bytes);
                target(&bytes);
                drop(_report);
                if round % 8 == 0 {
                    bytes = seed.clone();
                }
                mutate(&mut bytes, &mut random);
            }
        }
    }
}
