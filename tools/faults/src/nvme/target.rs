//! The scenarios for SPDK's initiator, against SPDK's NVMe/TCP target (`nvmf_tgt`) on loopback.

use std::{
    fs::{self, OpenOptions},
    io,
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command},
    thread,
    time::Duration,
};

use serde_json::json;
use stria_bench::Random;
use stria_harness::skip;

use super::{
    ensure,
    initramfs::{shell, spdk_libraries},
    mount_drives,
    subject::{Errors, Subject, audit, inject_errors, passed, under_load, wait_for},
};
use crate::{
    fault_disk::{FaultDisk, On},
    options::Options,
    server::{Server, Setup, launch},
};

const NQN: &str = "nqn.2026-12.example.stria:test";
const HOST_NQN: &str = "nqn.2026-12.example.stria:host";
const SECOND: Duration = Duration::from_secs(1);

/// Returns whether SPDK and its target are installed, and reports a skip otherwise.
pub fn check_installed() -> bool {
    let is_installed = spdk_libraries().is_some() && shell("which nvmf_tgt").is_ok();
    if !is_installed {
        skip::report("SPDK over NVMe/TCP", "needs SPDK and its nvmf_tgt");
    }
    is_installed
}

/// A target with one subsystem, and its drives.
pub struct Target {
    home: PathBuf,
    address: SocketAddr,
    process: Option<Child>,
    disk: FaultDisk,
    random: Random,
    torn_writes: u64,
}

impl Target {
    /// Creates a target with `drives` empty drives, and does not start it.
    pub fn new(home: &Path, drives: usize, seed: u64) -> io::Result<Self> {
        Ok(Self {
            home: home.to_owned(),
            address: stria_harness::free_address()?,
            process: None,
            disk: mount_drives(home, drives)?,
            random: Random::new(seed),
            torn_writes: 0,
        })
    }

    /// Returns the name of the subsystem, which differs from that of any other target.
    fn nqn(&self) -> String {
        format!("{NQN}-{}", self.address.port())
    }

    /// Returns the value of `--device` for the first namespace.
    pub fn device(&self) -> String {
        format!(
            "spdk:trtype:TCP traddr:{} trsvcid:{} subnqn:{} hostnqn:{HOST_NQN}",
            self.address.ip(),
            self.address.port(),
            self.nqn()
        )
    }

    /// Starts the target with `drives` as its namespaces 1, 2 and so on.
    pub fn start(&mut self, drives: &[u16]) -> io::Result<()> {
        let call = |method, params| json!({ "method": method, "params": params });
        let listener = json!({
            "trtype": "TCP", "adrfam": "IPv4",
            "traddr": self.address.ip().to_string(), "trsvcid": self.address.port().to_string(),
        });
        let nqn = self.nqn();
        let mut bdev = Vec::new();
        let mut nvmf = vec![
            call("nvmf_create_transport", json!({ "trtype": "TCP" })),
            call("nvmf_create_subsystem", json!({ "nqn": nqn })),
            call("nvmf_subsystem_add_host", json!({ "nqn": nqn, "host": HOST_NQN })),
        ];
        for drive in drives {
            let name = format!("{drive:04}");
            let image = self.home.join("drives").join(&name);
            bdev.push(call("bdev_aio_create", json!({ "name": name, "filename": image, "block_size": 512 })));
            nvmf.push(call(
                "nvmf_subsystem_add_ns",
                json!({ "nqn": nqn, "namespace": { "bdev_name": name } }),
            ));
        }
        nvmf.push(call("nvmf_subsystem_add_listener", json!({ "nqn": nqn, "listen_address": listener })));
        let config = json!({ "subsystems": [
            { "subsystem": "bdev", "config": bdev },
            { "subsystem": "nvmf", "config": nvmf },
        ] });
        fs::write(self.home.join("target.json"), config.to_string())?;
        let log = OpenOptions::new().create(true).append(true).open(self.home.join("target.log"))?;
        let mut command = Command::new("nvmf_tgt");
        command.args(
            "--json target.json --no-huge -s 512 --no-pci --no-rpc-server --disable-cpumask-locks".split(' '),
        );
        let process = self
            .process
            .insert(command.current_dir(&self.home).stdout(log.try_clone()?).stderr(log).spawn()?);
        wait_for("the target", || {
            ensure(process.try_wait()?.is_none(), "the target has exited; see target.log")?;
            Ok(TcpStream::connect(self.address).is_ok())
        })
    }

    /// Kills the target, and loses a random part of its write cache.
    pub fn cut_power(&mut self) -> io::Result<()> {
        if let Some(mut process) = self.process.take() {
            process.kill()?;
            process.wait()?;
        }
        self.torn_writes += self.disk.cut_power(&mut self.random)?;
        Ok(())
    }

    /// Sends a signal to the target.
    pub fn signal(&self, name: &str) -> io::Result<()> {
        self.process.iter().try_for_each(|process| shell(&format!("kill -{name} {}", process.id())).map(drop))
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        let _ = self.cut_power();
    }
}

