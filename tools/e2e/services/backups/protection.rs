//! Encryption and authentication of repositories, and the resumption of interrupted transfers.

use stria_s3::checksum::{Algorithm, Hasher};

use super::*;

fn written(backup: &Value) -> u64 {
    backup["written_bytes"].as_u64().expect("a number")
}

#[test]
fn a_repository_reveals_nothing_and_a_changed_manifest_is_refused() {
    let store = Store::start(&["--pg-count=8"]);
    let (port, repository) = (store.ports.s3, repository_of(&store));
    store.ok(put("/payroll", ""));
    store.ok(put("/payroll/salaries", "a plain body"));
    let ann = store.new_key("user add annabel --can read:payroll");
    store.run("remote add hook http://127.0.0.1:1/secret-path");
    run(port, &format!("backup add {repository}"));
    let root_keys = server::read_root_keys(&store.setup);
    let secrets = ["payroll", "salaries", "a plain body", "annabel", "secret-path", ann.0, root_keys.trim()];
    for content in ["packs", "backups"].iter().flat_map(|it| files(repository.as_ref(), it).into_values()) {
        let text = String::from_utf8_lossy(&content);
        assert_eq!(secrets.iter().find(|secret| text.contains(*secret)), None);
    }

    // The checksum needs no key, so a forger can make it match.
    let (file, manifest) = files(repository.as_ref(), "backups").pop_first().unwrap();
    let forged = String::from_utf8_lossy(&manifest[64..]).replace(r#""objects":1"#, r#""objects":2"#);
    let checksum = hex(Hasher::of(Algorithm::Sha256, forged.as_bytes()).digest.as_bytes());
    fs::write(&file, checksum + &forged).unwrap();
    assert_eq!(run(0, &format!("backup verify {repository}"))["authenticated"], false);
    let keys = save_keys(&store.setup.drive(0), store.folder.path());
    expect_message(0, &format!("backup verify {repository} {keys}"), 1, "not authentic");
    expect_message(start_with_keys_of(&store).ports.s3, &format!("restore {repository}"), 1, "not authentic");
    expect_message(port, &format!("backup add {repository}"), 0, "copying everything");

    fs::write(store.folder.path().join("keys"), "5a".repeat(32)).unwrap();
    expect_message(0, &format!("backup verify {repository} {keys}"), 1, "cannot be read without it");
}

/// A copy of a manifest with a later date counted as the newest backup, and all real ones went.
#[test]
fn pruning_counts_no_forged_or_foreign_backup() {
    const FORGED_IDS: [&str; 2] = ["20990102T000000.000Z", "20990101T000000.000Z"];
    let store = Store::start(&["--pg-count=8", "--create-bucket=docs"]);
    let port = store.ports.s3;
    let repository = repository_of(&store);
    store.ok(put("/docs/k", "text"));
    let add = format!("backup add {repository} --full");
    let [first, second] = [(); 2].map(|()| run(port, &add)["id"].take());
    let (_, oldest) = files(repository.as_ref(), "backups").pop_first().unwrap();
    let mut manifest: Value = serde_json::from_slice(&oldest[64..]).unwrap();
    manifest["started_ms"] = 4_070_908_800_000_u64.into();
    for id in FORGED_IDS {
        manifest["id"] = id.into();
        let text = manifest.to_string();
        let checksum = hex(Hasher::of(Algorithm::Sha256, text.as_bytes()).digest.as_bytes());
        fs::write(format!("{repository}/backups/{id}"), checksum + &text).unwrap();
        // The second forgery names an unknown root key.
        manifest["contents"] = "00".repeat(80).into();
    }
    let prune = format!("backup prune {repository} --keep 1 --yes");
    let junk = "backups/29990101T000000Z";
    fs::write(format!("{repository}/{junk}"), "junk").unwrap();
    expect_message(port, &prune, 1, &format!("or delete {junk}"));
    fs::remove_file(format!("{repository}/{junk}")).unwrap();
    let pruned = run(port, &prune);
    assert_eq!(pruned["backups"], Value::from([first]));
    assert_eq!(pruned["unauthenticated"], Value::from(FORGED_IDS));
    run(port, &format!("backup verify {repository} --online --backup {}", second.as_str().unwrap()));

    // After a pack beyond the year 9999, all backups got the same id and replaced each other.
    fs::write(format!("{repository}/packs/999999999999999999-0"), "junk").unwrap();
    assert!(run(port, &add)["id"].as_str() < Some(FORGED_IDS[1]));
    expect_message(0, &prune, 1, "pass --encryption-keys");
    let keys = save_keys(&store.setup.drive(0), store.folder.path());
    assert_eq!(run(0, &format!("{prune} {keys}"))["backups"], Value::from([second]));

    let other = start_with_keys_of(&store);
    let foreign = repository_of(&other);
    run(other.ports.s3, &format!("backup add {foreign}"));
    assert!(Command::new("cp").args(["-aT", &foreign, &repository]).status().unwrap().success());
    expect_message(port, &prune, 1, "several stores");
    fs::write(store.folder.path().join("keys"), "5a".repeat(32)).unwrap();
    expect_message(0, &format!("{prune} {keys}"), 1, "authenticate no backup");
}

/// A backup with a corrupt body counted as complete, and the only intact one was deleted.
#[test]
fn pruning_deletes_nothing_if_the_newest_backup_is_damaged() {
    let store = Store::start(&["--pg-count=8", "--create-bucket=docs"]);
    let port = store.ports.s3;
    let repository = repository_of(&store);
    let add = format!("backup add {repository}");
    let intact = run(port, &add)["id"].take();
    store.ok(put("/docs/fragile", body(200_000, 1)));
    run(port, &add);
    // The body takes up the middle of the largest pack.
    let packs = files(repository.as_ref(), "packs");
    let (file, mut content) = packs.into_iter().max_by_key(|(_, it)| it.len()).unwrap();
    content[100_000] ^= 1;
    fs::write(file, content).unwrap();

    let prune = format!("backup prune {repository} --keep 1 --yes");
    let keys = save_keys(&store.setup.drive(0), store.folder.path());
    for line in [prune.clone(), format!("{prune} {keys}"), format!("{prune} --unauthenticated")] {
        expect_message(port, &line, 1, "no older one was deleted");
    }
    run(0, &format!("backup verify {repository} {keys} --backup {}", intact.as_str().unwrap()));
    assert_eq!(run(port, &format!("{prune} --no-verify"))["backups"], Value::from([intact]));
}

/// A store that has had one encrypted object, a user, a backup, and then a new root key.
struct RotatedStore {
    store: Store,
    repository: String,
    first_backup: Value,
    old_line: String,
    new_line: String,
}

impl RotatedStore {
    fn start() -> Self {
        let mut store = Store::start(&["--pg-count=8"]);
        let repository = repository_of(&store);
        store.ok(put("/docs", ""));
        store.ok(put("/docs/k", content(7)).with("x-amz-server-side-encryption", "AES256"));
        store.run("user add ann --can read:docs");
        let first_backup = run(store.ports.s3, &format!("backup add {repository}"));
        let old_line = server::read_root_keys(&store.setup);
        let new_line = format!("{}\n", "5a".repeat(32));
        server::write_root_keys(&store.setup, &format!("{old_line}{new_line}"));
        store.restart();
        store.run("kms rotate --root");
        Self { store, repository, first_backup, old_line, new_line }
    }

    fn back_up(&self) -> Value {
        run(self.store.ports.s3, &format!("backup add {}", self.repository))
    }

    /// Writes a key file, and returns the flag that uses it.
    fn keys_flag(&self, lines: &str) -> String {
        let path = self.store.folder.path().join("keys");
        fs::write(&path, lines).expect("a file");
        format!("--encryption-keys={}", path.display())
    }
}

#[test]
fn a_backup_after_a_rewrap_copies_no_body_and_needs_only_the_new_key() {
    let rotated = RotatedStore::start();
    rotated.store.run("kms rewrap");
    assert!(written(&rotated.back_up()) < 20_000);

    let keys = rotated.keys_flag(&rotated.new_line);
    run(0, &format!("backup verify {} {keys}", rotated.repository));
    let restored = Store::start(&["--pg-count=8", &keys]);
    run(restored.ports.s3, &format!("restore {}", rotated.repository));
    restored.ok(get("/docs/k")).expect_body(&content(7));
}

#[test]
fn verify_refuses_the_keys_that_a_restore_refuses() {
    let rotated = RotatedStore::start();
    rotated.back_up();
    let repository = &rotated.repository;
    let old_id = rotated.first_backup["root_keys"][0].as_str().unwrap();
    let refusal = &format!("lacks the root encryption key {old_id}");
    let keys = rotated.keys_flag(&rotated.new_line);
    let restored = Store::start(&["--pg-count=8", &keys]);
    for line in [
        format!("backup verify {repository} {keys}"),
        format!("backup verify {repository} --online"),
        format!("restore {repository}"),
    ] {
        expect_message(restored.ports.s3, &line, 1, refusal);
    }
    run(restored.ports.s3, &format!("restore {repository} --accept-loss"));
}

#[test]
fn a_restore_keeps_a_root_key_retired_or_warns_that_it_is_active() {
    let rotated = RotatedStore::start();
    let old_id = rotated.first_backup["root_keys"][0].as_str().unwrap();
    rotated.store.run("kms rewrap");
    rotated.store.run(&format!("kms retire root {old_id} --yes"));
    let last_backup = rotated.back_up();
    let keys = rotated.keys_flag(&format!("{}{}", rotated.new_line, rotated.old_line));
    for (backup, warns) in [(&last_backup, false), (&rotated.first_backup, true)] {
        let restored = Store::start(&["--pg-count=8", &keys]);
        let line = format!("restore {} --backup {}", rotated.repository, backup["id"].as_str().unwrap());
        let (_, messages) = ended(command(restored.ports.s3, ROOT, &line).output(), 0);
        assert_eq!(messages.contains("seems to be newer"), warns, "{messages}");
        let list = restored.json("kms list");
        let active = list["keys"][0]["versions"].as_array().unwrap().last().unwrap();
        assert_eq!(active["id"], backup["root_keys"][0], "{list}");
        restored.ok(put("/docs/new", "").with("x-amz-server-side-encryption", "AES256"));
    }
}

#[test]
fn an_interrupted_backup_and_an_interrupted_restore_are_resumed() {
    const OBJECTS: u64 = 24;
    const BYTES: usize = 1 << 20;
    let store = Store::start(&["--pg-count=8", "--bucket-pgs=1"]);
    let repository = repository_of(&store);
    store.ok(put("/docs", ""));
    for number in 0..OBJECTS {
        store.ok(put(&format!("/docs/{number:02}"), body(BYTES, number)).payload(Payload::Unsigned));
    }
    let checkpoints = || {
        let names = fs::read_dir(format!("{repository}/checkpoints")).into_iter().flatten().flatten();
        names.filter(|file| file.path().extension().is_none()).count()
    };
    let mut first =
        command(store.ports.s3, ROOT, &format!("backup add {repository} --rate 1M")).spawn().unwrap();
    wait_for("a checkpoint", || (checkpoints() > 0).then_some(()));
    first.kill().unwrap();
    assert_eq!(first.wait().unwrap().code(), None, "the backup has ended before the interruption");
    let backup = run(store.ports.s3, &format!("backup add {repository}"));
    assert!(written(&backup) < OBJECTS * BYTES as u64, "{backup}");
    assert_eq!(checkpoints(), 0);
    run(0, &format!("backup prune {repository} --keep 1 --yes --unauthenticated"));

    let (restored, packs) = (start_with_keys_of(&store), files(repository.as_ref(), "packs"));
    let restore = &format!("restore {repository}");
    let damage = |(file, content): (&PathBuf, &Vec<u8>)| {
        let at = BYTES / 2;
        fs::write(file, [&content[..at], &[!content[at]], &content[at + 1..]].concat()).unwrap();
    };
    // Damage ends the first attempt, after the bodies before it have been sent.
    let late = packs.iter().rfind(|(_, content)| content.len() > 4 * BYTES).unwrap();
    damage(late);
    expect_message(restored.ports.s3, restore, 1, "missing or corrupt");
    fs::write(late.0, late.1).unwrap();
    // The second attempt succeeds only if it does not read those bodies again.
    damage(packs.first_key_value().unwrap());
    run(restored.ports.s3, restore);
    for number in 0..OBJECTS {
        restored.ok(get(&format!("/docs/{number:02}"))).expect_body(&body(BYTES, number));
    }
}
