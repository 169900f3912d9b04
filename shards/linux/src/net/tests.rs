//! Tests peer connections over loopback: two cores at once, peers that do not read, and peers that
//! send invalid frames.

use std::{
    cell::Cell,
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream as StdStream},
    os::fd::OwnedFd,
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{CoreId, Secret};
use stria_env::{
    Env, Net,
    net::{Frame, LinkError, LinkReceiver, LinkSender},
};
use stria_peer::identity::{Identity, PREAMBLE_MAC_BYTES};
use stria_placement::HostId;
use stria_rpc::frame::{
    ATTACHED_BYTES_MAX, Head, MESSAGE_BYTES_MAX, PREAMBLE_BYTES, WINDOW_BYTES, parse_preamble, preamble,
};
use stria_runtime::{Backend, CoreConfig, Inbox, InboxReceiver, inbox, run};

use super::TcpNet;
use crate::env::LinuxEnv;

const MS: u64 = 1_000_000;

/// An address that no other test and no other process of the tests has.
fn address(test: u8) -> SocketAddr {
    let [.., high, low] = std::process::id().to_be_bytes();
    ([127, test, high, low.clamp(1, 254)], 7000).into()
}

/// Hands each connection to the core in its preamble, like a host's listener. With TLS, it first
/// checks the proof of the secret.
fn dispatch_connections(listener: &TcpListener, cores: &[Inbox<OwnedFd>], identity: Option<&Identity>) {
    while let Ok((mut stream, _)) = listener.accept() {
        let mut bytes = [0; PREAMBLE_BYTES];
        let core = stream.read_exact(&mut bytes).ok().and_then(|()| parse_preamble(&bytes));
        let mut verify_preamble = |identity: &Identity| {
            let mut proof = [0; PREAMBLE_MAC_BYTES];
            stream.read_exact(&mut proof).is_ok() && identity.verify_preamble(&bytes, &proof)
        };
        match core.map(|core| core.0) {
            Some(END) => return,
            Some(_) if !identity.is_none_or(&mut verify_preamble) => {}
            Some(core) => drop(cores.get(usize::from(core)).map(|core| core.try_send(stream.into()))),
            None => {}
        }
    }
}

/// Named instead of a core to end [`dispatch_connections`].
const END: u16 = u16::MAX;

/// Runs `main` on each core of a host, once per back end and once under TLS.
fn on_cores(test: u8, cores: u16, main: impl AsyncFn(LinuxEnv, TcpNet, SocketAddr) + Sync) {
    let (main, host) = (&main, address(test));
    let secret = Secret("0123456789abcdef0123456789abcdef".into());
    for (backend, is_secure) in [(Backend::Auto, false), (Backend::Epoll, false), (Backend::Auto, true)] {
        let identity = is_secure.then(|| Identity::new(HostId(7), &secret));
        let (inboxes, receivers): (Vec<_>, Vec<_>) = (0..cores).map(|_| inbox(16)).unzip();
        let listener = TcpListener::bind(host).expect("a free address");
        std::thread::scope(|scope| {
            let verifier = identity.clone();
            scope.spawn(move || dispatch_connections(&listener, &inboxes, verifier.as_ref()));
            let run_core = |(core, connections): (u16, InboxReceiver<OwnedFd>)| {
                let identity = identity.clone();
                scope.spawn(move || {
                    let config = CoreConfig { backend, ..CoreConfig::new(CoreId(core)) };
                    let ran = run(config, async move |core| {
                        let env = LinuxEnv::new(core.clone());
                        let net = TcpNet::new(&env, identity, connections);
                        let ended = core.timeout(60_000 * MS, main(env, net, host)).await;
                        ended.expect("it ends in a minute");
                    });
                    ran.expect("the core runs");
                })
            };
            let running: Vec<_> = (0..).zip(receivers).map(run_core).collect();
            running.into_iter().for_each(|core| core.join().expect("the core ends"));
            let mut last = StdStream::connect(host).expect("it listens");
            last.write_all(&preamble(CoreId(END))).expect("sent");
        });
    }
}

fn frame(number: u32) -> Frame {
    let attached_bytes = [0, 300, 70_000, ATTACHED_BYTES_MAX][number as usize % 4];
    let message = Bytes::from(vec![number as u8; number as usize * 37 % 9_000]);
    // The period is prime, so bytes that are shifted by records or blocks do not compare equal.
    let period: Vec<u8> = (0..251).map(|at| at ^ number as u8).collect();
    let attached = Bytes::from(period.repeat(attached_bytes / period.len() + 1)).slice(..attached_bytes);
    let attached = vec![attached.slice(..attached_bytes / 3), attached.slice(attached_bytes / 3..)];
    Frame { kind: 1, flags: 0, number, message, attached }
}

