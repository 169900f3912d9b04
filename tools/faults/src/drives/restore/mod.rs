//! `stria-faults restore-drill`: copies all drives under load, and restores the store from them.
//!
//! Each scenario is a row of the promise in `docs/how-to/start-from-copies.md`, and runs on a new
//! store of each layout. The drill acts as an operator who has not read that page: it takes a step
//! only after the server or the previous command has named it.

mod history;
mod media;

use std::{
    fs, io,
    ops::Range,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use stria_api::{cluster::ClusterStatus, erasure::Damage};
use stria_harness::skip;

use self::{
    history::{Audit, Writer, create_buckets, keep_history},
    media::{Layout, Media},
};
use super::{create_home, get, wait_for};
use crate::{
    client::Client,
    faults::ensure,
    options::Options,
    server::{Server, Setup},
};

const WRITERS: usize = 3;
/// The load before the first copy, and between two copies. A drive records its position in the
/// cluster map every ten seconds, so the cluster notices most of the rollbacks, but not all.
const COPY_INTERVAL: Duration = Duration::from_secs(7);
const START_FLAG: &str = "--from-copies";
const RECOVER: [&str; 3] = ["cluster", "recover", START_FLAG];
const CONFIRM_FLAG: &str = "--accept-loss";
const RELEASE: [&str; 2] = ["cluster", "release"];
const RESUME: [&str; 3] = ["cluster", "recover", "--resume"];

/// How the drives are copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    /// After all hosts were killed.
    AfterCrash,
    /// One after the other, under `stria cluster hold --writes`.
    WritesHeld,
    /// One after the other, under `stria cluster hold`.
    Held,
    /// One after the other, without any preparation.
    Unprepared,
    /// Only the metadata is copied, and the volumes stay as the crash left them.
    OldMetadata,
}

const SCENARIOS: [Scenario; 5] =
    [Scenario::AfterCrash, Scenario::WritesHeld, Scenario::Held, Scenario::Unprepared, Scenario::OldMetadata];

/// Whether `--only` may select this name.
pub fn is_layout(name: &str) -> bool {
    Layout::ALL.iter().any(|layout| layout.name() == name)
}

/// Runs every scenario on the layout of `--only`, or on all layouts.
///
/// # Errors
/// The first violation, or a failure of the test itself.
pub fn run(options: &Options) -> io::Result<bool> {
    let is_selected = |layout: &Layout| options.only.as_deref().is_none_or(|only| only == layout.name());
    for layout in Layout::ALL.into_iter().filter(is_selected) {
        // A raw drive has no metadata files that could be restored by themselves.
        let applies = |scenario: &Scenario| layout != Layout::Devices || *scenario != Scenario::OldMetadata;
        for scenario in SCENARIOS.into_iter().filter(applies) {
            let home = create_home(options)?;
            let media = match Media::create(options, &home, layout) {
                Ok(media) => media,
                Err(error) => {
                    skip::report("restore drill", format!("needs root and loop devices ({error})"));
                    fs::remove_dir_all(&home)?;
                    break;
                }
            };
            let outcome = drill(&media, scenario, options.seed).map_err(|error| {
                io::Error::other(format!("{layout:?}, {scenario:?}: {error}; see {}", home.display()))
            })?;
            println!("ok  {:<12} {:<12} {outcome}", layout.name(), format!("{scenario:?}"));
            drop(media);
            fs::remove_dir_all(&home)?;
        }
    }
    Ok(true)
}

