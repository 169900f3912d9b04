//! A ledger's key signs one history, whatever happens to the server.

use std::{
    fs,
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, AtomicU16, Ordering::Relaxed},
};

use stria_harness::{
    hosts::Hosts,
    ledger::{Ledger, stria},
    server::{Server, admin},
    *,
};
use stria_tlog::{Frontier, TILE_WIDTH, Tile, VerifierKey, decode_bundle, leaf_hash};

use super::{expect_code, json};

#[track_caller]
fn expect_frozen(ledger: &Ledger) {
    for response in
        [ledger.put("k", "v"), ledger.get("checkpoint"), ledger.get("verify/first"), ledger.get("health")]
    {
        expect_code(response, 503, "LedgerFrozen");
    }
    assert_eq!(json(ledger.get("metrics"))["frozen"], true);
    ledger.get("first").expect(200).expect_body(b"1");
}

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp").success());
}

#[test]
fn restored_backup_is_frozen_until_it_gets_a_new_key() {
    let folder = tempfile::tempdir().unwrap();
    let [data, backup, state] = ["data", "backup", "state"].map(|name| folder.path().join(name));
    let server = Server::start(&data);
    let ledger = Ledger::create(server.ports.s3, "log", &["--public"]);
    ledger.put("first", "1").expect(200);
    server.stop();
    stria(0, &["tools", "copy", backup.to_str().unwrap(), "--data", data.to_str().unwrap()]).unwrap();

    let original = Server::start(&data);
    let ledger = Ledger { port: original.ports.s3, ..ledger };
    ledger.put("second", "2").expect(200);
    ledger.audit(&state).unwrap();
    original.stop();

    let restored = Server::start(&backup);
    let ledger = Ledger { port: restored.ports.s3, ..ledger };
    expect_frozen(&ledger);
    let resumed = Ledger::resume(ledger.port, "log");
    assert_eq!(json(resumed.put("another", "3"))["index"], 1);
    assert!(resumed.verify("first?", b"1").is_ok());
    assert!(ledger.audit(&state).unwrap_err().contains("no valid signature"));
    restored.stop();

    stria(0, &["tools", "rebuild-index", "--data", data.to_str().unwrap()]).unwrap();
    let repaired = Server::start(&data);
    expect_frozen(&Ledger { port: repaired.ports.s3, ..ledger });
}

#[test]
fn rolled_back_volumes_contradict_the_manifest_and_a_fork_fails_the_audit() {
    let folder = tempfile::tempdir().unwrap();
    let [data, old, state] = ["data", "old", "state"].map(|name| folder.path().join(name));
    let server = Server::start(&data);
    let mut ledger = Ledger::create(server.ports.s3, "log", &["--public", "--segment-size=2"]);
    ledger.put("first", "1").expect(200);
    server.stop();
    copy(&data, &old);

    let server = Server::start(&data);
    ledger.port = server.ports.s3;
    ledger.put("second", "2").expect(200);
    wait_for("the manifest", || json(ledger.get("manifest"))["entries"].get(0).cloned());
    ledger.audit(&state).unwrap();
    server.stop();

    copy(&old.join("volumes"), &data.join("volumes"));
    let server = Server::start(&data);
    ledger.port = server.ports.s3;
    expect_frozen(&ledger);
    server.stop();

    // The server cannot notice that its whole directory was rolled back, but an auditor does.
    let server = Server::start(&old);
    ledger.port = server.ports.s3;
    assert!(ledger.audit(&state).unwrap_err().contains("fewer entries"));
    ledger.put("forked", "2").expect(200);
    assert!(ledger.audit(&state).unwrap_err().contains("entries have changed"));
}

/// Sends a request, and returns its response unless the host is down or refuses it.
fn try_send(port: u16, request: &Request) -> Option<Response> {
    let mut connection = Connection::try_open_to(port)?;
    connection.write(&request.bytes());
    connection.try_response(request.method).filter(|response| response.status == 200)
}