/// Sends and receives frames over one end of a link, and then counts it as done.
fn exchange(
    env: &LinuxEnv,
    (sender, mut receiver): (impl LinkSender, impl LinkReceiver),
    done: &Rc<Cell<u32>>,
) {
    const FRAMES: u32 = 80;
    let (me, sent, received) = (env.core().0, done.clone(), done.clone());
    env.spawn(async move {
        for number in 0..FRAMES {
            sender.send(Frame { flags: me, ..frame(number) }).await.expect("a link");
        }
        sent.set(sent.get() + 1);
        std::future::pending::<()>().await;
    });
    env.spawn(async move {
        for number in 0..FRAMES {
            let (arrived, expected) = (receiver.recv().await.expect("sent"), frame(number));
            assert_eq!(
                (arrived.kind, arrived.flags, arrived.number),
                (1, 1 - me, number),
                "of the other core"
            );
            assert!(arrived.message == expected.message);
            assert!(arrived.attached.as_deref().unwrap_or_default() == expected.attached.concat());
        }
        received.set(received.get() + 1);
        std::future::pending::<()>().await;
    });
}

#[test]
fn two_cores_exchange_large_and_small_frames_both_ways_at_once() {
    on_cores(1, 2, async |env, net, host| {
        let done = Rc::new(Cell::new(0));
        for _ in 0..4 {
            let opened = net.connect(host, CoreId(1 - env.core().0)).await;
            exchange(&env, opened.expect("it listens"), &done);
            exchange(&env, net.accept().await, &done);
        }
        while done.get() < 16 {
            env.sleep(MS).await;
        }
        // The other core may still need what this one sent.
        env.sleep(500 * MS).await;
    });
}

#[test]
fn a_peer_that_does_not_read_stops_the_sender_at_the_window() {
    on_cores(2, 1, async |env, net, host| {
        let (sender, _receiver) = net.connect(host, CoreId(0)).await.expect("it listens");
        let (_sender, mut receiver) = net.accept().await;
        let sent = Rc::new(Cell::new(0));
        let count = sent.clone();
        env.spawn(async move {
            for _ in 0..1_000 {
                let attached = vec![vec![1; 50_000].into()];
                if sender.send(Frame { kind: 1, attached, ..Frame::default() }).await.is_err() {
                    return;
                }
                count.set(count.get() + 1);
            }
        });
        env.sleep(200 * MS).await;
        assert_eq!(sent.get(), WINDOW_BYTES / 50_020);
        assert!(env.runtime().stats().slab_used_bytes <= 2 * WINDOW_BYTES, "buffers of 64 KiB");
        for _ in 0..500 {
            assert!(receiver.recv().await.is_ok());
        }
        assert!(sent.get() >= 500, "sending resumes");
    });
}

/// Sends `bytes` behind a valid preamble and closes the connection.
fn send_raw(host: SocketAddr, bytes: Vec<u8>) {
    let sending = std::thread::Builder::new().spawn(move || {
        let mut stream = StdStream::connect(host).expect("it listens");
        stream.write_all(&[&preamble(CoreId(0))[..], &bytes].concat()).expect("sent");
        stream.shutdown(std::net::Shutdown::Write).expect("connected");
        // The server closes the connection after it has validated the bytes.
        let _ = stream.read(&mut [0]);
    });
    drop(sending.expect("a thread"));
}

#[test]
fn invalid_frame_closes_the_connection_after_earlier_frames() {
    on_cores(3, 1, async |_env, net, host| {
        if net.is_secure() {
            return;
        }
        let valid = frame(1);
        let mut bytes = [&Head::of(&valid).encode(&valid.message)[..], &valid.message].concat();
        valid.attached.iter().for_each(|piece| bytes.extend_from_slice(piece));
        let mut wrong_checksum = bytes.clone();
        wrong_checksum[30] ^= 1;
        let mut too_long = bytes.clone();
        too_long[..4].copy_from_slice(&(MESSAGE_BYTES_MAX as u32 + 1).to_le_bytes());
        let cut = LinkError::Broken(ErrorKind::UnexpectedEof);
        let cases = [
            (Vec::new(), LinkError::Closed),
            (bytes[..9].to_vec(), cut),
            (bytes[..40].to_vec(), cut),
            (bytes[..bytes.len() - 1].to_vec(), cut),
            (wrong_checksum, LinkError::Malformed("frame checksum mismatch")),
            (too_long, LinkError::Malformed("frame length exceeds the limit")),
        ];
        for (end, expected) in cases {
            send_raw(host, [&bytes[..], &end].concat());
            let (_sender, mut receiver) = net.accept().await;
            let before = receiver.recv().await.expect("a whole frame");
            assert_eq!((before.number, before.attached.expect("attached").len()), (1, 300));
            assert_eq!(receiver.recv().await.err(), Some(expected));
        }
    });
}

#[test]
fn preamble_without_a_valid_core_is_rejected() {
    on_cores(4, 1, async |env, net, host| {
        let is_cut_off = match net.connect(host, CoreId(7)).await {
            Ok((_sender, mut receiver)) => receiver.recv().await.is_err(),
            Err(_) => true,
        };
        assert!(is_cut_off);
        let mut stream = env.runtime().connect(host).await.expect("it listens");
        stream.send_bytes(Bytes::from_static(b"GET / HTTP/1.1\r\n\r\n")).await.expect("sent");
        assert!(stream.recv().await.map_or(true, |received| received.is_empty()));
    });
}
