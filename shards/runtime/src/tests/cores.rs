//! Tests with several cores: the mesh, full queues, and messages from ordinary threads.

use super::{MS, go, on_each_backend};
use crate::{CoreConfig, MeshPort, inbox, mesh};
use std::{
    cell::Cell,
    io::{Read, Write},
    os::fd::OwnedFd,
    rc::Rc,
    sync::atomic::{
        AtomicBool,
        Ordering::{Acquire, Release},
    },
};
use stria_base::CoreId;

on_each_backend!(
    ping_pong_between_two_cores,
    ping_pong_without_spinning,
    four_cores_all_to_all_through_small_queues,
    a_full_queue_gives_the_message_back,
    a_cancelled_sender_wakes_the_next,
    an_inbox_takes_from_threads,
    a_connection_moves_to_another_core,
);

/// Runs `main` on `cores` cores at once, each with its port.
fn on_cores<M: Send + 'static, F: Future<Output = ()>>(
    config: CoreConfig,
    cores: u16,
    capacity: usize,
    main: impl Fn(crate::Core, MeshPort<M>) -> F + Copy + Send + 'static,
) {
    let threads: Vec<_> = mesh(cores, capacity)
        .into_iter()
        .map(|port| {
            let config = CoreConfig { core: port.core(), ..config };
            std::thread::Builder::new().spawn(move || {
                go(config, move |core| {
                    port.bind(&core);
                    main(core, port)
                });
            })
        })
        .collect();
    for thread in threads {
        thread.expect("a thread").join().expect("no panic");
    }
}

/// Waits until another core raised the flag.
async fn raised(core: &crate::Core, flag: &AtomicBool) {
    while !flag.load(Acquire) {
        core.sleep(MS).await;
    }
}

async fn ping_pong(port: MeshPort<u64>, rounds: u64) {
    let other = CoreId(1 - port.core().0);
    for round in 0..rounds {
        if port.core() == CoreId(0) {
            port.send(other, round).expect("room");
            assert_eq!(port.recv().await, (other, round + 1));
        } else {
            assert_eq!(port.recv().await, (other, round));
            port.send(other, round + 1).expect("room");
        }
    }
}

fn ping_pong_between_two_cores(config: CoreConfig) {
    on_cores(config, 2, 8, |_, port| ping_pong(port, 2_000));
}

fn ping_pong_without_spinning(mut config: CoreConfig) {
    config.spin_us = 0;
    on_cores(config, 2, 8, |_, port| ping_pong(port, 2_000));
}

fn four_cores_all_to_all_through_small_queues(config: CoreConfig) {
    const MESSAGES: u64 = 2_000;
    on_cores(config, 4, 4, |core, port| async move {
        let port = Rc::new(port);
        let sent = Rc::new(Cell::new(0));
        // Two tasks send to each core, so that several tasks wait for space in the same queue.
        for task in 0..8u16 {
            let (port, sent) = (port.clone(), sent.clone());
            core.spawn(async move {
                for n in 0..MESSAGES / 2 {
                    port.send_wait(CoreId(task % 4), n).await;
                }
                sent.set(sent.get() + 1);
            });
        }
        let mut sums = [0; 4];
        for _ in 0..4 * MESSAGES {
            let (from, n) = port.recv().await;
            sums[usize::from(from.0)] += n;
        }
        assert_eq!(sums, [MESSAGES / 2 * (MESSAGES / 2 - 1); 4]);
        while sent.get() < 8 {
            core.sleep(MS).await;
        }
    });
}

fn a_full_queue_gives_the_message_back(config: CoreConfig) {
    let full: &'static AtomicBool = Box::leak(Box::default());
    on_cores(config, 2, 4, move |core, port| async move {
        let other = CoreId(1);
        if port.core() == other {
            raised(&core, full).await;
            for n in 0..5 {
                assert_eq!(port.recv().await, (CoreId(0), n));
            }
            return;
        }
        for n in 0..4 {
            assert_eq!(port.send(other, n), Ok(()));
        }
        assert_eq!((port.send(other, 9), port.depth(other), port.refused()), (Err(9), 4, 1));
        full.store(true, Release);
        port.send_wait(other, 4).await;
    });
}