/// Runs one scenario, and describes its outcome.
fn drill(media: &Media, scenario: Scenario, seed: u64) -> io::Result<String> {
    let setup = &media.setup;
    let server = setup.start()?;
    let hosts = setup.hosts();
    setup.run(&["cluster", "set", "ec-threshold", "128K"])?;
    let has_profile = |settings: &serde_json::Value| settings["erasure_profile"].is_string();
    wait_for("erasure profile", || get(setup, "/cluster/settings").filter(has_profile))?;
    create_buckets(setup.listen)?;
    setup.run(&["user", "add", "early"])?;
    let writer =
        |number: usize| Writer::new(number, hosts[number % hosts.len()].listen, seed + number as u64);
    let mut writers: Vec<Writer> = (0..WRITERS).map(writer).collect();
    thread::scope(|scope| {
        for writer in &mut writers {
            scope.spawn(|| writer.fill());
        }
    });
    for bucket in history::BUCKETS {
        setup.run(&["bucket", "compact", bucket])?;
    }
    let has_packs = |status: &ClusterStatus| status.erasure.packed_bytes > 0;
    wait_for("packs", || get(setup, "/cluster/status").filter(has_packs))?;
    keep_history(setup.listen)?;

    let stop = AtomicBool::new(false);
    let uncertain = thread::scope(|scope| {
        for writer in &mut writers {
            scope.spawn(|| writer.load(&stop));
        }
        let uncertain = copy_and_crash(media, server, scenario);
        stop.store(true, SeqCst);
        uncertain
    })?;

    media.restore()?;
    let (server, needed_recovery) = follow_messages(setup)?;
    let audit = audit(setup, &writers, &uncertain)?;
    setup.run(&["user", "show", "early"])?;
    check_new_bucket_is_empty(setup)?;
    server.stop()?;

    // The next start needs no further step.
    let server = setup.start()?;
    self::audit(setup, &writers, &uncertain)?;
    server.stop()?;
    Ok(format!(
        "{}; {} promised keys and versions are intact, {} others have an earlier state, {} are reported as damaged",
        if needed_recovery { "recovered" } else { "started" },
        audit.promised,
        audit.unsettled,
        audit.unreadable.len()
    ))
}

/// Copies the drives and kills the server. Returns the period whose changes the copies may lack.
fn copy_and_crash(media: &Media, server: Server, scenario: Scenario) -> io::Result<Range<Instant>> {
    let setup = &media.setup;
    thread::sleep(COPY_INTERVAL);
    if scenario == Scenario::OldMetadata {
        media.while_stopped(&server, || media.copy_metadata())?;
        // The restored metadata does not know this bucket, whose id must not be used again.
        create_private_bucket(setup)?;
        thread::sleep(2 * COPY_INTERVAL);
    }
    if matches!(scenario, Scenario::AfterCrash | Scenario::OldMetadata) {
        crash(server)?;
        let crashed = Instant::now();
        if scenario == Scenario::AfterCrash {
            (0..media.count()).try_for_each(|drive| media.copy(drive))?;
        }
        return Ok(crashed..crashed);
    }
    match scenario {
        Scenario::WritesHeld => drop(setup.run(&["cluster", "hold", "--for", "10m", "--writes"])?),
        Scenario::Held => drop(setup.run(&["cluster", "hold", "--for", "10m"])?),
        _ => {}
    }
    let first_copy = Instant::now();
    for drive in 0..media.count() {
        media.while_stopped(&server, || media.copy(drive))?;
        thread::sleep(COPY_INTERVAL);
    }
    let last_copy = Instant::now();
    if scenario != Scenario::Unprepared {
        setup.run(&RELEASE)?;
    }
    // The original moves on, so that even the newest copy is outdated.
    thread::sleep(COPY_INTERVAL);
    crash(server)?;
    Ok(if scenario == Scenario::WritesHeld { last_copy..last_copy } else { first_copy..last_copy })
}

/// Kills the server, and waits until its child processes have exited too.
fn crash(server: Server) -> io::Result<()> {
    let children = server.child_pids();
    server.kill()?;
    let has_files =
        |pid: &u32| fs::read_dir(format!("/proc/{pid}/fd")).is_ok_and(|mut it| it.next().is_some());
    wait_for("exit of the child processes", || (!children.iter().any(has_files)).then_some(()))
}

