//! Validation and rotation of the cluster secret, and revocation after the removal of a host.

use std::{fs, thread};

use stria_base::Secret;
use stria_harness::{
    hosts::{Hosts, SECRET, cluster, drive_status},
    iam::iam,
    server::{Server, Setup, admin, refused_with, setup},
    *,
};
use stria_meta::services::ROOT_KEY_NAME;
use stria_peer::{identity::authority_key, token::JoinToken};

const OTHER_SECRET: &str = "Zk3vQ8pLr1Xw9TnB5cYh2JdGm7sUa0EiOq4fNx6RbWo=";
const WEAK_SECRET: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";

fn flags_with(hosts: &Hosts, id: usize, secret: &str) -> [String; 5] {
    hosts.flags(id).map(|flag| flag.replace(SECRET, secret))
}

/// Starts three hosts with `secret`. Each logs to the file `N.log`.
fn start_three_with(hosts: &Hosts, secret: &str) -> [Server; 3] {
    let start = |id: usize| {
        let (data, flags) = (hosts.folder.path().join(id.to_string()), flags_with(hosts, id, secret));
        Server::start_logged_with(&data, &data.with_extension("log"), &flags.each_ref().map(String::as_str))
    };
    thread::scope(|scope| {
        [1, 2, 3].map(|id| scope.spawn(move || start(id))).map(|host| host.join().expect("a host"))
    })
}

#[test]
fn a_new_secret_invalidates_session_tokens() {
    let hosts = Hosts::new();
    let before = hosts.start_three();
    let token = TemporaryKey::of(&iam("Action=GetSessionToken").send_to(before[0].ports.s3).expect(200));
    get("/").by_session(&token).send_to(before[1].ports.s3).expect(200);
    drop(before);
    let after = start_three_with(&hosts, OTHER_SECRET);
    get("/").send_to(after[0].ports.s3).expect(200);
    assert!([400, 403].contains(&get("/").by_session(&token).send_to(after[0].ports.s3).status));
}

/// Only the new host compared the CA in its token, so its bearer could insert the new one, which is
/// public, and obtain the new secret.
#[test]
#[ignore = "slow: restarts a cluster"]
fn a_new_secret_revokes_join_tokens() {
    let hosts = Hosts::new();
    let issue = |server: &Server| {
        JoinToken::parse(cluster(server, &["token"]).lines().next().expect("a line")).expect("a token")
    };
    let data = hosts.folder.path().join("4");
    let flags = |token: &JoinToken| {
        [&hosts.flags(4)[..2], &hosts.flags(4)[4..], &[format!("--cluster-token={}", *token.to_text())]]
            .concat()
    };
    let mut old = issue(&hosts.start_three()[0]);
    let rotating = start_three_with(&hosts, &format!("{SECRET} {OTHER_SECRET}"));
    assert!(refused_with(&data, &flags(&old)).contains("the cluster rejected the join token"));
    drop(rotating);
    let after = start_three_with(&hosts, OTHER_SECRET);
    old.authority = authority_key(&Secret(OTHER_SECRET.into()));
    assert!(refused_with(&data, &flags(&old)).contains("the cluster rejected the join token"));
    assert!(!data.join("cluster.secret").exists());
    Server::launch(&setup(&data).with_flags(&flags(&issue(&after[0]))));
}

#[test]
fn different_root_credentials_are_reported_on_both_sides() {
    let hosts = Hosts::new();
    let [one, _two, three] = hosts.start_three_with(|id| {
        let usual = setup(&hosts.folder.path().join(id.to_string())).with_flags(&hosts.flags(id));
        let secret_key = usual.secret_key.clone() + if id == 3 { "-other" } else { "" };
        Server::launch(&Setup { secret_key, ..usual })
    });
    for (server, other) in [(&one, "(id 3)"), (&three, "(id 1)")] {
        let expected = "root credentials of this host differ from those of drive ";
        let names_other = |line: &str| line.contains(expected) && line.contains(other);
        wait_for(expected, || {
            let status = server.setup().run(&["status"]).err()?.to_string();
            let health = admin(server.ports, "/health").text();
            (status.lines().any(names_other) && health.contains("\"degraded\"")).then_some(())
        });
    }
}

