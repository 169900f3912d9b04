//! Raft keeps running while the state machine evaluates a long command.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use super::*;

const SLOW_CONFIG: &str = "slow";
static DRIVES_COMPILING: AtomicUsize = AtomicUsize::new(0);
static IS_RELEASED: AtomicBool = AtomicBool::new(false);

/// Blocks on [`SLOW_CONFIG`] until the test releases it, or has evidently failed.
pub(super) fn compile(_: &mut stria_bucket::Settings, _: &str, config: &str, _: Option<&str>) {
    if config == SLOW_CONFIG {
        DRIVES_COMPILING.fetch_add(1, SeqCst);
        for _ in (0..6_000).take_while(|_| !IS_RELEASED.load(SeqCst)) {
            std::thread::park_timeout(Duration::from_millis(10));
        }
        DRIVES_COMPILING.fetch_sub(1, SeqCst);
    }
}

#[tokio::test]
async fn drives_exchange_messages_while_they_evaluate_a_command() {
    let cluster = Cluster::form().await;
    let id = cluster.create(1, "b").await.expect("the name is free").buckets["b"].bucket_id();
    let config = SLOW_CONFIG.into();
    let command =
        Command::SetConfig { bucket: "b".into(), id, config, value: None, expected: None, author: None };
    let observe = async {
        eventually(async || (DRIVES_COMPILING.load(SeqCst) == DRIVES.len()).then_some(())).await;
        let sent = cluster.net.borrow().requests;
        eventually(async || (cluster.net.borrow().requests > sent).then_some(())).await;
        for id in DRIVES {
            let request = serde_json::to_vec(&RaftRequest::PreVote).expect("encodes");
            assert!(cluster.drive(id).handle_request(request).await.is_some());
        }
        assert_eq!(DRIVES_COMPILING.load(SeqCst), DRIVES.len());
        IS_RELEASED.store(true, SeqCst);
    };
    let proposer = cluster.drive(1);
    tokio::join!(proposer.propose(command), observe).0.expect("it is applied");
}
