//! Validation of the cluster secret, and revocation after a new secret or the removal of a node.

use std::{fs, thread};

use crate::{
    cluster::replication::{Nodes, SECRET, cluster, node},
    iam::users::iam,
    support::{
        client::*,
        server::{Server, refused_with},
    },
};

const OTHER_SECRET: &str = "Zk3vQ8pLr1Xw9TnB5cYh2JdGm7sUa0EiOq4fNx6RbWo=";
const WEAK_SECRET: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";

fn flags_with(nodes: &Nodes, id: usize, secret: &str) -> [String; 5] {
    nodes.flags(id).map(|flag| flag.replace(SECRET, secret))
}

/// Starts three nodes with `secret`. Each logs to the file `N.log`.
fn start_three_with(nodes: &Nodes, secret: &str) -> [Server; 3] {
    let start = |id: usize| {
        let (data, flags) = (nodes.folder.path().join(id.to_string()), flags_with(nodes, id, secret));
        Server::start_logged_with(&data, &data.with_extension("log"), &flags.each_ref().map(String::as_str))
    };
    thread::scope(|scope| {
        [1, 2, 3].map(|id| scope.spawn(move || start(id))).map(|node| node.join().expect("a node"))
    })
}

#[test]
fn a_new_secret_invalidates_session_tokens() {
    let nodes = Nodes::new();
    let before = nodes.start_three();
    let token = TemporaryKey::of(&iam("Action=GetSessionToken").send_to(before[0].ports.s3).expect(200));
    get("/").by_session(&token).send_to(before[1].ports.s3).expect(200);
    drop(before);
    let after = start_three_with(&nodes, OTHER_SECRET);
    get("/").send_to(after[0].ports.s3).expect(200);
    assert!([400, 403].contains(&get("/").by_session(&token).send_to(after[0].ports.s3).status));
}

#[test]
fn weak_secret_cannot_bootstrap_but_existing_cluster_runs_and_grows() {
    let nodes = Nodes::new();
    let (weak, data) = (flags_with(&nodes, 1, WEAK_SECRET), |name: &str| nodes.folder.path().join(name));
    assert!(refused_with(&data("1"), &weak).contains("openssl rand -hex 32"));
    Server::start(&data("alone")).stop();
    let bootstrap = [&weak[..], &["--bootstrap=true".to_owned()]].concat();
    assert!(refused_with(&data("alone"), &bootstrap).contains("openssl rand -hex 32"));

    drop(nodes.start_three());
    let _existing = start_three_with(&nodes, WEAK_SECRET);
    assert!(fs::read_to_string(data("1.log")).expect("a log").contains("could be guessed offline"));
    Server::start_with(&data("4"), &flags_with(&nodes, 4, WEAK_SECRET).each_ref().map(String::as_str));
}

#[test]
fn a_removed_node_gets_no_keys() {
    let nodes = Nodes::new();
    for id in ["1", "2", "3"] {
        let data = nodes.folder.path().join(id);
        fs::create_dir(&data).expect("created");
        fs::write(data.join("credentials.json"), r#"{"access_key":"A","secret_key":"rotated"}"#)
            .expect("written");
    }
    let [one, two, three] = nodes.start_three();
    cluster(&one, &["pause"]);
    let four = nodes.start(4);
    assert!(
        fs::read_to_string(four.data().join("credentials.json")).expect("a member's").contains("rotated")
    );
    assert!(cluster(&one, &["remove-node", "4"]).contains("still has the cluster secret"));
    wait_for("the removal", || {
        [&one, &two, &three].iter().all(|asked| node(4, asked).is_null()).then_some(())
    });
    drop(four);
    let again = nodes.folder.path().join("again");
    refused_with(&again, &nodes.flags(4));
    assert!(!again.join("credentials.json").exists());
}
