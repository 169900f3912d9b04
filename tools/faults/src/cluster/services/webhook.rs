//! A webhook that records the events it receives, in order.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use serde_json::Value;

/// The fields of an event that the parts check.
#[derive(Clone, Debug)]
pub struct Event {
    pub id: String,
    pub bucket: String,
    pub key: String,
    pub version_id: String,
    pub sequencer: String,
}

impl Event {
    pub fn of(message: &Value) -> Self {
        let field = |path| {
            let value = message["Records"][0].pointer(path);
            value.and_then(Value::as_str).unwrap_or_default().to_owned()
        };
        Self {
            id: field("/eventId"),
            bucket: field("/s3/bucket/name"),
            key: field("/s3/object/key"),
            version_id: field("/s3/object/versionId"),
            sequencer: field("/s3/object/sequencer"),
        }
    }
}

/// Listens until the process ends.
pub struct Webhook {
    pub url: String,
    events: Arc<Mutex<Vec<Event>>>,
}

impl Webhook {
    pub fn start() -> io::Result<Self> {
        let (listener, events) = (TcpListener::bind("127.0.0.1:0")?, Arc::<Mutex<_>>::default());
        let webhook = Self { url: format!("http://{}/", listener.local_addr()?), events: events.clone() };
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let events = events.clone();
                thread::spawn(move || serve(stream, &events));
            }
        });
        Ok(webhook)
    }

    pub fn events(&self) -> Vec<Event> {
        self.events.lock().expect("not poisoned").clone()
    }
}

fn serve(stream: TcpStream, events: &Mutex<Vec<Event>>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let head = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let length = head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).last();
        let mut body = vec![0; length.ok_or(io::ErrorKind::UnexpectedEof)?];
        reader.read_exact(&mut body)?;
        let event = Event::of(&serde_json::from_slice(&body)?);
        events.lock().expect("not poisoned").push(event);
        reader.get_mut().write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?;
    }
}
