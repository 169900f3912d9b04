//! When a drive is missing at start-up, only the keys stored on it are unavailable.

use std::{fs, path::Path, process::Command, thread, time::Duration};

use stria_harness::{
    server::{Server, Setup, refused, setup, stria_command},
    *,
};

const KEYS: usize = 40;

fn name(nth: usize) -> String {
    format!("/half/key-{nth:02}")
}

/// Writes all keys. Returns how many writes succeeded and how many answered 503.
fn put_all(port: u16) -> (usize, usize) {
    let statuses: Vec<u16> =
        (0..KEYS).map(|nth| put(&name(nth), body(900 + nth, nth as u64)).send_to(port).status).collect();
    let count = |status| statuses.iter().filter(|&&found| found == status).count();
    assert_eq!(count(200) + count(503), KEYS, "{statuses:?}");
    (count(200), count(503))
}

/// How many keys can be read back. All others must answer 503 and not 404, because the server
/// cannot know whether they exist.
fn readable(port: u16) -> usize {
    let mut whole = 0;
    for nth in 0..KEYS {
        let response = get(&name(nth)).send_to(port);
        match response.status {
            200 => {
                response.expect_body(&body(900 + nth, nth as u64));
                whole += 1;
            }
            _ => drop(response.expect(503)),
        }
    }
    whole
}

fn hide(data: &Path) {
    fs::rename(data.join("volumes/0001"), data.join("hidden")).expect("moved away");
}

fn bring_back(data: &Path) {
    fs::rename(data.join("hidden"), data.join("volumes/0001")).expect("moved back");
}

fn on_cores(data: &Path, cores: &str) -> Setup {
    setup(data).with_flags(&["--cores", cores])
}

#[test]
fn missing_volume_affects_only_its_own_keys() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/half", "").send_to(server.ports.s3).expect(200);
    put("/half-empty", "").send_to(server.ports.s3).expect(200);
    assert_eq!(put_all(server.ports.s3), (KEYS, 0));
    server.stop();
    hide(folder.path());
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    let whole = readable(port);
    assert!(whole > 0 && whole < KEYS, "{whole} of {KEYS}");
    assert_eq!(put_all(port), (whole, KEYS - whole), "writes go where reads do");
    get("/half?list-type=2").send_to(port).expect(503);
    get("/half?versions").send_to(port).expect(503);
    // Objects of the bucket may be on the missing volume, so the server cannot know whether the
    // bucket is empty.
    delete("/half-empty").send_to(port).expect(503);
    let health = stria_harness::server::admin(server.ports, "/health").expect(503);
    let health = String::from_utf8_lossy(&health.body).into_owned();
    assert!(health.contains("\"cores_with_missing_volume\":[1]"), "{health}");
    server.stop();
    bring_back(folder.path());
    let server = Server::start(folder.path());
    assert_eq!(readable(server.ports.s3), KEYS);
    get("/half?list-type=2").send_to(server.ports.s3).expect(200);
    server.stop();
}

/// A volume without its end is left by a copy that broke off, or by a clone to a smaller drive.
#[test]
fn truncated_volume_is_treated_as_missing() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/half", "").send_to(server.ports.s3).expect(200);
    assert_eq!(put_all(server.ports.s3), (KEYS, 0));
    server.stop();
    let path = folder.path().join("volumes/0001");
    let whole = fs::read(&path).expect("a volume of some segments");
    // The file is cut to 5 MiB, which ends within the segments in use. To lose only the reserved
    // space after these segments would do no harm.
    fs::write(&path, &whole[..5 << 20]).expect("cut short");
    let server = Server::start(folder.path());
    let left = readable(server.ports.s3);
    assert!(left > 0 && left < KEYS, "{left} of {KEYS}");
    server.stop();
    let output = refused(&on_cores(folder.path(), "1"));
    assert!(output.contains("is truncated") && output.contains("restore the complete file"), "{output}");
    fs::write(&path, &whole).expect("restored");
    let server = Server::start(folder.path());
    assert_eq!(readable(server.ports.s3), KEYS);
    server.stop();
}

#[test]
fn start_fails_when_rows_may_be_on_a_missing_volume_or_all_are_missing() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/half", "").send_to(server.ports.s3).expect(200);
    put_all(server.ports.s3);
    server.stop();
    hide(folder.path());
    let output = refused(&on_cores(folder.path(), "1"));
    assert!(output.contains("0001") && output.contains("if a drive is missing"), "{output}");
    fs::rename(folder.path().join("volumes/0000"), folder.path().join("hidden-too")).expect("moved");
    let output = refused(&setup(folder.path()));
    assert!(output.contains("no volume of the store can be read"), "{output}");
    fs::rename(folder.path().join("hidden-too"), folder.path().join("volumes/0000")).expect("moved");
    bring_back(folder.path());
    let server = Server::start(folder.path());
    assert_eq!(readable(server.ports.s3), KEYS, "refusals changed nothing");
    server.stop();
}

