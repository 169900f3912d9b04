//! A server that starts on slow disks serves reads before it has loaded its whole index, and delays
//! writes until it has.
//!
//! Invariant: passes only when reads were served while `/health` reported `starting`.

use std::{io, path::Path, thread, time::Duration};

use stria_bench::Random;

use crate::{
    client::Client,
    fault_disk::{Fault, FaultDisk, On, Rule},
    faults::ensure,
    server::{Setup, launch},
};

/// Enough objects that loading their runs takes many more reads than the server has in flight at
/// once.
const OBJECTS: usize = 10_000;
/// Number of clients that put the objects.
const CLIENTS: usize = 4;
/// How long each read of the disk takes at the slow start.
const READ: Duration = Duration::from_millis(150);

/// Fills a store, starts it again on slow disks, and reads and writes at once.
///
/// # Errors
/// When the server cannot be run, or a promise was broken.
pub fn run(setup: &Setup, disk: &FaultDisk, log: &Path, random: &mut Random) -> io::Result<String> {
    let keys: Vec<String> = (0..OBJECTS).map(|_| key(random)).collect();
    let (server, _) = launch(setup, 2, log)?;
    let mut client = Client::new(setup.listen);
    client.request("PUT", "/slow", b"")?;
    thread::scope(|scope| {
        let putting = keys.chunks(OBJECTS / CLIENTS).map(|keys| scope.spawn(|| put_all(setup, keys)));
        putting.collect::<Vec<_>>().into_iter().try_for_each(|one| one.join().expect("no panic"))
    })?;
    server.stop()?;
    disk.set(&[Rule::new(On::Read, Fault::Slow(READ))]);
    let (server, banner) = launch(setup, 2, log)?;
    ensure(banner.warnings.is_empty(), || format!("at the start: {:?}", banner.warnings))?;
    let mut early = 0;
    for key in keys.iter().step_by(OBJECTS / 4) {
        let got = Client::new(setup.listen).request("GET", &format!("/slow/{key}"), b"")?;
        ensure(got.body == key.as_bytes(), || format!("a GET at the start: {}", got.status))?;
        early += u32::from(is_starting(setup)?);
    }
    ensure(early > 0, || "nothing was read before the index was".to_owned())?;
    // The connection from before did not survive the restart.
    let mut client = Client::new(setup.listen);
    let put = client.request("PUT", "/slow/written", b"early")?;
    ensure(put.is_success(), || format!("a PUT at the start: {}", put.status))?;
    ensure(!is_starting(setup)?, || "a PUT was answered before all was read".to_owned())?;
    disk.set(&[]);
    let got = client.request("GET", "/slow/written", b"")?;
    ensure(got.body == b"early", || format!("what was written at the start: {}", got.status))?;
    server.stop()?;
    Ok(format!("{early} of 4 reads were served while the index was read, a write waited for it"))
}

fn put_all(setup: &Setup, keys: &[String]) -> io::Result<()> {
    let mut client = Client::new(setup.listen);
    keys.iter().try_for_each(|key| {
        let put = client.request("PUT", &format!("/slow/{key}"), key.as_bytes())?;
        ensure(put.is_success(), || format!("a PUT on a sound disk: {}", put.status))
    })
}

/// Long keys that have nothing in common: runs become large.
fn key(random: &mut Random) -> String {
    (0..56).map(|_| format!("{:016x}", random.next_u64())).collect()
}

fn is_starting(setup: &Setup) -> io::Result<bool> {
    let health = Client::new(setup.admin).request("GET", "/health", b"")?;
    Ok(health.status == 503 && String::from_utf8_lossy(&health.body).contains("\"starting\""))
}
