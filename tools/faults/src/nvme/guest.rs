//! A QEMU guest with emulated NVMe drives, controlled through a shell on its serial port.
//!
//! The guest runs without KVM, so it works on any machine. It shows correctness, not speed.

use std::{
    fs::OpenOptions,
    io::{self, BufRead, BufReader, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use stria_harness::skip;

use super::{
    ensure,
    initramfs::{self, shell},
    subject::wait_for,
};

/// The longest silence on the serial port while a command runs.
const SILENCE_MAX: Duration = Duration::from_secs(300);
/// Precedes the exit status of a command on the serial port.
const STATUS: &str = "exit status ";
/// The PCI slot of the first drive.
const FIRST_SLOT: usize = 0x10;

/// Returns the PCI address of a drive in the guest.
pub fn pci_address(drive: usize) -> String {
    format!("0000:00:{:02x}.0", FIRST_SLOT + drive)
}

/// The driver of a drive in the guest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    /// The kernel's driver without poll queues.
    Interrupts,
    /// The kernel's driver with a poll queue.
    Polled,
    /// VFIO, or UIO in a guest without an IOMMU.
    Spdk,
}

/// An NVMe drive of a guest.
#[derive(Clone, Copy)]
pub struct EmulatedDrive {
    /// The number of its image in `drives/`, which also determines its serial number.
    pub image: usize,
    pub block_bytes: u32,
}

/// The configuration of a guest.
pub struct Machine {
    /// The directory with `initramfs`, `data.img` and `drives/`.
    home: PathBuf,
    kernel_release: String,
    pub has_iommu: bool,
    pub has_spdk: bool,
    /// The drives in the order of their PCI slots, by which the guest numbers them.
    pub drives: Vec<EmulatedDrive>,
    /// The host addresses that reach the guest's ports 9000, 9001 and so on.
    pub ports: Vec<SocketAddr>,
}

/// A running guest. Dropping it cuts its power.
pub struct Guest {
    qemu: Child,
    input: ChildStdin,
    lines: Receiver<String>,
    has_iommu: bool,
}

impl Machine {
    /// Builds the file systems of a guest that has no drives or ports yet. Reports missing
    /// prerequisites as skips, and returns `None` if no guest can run.
    pub fn prepare(home: &Path, binary: &Path) -> io::Result<Option<Self>> {
        let has_tools = shell("which qemu-system-x86_64 cpio mkfs.ext4 strip && ! ldd /bin/busybox").is_ok();
        let Some(kernel_release) = initramfs::kernel_release().filter(|_| has_tools) else {
            skip::report(
                "NVMe guest",
                "needs qemu-system-x86, busybox-static, cpio and a kernel 6.5 or later",
            );
            return Ok(None);
        };
        let has_spdk = initramfs::spdk_libraries().is_some();
        if !has_spdk {
            skip::report("SPDK on PCIe", "needs SPDK");
        }
        initramfs::build(home, binary, &kernel_release)?;
        let machine = Self {
            home: home.to_owned(),
            kernel_release,
            has_iommu: true,
            has_spdk,
            drives: Vec::new(),
            ports: Vec::new(),
        };
        machine.format_boot_disk()?;
        Ok(Some(machine))
    }

    /// Gives the guest one drive with each of these block sizes.
    pub fn install_drives(&mut self, block_bytes: impl IntoIterator<Item = u32>) {
        let drives = block_bytes.into_iter().enumerate();
        self.drives = drives.map(|(image, block_bytes)| EmulatedDrive { image, block_bytes }).collect();
    }

    /// Empties `/data`, the only file system that outlasts a boot. The guest must have no power.
    pub fn format_boot_disk(&self) -> io::Result<()> {
        shell(&format!("mkfs.ext4 -q -F '{}' 1G", self.home.join("data.img").display())).map(drop)
    }

    fn command(&self) -> Command {
        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.current_dir(&self.home).args(
            "-nodefaults -no-user-config -no-reboot -display none -serial stdio -machine q35,kernel-irqchip=split \
             -accel tcg,thread=multi -cpu max -smp 2 -m 3G -initrd initramfs \
             -drive file=data.img,if=virtio,format=raw,cache=unsafe"
                .split(' '),
        );
        qemu.args(["-kernel", &format!("/boot/vmlinuz-{}", self.kernel_release), "-append"]);
        qemu.arg("console=ttyS0 quiet oops=panic panic=-1 no_timer_check tsc=reliable mitigations=off intel_iommu=on hugepages=128");
        if self.has_iommu {
            qemu.args(["-device", "intel-iommu,intremap=on,aw-bits=48"]);
        }
        let mut network = "user,model=virtio-net-pci,restrict=on".to_owned();
        for (number, address) in self.ports.iter().enumerate() {
            network += &format!(",hostfwd=tcp:{address}-10.0.2.15:{}", 9000 + number);
        }
        for (slot, EmulatedDrive { image, block_bytes }) in self.drives.iter().enumerate() {
            qemu.arg("-drive")
                .arg(format!("file=drives/{image:04},id=d{image},if=none,format=raw,discard=unmap"));
            qemu.arg("-device").arg(format!(
                "nvme,drive=d{image},serial=drive{image},addr={:x},logical_block_size={block_bytes},physical_block_size=4096",
                FIRST_SLOT + slot
            ));
        }
        qemu.args(["-nic", &network]);
        qemu
    }

    /// Boots the guest. Its console is appended to `console.log`.
    ///
    /// An emulated CPU sometimes executes a breakpoint that the booting kernel has already patched
    /// away, and the kernel panics. No drive has been touched then, so the boot is repeated once.
    pub fn boot(&self) -> io::Result<Guest> {
        self.try_boot().or_else(|_| self.try_boot())
    }

    fn try_boot(&self) -> io::Result<Guest> {
        let mut log = OpenOptions::new().create(true).append(true).open(self.home.join("console.log"))?;
        let mut qemu =
            self.command().stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log.try_clone()?).spawn()?;
        let (input, output) = (qemu.stdin.take().expect("piped"), qemu.stdout.take().expect("piped"));
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line).trim_end().to_owned();
                let _ = writeln!(log, "{line}");
                let _ = sender.send(line);
            }
        });
        let guest = Guest { qemu, input, lines, has_iommu: self.has_iommu };
        while !guest.line()?.ends_with("guest is up") {}
        Ok(guest)
    }
}

