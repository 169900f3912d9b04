//! Stores on file systems that copy on write, lack a feature, or share their hardware.

use std::{fs::File, io::Write, path::PathBuf, process::Command};

use stria_harness::{
    drives::DriveServer,
    server::{Server, Topology, admin, refused_with},
    *,
};
use tempfile::TempDir;

const OBJECT_BYTES: usize = 2 << 20;

/// A file system that is mounted at `mount` in a temporary directory, until it is dropped.
struct Mounted(TempDir);

impl Mounted {
    /// Runs `script` in the temporary directory. It must mount a file system at `mount`.
    fn new(script: &str) -> Self {
        let mounted = Self(must(tempfile::tempdir()));
        mounted.run(&format!("mkdir mount && {script}"));
        mounted
    }

    fn of_image(mkfs: &str) -> Self {
        Self::new(&format!("truncate -s 320M image && {mkfs} -q image && mount -o loop image mount"))
    }

    #[track_caller]
    fn run(&self, script: &str) {
        let output = must(Command::new("sh").args(["-ec", script]).current_dir(self.0.path()).output());
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("mount").join(name)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.path("")).status();
    }
}

/// Writes `file` until its file system has no block left, as another program might.
fn take_all_space(mut file: File) {
    for bytes in [1 << 20, 4096] {
        while file.write_all(&vec![1; bytes]).and_then(|()| file.sync_data()).is_ok() {}
    }
}

/// Returns whether the object `key` was stored. The only other valid response is 507.
fn try_put(server: &Server, key: u64) -> bool {
    let request = put(&format!("/cow/{key}"), vec![key as u8; OBJECT_BYTES]).payload(Payload::Unsigned);
    let status = request.send_to(server.ports.s3).status;
    assert!(matches!(status, 200 | 507), "{status}\n{}", server.running.log());
    status == 200
}

