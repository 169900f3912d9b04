//! A guest whose four drives hold the whole store, and which loses its boot disk and one drive.

use std::{io, path::Path, time::Duration};

use serde::Deserialize;

use super::{
    DriveFault, Host, Testbed,
    pcie::{MetadataLocation, PcieTestbed},
};
use crate::{
    client::{ACCESS_KEY, Client, SECRET_KEY},
    nvme::{
        ensure,
        guest::{Driver, Machine},
        subject::{Errors, audit, passed, under_load},
    },
    options::Options,
};

const DRIVES: usize = 4;
/// How long the clients run before a power cut.
const LOAD: Duration = Duration::from_secs(5);

/// The output of `stria user add --json`.
#[derive(Deserialize)]
struct UserKey {
    access_key: String,
    secret_key: String,
}

/// Runs the scenarios with NVMe passthrough, or reports why they are skipped.
pub fn run_passthrough(options: &Options, home: &Path) -> io::Result<()> {
    run("reinstall", Driver::Polled, options, home)
}

/// Runs the scenarios with SPDK, or reports why they are skipped.
pub fn run_spdk(options: &Options, home: &Path) -> io::Result<()> {
    run("reinstall-spdk", Driver::Spdk, options, home)
}

fn run(name: &'static str, driver: Driver, options: &Options, home: &Path) -> io::Result<()> {
    let machine = Machine::prepare(home, &options.binary)?;
    let Some(machine) = machine.filter(|machine| machine.has_spdk || driver != Driver::Spdk) else {
        return Ok(());
    };
    let mut host = Host::in_guest(name, options, home, machine, &[driver; DRIVES], MetadataLocation::Drive)?;
    run_scenarios(&mut host, options).inspect_err(|_| host.testbed.log_failure())
}

fn run_scenarios(host: &mut Host<PcieTestbed>, options: &Options) -> io::Result<()> {
    host.create()?;
    let user = add_user(&mut host.testbed)?;
    if !options.is_quick {
        host.survive(1, DriveFault::Hang)?;
    }

    // The first drive is the one that created the cluster. No other drive keeps its name.
    cut_power_and_reinstall(host)?;
    let missing = host.testbed.machine.drives.remove(0);
    host.testbed.machine.drives.swap(0, 1);
    host.testbed.start()?;
    host.admin.wait_for_cluster("the failover", |status| {
        status.count_drives(|drive| drive.is_up) == DRIVES - 1 && status.pgs_unavailable == 0
    })?;
    // A PG waits for the missing drive if the power cut has torn the WAL of another replica. The
    // status reports that only after some seconds.
    host.subject[0].wait_for_service()?;
    host.subject[0].verify_sizes()?;
    audit(&mut host.subject)?;
    verify_user(host, &user)?;
    host.subject[0].write_sizes()?;
    // SPDK admits one process, so this gets the records from the server.
    let device = host.testbed.device(2);
    host.testbed.shell(&format!("stria drive inspect {device} | grep 'id 769'"))?;
    passed(&host.subject, "a new boot disk, shuffled names and a missing drive");

    cut_power_and_reinstall(host)?;
    host.testbed.machine.drives.insert(1, missing);
    host.testbed.start()?;
    host.verify("the missing drive returns under another name")?;
    verify_user(host, &user)
}

fn cut_power_and_reinstall(host: &mut Host<PcieTestbed>) -> io::Result<()> {
    under_load(&mut host.subject, Errors::Allowed, LOAD, || host.testbed.cut_power())?;
    host.testbed.machine.format_boot_disk()
}

/// Adds a user who may read the bucket `sizes`. The command finds the server by one of its drives.
fn add_user(testbed: &mut PcieTestbed) -> io::Result<UserKey> {
    let root = format!("STRIA_ROOT_ACCESS_KEY={ACCESS_KEY} STRIA_ROOT_SECRET_KEY={SECRET_KEY}");
    let device = testbed.device(0);
    let output =
        testbed.shell(&format!("{root} stria user add reader --can read:sizes --json --drive {device}"))?;
    Ok(serde_json::from_str(&output)?)
}

/// Checks that the user has kept its key and exactly its permissions.
fn verify_user(host: &Host<PcieTestbed>, user: &UserKey) -> io::Result<()> {
    let mut client = Client::of_user(host.subject[0].address, &user.access_key, &user.secret_key);
    let read = client.request("GET", "/sizes/4096", b"")?.status;
    let write = client.request("PUT", "/sizes/forbidden", b"")?.status;
    ensure(read == 200 && write == 403, format!("the user's GET gave {read}, and its PUT {write}"))
}
