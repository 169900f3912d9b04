//! Tests of links over the simulated network: what arrives is what was sent, up to where the link
//! broke; the window bounds what is in flight; equal seeds give equal events.

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    rc::Rc,
};

use bytes::Bytes;
use stria_base::CoreId;
use stria_env::{
    Env, Net,
    net::{Frame, LinkError, LinkReceiver, LinkSender, Received},
};
use stria_rpc::frame::{ATTACHED_BYTES_MAX, MESSAGE_BYTES_MAX, WINDOW_BYTES};

use stria_sim::world::{NetFaults, Rng, SimBuf, SimEnv, SimNet, SimNetwork, World};

type Sender = <SimNet as Net>::Sender;
type Receiver = <SimNet as Net>::Receiver;

const SECOND_NS: u64 = 1_000_000_000;

fn address(host: u8) -> SocketAddr {
    ([10, 0, 0, host], 7000).into()
}

/// A network of two hosts of one core each.
fn two_hosts(seed: u64) -> (Rc<World>, Rc<SimNetwork>, [SimNet; 2]) {
    let world = World::new(seed);
    let network = SimNetwork::new(world.clone());
    let hosts = [1, 2].map(|host| network.join(&SimEnv::new(world.clone(), 0), address(host)));
    (world, network, hosts)
}

/// A link from the first host to the second: the halves of each end.
async fn link([from, to]: &[SimNet; 2]) -> [(Sender, Receiver); 2] {
    let opened = from.connect(address(2), CoreId(0)).await.expect("it listens");
    [opened, to.accept().await]
}

/// Frame `number` of any link: its content follows from its number.
fn frame(number: u32) -> Frame {
    let mut rng = Rng::new(u64::from(number));
    let mut bytes = |bytes_max: u64| {
        let (byte, bytes) = (rng.bits() as u8, rng.below(bytes_max));
        Bytes::from(vec![byte; bytes as usize])
    };
    let message = bytes(if number.is_multiple_of(8) { 40_000 } else { 300 });
    let attached = (0..number % 4).map(|_| bytes(20_000)).collect();
    Frame { kind: 1, flags: number as u16, number, message, attached }
}

fn assert_is_frame(received: &Received<SimBuf>, number: u32) {
    let sent = frame(number);
    assert_eq!((received.number, received.flags), (number, number as u16), "order");
    assert!(received.message == sent.message, "message of frame {number}");
    let attached = received.attached.as_ref().map_or(&[][..], |buf| &buf[..]);
    assert!(attached == sent.attached.concat(), "bytes attached to frame {number}");
}

/// Frames of one direction of a link: how many were taken for sending, and how many arrived.
#[derive(Default)]
struct Tally {
    sent: Cell<u32>,
    arrived: Cell<u32>,
}

const FRAMES: u32 = 60;

/// Sends frames in one direction and checks what arrives, until all have or the link ends.
fn exchange(env: &SimEnv, sender: Sender, mut receiver: Receiver, out: Rc<Tally>, back: Rc<Tally>) {
    env.spawn(async move {
        while out.sent.get() < FRAMES && sender.send(frame(out.sent.get())).await.is_ok() {
            out.sent.set(out.sent.get() + 1);
        }
        // A dropped half would end the link.
        std::future::pending::<()>().await;
    });
    let memory = env.clone();
    env.spawn(async move {
        while let Ok(received) = receiver.recv().await {
            assert_is_frame(&received, back.arrived.get());
            back.arrived.set(back.arrived.get() + 1);
            memory.sleep(memory.random() % 2_000_000).await;
        }
    });
}

