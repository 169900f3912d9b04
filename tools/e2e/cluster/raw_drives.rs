//! Drives that are loop devices and need no directory, and the conversion of those that have one.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write},
    os::unix::fs::{FileExt, OpenOptionsExt, symlink},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::Value;
use stria_api::drives::{DriveCondition, LocalDriveStatus};
use stria_harness::{drives::DriveServer, get, put, server::stria_command, wait_for};
use tempfile::TempDir;

const GIB: u64 = 1 << 30;

/// Loop devices, and names for them in /dev that can be shuffled as a reboot does.
pub struct Bay {
    images: TempDir,
    names: TempDir,
    /// The kernel detaches a device once its file is closed.
    devices: Vec<(PathBuf, File)>,
}

impl Bay {
    /// Attaches `count` empty devices, and gives device `n` the name `n`.
    pub fn new(count: usize) -> Self {
        let images = must(tempfile::tempdir());
        for nth in 0..count {
            must(must(File::create(images.path().join(nth.to_string()))).set_len(GIB));
        }
        Self::of_images(images, count)
    }

    /// Attaches the files `0`, `1` and so on of a folder.
    pub fn of_images(images: TempDir, count: usize) -> Self {
        let mut bay = Self { images, names: must(tempfile::tempdir_in("/dev")), devices: Vec::new() };
        for nth in 0..count {
            bay.attach(if nth % 2 == 0 { "512" } else { "4096" });
        }
        bay
    }

    /// The folder of the images.
    pub fn folder(&self) -> &Path {
        self.images.path()
    }

    /// Returns the names of all devices.
    pub fn paths(&self) -> Vec<PathBuf> {
        (0..self.devices.len()).map(|nth| self.name(nth).into()).collect()
    }

    fn image(&self, nth: usize) -> PathBuf {
        self.images.path().join(nth.to_string())
    }

    fn attach(&mut self, sector_bytes: &str) {
        let nth = self.devices.len();
        let image = self.image(nth).display().to_string();
        let device = must(tool(&["losetup", "--find", "--show", "--sector-size", sector_bytes, &image]));
        let device = device.trim();
        self.devices.push((device.into(), must(File::open(device))));
        must(tool(&["losetup", "--detach", device]));
        must(symlink(device, self.name(nth)));
    }

    /// Attaches a copy of a device under the next name.
    fn clone_device(&mut self, nth: usize) {
        let [from, to] = [nth, self.devices.len()].map(|nth| self.image(nth).display().to_string());
        must(tool(&["cp", "--sparse=always", &from, &to]));
        self.attach("512");
    }

    fn name(&self, nth: usize) -> String {
        self.names.path().join(nth.to_string()).display().to_string()
    }

    /// Gives name `n` to the device `order[n]`, and removes the other names.
    fn rename(&self, order: &[usize]) {
        (0..self.devices.len()).for_each(|nth| drop(fs::remove_file(self.name(nth))));
        for (nth, device) in order.iter().enumerate() {
            must(symlink(&self.devices[*device].0, self.name(nth)));
        }
    }

    fn overwrite(&self, nth: usize, offset: u64, bytes: &[u8]) {
        let device = must(File::options().write(true).open(self.name(nth)));
        must(device.write_all_at(bytes, offset));
        must(device.sync_all());
    }

    /// Returns a server that has never run, with the devices of these names as its drives.
    fn server(&self, names: &[usize]) -> DriveServer {
        let flags = Vec::from_iter(names.iter().map(|nth| format!("--drive={}", self.name(*nth))));
        let mut server = DriveServer::new(0, &["--allow-shared-drives=false", "--memory=768M"]);
        server.setup.flags.extend(flags);
        server
    }

    fn start(&self, names: &[usize]) -> DriveServer {
        let mut server = self.server(names);
        server.restart();
        server
    }
}

#[track_caller]
fn must<T>(result: Result<T, impl std::fmt::Display>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}

/// Runs a program, and returns its output.
fn tool(words: &[&str]) -> Result<String, String> {
    finish(Command::new(words[0]).args(&words[1..]), "")
}

/// Runs `stria` without any options or credentials from the environment.
fn stria(words: &[&str]) -> Result<String, String> {
    finish(stria_command().args(words), "")
}

fn finish(command: &mut Command, input: &str) -> Result<String, String> {
    let mut child = must(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn());
    drop(child.stdin.take().expect("a pipe").write_all(input.as_bytes()));
    let ended = must(child.wait_with_output());
    let output = String::from_utf8_lossy(&ended.stdout).into_owned();
    if ended.status.success() { Ok(output) } else { Err(output + &String::from_utf8_lossy(&ended.stderr)) }
}