/// Regression: a start with more cores makes new volumes, and a kill before they were made left a
/// `store.json` that named them already.
#[test]
fn killed_start_with_more_cores_leaves_the_store_unchanged() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/half", "").send_to(server.ports.s3).expect(200);
    put_all(server.ports.s3);
    server.stop();
    // A folder in the place of the new volume makes the start fail at the earliest moment at which
    // a kill could do harm.
    fs::create_dir(folder.path().join("volumes/0002")).expect("in the way");
    let output = refused(&on_cores(folder.path(), "3"));
    assert!(output.contains("0002"), "{output}");
    let record = fs::read_to_string(folder.path().join("store.json")).expect("store.json");
    assert!(record.contains("0001") && !record.contains("0002"), "{record}");
    fs::remove_dir(folder.path().join("volumes/0002")).expect("out of the way");
    let server = Server::start(folder.path());
    assert_eq!(readable(server.ports.s3), KEYS);
    server.stop();
}

/// Regression: the start took the directory for a new one, and formatted its volumes.
#[test]
fn a_lost_store_record_stops_the_start_until_it_is_restored() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/half", "").send_to(server.ports.s3).expect(200);
    assert_eq!(put_all(server.ports.s3), (KEYS, 0));
    server.stop();
    let [record, copy, saved] =
        ["store.json", "store.json.copy", "saved"].map(|name| folder.path().join(name));
    fs::remove_file(&record).expect("removed");
    fs::rename(&copy, &saved).expect("moved away");
    let output = refused(&setup(folder.path()));
    assert!(output.contains("store.json is missing") && output.contains("store.json.copy"), "{output}");
    fs::rename(&saved, &record).expect("restored");
    let server = Server::start(folder.path());
    assert_eq!(readable(server.ports.s3), KEYS);
    server.stop();
    assert!(copy.exists());
}

/// Regression: the shards could write to new volumes before `store.json` listed them, and the next
/// start then formatted those again.
#[test]
fn new_volumes_get_no_data_before_the_store_record_lists_them() {
    let folder = tempfile::tempdir().expect("a directory");
    fs::write(folder.path().join("lock"), "").expect("written");
    // A FIFO in the place of the temporary file blocks the write of the record.
    let obstacle = folder.path().join("store.json.new");
    assert!(Command::new("mkfifo").arg(&obstacle).status().expect("mkfifo runs").success());
    let server = stria_harness::Server::spawn(&setup(folder.path())).expect("it starts");
    let length = |name: &str| Some(fs::metadata(folder.path().join("volumes").join(name)).ok()?.len());
    wait_for("the volumes", || length("0001").filter(|bytes| *bytes > 0));
    // A shard that did not wait would open its WAL meanwhile.
    thread::sleep(Duration::from_secs(2));
    for name in ["0000", "0001"] {
        assert!(length(name) <= Some(4 << 20), "volume {name} has more than its header");
    }
    server.kill().expect("it ends");
    fs::remove_file(&obstacle).expect("out of the way");
    Server::start(folder.path()).stop();
}

/// Runs `stria tools replace-volume 1`. Returns its exit code and what it printed.
fn replace(data: &Path, flags: &[&str]) -> (i32, String) {
    let mut command = stria_command();
    let out = command
        .args(["tools", "replace-volume", "1", "--data"])
        .arg(data)
        .args(flags)
        .output()
        .expect("it runs");
    let output = String::from_utf8_lossy(&out.stdout).into_owned() + &String::from_utf8_lossy(&out.stderr);
    (out.status.code().expect("an exit code"), output)
}

/// The numbers of the keys that still exist; all others must answer 404.
fn left(port: u16) -> Vec<usize> {
    let is_there = |nth: &usize| {
        let response = get(&name(*nth)).send_to(port);
        assert!([200, 404].contains(&response.status), "{}", response.text());
        response.status == 200
    };
    (0..KEYS).filter(is_there).collect()
}

#[test]
fn replacing_a_lost_drive_reports_the_loss_and_keeps_the_rest() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/half", "").send_to(server.ports.s3).expect(200);
    assert_eq!(put_all(server.ports.s3), (KEYS, 0));
    server.stop();
    let (code, output) = replace(folder.path(), &["--accept-loss"]);
    assert!(code == 0 && output.contains("nothing is lost"), "{output}");
    hide(folder.path());
    let (code, output) = replace(folder.path(), &[]);
    assert!(code == 3 && output.contains("half: ") && output.contains("nothing was changed"), "{output}");
    let (code, output) = replace(folder.path(), &["--accept-loss"]);
    assert!(code == 0 && output.contains("volumes/0001-1"), "{output}");
    // The old drive returns after its replacement, and must not be mistaken for the new one.
    bring_back(folder.path());
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    let left = left(port);
    assert!(!left.is_empty() && left.len() < KEYS, "{left:?}");
    assert!(output.contains(&format!("half: {} object", left.len())), "{output}");
    let listed = get("/half?list-type=2").send_to(port).expect(200).text();
    assert_eq!(listed.matches("<Key>").count(), left.len(), "{listed}");
    assert_eq!(put_all(port), (KEYS, 0));
    server.stop();
    let server = Server::start(folder.path());
    assert_eq!(readable(server.ports.s3), KEYS);
    server.stop();
}