/// Exchanges frames over several links under `faults`, then lets the network rest. Returns the
/// trace, and how many directions brought everything.
fn storm(seed: u64, faults: NetFaults) -> (u64, usize) {
    let (world, network, hosts) = two_hosts(seed);
    network.set_faults(faults);
    let env = SimEnv::new(world.clone(), 0);
    env.refuse_buffers(5);
    let tallies = Rc::<RefCell<Vec<Rc<Tally>>>>::default();
    for _ in 0..4 {
        let (env, hosts, tallies) = (env.clone(), hosts.clone(), tallies.clone());
        world.spawn(async move {
            let Ok((sender, receiver)) = hosts[0].connect(address(2), CoreId(0)).await else { return };
            let (out, back) = (Rc::<Tally>::default(), Rc::<Tally>::default());
            tallies.borrow_mut().extend([out.clone(), back.clone()]);
            exchange(&env, sender, receiver, out, back);
        });
    }
    // The accepting end does not know which link of the other end this is: all carry the same
    // frames.
    let accepted = Rc::<RefCell<Vec<Rc<Tally>>>>::default();
    let (tallies2, env2) = (accepted.clone(), env.clone());
    world.spawn(async move {
        loop {
            let (sender, receiver) = hosts[1].accept().await;
            let (out, back) = (Rc::<Tally>::default(), Rc::<Tally>::default());
            tallies2.borrow_mut().extend([out.clone(), back.clone()]);
            exchange(&env2, sender, receiver, out, back);
        }
    });
    let clock = world.clone();
    world.run(async move { clock.sleep_until(30 * SECOND_NS).await });
    network.set_faults(NetFaults::default());
    let clock = world.clone();
    world.run(async move { clock.sleep_until(90 * SECOND_NS).await });
    let all: Vec<_> = tallies.borrow().iter().chain(accepted.borrow().iter()).cloned().collect();
    let whole = all.iter().filter(|tally| tally.arrived.get() == FRAMES).count();
    (world.trace(), whole)
}

#[test]
fn frames_arrive_whole_and_in_order_until_a_link_breaks() {
    let faults = NetFaults { stall_one_in: 50, reset_one_in: 400, cut_one_in: 300 };
    let (mut whole, mut broken) = (0, 0);
    for seed in 0..60 {
        assert_eq!(storm(seed, NetFaults { reset_one_in: 0, ..faults }).1, 8, "seed {seed}: nothing broke");
        let arrived = storm(seed, faults).1;
        (whole, broken) = (whole + arrived, broken + 8 - arrived);
    }
    assert!(whole > 50 && broken > 50, "{whole} directions brought everything, {broken} broke");
}

#[test]
fn equal_seeds_give_equal_traces_on_the_network() {
    let faults = NetFaults { stall_one_in: 50, reset_one_in: 400, cut_one_in: 300 };
    for seed in 0..10 {
        assert_eq!(storm(seed, faults), storm(seed, faults));
        assert_ne!(storm(seed, faults).0, storm(seed + 1, faults).0);
    }
}

#[test]
fn a_receiver_that_stores_nothing_stops_the_sender_at_the_window() {
    let (world, _network, hosts) = two_hosts(1);
    let clock = world.clone();
    let ended = world.run(async move {
        let [(sender, _back), (_sender, mut receiver)] = link(&hosts).await;
        let sent = Rc::new(Cell::new(0));
        let count = sent.clone();
        clock.spawn(async move {
            for _ in 0..1_000 {
                let attached = vec![Bytes::from(vec![7; 100_000])];
                if sender.send(Frame { kind: 1, attached, ..Frame::default() }).await.is_err() {
                    return;
                }
                count.set(count.get() + 1);
            }
        });
        clock.sleep_until(SECOND_NS).await;
        let fits = WINDOW_BYTES / 100_020;
        assert_eq!(sent.get(), fits, "the receiver is not reading");
        let mut held = Vec::new();
        for _ in 0..fits {
            held.push(receiver.recv().await.expect("sent"));
        }
        clock.sleep_until(2 * SECOND_NS).await;
        assert_eq!(sent.get(), fits, "what was received is not stored yet");
        held.truncate(fits as usize - 10);
        clock.sleep_until(3 * SECOND_NS).await;
        assert_eq!(sent.get(), fits + 10);
    });
    assert!(ended.is_some(), "the test deadlocked");
}