#[test]
#[ignore = "slow: starts several clusters"]
fn weak_secret_cannot_bootstrap_but_existing_cluster_runs_and_grows() {
    let hosts = Hosts::new();
    let (weak, data) = (flags_with(&hosts, 1, WEAK_SECRET), |name: &str| hosts.folder.path().join(name));
    assert!(refused_with(&data("1"), &weak).contains("openssl rand -hex 32"));
    Server::start(&data("alone")).stop();
    let bootstrap = [&weak[..], &["--bootstrap=true".to_owned()]].concat();
    assert!(refused_with(&data("alone"), &bootstrap).contains("openssl rand -hex 32"));

    drop(hosts.start_three());
    let _existing = start_three_with(&hosts, WEAK_SECRET);
    assert!(fs::read_to_string(data("1.log")).expect("a log").contains("could be guessed offline"));
    Server::start_with(&data("4"), &flags_with(&hosts, 4, WEAK_SECRET).each_ref().map(String::as_str));
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_removed_host_gets_no_keys() {
    let hosts = Hosts::new();
    for id in ["1", "2", "3"] {
        let data = hosts.folder.path().join(id);
        fs::create_dir(&data).expect("created");
        fs::write(data.join("credentials.json"), r#"{"access_key":"A","secret_key":"rotated"}"#)
            .expect("written");
    }
    let [one, two, three] = hosts.start_three();
    cluster(&one, &["pause"]);
    let mut four = hosts.start(4);
    assert!(
        fs::read_to_string(four.data().join("credentials.json")).expect("a member's").contains("rotated")
    );
    let notice = cluster(&one, &["remove-node", "4"]);
    wait_for("the removal", || {
        [&one, &two, &three].iter().all(|asked| drive_status(4, asked).is_null()).then_some(())
    });
    assert!(four.wait().success(), "a requested removal is not an error");
    drop(four);
    // The removed host tries the id of a member, its own, and a new one.
    let flags_as =
        |id: u16| hosts.flags(4).map(|flag| flag.replace("--node-id=4", &format!("--node-id={id}")));
    for (id, expected) in [(2, "data directory"), (4, "removed"), (5, "needs a join token")] {
        let again = hosts.folder.path().join(format!("again-{id}"));
        let refusal = refused_with(&again, &flags_as(id));
        assert!(!again.join("credentials.json").exists(), "host {id} has received the keys");
        assert!(refusal.contains(expected), "{refusal}");
    }
    assert!(notice.contains("Its key is then revoked"), "{notice}");

    let token: serde_json::Value = serde_json::from_str(&cluster(&one, &["token", "--json"])).expect("JSON");
    let token = format!("--cluster-token={}", token["token"].as_str().expect("a token"));
    let flags = [&flags_as(5)[..], &[token]].concat();
    Server::start_with(
        &hosts.folder.path().join("again-5"),
        &Vec::from_iter(flags.iter().map(String::as_str)),
    );
    assert!(!drive_status(5, &one).is_null());
    let log = [&one, &two, &three].map(|server| server.running.log()).concat();
    assert!(
        log.lines().any(|line| line.contains("keys to a new drive") && line.contains("drive_id=4")),
        "{log}"
    );
}

#[test]
#[ignore = "slow: restarts three hosts in turn"]
fn the_secret_and_the_root_key_rotate_while_the_cluster_serves() {
    let hosts = Hosts::new();
    let mut servers = Vec::from(hosts.start_three());
    let write = |server: &Server, key: &str| {
        let request = put(&format!("/vault/{key}"), key).with("x-amz-server-side-encryption", "AES256");
        wait_for("a write", || (request.send_to(server.ports.s3).status == 200).then_some(()));
    };
    put("/vault", "").send_to(servers[0].ports.s3).expect(200);
    let mut keys = vec!["first".to_owned()];
    write(&servers[0], &keys[0]);
    // Restarts a host with other keys. Every host must then read what it writes, and all before.
    let mut restart =
        |servers: &mut Vec<Server>, id: usize, secret: &str, edit: &dyn Fn(String) -> String| {
            servers.remove(id - 1).stop();
            let data = hosts.folder.path().join(id.to_string());
            let file = data.join("encryption.keys");
            fs::write(&file, edit(fs::read_to_string(&file).expect("keys"))).expect("written");
            servers.insert(
                id - 1,
                Server::start_with(&data, &flags_with(&hosts, id, secret).each_ref().map(String::as_str)),
            );
            keys.push(format!("object-{}", keys.len()));
            write(&servers[id - 1], keys.last().expect("pushed"));
            for (server, key) in servers.iter().flat_map(|server| keys.iter().map(move |key| (server, key))) {
                let read = || {
                    Some(get(&format!("/vault/{key}")).send_to(server.ports.s3)).filter(|it| it.status != 503)
                };
                assert_eq!(wait_for("a read", read).expect(200).text(), *key);
            }
        };
    let kms = |server: &Server, method: &'static str, path: &str| {
        request(method, &format!("/-/v1/kms{path}")).send_to(server.ports.s3)
    };
    let versions = |server: &Server| {
        let status: serde_json::Value =
            serde_json::from_str(&kms(server, "GET", "").expect(200).text()).expect("JSON");
        Vec::from_iter(
            status["keys"][0]["versions"]
                .as_array()
                .expect("a list")
                .iter()
                .map(|it| it["id"].as_str().expect("an id").to_owned()),
        )
    };

    let (both, new_key) = (format!("{SECRET} {OTHER_SECRET}"), "5a".repeat(32));
    for id in 1..=3 {
        if id == 3 {
            let refusal = kms(&servers[0], "POST", "/rewrap").expect(400).text();
            assert!(refusal.contains("have not started with it: drive "), "{refusal}");
            assert!(refusal.contains("(id 3)") && refusal.matches("(id ").count() == 1, "{refusal}");
        }
        restart(&mut servers, id, &both, &|keys| format!("{keys}\n{new_key}\n"));
    }
    let ids = wait_for("the new key is in use", || Some(versions(&servers[0])).filter(|ids| ids.len() == 2));
    let [old, new] = &ids[..] else { panic!("two root keys") };
    wait_for("the rewrap", || (kms(&servers[0], "POST", "/rewrap").status == 200).then_some(()));
    kms(&servers[0], "DELETE", &format!("/{ROOT_KEY_NAME}/versions/{old}")).expect(200);
    for id in 1..=3 {
        restart(&mut servers, id, OTHER_SECRET, &|_| new_key.clone());
    }

    servers.remove(2).stop();
    let data = hosts.folder.path().join("3");
    // One host cannot give up a key that its peers still use.
    let replaced = format!("# lost {old}\n# lost {new}\n{}", "6b".repeat(32));
    fs::write(data.join("encryption.keys"), replaced).expect("written");
    assert!(refused_with(&data, &flags_with(&hosts, 3, OTHER_SECRET)).contains("lacks the encryption key"));
}