fn wait_for_health(server: &Server, status: &str) {
    let field = format!(r#""status":"{status}""#);
    wait_for(status, || admin(server.ports, "/health").text().contains(&field).then_some(()));
}

/// Regression: the store reused extents that a snapshot held, and the resulting `ENOSPC` failed its
/// WAL until a restart. The scripts create and remove the snapshot of `mount/live`.
fn check_full_with_snapshot(mounted: &Mounted, create_snapshot: &str, remove_snapshot: &str) {
    let server = Server::start_with(&mounted.path("live/data"), &["--create-bucket=cow", "--cores=1"]);
    let remove = |key| delete(&format!("/cow/{key}")).send_to(server.ports.s3).expect(204);
    assert!((0..40).all(|key| try_put(&server, key)));
    mounted.run(create_snapshot);
    let filler = must(File::create(mounted.path("filler")));
    let refused = (40..200).find(|key| !try_put(&server, *key)).expect("the file system is small");
    (0..30).for_each(|key| drop(remove(key)));
    assert!((refused..refused + 30).any(|key| !try_put(&server, key)), "the snapshot holds the space");
    wait_for_health(&server, "full");

    take_all_space(filler);
    (30..39).for_each(|key| drop(remove(key)));
    get("/cow/39").send_to(server.ports.s3).expect(200).expect_body(&vec![39; OBJECT_BYTES]);

    mounted.run(&format!("rm mount/filler && {remove_snapshot}"));
    wait_for("an accepted PUT", || try_put(&server, 0).then_some(()));
    wait_for_health(&server, "ok");
    let log = server.running.log();
    assert!(!log.contains("the log failed") && !log.contains("does not respond"), "{log}");
    server.stop();
}

#[test]
#[ignore = "needs loop devices (root) and btrfs-progs"]
fn btrfs_with_a_snapshot_is_full_and_recovers_without_a_restart() {
    let mounted = Mounted::of_image("mkfs.btrfs");
    mounted.run("btrfs subvolume create mount/live");
    let remove =
        "btrfs subvolume delete -c mount/snapshot && btrfs subvolume sync -s 1 mount && sync -f mount";
    check_full_with_snapshot(&mounted, "btrfs subvolume snapshot -r mount/live mount/snapshot", remove);
}

#[test]
#[ignore = "needs loop devices (root) and xfsprogs"]
fn xfs_with_a_reflinked_copy_is_full_and_recovers_without_a_restart() {
    let mounted = Mounted::of_image("mkfs.xfs");
    check_full_with_snapshot(&mounted, "cp -r --reflink mount/live mount/snapshot", "rm -r mount/snapshot");
}

#[test]
#[ignore = "needs loop devices (root) and xfsprogs"]
fn full_store_keeps_its_history_until_the_operator_purges_or_evicts_it() {
    for topology in [Topology::Drive, Topology::Drives] {
        let mounted =
            Mounted::new("truncate -s 700M image && mkfs.xfs -q image && mount -o loop image mount");
        let server = Server::start_in(topology, &mounted.path("data"), &["--create-bucket=cow", "--cores=1"]);
        let run = |line: &str| must(server.setup().run(&Vec::from_iter(line.split(' '))));
        let overwrite =
            || put("/cow/0", vec![9; OBJECT_BYTES]).payload(Payload::Unsigned).send_to(server.ports.s3);
        // PGs move away from the fullest drive, and a write that is in flight meanwhile gets 503.
        let is_refusal = |response: &Response| !matches!(response.status, 200 | 503);
        let fill = || (0..600).map(|_| overwrite()).find(is_refusal).expect("the file system is small");
        assert!(try_put(&server, 0));
        run("snapshot create cow first");
        run("history window cow 1d");
        let refusal = fill().expect_error(507, "InsufficientStorage").text();
        assert!(refusal.contains("stria history status"), "{refusal}");

        run("history purge cow --yes");
        wait_for("an accepted PUT", || (overwrite().status == 200).then_some(()));
        fill().expect(507);
        run("history window cow 1d --when-full evict");
        wait_for("an eviction", || (overwrite().status == 200).then_some(()));
        get("/cow--first-s3alias/0").send_to(server.ports.s3).expect(200).expect_body(&vec![0; OBJECT_BYTES]);
    }
}

#[test]
#[ignore = "needs FUSE (root) and mergerfs"]
fn mergerfs_works_or_its_missing_feature_is_named() {
    let mount = |cache| {
        Mounted::new(&format!(
            "mkdir branch && mergerfs -o cache.files={cache},minfreespace=1M $PWD/branch mount"
        ))
    };
    let uncached = mount("off");
    let message = refused_with(&uncached.path("data"), &[]);
    assert!(
        message.contains("shared memory mappings") && message.contains("cache.files=partial"),
        "{message}"
    );
    assert!(!uncached.path("data/meta").exists());

    let cached = mount("partial");
    let mut setup = server::setup(&cached.path("data")).with_flags(&["--create-bucket=cow"]);
    setup.is_temporary = false;
    let server = Server::launch(&setup);
    assert!(try_put(&server, 1));
    server.stop();
    let server = Server::launch(&setup);
    get("/cow/1").send_to(server.ports.s3).expect(200).expect_body(&vec![1; OBJECT_BYTES]);
    assert!(try_put(&server, 2));
}

#[test]
#[ignore = "needs loop devices (root) and btrfs-progs"]
fn subvolumes_of_one_disk_tolerate_no_failure() {
    let mounted = Mounted::of_image("mkfs.btrfs");
    mounted.run("for drive in d0 d1 d2; do btrfs subvolume create mount/$drive; done");
    let mut server = DriveServer::new(3, &["--pg-count=8", "--cores=1", "--allow-shared-drives=false"]);
    (server.setup.data, server.setup.is_temporary) = (mounted.path(""), false);
    server.restart();
    let status = server.wait_for_status("full redundancy", |status| {
        status.count_drives(|drive| drive.is_up) == 3
            && status.voters.len() == 3
            && status.replicas_missing == 0
    });
    assert_eq!(Vec::from_iter(status.shared_hardware.iter().map(|it| &it.drives)), [&[1, 257, 513]]);
    let text = server.run(&["status"]).expect_err("it needs attention");
    assert!(
        text.contains("the next failure may lose data") && text.contains("would fail together"),
        "{text}"
    );
}
