//! The scenarios in the guest: one server with one drive for each back end.

use std::{io, path::Path, thread, time::Duration};

use stria_bench::Random;

use super::{
    ensure,
    guest::{Driver, Guest, Machine},
    mount_drives,
    subject::{Errors, Subject, audit, inject_errors, passed, under_load, wait_for},
};
use crate::{
    client::{ACCESS_KEY, SECRET_KEY},
    fault_disk::{Fault, FaultDisk, On, Rule},
    options::Options,
};

const SECOND: Duration = Duration::from_secs(1);

/// A back end and its drive. Drives are numbered in the order of [`BACKENDS`].
struct Backend {
    name: &'static str,
    device: &'static str,
    driver: Driver,
    block_bytes: u32,
    /// How the banner must name the back end.
    banner: &'static str,
    /// The device rings of each core. Polled passthrough needs a second one for its flushes.
    rings_per_core: usize,
}

/// The cores of each server, and the CPUs of the guest.
const CORES: usize = 2;
const BLOCK: usize = 2;
const SPDK: usize = 3;
const BACKENDS: [Backend; 4] = [
    Backend {
        name: "passthrough",
        device: "/dev/ng0n1",
        driver: Driver::Interrupts,
        block_bytes: 512,
        banner: "NVMe passthrough, interrupts",
        rings_per_core: 1,
    },
    Backend {
        name: "polled",
        device: "/dev/ng1n1",
        driver: Driver::Polled,
        block_bytes: 4096,
        banner: "NVMe passthrough, polled",
        rings_per_core: 2,
    },
    Backend {
        name: "block",
        device: "/dev/nvme2n1",
        driver: Driver::Polled,
        block_bytes: 512,
        banner: "block device, polled",
        rings_per_core: 1,
    },
    Backend {
        name: "spdk",
        device: "spdk:0000:00:13.0",
        driver: Driver::Spdk,
        block_bytes: 4096,
        banner: "SPDK, PCIe, polled",
        rings_per_core: 0,
    },
];

struct Rig {
    guest: Guest,
    machine: Machine,
    disk: FaultDisk,
    subjects: Vec<Subject>,
    random: Random,
    torn_writes: u64,
}

/// Runs all scenarios, or reports why they are skipped.
pub fn run(options: &Options, home: &Path) -> io::Result<()> {
    let Some(mut machine) = Machine::prepare(home, &options.binary)? else { return Ok(()) };
    let backends = &BACKENDS[..if machine.has_spdk { BACKENDS.len() } else { SPDK }];
    let (disk, mut random) = (mount_drives(home, backends.len())?, Random::new(options.seed));
    machine.ports = backends.iter().map(|_| stria_harness::free_address()).collect::<io::Result<Vec<_>>>()?;
    let ports = backends.iter().zip(&machine.ports);
    let subjects = ports.map(|(backend, address)| Subject::new(backend.name, *address, home, &mut random));
    let subjects = subjects.collect::<io::Result<_>>()?;
    machine.install_drives(backends.iter().map(|backend| backend.block_bytes));
    let mut rig = Rig { guest: machine.boot()?, machine, disk, subjects, random, torn_writes: 0 };
    rig.run_scenarios(options).inspect_err(|_| {
        // The console is in the log directory. The guest may be gone already.
        let _ = rig.guest.try_run("tail -n 40 /tmp/*.log; dmesg | tail -n 60");
    })
}

impl Rig {
    fn run_scenarios(&mut self, options: &Options) -> io::Result<()> {
        self.bind_drivers()?;
        self.commands()?;
        self.sizes_and_deallocation()?;
        self.queues_per_core()?;
        if !options.is_quick {
            self.resets_and_timeouts()?;
            self.io_errors()?;
            self.vanished_drives()?;
        }
        self.power_cuts(options.kills)
    }

    fn bind_drivers(&mut self) -> io::Result<()> {
        self.guest.run("echo 5 > /sys/module/nvme_core/parameters/io_timeout")?;
        (0..self.subjects.len()).try_for_each(|drive| self.guest.bind(drive, BACKENDS[drive].driver))
    }

    fn start_servers(&mut self) -> io::Result<()> {
        let backends = BACKENDS.iter().take(self.subjects.len()).enumerate();
        for (number, Backend { device, .. }) in backends.clone() {
            self.start_server(
                number,
                &format!("--data /data/{number} --device {device} --cores {CORES} --memory 256M"),
            )?;
        }
        for (number, Backend { banner, .. }) in backends {
            let log = self.wait_for_server(number)?;
            self.guest
                .run(&format!("cat {log}; grep -q 'storage  *{banner}' {log} && ! grep -q 'WARNING\\|registered buffers' {log}"))?;
        }
        Ok(())
    }

