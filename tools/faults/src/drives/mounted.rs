//! A drive that fails as a real one does: ext4 on a loop device, whose image is on a [`FaultDisk`].
//!
//! Invariant: dropping it ends its fault and unmounts it, which also releases the loop device.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use rustix::fs::{FallocateFlags, fallocate};
use stria_bench::Random;

use super::wait_for;
use crate::{
    fault_disk::{Fault, FaultDisk, On, Rule},
    faults::ensure,
};

/// The file that takes the free space of a drive.
const FILLER_FILE: &str = "filler";
/// The time that a slow device takes for each request.
const SLOW_REQUEST: Duration = Duration::from_millis(100);
/// The time that a device with slow flushes takes for each.
const SLOW_FLUSH: Duration = Duration::from_millis(300);
/// Calls `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH` on the folder in its argument.
const SHUT_DOWN: &str =
    "import fcntl, os, struct, sys; fcntl.ioctl(os.open(sys.argv[1], 0), 0x8004587d, struct.pack('I', 2))";

/// A way in which a drive fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriveFault {
    /// The file system shuts down without flushing its journal, and fails every call.
    Shutdown,
    /// The file system is frozen: writes wait, and reads succeed.
    Freeze,
    /// The device completes no request.
    Suspend,
    /// The device fails every request.
    Remove,
    /// The device takes [`SLOW_REQUEST`] for every request.
    Slow,
    /// The device takes [`SLOW_FLUSH`] for every flush.
    SlowFlush,
    /// The device accepts writes into its cache, and fails every flush.
    NoFlush,
    /// Another program takes all free space of the file system.
    Fill,
}

/// A mounted drive.
pub struct MountedDrive {
    mount_point: PathBuf,
    image: PathBuf,
    /// The image without the faults of `disk`.
    backing_file: PathBuf,
    disk: FaultDisk,
}

fn execute(program: &str, arguments: &[&str], path: &Path) -> io::Result<()> {
    let output = Command::new(program).args(arguments).arg(path).output()?;
    ensure(output.status.success(), || {
        format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())
    })
}

fn copy_sparse(from: &Path, to: &Path) -> io::Result<()> {
    execute("cp", &["--sparse=always", &from.display().to_string()], to)
}

impl MountedDrive {
    /// Creates a file system of `bytes` bytes, and mounts it at `mount_point`. Its image is in a
    /// folder next to that.
    ///
    /// # Errors
    /// Without FUSE, loop devices, `mkfs.ext4` or the right to mount.
    pub fn create(mount_point: &Path, bytes: u64) -> io::Result<Self> {
        let [below, above] = ["image", "fuse"].map(|extension| mount_point.with_extension(extension));
        [mount_point, &below, &above].into_iter().try_for_each(fs::create_dir_all)?;
        let backing_file = below.join("0000");
        fs::File::create(&backing_file)?.set_len(bytes)?;
        execute("mkfs.ext4", &["-q", "-b", "4096", "-m", "0"], &backing_file)?;
        let disk = FaultDisk::mount(&below, &above)?;
        let drive =
            Self { mount_point: mount_point.to_owned(), image: above.join("0000"), backing_file, disk };
        drive.mount()?;
        Ok(drive)
    }

    /// Mounts the file system.
    pub fn mount(&self) -> io::Result<()> {
        let image = self.image.display().to_string();
        execute("mount", &["-t", "ext4", "-o", "loop,noinit_itable", &image], &self.mount_point)
    }

    /// Makes the drive fail.
    pub fn inject(&self, fault: DriveFault) -> io::Result<()> {
        match fault {
            DriveFault::Shutdown => execute("python3", &["-c", SHUT_DOWN], &self.mount_point)?,
            DriveFault::Freeze => execute("fsfreeze", &["--freeze"], &self.mount_point)?,
            DriveFault::Suspend => self.disk.set(&[Rule::new(On::Any, Fault::Hang)]),
            DriveFault::Remove => self.disk.set(&[Rule::new(On::Any, Fault::Error(libc::EIO))]),
            DriveFault::Slow => self.disk.set(&[Rule::new(On::Any, Fault::Slow(SLOW_REQUEST))]),
            DriveFault::SlowFlush => self.disk.set(&[Rule::new(On::Flush, Fault::Slow(SLOW_FLUSH))]),
            DriveFault::NoFlush => self.disk.set(&[Rule::new(On::Flush, Fault::Error(libc::EIO))]),
            DriveFault::Fill => {
                let (filler, mut length) = (fs::File::create(self.mount_point.join(FILLER_FILE))?, 0);
                for step in [1 << 20, 4096] {
                    while fallocate(&filler, FallocateFlags::empty(), length, step).is_ok() {
                        length += step;
                    }
                }
            }
        }
        Ok(())
    }

    /// Copies the device while its file system is frozen.
    pub fn take_snapshot(&self) -> io::Result<()> {
        self.inject(DriveFault::Freeze)?;
        let copied = copy_sparse(&self.backing_file, &self.mount_point.with_extension("snapshot"));
        self.repair(DriveFault::Freeze).and(copied)
    }

    /// Returns the device to its snapshot. The server must have stopped.
    pub fn restore_snapshot(&self) -> io::Result<()> {
        self.unmount()?;
        copy_sparse(&self.mount_point.with_extension("snapshot"), &self.backing_file)?;
        self.mount()
    }

    fn unmount(&self) -> io::Result<()> {
        wait_for("release of the file system", || execute("umount", &[], &self.mount_point).ok())
    }

    /// Ends a fault. A file system that has failed is mounted again, which is possible only once
    /// the server has closed all its files.
    pub fn repair(&self, fault: DriveFault) -> io::Result<()> {
        match fault {
            DriveFault::Freeze => execute("fsfreeze", &["--unfreeze"], &self.mount_point)?,
            DriveFault::Fill => fs::remove_file(self.mount_point.join(FILLER_FILE))?,
            DriveFault::Suspend | DriveFault::Slow | DriveFault::SlowFlush => self.disk.set(&[]),
            DriveFault::Shutdown | DriveFault::Remove | DriveFault::NoFlush => {
                self.unmount()?;
                self.disk.set(&[]);
                self.mount()?;
            }
        }
        Ok(())
    }

    /// Makes the device's writes volatile until it is flushed.
    pub fn enable_volatile_cache(&self) {
        self.disk.enable_volatile_cache();
    }

    /// Unmounts a drive whose device was removed, and undoes about half of its unflushed blocks, as
    /// a power cut would.
    pub fn lose_unflushed_writes(&self, random: &mut Random) -> io::Result<()> {
        self.unmount()?;
        self.disk.cut_power(random)?;
        self.disk.set(&[]);
        Ok(())
    }

    /// Ends any hang, without which no process that uses the drive can exit.
    pub fn resume(&self) {
        let _ = self.repair(DriveFault::Suspend);
        // This fails unless the file system is frozen.
        let _ = self.repair(DriveFault::Freeze);
    }
}

impl Drop for MountedDrive {
    fn drop(&mut self) {
        self.resume();
        // The metadata process of a killed server may still be exiting.
        let is_mounted = || execute("mountpoint", &["-q"], &self.mount_point).is_ok();
        let unmount = || execute("umount", &[], &self.mount_point).is_ok();
        let _ = wait_for("unmount", || (!is_mounted() || unmount()).then_some(()));
    }
}