/// Returns the leaves of the ledger `log`, as the host at `port` serves them.
fn leaves(port: u16) -> Vec<Vec<u8>> {
    let fetch = |path: &str| wait_for(path, || try_send(port, &get(&format!("/-/ledger/log/{path}"))));
    let size = json(fetch("metrics"))["size"].as_u64().expect("a size");
    let bundle = |index| fetch(&format!("tile/entries/{}", Tile::in_tree(0, index, size).path())).body;
    let bundles: Vec<u8> = (0..size.div_ceil(TILE_WIDTH)).flat_map(bundle).collect();
    decode_bundle(&bundles).expect("a bundle").into_iter().map(<[u8]>::to_vec).collect()
}

/// Kills the ledger's primary under load. `STRIA_LEDGER_KILLS` sets how often.
#[test]
#[ignore = "slow: faults of a cluster"]
fn checkpoints_stay_consistent_across_failovers() {
    let kills = std::env::var("STRIA_LEDGER_KILLS").map_or(1, |text| text.parse().expect("a number"));
    let hosts = Hosts::new();
    let mut servers = hosts.start_three().map(Some);
    let ports = servers.each_ref().map(|server| AtomicU16::new(server.as_ref().unwrap().ports.s3));
    let key = VerifierKey::parse(&Ledger::create(ports[0].load(Relaxed), "log", &["--segment-size=50"]).vkey)
        .unwrap();
    let is_done = AtomicBool::new(false);
    let client = |nth: usize| {
        let (mut entries, mut checkpoints) = (Vec::new(), Vec::new());
        for round in (0..1_000_000).take_while(|_| !is_done.load(Relaxed)) {
            let port = ports[nth % 3].load(Relaxed);
            entries.extend(try_send(port, &put(&format!("/-/ledger/log/{nth}-{round}"), "x")).map(json));
            checkpoints.extend(try_send(port, &get("/-/ledger/log/checkpoint")).map(|note| note.text()));
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        (entries, checkpoints)
    };
    let (entries, checkpoints): (Vec<_>, Vec<_>) = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..3).map(|nth| scope.spawn(move || client(nth))).collect();
        let _stop = StopOnDrop(&is_done);
        for _ in 0..kills {
            let page = admin(servers[0].as_ref().unwrap().ports, "/cluster/placement?bucket=log&key=k");
            let primary = json(page)["primary"].as_u64().unwrap() as usize - 1;
            let survivor = ports[(primary + 1) % 3].load(Relaxed);
            wait_for_growth(survivor);
            servers[primary] = None;
            wait_for_growth(survivor);
            ports[primary].store(servers[primary].insert(hosts.start(primary + 1)).ports.s3, Relaxed);
        }
        is_done.store(true, Relaxed);
        clients.into_iter().map(|client| client.join().unwrap()).unzip()
    });

    let (leaves, mut tree) = (leaves(ports[0].load(Relaxed)), Frontier::default());
    let mut roots = vec![tree.root()];
    for leaf in &leaves {
        tree.push(leaf_hash(leaf));
        roots.push(tree.root());
    }
    for entry in entries.iter().flatten() {
        assert_eq!(
            leaves[entry["index"].as_u64().unwrap() as usize],
            entry["leaf"].as_str().unwrap().as_bytes()
        );
    }
    let checkpoints = checkpoints.concat();
    for checkpoint in checkpoints.iter().map(|note| key.open(note).unwrap()) {
        assert_eq!(roots[checkpoint.size as usize], checkpoint.root, "size {}", checkpoint.size);
    }
    assert!(checkpoints.len() >= 20 * kills);
    let segments = ports.each_ref().map(|port| {
        let manifest = || try_send(port.load(Relaxed), &get("/-/ledger/log/manifest")).map(json);
        wait_for("the manifest", || manifest()?["entries"].get(0).cloned())
    });
    assert!(segments.iter().all(|segment| *segment == segments[0]), "{segments:?}");
    println!("{kills} kills, {} entries, {} checkpoints", leaves.len(), checkpoints.len());
}

/// Ends the clients also when the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

fn wait_for_growth(port: u16) {
    let size = || json(try_send(port, &get("/-/ledger/log/metrics"))?)["size"].as_u64();
    let before = wait_for("the ledger", size);
    wait_for("more entries", || size().filter(|size| *size >= before + 30));
}