    /// Starts a server on the ports of the subject `number`.
    fn start_server(&mut self, number: usize, flags: &str) -> io::Result<()> {
        let command = format!(
            "(set -o pipefail; STRIA_ROOT_ACCESS_KEY={ACCESS_KEY} STRIA_ROOT_SECRET_KEY={SECRET_KEY} stria serve \
             {flags} --listen 0.0.0.0:900{number} --admin-listen 127.0.0.1:800{number} \
             --pg-count 8 > /tmp/{number}.log 2>&1; echo ended >> /tmp/{number}.log) &"
        );
        self.guest.run(&command).map(drop)
    }

    /// Waits until a server is ready or has ended, and returns the path of its log.
    fn wait_for_server(&mut self, number: usize) -> io::Result<String> {
        let log = format!("/tmp/{number}.log");
        wait_for("the server", || {
            Ok(self.guest.try_run(&format!("grep -qs 'ready after\\|^ended' {log}"))?.0)
        })?;
        Ok(log)
    }

    /// Cuts the power unless that has been done, boots again, and audits all servers.
    fn reboot(&mut self) -> io::Result<()> {
        self.guest.cut_power();
        self.torn_writes += self.disk.cut_power(&mut self.random)?;
        self.guest = self.machine.boot()?;
        self.bind_drivers()?;
        self.start_servers()?;
        audit(&mut self.subjects)
    }

    /// Runs `stria tools devices` and `stria bench drive` on the empty drives.
    fn commands(&mut self) -> io::Result<()> {
        let listing = self.guest.run("stria tools devices")?;
        for expected in
            ["QEMU NVMe Ctrl", "--drive /dev/ng1n1  (polled)", "4096-byte blocks", "health       ok"]
        {
            ensure(
                listing.contains(expected),
                format!("`stria tools devices` lacks {expected:?}:\n{listing}"),
            )?;
        }
        for Backend { device, .. } in &BACKENDS[..self.subjects.len()] {
            self.guest.run(&format!("stria tools devices {device} | grep 'contents  *empty'"))?;
            self.guest
                .run(&format!("stria bench drive {device} --pattern randwrite --duration 1 --warmup 0 2> /tmp/errors || ! cat /tmp/errors"))?;
        }
        passed(&self.subjects, "stria tools devices, stria bench drive");
        Ok(())
    }

    fn sizes_and_deallocation(&mut self) -> io::Result<()> {
        let earlier = [0, 1, 2, 3].map(|drive| self.disk.punched_bytes(drive));
        self.start_servers()?;
        self.subjects.iter().try_for_each(Subject::fill)?;
        self.reboot()?;
        self.subjects.iter().try_for_each(Subject::verify_and_delete_sizes)?;
        let mut nvme_drives = (0..self.subjects.len()).filter(|drive| *drive != BLOCK);
        nvme_drives.try_for_each(|drive| {
            wait_for("deallocation", || {
                Ok(self.disk.punched_bytes(drive as u16) >= earlier[drive] + (8 << 20))
            })
        })?;
        passed(&self.subjects, "all sizes verify after a power cut; space is deallocated");
        Ok(())
    }

    /// Each core must have device rings of its own, and use its own queue of the controller.
    fn queues_per_core(&mut self) -> io::Result<()> {
        let Self { guest, subjects, .. } = self;
        for (number, backend) in BACKENDS[..subjects.len()].iter().enumerate() {
            // Only a device ring has 256 entries. It may have several descriptors, but one inode.
            let rings = guest.run(&format!(
                "for pid in $(pidof stria); do grep -q /data/{number} /proc/$pid/cmdline && \
                 grep -ls '^SqMask:.0xff$' /proc/$pid/fdinfo/*; done | xargs -r grep -h ^ino: | sort -u"
            ))?;
            let count = rings.lines().filter(|line| line.starts_with("ino:")).count();
            ensure(count == CORES * backend.rings_per_core, format!("{} has {count} rings", backend.name))?;
        }
        let mut interrupts = || -> io::Result<Vec<u64>> {
            let table = guest.run("grep 'nvme0q[1-9]' /proc/interrupts")?;
            let sum = |line: &str| line.split_whitespace().filter_map(|word| word.parse::<u64>().ok()).sum();
            Ok(table.lines().filter(|line| line.contains("PCI-MSI")).map(sum).collect())
        };
        let before = interrupts()?;
        ensure(before.len() == CORES, format!("the first drive has {} I/O queues", before.len()))?;
        under_load(&mut subjects[..1], Errors::Forbidden, SECOND, || {
            wait_for("completions on every queue", || {
                Ok(interrupts()?.iter().zip(&before).all(|(now, before)| *now >= before + 50))
            })
        })?;
        passed(subjects, "each core has its own rings and controller queue");
        Ok(())
    }

