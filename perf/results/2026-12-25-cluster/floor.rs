//! The least that any backup has to do for a batch of writes: take it from a socket, write it, flush it, answer. No TLS, no checksum, no index.
//!
//! Invariant: only the processor time of the receiving thread is told. `rustc -O floor.rs && ./floor FILE`

use std::{
    fs::OpenOptions,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::fs::{FileExt, OpenOptionsExt},
};

const O_DIRECT: i32 = 0o40000;
const BATCHES: usize = 1_000;

#[repr(align(4096))]
struct Block([u8; 64 << 10]);

fn cpu_ns() -> u64 {
    let times = std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux");
    times.split(' ').next().and_then(|ns| ns.parse().ok()).expect("a number")
}

fn main() -> io::Result<()> {
    let path = std::env::args().nth(1).expect("a file");
    let file = OpenOptions::new().create(true).write(true).custom_flags(O_DIRECT).open(path)?;
    let mut block = Box::new(Block([0; 64 << 10]));
    // Like a log, the file has its space before it is written.
    (0..BATCHES as u64).try_for_each(|nth| file.write_all_at(&block.0, nth << 16))?;
    file.sync_all()?;
    for writes in [1_usize, 4, 16, 64].repeat(5) {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let mut primary = TcpStream::connect(listener.local_addr()?)?;
        let (mut backup, bytes) = (listener.accept()?.0, writes << 10);
        primary.set_nodelay(true)?;
        std::thread::spawn(move || {
            let batch = vec![0; bytes];
            while primary.write_all(&batch).and_then(|()| primary.read_exact(&mut [0])).is_ok() {}
        });
        let (before, padded) = (cpu_ns(), bytes.next_multiple_of(4096));
        for nth in 0..BATCHES {
            backup.read_exact(&mut block.0[..bytes])?;
            file.write_all_at(&block.0[..padded], (nth * padded) as u64)?;
            file.sync_data()?;
            backup.write_all(&[1])?;
        }
        let us = (cpu_ns() - before) as f64 / 1e3 / BATCHES as f64;
        println!("{writes:>2} writes a batch: {us:.1} us a batch, {:.1} a write", us / writes as f64);
    }
    Ok(())
}
