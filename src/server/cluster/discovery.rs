//! How nodes of one cluster find each other by broadcast in their local network.
//!
//! ```text
//! 0   "stria/b1"
//! 8   port on which the sender takes links u16
//! 10  1 when it wants an answer, else 0
//! 11  HMAC-SHA256 of the bytes before, with a key from the secret of the cluster
//! ```
//!
//! Invariant: a datagram says where a node may be, and no more: links prove who is there. One that somebody records and sends from elsewhere leads
//! to a connection that fails. Runs at the start of a new node, and on the thread "links".

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    rc::Rc,
    time::Duration,
};

use aws_lc_rs::hmac;
use socket2::{Domain, Socket, Type};
use stria_base::Secret;
use stria_meta::Consensus;
use tokio::{
    net::UdpSocket,
    time::{interval, sleep, timeout},
};

use super::{Me, identity};

const MAGIC: [u8; 8] = *b"stria/b1";
const MESSAGE_BYTES: usize = 11;
const DATAGRAM_BYTES: usize = MESSAGE_BYTES + 32;
/// Time between two questions of a node that misses others.
pub(super) const ASK: Duration = Duration::from_secs(1);
/// How often a new node asks before it takes the others for new too, and how long it waits for answers each time.
const FIRST_ASKS: (usize, Duration) = (3, Duration::from_millis(200));

/// Asks for other nodes, and answers them.
pub(super) struct Beacon {
    key: hmac::Key,
    /// Port on which this node takes links; broadcasts go to the port of UDP with the same number.
    port: u16,
    /// Hears broadcasts.
    ear: UdpSocket,
    /// Sends from the address on which this node takes links, and hears answers.
    mouth: UdpSocket,
}

impl Beacon {
    /// Opens the sockets of a node that takes links on `listen`.
    ///
    /// # Errors
    /// When a socket cannot be opened, or `listen` is an address of IPv6, which has no broadcasts.
    pub(super) fn new(listen: SocketAddr, secret: &Secret) -> io::Result<Self> {
        let own = match listen.ip() {
            IpAddr::V4(own) => own,
            own if own.is_unspecified() => Ipv4Addr::UNSPECIFIED,
            _ => return Err(io::Error::other("seeds by broadcast need an address of IPv4")),
        };
        let open = |ip: Ipv4Addr, port: u16| {
            let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
            // Several nodes of one machine hear the same broadcasts.
            socket.set_reuse_address(true)?;
            socket.set_broadcast(true)?;
            socket.set_nonblocking(true)?;
            socket.bind(&SocketAddr::from((ip, port)).into())?;
            UdpSocket::from_std(socket.into())
        };
        let key = hmac::Key::new(hmac::HMAC_SHA256, &identity::derive(secret, b"broadcast")[..]);
        let (ear, mouth) = (open(Ipv4Addr::UNSPECIFIED, listen.port())?, open(own, 0)?);
        Ok(Self { key, port: listen.port(), ear, mouth })
    }

    async fn say(&self, to: SocketAddr, wants_answer: bool) {
        let message = [&MAGIC[..], &self.port.to_le_bytes(), &[u8::from(wants_answer)]].concat();
        let proof = hmac::sign(&self.key, &message);
        // Without a network nobody hears this; the next question comes in a second.
        let _ = self.mouth.send_to(&[&message, proof.as_ref()].concat(), to).await;
    }

    /// Asks all nodes of the local network.
    async fn ask(&self) {
        self.say((Ipv4Addr::BROADCAST, self.port).into(), true).await;
    }

    /// Waits for a node that asks or answers, this one too, and answers it. Returns where it takes links.
    async fn hear(&self) -> io::Result<SocketAddr> {
        loop {
            let (mut heard, mut answer) = ([0; DATAGRAM_BYTES + 1], [0; DATAGRAM_BYTES + 1]);
            let (datagram, (bytes, from)) = tokio::select! {
                received = self.ear.recv_from(&mut heard) => (&heard, received?),
                received = self.mouth.recv_from(&mut answer) => (&answer, received?),
            };
            if let Some((port, wants_answer)) = self.read(&datagram[..bytes]) {
                if wants_answer {
                    self.say(from, false).await;
                }
                return Ok(SocketAddr::new(from.ip(), port));
            }
        }
    }

    /// Port and question of a datagram; `None` when it does not come from a node of this cluster.
    fn read(&self, datagram: &[u8]) -> Option<(u16, bool)> {
        let (message, proof) = datagram.split_at_checked(MESSAGE_BYTES)?;
        hmac::verify(&self.key, message, proof).ok()?;
        let rest = message.strip_prefix(&MAGIC)?;
        Some((u16::from_le_bytes([rest[0], rest[1]]), rest[2] == 1))
    }
}

/// Asks for nodes that are there when a new one starts.
///
/// # Errors
/// When there is no socket for it.
pub(super) async fn find(listen: SocketAddr, secret: &Secret) -> io::Result<Vec<String>> {
    let (beacon, mut found) = (Beacon::new(listen, secret)?, BTreeSet::new());
    let (asks, wait) = FIRST_ASKS;
    for _ in 0..asks {
        beacon.ask().await;
        let hearing = async {
            while let Ok(node) = beacon.hear().await {
                found.insert(node.to_string());
            }
        };
        // The time is over, or the network is down.
        let _ = timeout(wait, hearing).await;
    }
    Ok(found.into_iter().collect())
}

/// Whether this node has to look for others: it has no cluster, hears nobody, or does not hear a node of the map, which may have moved.
pub(super) fn misses_others(me: &Me) -> bool {
    let map = me.raft.snapshots().borrow().cluster.clone();
    !me.raft.status().borrow().has_cluster()
        || me.links.heard().is_empty()
        || !me.links.unheard(&map, me.identity.node).is_empty()
}

/// Answers other nodes for ever, and asks for them while this one misses them.
pub(super) async fn run(beacon: Beacon, me: Rc<Me>) {
    let mut asks = interval(ASK);
    me.links.note_search(None);
    loop {
        tokio::select! {
            _ = asks.tick() => {
                if misses_others(&me) {
                    beacon.ask().await;
                }
            }
            heard = beacon.hear() => match heard {
                Ok(node) => me.links.find(node.to_string()),
                Err(_) => sleep(ASK).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nodes_of_one_cluster_find_each_other_and_no_strangers() {
        let port = std::net::UdpSocket::bind("127.0.0.1:0").and_then(|free| free.local_addr());
        let port = port.expect("a free port").port();
        let beacon = |last: u8, secret: &str| {
            let listen = SocketAddr::from(([127, 0, 0, last], port));
            (listen, Beacon::new(listen, &Secret(secret.into())).expect("sockets"))
        };
        let ((one, asks), (two, answers), (_, stranger)) =
            (beacon(1, "ours"), beacon(2, "ours"), beacon(3, "theirs"));
        asks.ask().await;
        assert_eq!(answers.hear().await.expect("a question"), one);
        let heard = [asks.hear().await.expect("itself"), asks.hear().await.expect("an answer")];
        assert!(heard.contains(&one) && heard.contains(&two), "{heard:?}");
        assert!(
            timeout(Duration::from_millis(50), stranger.hear()).await.is_err(),
            "it hears nobody of its own"
        );
        let sent = [&MAGIC[..], &[1, 2, 1], &[0; 32]].concat();
        assert_eq!(answers.read(&sent), None);
    }
}