    /// No request may fail while controllers are reset or commands time out.
    fn resets_and_timeouts(&mut self) -> io::Result<()> {
        let Self { guest, disk, subjects, .. } = self;
        // A stall outlasts SPDK's timeout, or two of the kernel's, which first tries an abort. The
        // drives stall in turn: the driver reads `poll_queues` again at a reset, and QEMU stops
        // the whole guest while a reset waits for a stalled command.
        for (drives, seconds) in [(0..1, 14), (1..SPDK, 14), (SPDK..subjects.len(), 35)] {
            guest.run(&format!("echo {} > /sys/module/nvme/parameters/poll_queues", drives.start.min(1)))?;
            let fault = Rule { times: 1, ..Rule::new(On::Write, Fault::Slow(seconds * SECOND)) };
            under_load(subjects, Errors::Forbidden, SECOND, || {
                for drive in drives.clone().filter(|drive| *drive != SPDK) {
                    let reset = format!("echo 1 > /sys/class/nvme/nvme{drive}/reset_controller; sleep 1");
                    guest.run(&format!("{reset}; {reset}"))?;
                }
                let rules: Vec<_> = drives.map(|drive| Rule { file: Some(drive as u16), ..fault }).collect();
                disk.set(&rules);
                wait_for("the stall", || Ok(disk.injected() == rules.len() as u64))?;
                thread::sleep((seconds + 2) * SECOND);
                Ok(())
            })?;
        }
        guest.run("dmesg | grep -q 'timeout, reset controller'")?;
        if subjects.len() > SPDK {
            guest.run(&format!("grep 'controller recovered' /tmp/{SPDK}.log"))?;
        }
        for subject in subjects.iter() {
            ensure(subject.accepts_writes()?, format!("{} rejects writes after a timeout", subject.name))?;
        }
        audit(subjects)?;
        passed(subjects, "controller resets and timeouts fail no request");
        Ok(())
    }

    fn io_errors(&mut self) -> io::Result<()> {
        // The kernel retries a block device's command five times.
        for (on, times) in [(On::Read, 12), (On::Write, 6), (On::Flush, 1)] {
            inject_errors(&mut self.subjects, &self.disk, on, times)?;
            self.guest.run("tail -n 3 /tmp/*.log; ! grep ^ended /tmp/*.log")?;
            self.reboot()?;
        }
        passed(&self.subjects, "read, write and flush errors give no wrong bytes");
        Ok(())
    }

    fn vanished_drives(&mut self) -> io::Result<()> {
        let Self { guest, subjects, .. } = self;
        let count = subjects.len();
        under_load(subjects, Errors::Allowed, 2 * SECOND, || {
            (0..count).try_for_each(|drive| guest.unplug(drive, BACKENDS[drive].driver))?;
            let is_lost = |drive| format!("grep -q 'volume 1 .* is lost' /tmp/{drive}.log");
            (0..count).try_for_each(|drive| {
                wait_for("the loss to be noticed", || Ok(guest.try_run(&is_lost(drive))?.0))
            })
        })?;
        for subject in subjects.iter() {
            ensure(!subject.accepts_writes()?, format!("{} accepts writes without its drive", subject.name))?;
        }
        guest.run("tail -n 5 /tmp/*.log; ! grep ^ended /tmp/*.log")?;
        self.reboot()?;
        passed(&self.subjects, "vanished drives reject writes, and lose nothing");
        Ok(())
    }

    /// The last few boots have no IOMMU, so that SPDK uses bounce buffers.
    fn power_cuts(&mut self, count: u64) -> io::Result<()> {
        for cut in 1..=count {
            let load = Duration::from_millis(2_000 + self.random.below(3_000));
            under_load(&mut self.subjects, Errors::Allowed, load, || {
                self.guest.cut_power();
                Ok(())
            })?;
            self.machine.has_iommu = cut + 3 <= count;
            self.reboot()?;
            passed(
                &self.subjects,
                &format!("power cut {cut}; {} unflushed writes torn so far", self.torn_writes),
            );
        }
        Ok(())
    }
}
