//! The clients of one host. They create buckets and accounts, and revoke the keys of accounts.

use std::rc::Rc;

use stria_accounts::{AccessKey, Change};
use stria_meta::{Command, Consensus, ControlError};
use tokio::{task::spawn_local, time::sleep};

use crate::{oracle::Fact, server::Server};

/// Sends a request now and then, without waiting for earlier ones. Never returns.
pub async fn run(server: Rc<Server>) {
    let timeline = &server.environment.timeline;
    loop {
        // Long pauses matter too: an entry that a former leader cannot commit blocks its reads.
        sleep(timeline.millis(if timeline.one_in(4) { 0..12_000 } else { 0..1_000 })).await;
        let (server, number) = (server.clone(), timeline.number(100_000_000_000..1_000_000_000_000));
        if timeline.one_in(2) {
            spawn_local(create_bucket(server, format!("b{number}")));
        } else {
            spawn_local(create_and_revoke_key(server, number.to_string()));
        }
    }
}

async fn create_bucket(server: Rc<Server>, name: String) {
    let command = Command::CreateBucket {
        name: name.clone(),
        owner: name.clone(),
        region: String::new(),
        pgs: 1,
        configs: Default::default(),
        creator: None,
        now_ms: 1,
    };
    commit(&server, command, Fact::BucketExists(name)).await;
}

async fn create_and_revoke_key(server: Rc<Server>, account: String) {
    let key = format!("AKIA{account}");
    let command =
        |change| Command::Account(Box::new(stria_accounts::Command { account: account.clone(), change }));
    let create = Change::CreateAccount {
        name: format!("a{account}"),
        canonical_id: account.clone(),
        now_ms: 1,
        root_key: Some(AccessKey { id: key.clone(), is_active: true, ..AccessKey::default() }),
    };
    if commit(&server, command(create), Fact::AccountExists(account.clone())).await {
        sleep(server.environment.timeline.millis(0..3_000)).await;
        commit(&server, command(Change::DeleteKey(key.clone())), Fact::KeyIsRevoked(key)).await;
    }
}

/// Proposes `command` if the host serves, and returns whether it was acknowledged.
async fn commit(server: &Server, command: Command, fact: Fact) -> bool {
    let drives = server.serving();
    if drives.is_empty() || !server.lease.is_valid() {
        return false;
    }
    let raft = &server.environment.timeline.pick(&drives).cluster.raft;
    let generation = server.state.borrow().cluster.generation.number;
    let state = match raft.propose(command).await {
        Ok(state) => state,
        // Names are unique, so only a command that is applied twice or after a loss is refused.
        Err(ControlError::Refused(error)) if generation >= server.environment.resets.get() => {
            panic!("the command for {fact:?} was refused: {error}")
        }
        Err(_) => return false,
    };
    // The response waits for the gateways of this host. It never follows if the drive has stopped.
    let _ = raft.published().subscribe().wait_for(|epoch| *epoch >= state.epoch).await;
    server.environment.timeline.record(&fact);
    tracing::debug!(?fact, epoch = state.epoch, "acknowledged");
    server.environment.oracle.borrow_mut().acknowledge(server.id, fact);
    true
}