fn a_cancelled_sender_wakes_the_next(config: CoreConfig) {
    let gave_up: &'static AtomicBool = Box::leak(Box::default());
    on_cores(config, 2, 2, move |core, port| async move {
        let other = CoreId(1);
        if port.core() == other {
            raised(&core, gave_up).await;
            for n in [0, 1, 2] {
                assert_eq!(port.recv().await.1, n);
            }
            return;
        }
        port.send(other, 0).expect("room");
        port.send(other, 1).expect("room");
        let port = Rc::new(port);
        let waiting_task = port.clone();
        let done = Rc::new(Cell::new(false));
        let finished = done.clone();
        core.spawn(async move {
            waiting_task.send_wait(other, 2).await;
            finished.set(true);
        });
        stria_env::yield_now().await;
        assert!(core.timeout(2 * MS, port.send_wait(other, 99)).await.is_err(), "announced last, gave up");
        gave_up.store(true, Release);
        while !done.get() {
            core.sleep(MS).await;
        }
    });
}

fn an_inbox_takes_from_threads(config: CoreConfig) {
    let (sender, receiver) = inbox::<u64>(16);
    let threads: Vec<_> = (0..3)
        .map(|_| {
            let sender = sender.clone();
            std::thread::Builder::new().spawn(move || {
                for n in 0..2_000 {
                    sender.send_blocking(n);
                }
            })
        })
        .collect();
    go(config, async move |core| {
        let mut sum = 0;
        for _ in 0..6_000 {
            sum += core.timeout(20_000 * MS, receiver.recv()).await.expect("not lost");
        }
        assert_eq!(sum, 3 * 1_999_000);
        assert!(receiver.try_recv().is_none());
    });
    for thread in threads {
        thread.expect("a thread").join().expect("no panic");
    }
    for n in 0..16 {
        assert!(sender.try_send(n).is_ok());
    }
    assert_eq!(sender.try_send(16), Err(crate::InboxFull(16)));
}

/// A client that waits a little, then sends one byte after the other and wants each back.
fn echoed_client(address: std::net::SocketAddr) {
    let client = std::thread::Builder::new().spawn(move || {
        let mut stream = std::net::TcpStream::connect(address).expect("connected");
        std::thread::park_timeout(std::time::Duration::from_millis(20));
        for n in 0..=u8::MAX {
            stream.write_all(&[n]).expect("sent");
            let mut back = [0];
            stream.read_exact(&mut back).expect("received");
            assert_eq!(back, [n]);
        }
    });
    drop(client.expect("a thread"));
}

fn a_connection_moves_to_another_core(mut config: CoreConfig) {
    let is_served: &'static AtomicBool = Box::leak(Box::default());
    config.spin_us = 0;
    on_cores(config, 2, 8, move |core, port: MeshPort<OwnedFd>| async move {
        if port.core() == CoreId(1) {
            let mut server = core.adopt(port.recv().await.1).expect("adopted");
            for n in 1..=u8::MAX {
                assert_eq!(server.recv().await.expect("received")[..], [n]);
                server.send_bytes(vec![n].into()).await.expect("sent");
            }
            is_served.store(true, Release);
            return;
        }
        let listener = super::sockets::listen(&core);
        echoed_client(listener.local_addr().expect("bound"));
        let mut server = listener.accept().await.expect("accepted");
        assert_eq!(
            server.recv().await.expect("received")[..],
            [0],
            "after a wait, for which a back end notes the socket"
        );
        server.send_bytes(vec![0].into()).await.expect("sent");
        let turns = core.turns();
        port.send(CoreId(1), server.into_descriptor().expect("idle")).expect("room");
        while !is_served.load(Acquire) {
            core.sleep(20 * MS).await;
        }
        assert!(core.turns() - turns < 100, "the first core is not woken for a connection that it gave away");
    });
}