#[track_caller]
fn expect_text(text: &str, wanted: &str) {
    assert!(text.contains(wanted), "no `{wanted}` in: {text}");
}

fn body(nth: usize) -> Vec<u8> {
    vec![b'a' + nth as u8; [10, 300_000][nth % 2]]
}

fn write_objects(server: &DriveServer) {
    server.send(&put("/docs", "")).expect(200);
    (0..8).for_each(|nth| drop(server.send(&put(&format!("/docs/{nth}"), body(nth))).expect(200)));
}

fn check_objects(server: &DriveServer) {
    (0..8).for_each(|nth| drop(server.send(&get(&format!("/docs/{nth}"))).expect_body(&body(nth))));
}

fn drives(server: &DriveServer) -> Vec<LocalDriveStatus> {
    must(serde_json::from_str(&must(server.run(&["drive", "list", "--json"]))))
}

/// Waits until exactly these drives are in the cluster, and all have their data.
#[track_caller]
fn wait_for_drives(server: &DriveServer, ids: &[u16]) {
    wait_for("the drives", || {
        let remaining = drives(server).into_iter().filter(|drive| drive.state != DriveCondition::Removed);
        let mut found =
            Vec::from_iter(remaining.map(|drive| (drive.drive_id, drive.state == DriveCondition::Up)));
        found.sort_unstable();
        found.into_iter().eq(ids.iter().map(|id| (Some(*id), true))).then_some(())
    });
    wait_for("complete replicas", || {
        server.run(&["cluster", "status"]).ok().filter(|status| status.contains("all replicas complete"))
    });
}

/// Retries a change of the drives, which is refused until the cluster has noticed a failure.
fn change(server: &DriveServer, words: &[&str]) -> String {
    wait_for("the change", || server.run(words).inspect_err(|refusal| eprintln!("{refusal}")).ok())
}

