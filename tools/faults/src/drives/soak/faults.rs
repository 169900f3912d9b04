//! The faults of the soak test. They also pace its phases, which change only at full redundancy.

use std::{
    fs, io,
    os::unix::fs::FileExt,
    time::{Duration, Instant},
};

use stria_api::cluster::ClusterStatus;
use stria_base::MIB;
use stria_bench::Random;

use super::{CORES, DRIVES, LOG_FILE, Phase, Soak, lock};
use crate::{
    drives::{flip_bit, get, volume_files, wait_until},
    faults::ensure,
    server::{Server, launch},
};

/// Longer than the leases, and than the time after which a drive counts as hung.
const PAUSE: Duration = Duration::from_secs(15);
/// The time that the status may need to show the effect of a fault.
const STATUS_DELAY: Duration = Duration::from_secs(3);
const STOP_TIMEOUT: Duration = Duration::from_secs(600);
const FLIPS: usize = 16;
/// The number of random places at which a corruption looks for written bytes.
const PROBES_MAX: usize = 100_000;
/// Bits flip only after this offset of a volume, because a scrub does not rewrite all of a header.
const HEADER_BYTES: u64 = 4 * MIB;

/// A kind of fault.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Kill,
    Restart,
    Destroy,
    Pause,
    Hang,
    Corrupt,
}

impl Fault {
    const ALL: [Self; 6] = [Self::Kill, Self::Restart, Self::Destroy, Self::Pause, Self::Hang, Self::Corrupt];
    /// These neither end the process nor change the used space, so they cannot hide a leak.
    const STEADY: [Self; 3] = [Self::Pause, Self::Hang, Self::Corrupt];
    /// Explains [`Self::mark`].
    pub const LEGEND: &str = "K kill, R restart, D drive destroyed, P pause, H drive hung, C corruption";

    /// The label in plots.
    pub fn mark(self) -> &'static str {
        match self {
            Self::Kill => "K",
            Self::Restart => "R",
            Self::Destroy => "D",
            Self::Pause => "P",
            Self::Hang => "H",
            Self::Corrupt => "C",
        }
    }
}

/// A fault that was injected.
#[derive(Clone, Copy)]
pub(super) struct InjectedFault {
    pub fault: Fault,
    /// The time since the run began.
    pub time: Duration,
}

/// Injects faults until the steady state has ended.
pub(super) fn run(soak: &Soak) -> io::Result<()> {
    let mut random = Random::new(soak.options.seed);
    inject_until(soak, &Fault::ALL, &mut random, |count| count >= Fault::ALL.len() && soak.is_filled())?;
    soak.say("the steady state begins");
    soak.enter(Phase::Steady);
    let end = Instant::now() + soak.planned(0.25);
    inject_until(soak, &Fault::STEADY, &mut random, |_| Instant::now() >= end)
}

/// Injects each of `kinds` in random order, again and again. `is_done` gets the number of faults.
fn inject_until(
    soak: &Soak,
    kinds: &[Fault],
    random: &mut Random,
    is_done: impl Fn(usize) -> bool,
) -> io::Result<()> {
    let interval = Duration::from_secs(soak.options.fault_interval);
    let mut next = Instant::now() + interval;
    let mut left = Vec::new();
    let mut count = 0;
    while !is_done(count) {
        soak.sleep_until(Instant::now() + Duration::from_millis(200))?;
        if Instant::now() < next {
            continue;
        }
        if left.is_empty() {
            left = kinds.to_vec();
        }
        let position = random.below(left.len() as u64) as usize;
        inject(soak, left.swap_remove(position), random)?;
        count += 1;
        next = Instant::now() + interval;
    }
    Ok(())
}

