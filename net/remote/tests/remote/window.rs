//! The number of requests in flight, counted at an endpoint that withholds its responses.

use std::{sync::Arc, time::Duration};

use stria_remote::{ConnectionBudget, HttpRequest, RemoteErrorKind};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{sleep, timeout},
};

/// Takes the status of the response to one request.
type StalledRequest = oneshot::Sender<u16>;

/// An endpoint, and a client that always has more requests for it.
struct Subject {
    arrivals: mpsc::UnboundedReceiver<StalledRequest>,
    stalled: Vec<StalledRequest>,
    senders: JoinSet<()>,
    /// The listener and each open connection hold a clone.
    sockets: Arc<()>,
    client: stria_remote::Client,
}

async fn serve(
    stream: TcpStream,
    arrived: mpsc::UnboundedSender<StalledRequest>,
    _socket: Arc<()>,
) -> Option<()> {
    let mut lines = BufReader::new(stream).lines();
    loop {
        if lines.next_line().await.ok()??.is_empty() {
            let (request, status) = oneshot::channel();
            arrived.send(request).ok()?;
            let response = format!("HTTP/1.1 {} X\r\ncontent-length: 0\r\n\r\n", status.await.ok()?);
            lines.get_mut().write_all(response.as_bytes()).await.ok()?;
        }
    }
}

impl Subject {
    /// Starts 120 senders. Each ends with the first status 204.
    async fn start(budget: &ConnectionBudget) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let client =
            crate::http::s3(listener.local_addr().expect("bound").port()).with_budget(budget.clone());
        let (arrived, arrivals) = mpsc::unbounded_channel();
        let sockets = Arc::new(());
        let socket = sockets.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, arrived.clone(), socket.clone()));
            }
        });
        let mut senders = JoinSet::new();
        for client in std::iter::repeat_n(client.clone(), 120) {
            senders.spawn(async move {
                while client.request(HttpRequest::new("PUT", "/b/k")).await.is_ok_and(|it| it.status != 204) {
                }
            });
        }
        Self { arrivals, stalled: Vec::new(), senders, sockets, client }
    }

    /// Responds to the stalled requests, and returns how many arrive next.
    async fn round(&mut self, status: u16) -> usize {
        for request in self.stalled.drain(..) {
            let _ = request.send(status);
        }
        // Both sides run on this thread, so they are idle after several turns without an arrival.
        for _ in 0..10 {
            while let Ok(Some(request)) = timeout(Duration::from_millis(2), self.arrivals.recv()).await {
                self.stalled.push(request);
            }
        }
        self.stalled.len()
    }

    /// Responds with `status` until `expected` requests are in flight three times in a row.
    async fn settle_at(&mut self, status: u16, expected: usize) {
        let mut counts = Vec::new();
        while !counts.ends_with(&[expected; 3]) {
            assert!(counts.len() < 100, "{counts:?}");
            counts.push(self.round(status).await);
        }
    }
}

#[tokio::test]
async fn requests_in_flight_grow_with_successes_within_the_budget_and_shrink_after_503() {
    let budget = ConnectionBudget::new(128);
    let mut first = Subject::start(&budget).await;
    first.settle_at(403, 32).await;
    first.settle_at(200, 32 + 64).await;
    Subject::start(&budget).await.settle_at(200, 32 + 32).await;
    first.settle_at(503, 32).await;
}

#[tokio::test]
async fn speculative_requests_leave_slots_for_others() {
    let mut subject = Subject::start(&ConnectionBudget::new(0)).await;
    subject.settle_at(204, 0).await;
    let mut prefetches = JoinSet::new();
    for client in std::iter::repeat_n(subject.client.clone(), 40) {
        let request = HttpRequest { is_speculative: true, ..HttpRequest::new("GET", "/b/k") };
        prefetches.spawn(async move { client.request(request).await.err().map(|error| error.kind) });
    }
    for _ in 24..40 {
        let refused = timeout(Duration::from_secs(20), prefetches.join_next()).await.expect("no wait");
        assert_eq!(refused.unwrap().unwrap(), Some(RemoteErrorKind::Busy));
    }
    let client = subject.client.clone();
    tokio::spawn(async move { client.request(HttpRequest::new("GET", "/b/k")).await.is_ok() });
    for _ in 0..24 + 1 {
        let arrival = timeout(Duration::from_secs(20), subject.arrivals.recv()).await;
        subject.stalled.push(arrival.expect("a free slot").unwrap());
    }
}

#[tokio::test]
#[ignore = "slow: real timeouts"]
async fn an_idle_client_closes_and_returns_its_borrowed_connections() {
    let budget = ConnectionBudget::new(128);
    let mut first = Subject::start(&budget).await;
    first.settle_at(200, 32 + 64).await;
    first.settle_at(204, 0).await;
    first.senders.shutdown().await;
    let closing = async {
        while Arc::strong_count(&first.sockets) > 2 + 32 {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(120), closing).await.expect("the connections are closed");
    Subject::start(&budget).await.settle_at(200, 32 + 64).await;
}
