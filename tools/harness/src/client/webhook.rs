//! A webhook that records its requests, and the notification rules that lead to it.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU16, Ordering::SeqCst},
        mpsc,
    },
    thread,
};

use serde_json::Value;

use crate::{Request, store::document, wait_for};

/// With this status, the webhook reads requests and never responds.
pub const SILENT: u16 = 0;
pub const ALL_WRITES: &str = "<Event>s3:ObjectCreated:*</Event><Event>s3:ObjectRemoved:*</Event>";

/// A request that the webhook received.
#[derive(Debug)]
pub struct Delivery {
    pub head: Vec<String>,
    pub body: Vec<u8>,
    /// The status of the webhook's response.
    pub status: u16,
    record: OnceLock<Value>,
}

impl Delivery {
    /// Returns a text field of the event record, given as a JSON pointer.
    pub fn field(&self, path: &str) -> &str {
        self.record().pointer(path).and_then(Value::as_str).unwrap_or_default()
    }

    pub fn record(&self) -> &Value {
        self.record
            .get_or_init(|| serde_json::from_slice::<Value>(&self.body).expect("JSON")["Records"][0].take())
    }

    /// Returns the event's name and key.
    pub fn summary(&self) -> String {
        format!("{} {}", self.field("/eventName"), self.field("/s3/object/key"))
    }
}

/// Listens until the tests end.
pub struct Webhook {
    pub url: String,
    status: Arc<AtomicU16>,
    deliveries: mpsc::Receiver<Delivery>,
}

impl Webhook {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}/events", listener.local_addr().expect("an address"));
        let (status, (sender, deliveries)) = (Arc::new(AtomicU16::new(200)), mpsc::channel());
        let webhook = Self { url, status: status.clone(), deliveries };
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (status, sender) = (status.clone(), sender.clone());
                thread::spawn(move || serve(stream, &status, &sender));
            }
        });
        webhook
    }

    pub fn respond_with(&self, status: u16) {
        self.status.store(status, SeqCst);
    }

    /// Waits for the next request, whatever the response was.
    #[track_caller]
    pub fn attempt(&self) -> Delivery {
        wait_for("delivery", || self.deliveries.try_recv().ok())
    }

    /// Waits for the next request that the webhook accepted.
    #[track_caller]
    pub fn next(&self) -> Delivery {
        wait_for("accepted delivery", || self.deliveries.try_iter().find(|delivery| delivery.status == 200))
    }

    /// Returns the accepted requests that have not been returned yet.
    pub fn accepted(&self) -> Vec<Delivery> {
        self.deliveries.try_iter().filter(|delivery| delivery.status == 200).collect()
    }
}

fn serve(stream: TcpStream, status: &AtomicU16, deliveries: &mpsc::Sender<Delivery>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let head =
            Vec::from_iter(reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()));
        let mut body =
            vec![0; head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())?];
        reader.read_exact(&mut body).ok()?;
        let status = status.load(SeqCst);
        deliveries.send(Delivery { head, body, status, record: OnceLock::new() }).ok()?;
        if status != SILENT {
            let response = format!("HTTP/1.1 {status} X\r\ncontent-length: 13\r\n\r\ninternal data");
            reader.get_mut().write_all(response.as_bytes()).ok()?;
        }
    }
}

/// Returns a PutBucketNotificationConfiguration. Each rule is a remote's name, which is also the
/// rule's id, and its events and filter as XML.
pub fn notification(bucket: &str, rules: &[(&str, &str)]) -> Request {
    let rules = rules.iter().map(|(remote, selection)| {
        let queue = format!("<Queue>arn:aws:sqs:us-east-1:000000000000:{remote}</Queue>");
        format!("<QueueConfiguration><Id>{remote}</Id>{queue}{selection}</QueueConfiguration>")
    });
    let xml = format!("<NotificationConfiguration>{}</NotificationConfiguration>", String::from_iter(rules));
    document(&format!("/{bucket}?notification"), &xml)
}