/// Injects a fault, and waits until the server has recovered.
fn inject(soak: &Soak, fault: Fault, random: &mut Random) -> io::Result<()> {
    wait_for_health(soak)?;
    let begun = Instant::now();
    let drive = random.below(DRIVES as u64) as usize;
    soak.say(&format!("fault: {fault:?}"));
    lock(&soak.statistics).faults.push(InjectedFault { fault, time: soak.begun.elapsed() });
    match fault {
        Fault::Kill => kill(soak).and_then(|()| start(soak)),
        Fault::Restart => stop(soak).and_then(|()| start(soak)),
        Fault::Destroy => soak.subject.destroy_and_replace(drive),
        Fault::Pause => pause(soak),
        Fault::Hang => soak.subject.hang(drive),
        Fault::Corrupt => corrupt(soak, random),
    }?;
    soak.sleep_until(Instant::now() + STATUS_DELAY)?;
    wait_for_health(soak)?;
    soak.say(&format!("fully redundant after {:.0?}", begun.elapsed()));
    Ok(())
}

fn wait_for_health(soak: &Soak) -> io::Result<()> {
    soak.wait("full redundancy", || {
        let status: Option<ClusterStatus> = get(&soak.subject.setup, "/cluster/status");
        Ok(status.is_some_and(|status| status.is_available() && soak.subject.is_redundant(&status)))
    })
}

fn take_server(soak: &Soak) -> Server {
    lock(&soak.server).take().expect("the server runs between faults")
}

fn start(soak: &Soak) -> io::Result<()> {
    let setup = &soak.subject.setup;
    let (server, _) = launch(setup, CORES, &setup.data.join(LOG_FILE))?;
    *lock(&soak.server) = Some(server);
    Ok(())
}

fn kill(soak: &Soak) -> io::Result<()> {
    let server = take_server(soak);
    soak.check_peak(&server)?;
    server.kill()
}

/// Shuts the server down, and checks its memory until it has ended.
pub(super) fn stop(soak: &Soak) -> io::Result<()> {
    let mut server = take_server(soak);
    soak.check_peak(&server)?;
    server.signal("TERM")?;
    wait_until("exit", STOP_TIMEOUT, || match soak.check_peak(&server) {
        Ok(()) if server.is_alive() => None,
        result => Some(result),
    })??;
    let status = server.wait()?;
    ensure(status.success(), || format!("the server did not stop cleanly ({status})"))
}

/// Pauses the server, and checks that it takes no drive or core for hung. It may flag a drive as
/// slow, because the drives of a loaded machine sometimes are.
fn pause(soak: &Soak) -> io::Result<()> {
    let signal = |name: &str| lock(&soak.server).as_ref().map_or(Ok(()), |server| server.signal(name));
    let count_hangs = || {
        let log = lock(&soak.server).as_ref().map(Server::log).unwrap_or_default();
        log.matches("reason=\"hung").count() + log.matches("does not respond").count()
    };
    let hangs_before = count_hangs();
    signal("STOP")?;
    let slept = soak.sleep_until(Instant::now() + PAUSE);
    signal("CONT").and(slept)?;
    soak.sleep_until(Instant::now() + STATUS_DELAY)?;
    ensure(count_hangs() == hangs_before, || "the server took its own pause for a hang".to_owned())
}

/// Flips bits of a running drive, and starts a deep scrub. That takes too long to wait for, so the
/// drive is always the same one. It and the drive of the next fault are then within the tolerance.
fn corrupt(soak: &Soak, random: &mut Random) -> io::Result<()> {
    let drive = &soak.subject.drives[(soak.options.seed % DRIVES as u64) as usize];
    let volumes = volume_files(drive)?;
    let mut flips = 0;
    for path in volumes.iter().cycle().take(PROBES_MAX) {
        let file = fs::File::open(path)?;
        let offset = random.below(file.metadata()?.len().max(1));
        let mut byte = [0];
        if offset >= HEADER_BYTES && file.read_at(&mut byte, offset)? == 1 && byte != [0] {
            flip_bit(path, offset, random)?;
            flips += 1;
        }
        if flips == FLIPS {
            break;
        }
    }
    ensure(flips > 0, || format!("found nothing to corrupt in {}", drive.display()))?;
    soak.say(&format!("{flips} bits have flipped in {}", drive.display()));
    soak.subject.setup.run(&["scrub", "--deep"]).map(drop)
}
