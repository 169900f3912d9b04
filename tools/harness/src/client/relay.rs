//! Relays and proxies between a client and a server.

use std::{
    io::{self, BufRead, BufReader, Write, copy},
    net::{Shutdown, TcpListener, TcpStream},
    sync::mpsc,
    thread,
};

/// Passes connections on for as long as the tests run.
pub fn relay(from: (&str, u16), to: (String, u16)) {
    let listener = TcpListener::bind(from).expect("a free port");
    let pass = |mut from: TcpStream, mut to: TcpStream| {
        thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)))
    };
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(&to) else { continue };
            pass(near.try_clone().expect("a descriptor"), far.try_clone().expect("a descriptor"));
            pass(far, near);
        }
    });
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
            let _ = copy(&mut server, &mut client);
        }
    });
    (own_port, requests)
}