struct Rig {
    server: Option<Server>,
    setup: Setup,
    log: PathBuf,
    target: Target,
    subjects: Vec<Subject>,
}

/// Runs all scenarios, or reports why they are skipped.
pub fn run(options: &Options, home: &Path) -> io::Result<()> {
    if !check_installed() {
        return Ok(());
    }
    let mut random = Random::new(options.seed);
    let mut setup = Setup::new(&options.binary, &home.join("data"))?;
    // Drive 0 holds the store, and drive 1 stays empty.
    let target = Target::new(home, 2, random.next_u64())?;
    let device = target.device();
    setup.flags = ["--device", &device, "--memory", "256M", "--pg-count", "8"].map(str::to_owned).to_vec();
    let subjects = vec![Subject::new("tcp", setup.listen, home, &mut random)?];
    let mut rig = Rig { server: None, setup, log: home.join("server.log"), target, subjects };
    rig.restart_both()?;
    rig.subjects[0].fill()?;
    rig.reboot()?;
    rig.subjects[0].verify_and_delete_sizes()?;
    passed(&rig.subjects, "all sizes verify after a power cut");
    rig.target_restarts()?;
    if !options.is_quick {
        rig.target_hangs()?;
        for (on, times) in [(On::Read, 5), (On::Write, 3), (On::Flush, 1)] {
            inject_errors(&mut rig.subjects, &rig.target.disk, on, times)?;
            rig.reboot()?;
        }
        passed(&rig.subjects, "read, write and flush errors give no wrong bytes");
        rig.target_is_lost(Some(1), "a target with another drive is never written")?;
        rig.target_is_lost(None, "a vanished target rejects writes, and loses nothing")?;
    }
    rig.power_cuts(options.kills)
}

impl Rig {
    fn restart_both(&mut self) -> io::Result<()> {
        self.server.take().map_or(Ok(()), Server::kill)?;
        self.target.cut_power()?;
        self.target.start(&[0])?;
        let (server, banner) = launch(&self.setup, 2, &self.log)?;
        self.server = Some(server);
        ensure(banner.warnings.is_empty(), banner.warnings.join("\n"))
    }

    fn reboot(&mut self) -> io::Result<()> {
        self.restart_both()?;
        audit(&mut self.subjects)
    }

    /// Runs `action` under load, and waits until the server logs `message` once more.
    fn expect_log(
        &mut self,
        errors: Errors,
        message: &str,
        action: impl FnOnce(&mut Target) -> io::Result<()>,
    ) -> io::Result<()> {
        let count = || fs::read_to_string(&self.log).map(|log| log.matches(message).count());
        let before = count()?;
        under_load(&mut self.subjects, errors, SECOND, || {
            action(&mut self.target)?;
            wait_for(message, || Ok(count()? > before))?;
            thread::sleep(SECOND);
            Ok(())
        })
    }

    /// The server keeps running while the target loses power. No request may fail.
    fn target_restarts(&mut self) -> io::Result<()> {
        for _ in 0..5 {
            self.expect_log(Errors::Forbidden, "controller recovered", |target| {
                target.cut_power()?;
                target.start(&[0])
            })?;
        }
        ensure(self.subjects[0].accepts_writes()?, "the server rejects writes after a target restart")?;
        self.reboot()?;
        passed(&self.subjects, "five power cuts of the target alone fail no request");
        Ok(())
    }

    fn target_hangs(&mut self) -> io::Result<()> {
        self.expect_log(Errors::Forbidden, "controller recovered", |target| {
            target.signal("STOP")?;
            thread::sleep(35 * SECOND);
            target.signal("CONT")
        })?;
        self.reboot()?;
        passed(&self.subjects, "a target that hangs fails no request");
        Ok(())
    }

    /// The target returns with another drive, or not at all.
    fn target_is_lost(&mut self, returns_with: Option<u16>, scenario: &str) -> io::Result<()> {
        self.expect_log(Errors::Allowed, "controller is offline", |target| {
            target.cut_power()?;
            returns_with.map_or(Ok(()), |drive| target.start(&[drive]))
        })?;
        ensure(!self.subjects[0].accepts_writes()?, "the server accepts writes without its drive")?;
        ensure(self.target.disk.last_write(1) == 0, "the server wrote to the other drive")?;
        self.reboot()?;
        passed(&self.subjects, scenario);
        Ok(())
    }

    fn power_cuts(&mut self, count: u64) -> io::Result<()> {
        for _ in 0..count {
            let load = Duration::from_millis(300 + self.target.random.below(1_500));
            under_load(&mut self.subjects, Errors::Allowed, load, || {
                self.target.cut_power()?;
                self.server.take().map_or(Ok(()), Server::kill)
            })?;
            self.reboot()?;
        }
        passed(
            &self.subjects,
            &format!("{count} power cuts of both; {} unflushed writes torn", self.target.torn_writes),
        );
        Ok(())
    }
}
