//! `stria bench drive`: measures a device through the back ends that the server uses.
//!
//! Write patterns run only on an empty device, or on a temporary file in a directory. Each core
//! runs a closed loop with a fixed number of operations in flight, on its own part of the target.

use std::{
    cell::{Cell, RefCell},
    fs::File,
    io,
    ops::Range,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    rc::Rc,
    thread,
};

use clap::{Args, value_parser};
use stria_base::{CoreId, MIB, units::print_size};
use stria_bench::{Interrupt, Measurement, Plan, Random, Recorder, Run, Workload};
use stria_config::machine;
use stria_datadir::devices::{self, EmptyDevice};
use stria_env::{Disk, Durability, disk::BLOCK_BYTES, sync::oneshot};
use stria_linux::{
    disk::{DiskOptions, LinuxDisk},
    env::LinuxEnv,
};
use stria_runtime::{CHUNK_BYTES, CLASS_BYTES, Core, CoreConfig, SlabBuf, SlabConfig};

use super::{
    flags,
    session::{IntervalFiles, Session, SessionArgs},
};

/// The bytes at each end of a device that are left alone. Random data there could look like the
/// signature of a file system.
const MARGIN_BYTES: u64 = 4 * MIB;
/// The size of the temporary file, unless `--size` is given.
pub(super) const FILE_BYTES: u64 = 1024 * MIB;
/// The most buffer memory of all cores together.
const BUFFER_BYTES_MAX: u64 = 4096 * MIB;

const NOTES: &str = "Examples:\n  \
    stria bench drive /dev/ng0n1\n  \
    stria bench drive spdk:0000:01:00.0 --pattern write --block-size 1M --depth 8\n  \
    stria bench drive /srv/stria --pattern sync --depth 1";

#[derive(Args)]
#[command(after_help = NOTES)]
pub struct DriveArgs {
    /// A block device, /dev/ngXnY, spdk:ADDRESS, or a directory for a temporary file; only an empty
    /// device is written
    target: PathBuf,
    /// Read or write at random or sequentially; `sync` makes each sequential write durable, as the
    /// log does
    #[arg(long, default_value = "randread", value_parser = ["randread", "read", "randwrite", "write", "sync"])]
    pattern: String,
    /// Transfer this much per operation; a multiple of 4K, up to 4M
    #[arg(long = "block-size", value_name = "SIZE", default_value = "4K", value_parser = flags::size)]
    block_bytes: u64,
    /// Keep this many operations in flight on each core
    #[arg(long, value_name = "N", default_value = "32", value_parser = value_parser!(u64).range(1..=1024))]
    depth: u64,
    /// Use this many cores
    #[arg(long, value_name = "N", default_value = "1", value_parser = value_parser!(u64).range(1..=256))]
    cores: u64,
    /// Use only this much of the target [default: a whole device, or 1G]
    #[arg(long, default_value = "0", hide_default_value = true, value_parser = flags::size)]
    size: u64,
    #[command(flatten)]
    session: SessionArgs,
    #[command(flatten)]
    files: IntervalFiles,
}

/// The work of one core.
#[derive(Clone, Copy)]
struct Job {
    /// The durability of writes; `None` for reads.
    writes: Option<Durability>,
    is_random: bool,
    block_bytes: u64,
    depth: u64,
    /// The byte offset and the number of the blocks that the core uses.
    start: u64,
    blocks: u64,
}

/// Creates a file without a name in `directory`. Returns it, and a path by which cores can open it.
fn temporary_file(directory: &Path) -> io::Result<(File, PathBuf)> {
    let name = directory.join(format!("stria-bench-{}", std::process::id()));
    let file = File::create_new(&name)?;
    std::fs::remove_file(name)?;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    Ok((file, path.into()))
}

/// Runs the benchmark, and returns the exit status.
pub(super) fn run(args: DriveArgs) -> Result<u8, String> {
    let DriveArgs { target, pattern, block_bytes, depth, cores, size, session, files } = args;
    check_limits(block_bytes, depth * cores)?;
    let title = format!("{pattern} {}, queue depth {depth}, cores {cores}", print_size(block_bytes));
    let parameters = [("block-size", block_bytes), ("depth", depth), ("cores", cores), ("size", size)];
    let workload = Workload::new("drive", title).with("pattern", &pattern);
    let workload =
        parameters.into_iter().fold(workload, |workload, (name, value)| workload.with(name, value));
    let session = Session::new(session, files, Vec::new(), &workload)?;
    let drive = OpenDrive::open(&target, size, is_write_pattern(&pattern), &session.plan.interrupt)?;
    let load = DriveLoad { pattern: &pattern, block_bytes, depth, cores: 0..cores as u16 };
    let mut measurement = drive.measure(&load, workload, &session.plan)?;
    if drive.is_empty_device() && !is_write_pattern(&pattern) {
        let warning = "the result is valid only if this range has been written before, because flash answers reads of unwritten blocks without accessing its media";
        measurement.warnings.push(warning.to_owned());
    }
    session.finish(measurement)
}

