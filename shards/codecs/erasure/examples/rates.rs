//! Prints the speed of the codec on one core. Run it with and without `--features isa-l`:
//!
//! ```sh
//! cargo run --release --package stria-erasure --example rates
//! ```
//!
//! Like the server, it adds one data cell at a time to the parity. It decodes a stripe that has
//! lost as many data cells as it has parity cells.

#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use stria_erasure::Codec;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const ROUNDS: usize = 9;
const ROUND: Duration = Duration::from_millis(50);

/// Returns the median rate in GB/s of `work`, which processes `bytes`.
fn rate(bytes: usize, mut work: impl FnMut()) -> f64 {
    let mut rates = [(); ROUNDS].map(|()| {
        let (start, mut calls) = (Instant::now(), 0);
        while start.elapsed() < ROUND {
            work();
            calls += 1;
        }
        (calls * bytes) as f64 / start.elapsed().as_secs_f64() / 1e9
    });
    rates.sort_by(f64::total_cmp);
    rates[ROUNDS / 2]
}

fn print_row(k: usize, m: usize, cell_bytes: usize) {
    let byte = |cell: usize, at: usize| ((at + 1).wrapping_mul(2_654_435_761 + cell * 97_777) >> 13) as u8;
    let data = Vec::from_iter((0..k).map(|cell| Vec::from_iter((0..cell_bytes).map(|at| byte(cell, at)))));
    let (codec, mut parity) = (Codec::new(k as u8, m as u8), vec![vec![0; cell_bytes]; m]);
    let encoding = rate(k * cell_bytes, || {
        let mut outputs = Vec::from_iter(parity.iter_mut().map(Vec::as_mut_slice));
        data.iter().enumerate().for_each(|(index, cell)| codec.add_to_parity(index, cell, &mut outputs));
    });
    let stripe = data.iter().chain(&parity).enumerate();
    let cells = Vec::from_iter(stripe.map(|(index, cell)| (index >= m).then_some(&cell[..])));
    let lost = Vec::from_iter(0..m);
    let decoding = rate(k * cell_bytes, || drop(black_box(codec.decode(&cells, &lost))));
    println!("| {k}+{m} | {} KiB | {encoding:.1} | {decoding:.1} |", cell_bytes >> 10);
}

fn main() {
    println!("| Profile | Cell | Encoding, GB/s | Decoding, GB/s |\n|---|--:|--:|--:|");
    for (k, m) in [(4, 2), (8, 4)] {
        for cell_bytes in [32 << 10, 256 << 10] {
            print_row(k, m, cell_bytes);
        }
    }
}