/// Each drive needed a directory, so the loss of the boot disk lost the store, and so did new
/// names.
#[test]
#[ignore = "needs loop devices (root)"]
fn raw_drives_survive_a_crash_a_new_boot_disk_new_names_and_a_lost_drive() {
    let bay = Bay::new(5);
    let server = bay.start(&[0, 1, 2, 3]);
    wait_for_drives(&server, &[1, 257, 513, 769]);
    write_objects(&server);
    must(server.run(&["user", "add", "alice"]));
    assert_eq!(fs::read_dir(&server.setup.data).into_iter().flatten().count(), 0);
    drop(server);

    bay.rename(&[3, 0, 1]);
    let mut server = bay.start(&[0, 1, 2, 3]);
    check_objects(&server);
    expect_text(&must(server.run(&["user", "list"])), "alice");
    assert!(!Path::new(&bay.name(3)).exists(), "a directory has taken the place of the lost drive");

    bay.rename(&[3, 0, 1, 4]);
    expect_text(&change(&server, &["drive", "replace", &bay.name(3)]), "id 513");
    wait_for_drives(&server, &[1, 257, 769, 1025]);
    server.stop();
    must(stria(&["fsck", &bay.name(0), &bay.name(3)]));
    let [old, new] = [0, 3].map(|nth| must(stria(&["drive", "inspect", &bay.name(nth)])));
    expect_text(&new, old.lines().find(|line| line.starts_with("host            id 1, ")).expect("a host"));

    // The database of one drive is destroyed, and the front of another.
    bay.overwrite(0, 8 << 20, &vec![0; 256 << 20]);
    bay.overwrite(1, 0, &vec![0; 4 << 20]);
    server.restart();
    wait_for_drives(&server, &[1, 257, 769, 1025]);
    expect_text(&server.log(), "metadata is corrupt; recovering it");
    check_objects(&server);
    expect_text(&must(tool(&["blkid", "--probe", &bay.name(1)])), r#"PTTYPE="gpt""#);
}

#[test]
#[ignore = "needs loop devices (root)"]
fn one_device_has_its_credentials_and_is_protected_from_other_programs() {
    let bay = Bay::new(2);
    let [device, other] = [0, 1].map(|nth| bay.name(nth));
    expect_text(&stria(&["serve", "--data", &device]).unwrap_err(), &format!("use `--drive {device}`"));
    let mut server = bay.server(&[0]);
    server.setup.through =
        ["env", "-u", "STRIA_ROOT_ACCESS_KEY", "-u", "STRIA_ROOT_SECRET_KEY"].map(Into::into).into();
    server.restart();
    must(stria(&["user", "add", "alice", "--drive", &device]));
    let credentials = must(stria(&["credentials", "--data", &device]));
    let claim = File::options().read(true).custom_flags(libc::O_EXCL).open(&device);
    assert_eq!(claim.unwrap_err().kind(), ErrorKind::ResourceBusy);
    expect_text(&tool(&["mkfs.ext4", "-F", &device]).unwrap_err(), "in use");
    for words in [&["fsck", &device][..], &["drive", "erase", &device, "--yes"], &["drive", "erase", &device]]
    {
        expect_text(&stria(words).unwrap_err(), "in use by another process (pid ");
    }
    must(stria(&["tools", "inspect", &device]));
    server.stop();

    let report: Value = must(serde_json::from_str(&must(stria(&["drive", "inspect", &device, "--json"]))));
    assert_eq!((&report["drive_id"], &report["is_unclean"]), (&1.into(), &false.into()));
    expect_text(&must(tool(&["blkid", "--probe", &device])), r#"PTTYPE="gpt""#);
    let partitions = must(tool(&["partx", "--show", "--output=UUID,NAME", &device]));
    expect_text(&partitions, &format!("{} stria", report["uuid"].as_str().unwrap()));
    assert_eq!(must(stria(&["credentials", "--drive", &device])), credentials);

    let keys = must(stria(&["drive", "record", "get", &device, "encryption.keys"])) + &"7".repeat(64) + "\n";
    let set = |name, text| finish(stria_command().args(["drive", "record", "set", &device, name]), text);
    expect_text(&set("encryption.keys", "").unwrap_err(), "not a valid");
    expect_text(&set("node.json", "{}").unwrap_err(), "cannot be changed");
    must(set("encryption.keys", &keys));
    let copy = bay.images.path().join("copy");
    must(stria(&["tools", "copy", &copy.display().to_string(), "--data", &device]));
    assert_eq!(must(fs::read_to_string(copy.join("encryption.keys"))), keys);
    must(stria(&["fsck", &copy.display().to_string()]));
    must(stria(&["tools", "rebuild-index", "--data", &device]));
    expect_text(&must(stria(&["tools", "info", "--drive", &device])), "volume 0");

    must(must(File::options().write(true).open(bay.image(0))).set_len(2 * GIB));
    must(tool(&["losetup", "--set-capacity", &device]));
    server.restart();
    expect_text(&server.log(), "the device was enlarged");
    expect_text(&must(stria(&["user", "list", "--data", &device])), "alice");
    server.stop();

    let directory = format!("--data={}", bay.images.path().join("data").display());
    expect_text(
        &stria(&[
            "serve",
            &directory,
            "--device",
            &device,
            "--listen=127.0.0.1:0",
            "--admin-listen=127.0.0.1:0",
        ])
        .unwrap_err(),
        "needs no directory",
    );
    must(tool(&["mkfs.ext4", "-q", &other]));
    expect_text(&must(bay.server(&[1]).setup.refusal()), "ext4");
    expect_text(&stria(&["drive", "erase", &other, "--yes"]).unwrap_err(), "ext4");
    expect_text(&stria(&["drive", "erase", &device]).unwrap_err(), "--yes");
    must(stria(&["drive", "erase", &device, "--yes"]));
    tool(&["blkid", "--probe", &device]).expect_err("it has no signature");
}

/// Follows docs/how-to/grow.md for a host that has no further drive.
#[test]
#[ignore = "needs loop devices (root)"]
fn an_enlarged_drive_gets_its_space_when_it_is_rebuilt_in_place() {
    let bay = Bay::new(2);
    let device = bay.name(1);
    let mut server = bay.start(&[0, 1]);
    wait_for_drives(&server, &[1, 257]);
    write_objects(&server);
    must(must(File::options().write(true).open(bay.image(1))).set_len(2 * GIB));
    must(tool(&["losetup", "--set-capacity", &device]));
    expect_text(&must(stria(&["drive", "inspect", &device])), "1 GiB; see docs/how-to/grow.md");

    server.stop();
    must(stria(&["drive", "erase", &device, "--yes"]));
    server.spawn();
    change(&server, &["drive", "replace", &device]);
    wait_for_drives(&server, &[1, 513]);
    check_objects(&server);
    let has_space = |drive: &LocalDriveStatus| drive.available_bytes > Some(GIB);
    wait_for("the new space", || drives(&server).iter().any(has_space).then_some(()));
}

/// `dd` ignores the exclusive use of a device, and the status reported no problem.
#[test]
#[ignore = "needs loop devices (root)"]
fn an_overwritten_drive_stops_unless_it_is_needed() {
    let bay = Bay::new(3);
    let server = bay.start(&[0, 1, 2]);
    wait_for_drives(&server, &[1, 257, 513]);
    write_objects(&server);
    must(tool(&["blkdiscard", "--force", "--zeroout", &bay.name(2)]));
    wait_for("a stop", || server.log().contains("another program has overwritten it").then_some(()));
    let status = || server.run(&["status"]).err().unwrap_or_default();
    wait_for("a failed drive", || status().contains("(id 513) has failed").then_some(()));
    check_objects(&server);

    bay.overwrite(0, 0, &vec![0; 4 << 20]);
    let warning = format!("another program has overwritten the drive {}", bay.name(0));
    wait_for("a warning", || status().contains(&warning).then_some(()));
    check_objects(&server);
}

/// The command responded that no drive had failed, unless the new device had the old one's name.
#[test]
#[ignore = "needs loop devices (root)"]
fn a_failed_drive_is_replaced_by_a_device_with_another_name() {
    let bay = Bay::new(4);
    let server = bay.start(&[0, 1, 2]);
    wait_for_drives(&server, &[1, 257, 513]);
    write_objects(&server);
    expect_text(&server.run(&["drive", "replace", &bay.name(3)]).unwrap_err(), "no such failed drive");
    let bytes = must(bay.image(2).metadata()).len();
    let resize = |nth, bytes| {
        must(must(File::options().write(true).open(bay.image(nth))).set_len(bytes));
        must(tool(&["losetup", "--set-capacity", &bay.name(nth)]));
    };
    resize(2, 0);
    write_objects(&server);
    assert!(!server.log().contains("is full"), "a device without a size has failed: {}", server.log());
    expect_text(&change(&server, &["drive", "replace", &bay.name(3)]), "id 513");
    wait_for_drives(&server, &[1, 257, 769]);
    check_objects(&server);

    // A device with the name of a removed drive was added instead.
    resize(1, 0);
    write_objects(&server);
    let has_failed = |it: &LocalDriveStatus| it.drive_id == Some(257) && it.state == DriveCondition::Failed;
    wait_for("the failure", || drives(&server).into_iter().find(has_failed));
    resize(2, bytes);
    expect_text(&change(&server, &["drive", "replace", &bay.name(2)]), "id 257");
    wait_for_drives(&server, &[1, 769, 1025]);
    check_objects(&server);
}

#[test]
#[ignore = "needs loop devices (root)"]
fn a_clone_of_a_crashed_drive_is_kept_out() {
    let mut bay = Bay::new(3);
    let server = bay.start(&[0, 1, 2]);
    write_objects(&server);
    drop(server);
    bay.clone_device(2);
    expect_text(&must(bay.server(&[0, 1, 2, 3]).setup.refusal()), "is a copy of");
    expect_text(&must(stria(&["drive", "inspect", &bay.name(3)])), "a clone");
    bay.rename(&[0, 1, 2, 2]);
    expect_text(&must(bay.server(&[0, 1, 2, 3]).setup.refusal()), "both use the device");
    bay.rename(&[0, 1, 2, 3]);

    let server = bay.start(&[0, 1, 3]);
    check_objects(&server);
    let is_clone = |drive: &LocalDriveStatus| drive.path == Some(bay.name(3).into());
    let problem = wait_for("a refusal", || drives(&server).into_iter().find(is_clone)?.problem);
    expect_text(&problem, "cop");
    drop(server);
    wait_for_drives(&bay.start(&[0, 1, 2]), &[1, 257, 513]);
}

#[test]
#[ignore = "needs loop devices (root)"]
fn clones_of_all_drives_that_were_on_hold_are_recovered() {
    let mut bay = Bay::new(3);
    let original = bay.start(&[0, 1, 2]);
    write_objects(&original);
    must(original.run(&["cluster", "hold", "--for=1h", "--writes"]));
    drop(original);
    (0..3).for_each(|nth| bay.clone_device(nth));
    let mut server = bay.server(&[3, 4, 5]);
    expect_text(&must(server.setup.refusal()), "start every host with --from-copies");

    drop(super::copies::recover(std::slice::from_ref(&server.setup), &[]));
    server.restart();
    wait_for_drives(&server, &[1, 257, 513]);
    check_objects(&server);
    server.send(&put("/docs/new", "")).expect(200);
}

#[test]
#[ignore = "needs loop devices (root)"]
fn added_raw_drives_are_found_under_new_names() {
    let bay = Bay::new(4);
    let mut server = bay.start(&[0]);
    write_objects(&server);
    for (nth, ids) in [(1, &[1, 257][..]), (2, &[1, 257, 513])] {
        change(&server, &["drive", "add", &bay.name(nth)]);
        wait_for_drives(&server, ids);
    }
    server.stop();
    // The only option now names an added drive, and one of the other names is gone.
    bay.rename(&[2, 3]);
    server.restart();
    wait_for_drives(&server, &[1, 257, 513]);
    server.stop();
    // A host whose named drive was swapped must not take itself for a new one.
    bay.rename(&[3]);
    server.restart();
    check_objects(&server);
    stria(&["drive", "inspect", &bay.name(0)]).expect_err("it is not formatted");
}

/// A store whose devices had new names did not start, and `drive replace DIR` dropped the device.
#[test]
#[ignore = "needs loop devices (root)"]
fn drives_with_directories_follow_their_devices_and_are_converted() {
    let bay = Bay::new(3);
    let mut server = DriveServer::new(3, &[]);
    server.setup.devices = (0..3).map(|nth| bay.name(nth).into()).collect();
    server.restart();
    wait_for_drives(&server, &[1, 257, 513]);
    write_objects(&server);
    server.stop();
    expect_text(&must(bay.server(&[0]).setup.refusal()), "mount or restore its directory");

    bay.rename(&[1, 2, 0]);
    server.restart();
    wait_for_drives(&server, &[1, 257, 513]);
    check_objects(&server);
    let mut ids = vec![1, 257, 513];
    for (directory, name) in [(0, 2), (1, 0), (2, 1)] {
        server.stop();
        must(stria(&["drive", "erase", &bay.name(name), "--yes"]));
        server.restart();
        let named =
            if directory == 1 { bay.name(name) } else { server.path(directory).display().to_string() };
        expect_text(&change(&server, &["drive", "replace", &named]), &format!("added {};", bay.name(name)));
        let old = ids.remove(0);
        ids.push(old + 3 * 256);
        wait_for_drives(&server, &ids);
        // The next start needs this mark to tell the directory from the one whose device is erased.
        let mark = server.path(directory).join("removed");
        wait_for("the mark of the removed drive", || mark.exists().then_some(()));
    }
    server.stop();
    (0..3).for_each(|nth| must(fs::remove_dir_all(server.path(nth))));
    bay.rename(&[2, 0, 1]);
    server.restart();
    wait_for_drives(&server, &ids);
    check_objects(&server);
}

/// Such a drive fetched the metadata again and again, and meanwhile claimed to wait for a leader.
#[test]
#[ignore = "needs loop devices (root)"]
fn a_new_drive_that_is_too_small_for_the_metadata_fails_and_can_be_removed() {
    let bay = Bay::new(1);
    let server = DriveServer::start(1, &["--memory=6G"]);
    let rule = |nth| {
        format!(
            "<Rule><ID>{nth:0250}</ID><Status>Disabled</Status><Filter><Prefix>{nth:0700}</Prefix></Filter>\
             <Expiration><Days>9</Days></Expiration></Rule>"
        )
    };
    let rules =
        format!("<LifecycleConfiguration>{}</LifecycleConfiguration>", String::from_iter((0..800).map(rule)));
    for nth in 0..21 {
        server.send(&put(&format!("/large-{nth}"), "")).expect(200);
        server.send(&stria_harness::store::document(&format!("/large-{nth}?lifecycle"), &rules)).expect(200);
    }
    // The command reports the failure only if that comes soon enough.
    drop(server.run(&["drive", "add", &bay.name(0)]));
    let has_failed = |drive: &LocalDriveStatus| drive.state == DriveCondition::Failed;
    let problem = wait_for("the refusal", || drives(&server).into_iter().find(has_failed)?.problem);
    assert!(problem.starts_with("this drive is too small"), "{problem}");
    expect_text(&server.run(&["status"]).unwrap_err().to_string(), "too small");
    change(&server, &["drive", "remove", &bay.name(0)]);
    wait_for_drives(&server, &[1]);
}

/// The start formatted the database, although no other drive had the metadata.
#[test]
#[ignore = "needs loop devices (root)"]
fn the_only_copy_of_the_metadata_is_kept_while_it_reads_as_corrupt() {
    let bay = Bay::new(1);
    let mut server = bay.start(&[0]);
    write_objects(&server);
    server.stop();
    // These are the second frame in both mirrors of the first slot.
    let offsets = [8 << 20, 136 << 20].map(|mirror| mirror + 2 * 4096);
    let mut frame = [0; 4096];
    must(must(File::open(bay.name(0))).read_exact_at(&mut frame, offsets[0]));
    offsets.iter().for_each(|offset| bay.overwrite(0, *offset, &[0; 4096]));

    let waiting = must(stria_harness::Server::spawn(&server.setup));
    let admin = format!("--admin-listen={}", server.setup.admin);
    wait_for("the way out", || {
        server
            .setup
            .run(&["status", &admin])
            .err()
            .filter(|status| status.to_string().contains("#corrupt-metadata"))
    });
    must(waiting.kill());
    bay.overwrite(0, offsets[0], &frame);
    server.restart();
    check_objects(&server);
}

/// All drives erased their metadata at once, after a fault that they shared.
#[test]
#[ignore = "needs loop devices (root)"]
fn metadata_that_a_scrub_finds_corrupt_is_kept_until_a_leader_can_replace_it() {
    let bay = Bay::new(3);
    let mut server = bay.start(&[0, 1, 2]);
    write_objects(&server);
    // These are the first frame in both mirrors of the first slot.
    let offsets = [8 << 20, 136 << 20].map(|mirror| mirror + 4096);
    let frames = [0, 1, 2].map(|nth| {
        let mut frame = [0; 4096];
        must(must(File::open(bay.name(nth))).read_exact_at(&mut frame, offsets[0]));
        offsets.iter().for_each(|offset| bay.overwrite(nth, *offset, &[0; 4096]));
        frame
    });
    let _ = server.run(&["scrub", "--shallow"]);
    let is_stopped = |status: &String| status.contains("#corrupt-metadata");
    let admin = format!("--admin-listen={}", server.setup.admin);
    wait_for("the way out", || server.run(&["status", &admin]).err().filter(is_stopped));
    server.stop();
    frames.iter().enumerate().for_each(|(nth, frame)| bay.overwrite(nth, offsets[0], frame));
    server.restart();
    check_objects(&server);
}

#[test]
#[ignore = "needs loop devices (root)"]
fn the_hardware_benchmark_writes_only_to_empty_devices() {
    let bay = Bay::new(5);
    let mut server = bay.start(&[0, 1, 2]);
    write_objects(&server);
    bay.overwrite(4, 0, b"data without a known signature");
    let html = format!("--html={}", bay.images.path().join("report.html").display());
    let bench = |spare: &[&str]| {
        let words = ["bench", "hardware", "--duration=1", "--connections=2", "--json", &html];
        server.run(&[&words, spare].concat()).map(|output| must(serde_json::from_str::<Value>(&output)))
    };
    let report = must(bench(&[]));
    let drives = report["drives"].as_array().expect("a list");
    let is_only_read =
        |drive: &Value| drive["reads_per_second"].as_f64() > Some(0.0) && drive["flush_us"].is_null();
    assert!(drives.len() == 3 && drives.iter().all(is_only_read), "{report}");

    for used in [0, 4] {
        expect_text(&bench(&["--spare", &bay.name(used)]).expect_err("it is in use"), &bay.name(used));
    }
    let report = must(bench(&["--spare", &bay.name(3)]));
    assert!(report["drives"][0]["write_bytes_per_second"].as_f64() > Some(0.0), "{report}");
    server.stop();
    server.restart();
    check_objects(&server);
}

#[test]
#[ignore = "needs loop devices (root)"]
fn resharding_is_refused_if_its_copies_cannot_fit() {
    let bay = Bay::new(3);
    let server = bay.start(&[0, 1, 2]);
    server.send(&put("/large", "").with("x-stria-pgs", "16")).expect(200);
    let fill = "bench put --bucket=large --size=1M --objects=384 --connections=2 --once --keep";
    must(server.run(&Vec::from_iter(fill.split(' '))));
    server.wait_for_status("the used space", |status| (1..300 << 20).contains(&status.usable_bytes));
    let refusal = server.run(&["bucket", "reshard", "large", "--pgs=128"]).expect_err("there is no space");
    expect_text(&refusal, "resharding copies 336");
    server.send(&put("/large/writable", "")).expect(200);
}
