//! A QEMU guest with emulated NVMe drives, controlled through a shell on its serial port.
//!
//! The guest runs without KVM, so it works on any machine. It shows correctness, not speed.

use std::{
    fs::OpenOptions,
    io::{self, BufRead, BufReader, Write},
    net::SocketAddr,
    path::PathBuf,
    process::{Child, ChildStdin, Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use super::ensure;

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

/// The configuration of a guest.
pub struct Machine {
    /// The directory with `initramfs`, `data.img` and `drives/`.
    pub home: PathBuf,
    pub kernel_release: String,
    pub has_iommu: bool,
    /// For each drive, its block size and the host address that reaches port `9000 + number`.
    pub drives: Vec<(u32, SocketAddr)>,
}

/// A running guest. Dropping it cuts its power.
pub struct Guest {
    qemu: Child,
    input: ChildStdin,
    lines: Receiver<String>,
}

impl Machine {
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
        for (number, (block_bytes, address)) in self.drives.iter().enumerate() {
            network += &format!(",hostfwd=tcp:{address}-10.0.2.15:{}", 9000 + number);
            qemu.arg("-drive")
                .arg(format!("file=drives/{number:04},id=d{number},if=none,format=raw,discard=unmap"));
            qemu.arg("-device").arg(format!(
                "nvme,drive=d{number},serial=drive{number},addr={:x},logical_block_size={block_bytes},physical_block_size=4096",
                FIRST_SLOT + number
            ));
        }
        qemu.args(["-nic", &network]);
        qemu
    }

    /// Boots the guest. Its console is appended to `console.log`.
    pub fn boot(&self) -> io::Result<Guest> {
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
        let guest = Guest { qemu, input, lines };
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