fn is_write_pattern(pattern: &str) -> bool {
    pattern == "sync" || pattern.ends_with("write")
}

/// The operations of one measurement.
pub(super) struct DriveLoad<'a> {
    /// A value of `--pattern`.
    pub pattern: &'a str,
    pub block_bytes: u64,
    pub depth: u64,
    /// The cores that run them.
    pub cores: Range<u16>,
}

/// A device or a temporary file that is ready to be measured.
pub(super) struct OpenDrive {
    /// The target and its back end.
    pub name: String,
    path: PathBuf,
    file: Option<File>,
    /// Keeping the claim until the end prevents others from putting the device to use.
    claim: Option<EmptyDevice>,
    /// The byte offsets that may be used.
    range: Range<u64>,
}

impl OpenDrive {
    /// Opens `size` bytes of a device, or a temporary file in a directory; 0 means the default.
    /// Fails if the target `is_written`, but is a device that is not empty.
    pub fn open(target: &Path, size: u64, is_written: bool, interrupt: &Interrupt) -> Result<Self, String> {
        let cannot_use = |error| format!("cannot use {}: {error}", target.display());
        let file = target.is_dir().then(|| temporary_file(target)).transpose().map_err(cannot_use)?;
        let claim = if file.is_none() { claim_device(target, is_written)? } else { None };
        let (file, path) = file.map_or((None, target.to_owned()), |(file, path)| (Some(file), path));
        let file_bytes = file.as_ref().map(|_| if size == 0 { FILE_BYTES } else { size });
        let (backend, bytes) = prepare(&path, file_bytes, interrupt).map_err(cannot_use)?;
        let margin = if file.is_some() { 0 } else { MARGIN_BYTES };
        let usable = bytes.saturating_sub(2 * margin).min(if size == 0 { u64::MAX } else { size });
        let name = format!("{} ({backend})", target.display());
        Ok(Self { name, path, file, claim, range: margin..margin + usable })
    }

    pub fn is_empty_device(&self) -> bool {
        self.claim.is_some()
    }

    pub fn is_writable(&self) -> bool {
        self.file.is_some() || self.is_empty_device()
    }

    /// Restricts further measurements to the first `bytes`.
    pub fn truncate(&mut self, bytes: u64) {
        self.range.end = self.range.end.min(self.range.start + bytes);
    }

    pub fn measure(
        &self,
        load: &DriveLoad<'_>,
        workload: Workload,
        plan: &Plan,
    ) -> Result<Measurement, String> {
        let DriveLoad { pattern, block_bytes, depth, .. } = *load;
        let durability = if pattern == "sync" { Durability::Durable } else { Durability::Cached };
        let writes = is_write_pattern(pattern).then_some(durability);
        assert!(writes.is_none() || self.is_writable(), "a device that is in use is never written");
        let blocks = (self.range.end - self.range.start) / load.cores.len() as u64 / block_bytes;
        if blocks == 0 && !plan.interrupt.is_set() {
            return Err("the target has less than one block for each core\nhint: raise --size".to_owned());
        }
        let (run, recorders) =
            Run::start(plan, &[if writes.is_some() { "write" } else { "read" }], load.cores.len());
        Ok(thread::scope(|scope| {
            for ((core, recorder), index) in load.cores.clone().zip(recorders).zip(0..) {
                let start = self.range.start + index * blocks * block_bytes;
                let job =
                    Job { writes, is_random: pattern.starts_with("rand"), block_bytes, depth, start, blocks };
                scope.spawn(move || run_core(CoreId(core), &self.path, job, recorder));
            }
            run.wait(workload, self.name.clone())
        }))
    }
}

fn check_limits(block_bytes: u64, buffers: u64) -> Result<(), String> {
    if !(BLOCK_BYTES..=CHUNK_BYTES as u64).contains(&block_bytes) || !block_bytes.is_multiple_of(BLOCK_BYTES)
    {
        return Err("invalid value for --block-size\nhint: use a multiple of 4K, up to 4M".to_owned());
    }
    if buffer_bytes(block_bytes) * buffers > BUFFER_BYTES_MAX {
        let limit = print_size(BUFFER_BYTES_MAX);
        return Err(format!("the buffers would need more than {limit}\nhint: lower --depth or --block-size"));
    }
    Ok(())
}

/// Returns the size of the I/O buffer that holds one block.
fn buffer_bytes(block_bytes: u64) -> u64 {
    CLASS_BYTES
        .into_iter()
        .map(|bytes| bytes as u64)
        .find(|bytes| *bytes >= block_bytes)
        .unwrap_or(block_bytes)
}