impl Guest {
    fn line(&self) -> io::Result<String> {
        self.lines
            .recv_timeout(SILENCE_MAX)
            .map_err(|error| io::Error::other(format!("the guest's console: {error}")))
    }

    /// Runs one line of shell, and returns whether it succeeded and the console's output.
    pub fn try_run(&mut self, command: &str) -> io::Result<(bool, String)> {
        writeln!(self.input, "{command}")?;
        let mut output = String::new();
        loop {
            let line = self.line()?;
            match line.split_once(STATUS) {
                Some((_, status)) => return Ok((status.starts_with('0'), output)),
                None => output += &format!("{line}\n"),
            }
        }
    }

    /// Runs one line of shell, which must succeed, and returns the console's output.
    pub fn run(&mut self, command: &str) -> io::Result<String> {
        let (succeeded, output) = self.try_run(command)?;
        ensure(succeeded, format!("`{command}` failed in the guest:\n{output}"))?;
        Ok(output)
    }

    /// Binds a drive to its driver. The kernel must already have all drives with lower numbers.
    pub fn bind(&mut self, drive: usize, driver: Driver) -> io::Result<()> {
        let address = pci_address(drive);
        let module = match driver {
            Driver::Interrupts | Driver::Polled => "nvme",
            Driver::Spdk if self.has_iommu => "vfio-pci",
            Driver::Spdk => "uio_pci_generic",
        };
        let command =
            format!("echo {module} > devices/{address}/driver_override; echo {address} > drivers_probe");
        self.probe(drive, driver, &command)
    }

    /// Gives an unplugged drive back to the kernel's driver.
    pub fn replug(&mut self, drive: usize, driver: Driver) -> io::Result<()> {
        self.probe(drive, driver, "echo 1 > rescan")
    }

    /// Runs a command in `/sys/bus/pci` that makes `driver` probe a drive, and awaits its device.
    fn probe(&mut self, drive: usize, driver: Driver, command: &str) -> io::Result<()> {
        let poll_queues = u8::from(driver != Driver::Interrupts);
        self.run(&format!("echo {poll_queues} > /sys/module/nvme/parameters/poll_queues"))?;
        self.run(&format!("cd /sys/bus/pci; {command}"))?;
        if driver != Driver::Spdk {
            wait_for("the drive", || Ok(self.try_run(&format!("test -c /dev/ng{drive}n1"))?.0))?;
        }
        Ok(())
    }

    /// Removes a drive from the bus.
    pub fn unplug(&mut self, drive: usize, driver: Driver) -> io::Result<()> {
        // The kernel does not remove a device that VFIO has handed out, so that one is cut off by
        // clearing its PCI command register.
        let unplug = match driver {
            Driver::Spdk => "dd if=/dev/zero of=config bs=1 seek=4 count=1",
            Driver::Interrupts | Driver::Polled => "echo 1 > remove",
        };
        self.run(&format!("cd /sys/bus/pci/devices/{}; {unplug}; cd /", pci_address(drive))).map(drop)
    }

    /// Stops the guest at once.
    pub fn cut_power(&mut self) {
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.cut_power();
    }
}
