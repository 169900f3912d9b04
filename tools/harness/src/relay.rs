//! A TCP relay that adds network delay between hosts, or partitions them, and an HTTP proxy.
//!
//! Invariant: bytes keep their order, and the delay does not limit how many are in flight. Each
//! connection has four threads; listeners last as long as the process.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

/// Bytes that are read at once.
const PIECE_BYTES: usize = 64 << 10;

/// Ports that lead to other addresses, all with the same delay.
#[derive(Clone, Default)]
pub struct Relay {
    one_way_us: Arc<AtomicU64>,
    is_cut: Arc<AtomicBool>,
}

impl Relay {
    /// Sets the delay in each direction for all further bytes, in microseconds.
    pub fn delay(&self, one_way_us: u64) {
        self.one_way_us.store(one_way_us, Ordering::Relaxed);
    }

    /// While the relay is cut, it closes each connection instead of passing on its next bytes.
    pub fn cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Ordering::Relaxed);
    }

    /// Opens a port of `ip` whose connections lead to `to`, and returns its address.
    ///
    /// # Errors
    /// When no port is free.
    pub fn open(&self, ip: Ipv4Addr, to: SocketAddr) -> io::Result<SocketAddr> {
        self.open_at((ip, 0).into(), to)
    }

    /// Like [`Self::open`], but listens at `address`.
    ///
    /// # Errors
    /// When the address is in use.
    pub fn open_at(&self, address: SocketAddr, to: SocketAddr) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind(address)?;
        let relay = self.clone();
        let address = listener.local_addr()?;
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                // After an error the connection is closed, and the peer reconnects.
                let _ = TcpStream::connect(to).and_then(|far| relay.join(near, far));
            }
        });
        Ok(address)
    }

    /// Like [`Self::open`] on 127.0.0.1, but delays and cuts only the connections whose first bytes
    /// `is_affected` accepts.
    ///
    /// # Errors
    /// When no port is free.
    pub fn open_selective<const BYTES: usize>(
        &self,
        to: SocketAddr,
        is_affected: fn(&[u8; BYTES]) -> bool,
    ) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let relay = self.clone();
        let connect = move |mut near: TcpStream| {
            let mut first = [0; BYTES];
            near.read_exact(&mut first)?;
            let mut far = TcpStream::connect(to)?;
            far.write_all(&first)?;
            if is_affected(&first) { relay.join(near, far) } else { Self::default().join(near, far) }
        };
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let connect = connect.clone();
                thread::spawn(move || connect(near));
            }
        });
        Ok(address)
    }

    fn join(&self, near: TcpStream, far: TcpStream) -> io::Result<()> {
        self.pass(near.try_clone()?, far.try_clone()?)?;
        self.pass(far, near)
    }

    fn pass(&self, mut from: TcpStream, mut to: TcpStream) -> io::Result<()> {
        to.set_nodelay(true)?;
        let ((sent, in_flight), one_way_us) = (mpsc::channel(), self.one_way_us.clone());
        let is_cut = self.is_cut.clone();
        thread::spawn(move || {
            let mut piece = vec![0; PIECE_BYTES];
            while let Ok(bytes @ 1..) = from.read(&mut piece) {
                let due = Instant::now() + Duration::from_micros(one_way_us.load(Ordering::Relaxed));
                if is_cut.load(Ordering::Relaxed) || sent.send((due, piece[..bytes].to_vec())).is_err() {
                    return;
                }
            }
        });
        thread::spawn(move || {
            let _ = in_flight.into_iter().try_for_each(|(due, piece): (Instant, Vec<u8>)| {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                to.write_all(&piece)
            });
            let _ = to.shutdown(Shutdown::Both);
        });
        Ok(())
    }
}

/// Forwards up to 32 requests to `port` and adds `header` to each. Returns the proxy's port, and
/// the requests as it received them.
pub fn proxy(port: u16, header: &'static str) -> (u16, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let (own_port, (overheard, requests)) = (listener.local_addr().expect("bound").port(), mpsc::channel());
    thread::spawn(move || {
        for mut client in listener.incoming().flatten().take(32) {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).map(|line| line + "\r\n").collect();
            let _ = overheard.send(format!("{head}\r\n"));
            let mut server = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
            write!(server, "{head}{header}\r\n").expect("sent");
            let _ = io::copy(&mut server, &mut client);
        }
    });
    (own_port, requests)
}