/// Checks that a device may be used. Returns the claim on it if it is empty.
fn claim_device(path: &Path, is_written: bool) -> Result<Option<EmptyDevice>, String> {
    match devices::check_empty(path) {
        Ok(claim) => Ok(Some(claim)),
        Err(devices::DeviceError::NoBlockDevice { .. }) => Err(format!(
            "{} is not a device\nhint: name a device, or a directory for a temporary file",
            path.display()
        )),
        Err(error @ devices::DeviceError::Io { .. }) => Err(error.to_string()),
        Err(devices::DeviceError::OtherStore { .. } | devices::DeviceError::RawDrive { .. })
            if is_written =>
        {
            Err(format!(
                "{} contains a Stria store\nhint: use an empty device; `stria bench drive` can measure this one with a read pattern",
                path.display()
            ))
        }
        Err(error) if is_written => Err(format!("only an empty device is written, but {error}")),
        Err(_) => Ok(None),
    }
}

fn random_buf(core: &Core, bytes: u64) -> io::Result<SlabBuf> {
    let mut buf = core.buf(bytes as usize).ok_or(io::ErrorKind::OutOfMemory)?;
    buf.copy_from_slice(&Random::new(core.random()).bytes(bytes as usize));
    Ok(buf)
}

/// Opens the target, and returns its back end and size. With `file_bytes`, creates and fills it.
fn prepare(path: &Path, file_bytes: Option<u64>, interrupt: &Interrupt) -> io::Result<(String, u64)> {
    stria_runtime::run(CoreConfig::new(CoreId(0)), async |core| {
        let options = DiskOptions { create: false, durable: None };
        let disk = LinuxDisk::open(&LinuxEnv::new(core.clone()), path, options).await?;
        if let Some(bytes) = file_bytes.map(|bytes| bytes.div_ceil(MIB).saturating_mul(MIB)) {
            disk.grow(bytes).await?;
            let mut progress = crate::offline::Progress::new("MiB prepared", bytes / MIB);
            let mut buf = random_buf(&core, MIB)?;
            for offset in (0..bytes).step_by(MIB as usize).take_while(|_| !interrupt.is_set()) {
                let written;
                (written, buf) = disk.write(offset, buf, Durability::Cached).await;
                written?;
                progress.step();
            }
            progress.end();
            disk.flush().await?;
        }
        Ok((disk.describe(), disk.len_bytes()))
    })?
}

fn run_core(id: CoreId, path: &Path, job: Job, recorder: Recorder) {
    let (recorder, cpus) = (Rc::new(RefCell::new(recorder)), machine::cpus());
    let bytes = (buffer_bytes(job.block_bytes) * job.depth) as usize + 2 * CHUNK_BYTES;
    let config = CoreConfig {
        pin_cpu: cpus.get(usize::from(id.0) % cpus.len().max(1)).copied(),
        slab: SlabConfig { budget_bytes: bytes, registered_bytes: bytes },
        ..CoreConfig::new(id)
    };
    let outcome = stria_runtime::run(config, async |core| {
        let options = DiskOptions { create: false, durable: None };
        let disk = LinuxDisk::open(&LinuxEnv::new(core.clone()), path, options).await?;
        let (position, mut loops) = (Rc::new(Cell::new(0)), Vec::new());
        for _ in 0..job.depth {
            let (buf, (done, is_done)) = (random_buf(&core, job.block_bytes)?, oneshot());
            let work = closed_loop(
                disk.clone(),
                job,
                buf,
                Random::new(core.random()),
                position.clone(),
                recorder.clone(),
            );
            core.spawn(async move {
                work.await;
                done.send(());
            });
            loops.push(is_done);
        }
        for is_done in loops {
            is_done.await;
        }
        Ok(())
    });
    if let Err(error) = outcome.flatten() {
        recorder.borrow_mut().record_error(0, format!("cannot use {}: {error}", path.display()));
    }
}

/// Keeps one operation in flight until the run ends or an operation fails. The loops of a core
/// share the `position` of a sequential pattern.
async fn closed_loop(
    disk: LinuxDisk,
    job: Job,
    mut buf: SlabBuf,
    mut random: Random,
    position: Rc<Cell<u64>>,
    recorder: Rc<RefCell<Recorder>>,
) {
    loop {
        let Some(started) = recorder.borrow().next_start() else { return };
        let block = match job.is_random {
            true => random.below(job.blocks),
            false => position.replace((position.get() + 1) % job.blocks),
        };
        let offset = job.start + block * job.block_bytes;
        let result;
        (result, buf) = match job.writes {
            Some(durability) => disk.write(offset, buf, durability).await,
            None => disk.read(offset, buf).await,
        };
        match result {
            Ok(()) => recorder.borrow_mut().record(0, started, job.block_bytes),
            Err(error) => return recorder.borrow_mut().record_error(0, error.to_string()),
        }
    }
}
