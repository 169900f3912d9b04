//! An HTTP server whose responses a test decides.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    thread,
};

/// Serves one request at a time, and returns its URL. `respond` gets the request line and the body.
pub fn serve(mut respond: impl FnMut(&str, Vec<u8>) -> String + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    thread::spawn(move || {
        for stream in listener.incoming().flatten().take(1000) {
            let mut reader = BufReader::new(&stream);
            let lines = reader.by_ref().lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            if head.iter().any(|line| line == "expect: 100-continue") {
                let _ = (&stream).write_all(b"HTTP/1.1 100 Continue\r\n\r\n");
            }
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            if let (Some(line), Ok(())) = (head.first(), reader.read_exact(&mut body)) {
                let _ = (&stream).write_all(respond(line, body).as_bytes());
            }
        }
    });
    url
}

/// Returns a response that closes its connection. Each of the `headers` ends with CRLF.
pub fn response(status: u16, headers: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n{body}")
}
