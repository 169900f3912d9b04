//! `stria-faults fault-matrix`: each fault on each layout of drives, under load, on a new server.
//!
//! Invariant: a cell passes only if the server has kept the promise of its status, and every
//! acknowledged object is intact. The results are appended to a file, and a repeated run skips the
//! cells that have passed. Without root, FUSE and loop devices, the test is reported as skipped.

mod corruption;
mod outages;
mod space;

use std::{
    fs,
    io::{self, Write},
};

use stria_base::{GIB, MIB};
use stria_harness::{Topology, skip};

use super::{
    Subject, create_home,
    faults::{CORES, Rig},
    mounted::MountedDrive,
    setup,
};
use crate::{faults::ensure, options::Options, server::Setup};

/// The file in the data folder that has a line of a Markdown table for each cell that has passed.
const RESULTS_FILE: &str = "fault-matrix.md";

/// The hosts and drives of a column.
#[derive(Clone, Copy)]
struct Layout {
    name: &'static str,
    hosts: u8,
    drives_per_host: usize,
}

const LAYOUTS: [Layout; 4] = [
    Layout { name: "4 drives", hosts: 1, drives_per_host: 4 },
    Layout { name: "6 drives", hosts: 1, drives_per_host: 6 },
    Layout { name: "3 hosts, 2 drives each", hosts: 3, drives_per_host: 2 },
    Layout { name: "12 drives", hosts: 1, drives_per_host: 12 },
];

/// A row of the matrix.
struct Fault {
    name: &'static str,
    /// Injects the fault, checks its effect, and describes that.
    experiment: fn(&mut Rig) -> io::Result<String>,
    /// The size of each drive.
    drive_bytes: u64,
    layouts: &'static [Layout],
}

const fn fault(name: &'static str, experiment: fn(&mut Rig) -> io::Result<String>) -> Fault {
    Fault { name, experiment, drive_bytes: 4 * GIB, layouts: &LAYOUTS }
}

const FAULTS: [Fault; 9] = [
    fault("dead", outages::one_drive_dies),
    fault("power", outages::power_cut),
    fault("slow", outages::drives_die_beside_a_slow_one),
    Fault { drive_bytes: GIB, ..fault("flips", corruption::bits_flip_on_every_drive) },
    Fault { drive_bytes: GIB, ..fault("rollback", corruption::one_drive_is_rolled_back) },
    Fault { drive_bytes: 512 * MIB, ..fault("one-full", space::one_drive_fills) },
    Fault { drive_bytes: 384 * MIB, ..fault("all-full", space::full_store_loses_a_drive) },
    Fault { drive_bytes: GIB, layouts: &[LAYOUTS[3]], ..fault("footprint", space::footprint) },
    fault("hung", outages::drives_hang),
];

/// Whether `--only` may select this name.
pub fn is_fault(name: &str) -> bool {
    FAULTS.iter().any(|fault| fault.name == name)
}

/// Runs one cell. Returns `None` if the drives cannot be mounted.
fn run_cell(options: &Options, fault: &Fault, layout: Layout) -> io::Result<Option<String>> {
    let home = create_home(options)?;
    let mut setup = setup(options, &home, layout.drives_per_host)?;
    if layout.hosts > 1 {
        let (host_count, drives_per_host) = (layout.hosts, layout.drives_per_host);
        setup = Setup { topology: Topology::Hosts, host_count, drives_per_host, ..setup };
    }
    let mounted = setup.drives().into_iter().map(|path| MountedDrive::create(&path, fault.drive_bytes));
    let drives = match mounted.collect() {
        Ok(drives) => drives,
        Err(error) => {
            skip::report("fault matrix", format!("needs root, FUSE, loop devices and ext4 ({error})"));
            return fs::remove_dir_all(&home).map(|()| None);
        }
    };
    let (subject, server) = Subject::launch(setup, CORES)?;
    let mut rig = Rig { subject, server: Some(server), drives, workload: Default::default() };
    // The footprint is that of other objects alone.
    let packed = if fault.name == "footprint" { Vec::new() } else { rig.subject.write_packed_objects()? };
    let effect = (fault.experiment)(&mut rig)?;
    let keys = [rig.workload.keys(), packed].concat();
    let lost = rig.subject.count_lost(&keys)?;
    ensure(lost == 0 && !keys.is_empty(), || format!("{lost} of {} objects are lost", keys.len()))?;
    drop(rig);
    fs::remove_dir_all(&home)?;
    Ok(Some(format!("{effect}; all {} objects are intact", keys.len())))
}

/// Runs the cells that have not passed yet, and prints all results.
///
/// # Errors
/// The first violation, or a failure of the test itself.
pub fn run(options: &Options) -> io::Result<bool> {
    fs::create_dir_all(&options.data)?;
    let path = options.data.join(RESULTS_FILE);
    let mut results = fs::OpenOptions::new().create(true).append(true).open(&path)?;
    for fault in FAULTS.iter().filter(|fault| options.only.as_deref().is_none_or(|only| only == fault.name)) {
        for layout in fault.layouts {
            let cell = format!("| {} | {} |", fault.name, layout.name);
            if fs::read_to_string(&path)?.lines().any(|line| line.starts_with(&cell)) {
                continue;
            }
            println!("{:<14}{}", fault.name, layout.name);
            let Some(effect) = run_cell(options, fault, *layout)? else { return Ok(true) };
            writeln!(results, "{cell} {effect} |")?;
        }
    }
    print!("| Fault | Layout | Effect |\n|---|---|---|\n{}", fs::read_to_string(&path)?);
    println!("\nDelete {} to run these cells again.", path.display());
    Ok(true)
}