/// Flow-control credit for small frames is returned in batches. Unreturned credit must not block a
/// large frame.
#[test]
fn the_largest_frame_passes_whatever_is_not_granted_yet() {
    let (world, _network, hosts) = two_hosts(2);
    let ended = world.run(async move {
        let [(sender, _back), (_sender, mut receiver)] = link(&hosts).await;
        let small = Frame { kind: 1, attached: vec![vec![1; 60_000].into()], ..Frame::default() };
        let (message, attached) =
            (vec![2; MESSAGE_BYTES_MAX].into(), vec![vec![3; ATTACHED_BYTES_MAX].into()]);
        let largest = Frame { kind: 1, message, attached, ..Frame::default() };
        for small_frames in 0..40 {
            for frame in std::iter::repeat_n(&small, small_frames).chain([&largest]) {
                sender.send(frame.clone()).await.expect("a link");
                assert_eq!(receiver.recv().await.expect("sent").message.len(), frame.message.len());
            }
        }
    });
    assert!(ended.is_some(), "the test deadlocked");
}

#[test]
fn a_one_way_partition_leaves_the_other_direction_open() {
    let (world, network, hosts) = two_hosts(3);
    let clock = world.clone();
    let ended = world.run(async move {
        let [(there, mut back), (here, mut arriving)] = link(&hosts).await;
        network.cut(address(1), address(2));
        there.send(frame(1)).await.expect("the link does not know");
        here.send(frame(2)).await.expect("the other direction");
        assert_is_frame(&back.recv().await.expect("not cut"), 2);
        let late = Rc::new(Cell::new(false));
        let seen = late.clone();
        clock.spawn(async move {
            assert_is_frame(&arriving.recv().await.expect("late"), 1);
            seen.set(true);
            std::future::pending::<()>().await;
        });
        clock.sleep_until(5 * SECOND_NS).await;
        assert!(!late.get(), "nothing passes");
        network.heal(address(1), address(2));
        clock.sleep_until(6 * SECOND_NS).await;
        assert!(late.get(), "what was sent during the cut arrives after it");
    });
    assert!(ended.is_some(), "the test deadlocked");
}

#[test]
fn a_half_open_end_notices_the_reset_when_it_sends() {
    let (world, network, hosts) = two_hosts(4);
    let clock = world.clone();
    let ended = world.run(async move {
        let [(notified, mut notified_back), (half_open, mut half_open_back)] = link(&hosts).await;
        network.reset(address(2), true);
        assert_eq!(
            notified_back.recv().await.err(),
            Some(LinkError::Broken(std::io::ErrorKind::ConnectionReset))
        );
        assert!(notified.send(frame(1)).await.is_err());
        clock.sleep_until(60 * SECOND_NS).await;
        half_open.send(frame(1)).await.expect("it believes in the link");
        assert!(half_open_back.recv().await.is_err());
    });
    assert!(ended.is_some(), "the test deadlocked");
}

#[test]
fn links_to_a_missing_host_are_refused_and_to_a_missing_core_reach_another() {
    let (world, _network, hosts) = two_hosts(5);
    let ended = world.run(async move {
        let refused = hosts[0].connect(address(9), CoreId(0)).await.err();
        assert_eq!(refused, Some(LinkError::Refused(std::io::ErrorKind::ConnectionRefused)));
        let (sender, _receiver) = hosts[0].connect(address(2), CoreId(5)).await.expect("a host");
        let (_sender, mut receiver) = hosts[1].accept().await;
        sender.send(frame(1)).await.expect("the link is open");
        assert_is_frame(&receiver.recv().await.expect("the link is open"), 1);
    });
    assert!(ended.is_some(), "the test deadlocked");
}