fn create_private_bucket(setup: &Setup) -> io::Result<()> {
    let mut client = Client::new(setup.listen);
    for target in ["/private".to_owned()].into_iter().chain((0..50).map(|key| format!("/private/{key}"))) {
        wait_for(&target, || client.request("PUT", &target, b"").ok().filter(|it| it.is_success()))?;
    }
    Ok(())
}

fn check_new_bucket_is_empty(setup: &Setup) -> io::Result<()> {
    let mut client = Client::new(setup.listen);
    let mut succeed = |method: &str, target: &str| {
        wait_for(target, || client.request(method, target, b"").ok().filter(|it| it.is_success()))
    };
    succeed("PUT", "/fresh")?;
    let listing = String::from_utf8_lossy(&succeed("GET", "/fresh?list-type=2")?.body).into_owned();
    ensure(!listing.contains("<Key>"), || format!("a new bucket has objects: {listing}"))?;
    succeed("PUT", "/fresh/key").map(drop)
}

/// Whether all drives are up, and all PGs serve.
fn is_serving(setup: &Setup) -> bool {
    let drives = setup.drives().len();
    get::<ClusterStatus>(setup, "/cluster/status").is_some_and(|status| {
        status.count_drives(|drive| drive.is_up) == drives && status.pgs_unavailable == 0
    })
}

/// Starts the restored drives, and takes the steps that the messages name. Also returns whether a
/// recovery was needed.
fn follow_messages(setup: &Setup) -> io::Result<(Server, bool)> {
    let server = Server::spawn(setup)?;
    let is_refused = || server.log().contains(START_FLAG);
    wait_for("service, or a message that names the way out", || {
        (is_refused() || is_serving(setup)).then_some(())
    })?;
    if !is_refused() {
        // Only a recovery ends the hold that the copies contain.
        let status = setup.run(&["status"]).unwrap_or_else(|error| error.to_string());
        if status.contains(&RELEASE.join(" ")) {
            setup.run(&RELEASE)?;
        }
        return Ok((server, false));
    }
    drop(server);

    let server = Server::spawn(&setup.clone().with_flags(&[START_FLAG]))?;
    wait_for("message that names the recovery", || server.log().contains(&RECOVER.join(" ")).then_some(()))?;
    // The command fails until all drives respond, and it never succeeds without the confirmation.
    let names_confirmation = |output: &String| output.contains(CONFIRM_FLAG);
    let plan =
        || Some(setup.run(&RECOVER).unwrap_or_else(|error| error.to_string())).filter(names_confirmation);
    wait_for("plan", plan)?;
    let output = setup.run(&[&RECOVER[..], &[CONFIRM_FLAG]].concat())?;
    ensure(output.contains(&RESUME.join(" ")), || {
        format!("the recovery does not name its last step: {output}")
    })?;
    wait_for("service by all drives", || is_serving(setup).then_some(()))?;
    setup.run(&RESUME)?;
    Ok((server, true))
}

/// Checks the promise, and that the cluster reports every object that it cannot read.
fn audit(setup: &Setup, writers: &[Writer], uncertain: &Range<Instant>) -> io::Result<Audit> {
    let is_reported = |path: &str| {
        let response = Client::of_admin(setup.admin).request("GET", "/cluster/damage", b"").ok();
        let damage = response.and_then(|response| serde_json::from_slice::<Damage>(&response.body).ok());
        damage.is_some_and(|damage| {
            damage.objects.iter().any(|object| path == format!("/{}/{}", object.bucket, object.key))
        })
    };
    let mut audit = Audit::default();
    writers.iter().try_for_each(|writer| writer.audit(uncertain, &is_reported, &mut audit))?;
    writers.iter().try_for_each(|writer| writer.audit_snapshots(uncertain, &mut audit))?;
    ensure(audit.promised > 0, || "no write was acknowledged".to_owned())?;
    for path in &audit.unreadable {
        wait_for(&format!("report of {path}"), || is_reported(path).then_some(()))?;
    }
    Ok(audit)
}
