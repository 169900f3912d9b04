//! Measures the queues between cores. Run it with `cargo bench --workspace --bench message_ring`.
//!
//! The receivers poll, so the results show the cost of the ring and of moving cache lines between
//! cores, without wake-ups. The round trip needs two idle CPUs.

use std::{hint::black_box, thread};

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use stria_base::CoreId;
use stria_runtime::{MeshPort, mesh};

const CAPACITY: usize = 1024;

/// A message of one cache line.
type Message = [u64; 8];

fn one_core(criterion: &mut Criterion) {
    let port = mesh::<Message>(1, CAPACITY).remove(0);
    let mut group = criterion.benchmark_group("message ring");
    for batch in [1, 64] {
        group.throughput(Throughput::Elements(batch));
        group.bench_function(BenchmarkId::new("send and receive on one core", batch), |bench| {
            bench.iter(|| {
                (0..batch).for_each(|nth| port.send(CoreId(0), [nth; 8]).expect("the ring is not full"));
                (0..batch).for_each(|_| _ = black_box(port.try_recv().expect("a message was sent")));
            });
        });
    }
    group.finish();
}

fn receive<M: Send>(port: &MeshPort<M>) -> M {
    loop {
        match port.try_recv() {
            Some((_, message)) => return message,
            None => std::hint::spin_loop(),
        }
    }
}

fn two_cores(criterion: &mut Criterion) {
    criterion.bench_function("message ring/round trip between two cores", |bench| {
        let mut ports = mesh::<Option<Message>>(2, CAPACITY);
        let (echo, port) = (ports.remove(1), ports.remove(0));
        thread::scope(|scope| {
            scope.spawn(move || {
                while let Some(message) = receive(&echo) {
                    echo.send(CoreId(0), Some(message)).expect("the ring is not full");
                }
            });
            bench.iter(|| {
                port.send(CoreId(1), Some([7; 8])).expect("the ring is not full");
                receive(&port)
            });
            port.send(CoreId(1), None).expect("the ring is not full");
        });
    });
}

criterion_group!(benches, one_core, two_cores);
criterion_main!(benches);
