//! `stria-faults timing-model`: compares real rebuilds with the predictions of the simulator.
//!
//! The drives are loop devices, which the kernel throttles so much that the CPU does not matter.
//! The simulator gets only the layout, the objects and the throttle's parameters, and runs first.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use stria_api::drives::DriveCondition;
use stria_base::{GIB, MIB};
use stria_harness::skip;

use super::{Subject, create_home, setup, wait_for};
use crate::{devices::Loop, faults::ensure, options::Options, server::fill};

const DRIVES: usize = 6;
const PGS: &str = "32";
/// The time after which the clients that wrote the objects no longer slow recovery down.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// The largest error of a prediction, as a share of the measured time.
const ERROR_MAX: f64 = 0.3;

/// A limit of every drive, and objects whose rebuild is bound by it.
struct Case {
    /// The kernel's name of the limit: `bps` or `iops`.
    unit: &'static str,
    /// The simulator's option for it.
    option: &'static str,
    limit: u64,
    objects: u64,
    object_bytes: u64,
}

const CASES: [Case; 2] = [
    Case { unit: "bps", option: "--drive-rate", limit: 4_000_000, objects: 400, object_bytes: MIB },
    Case { unit: "iops", option: "--iops", limit: 100, objects: 1_200, object_bytes: MIB / 4 },
];

/// A cgroup that throttles block devices. It is removed with this value.
struct Throttle {
    folder: PathBuf,
}

impl Throttle {
    fn create() -> io::Result<Self> {
        let version_1 = Path::new("/sys/fs/cgroup/blkio");
        let parent = if version_1.is_dir() { version_1 } else { Path::new("/sys/fs/cgroup") };
        let folder = parent.join(format!("stria-faults-{}", std::process::id()));
        fs::create_dir(&folder)?;
        let throttle = Self { folder };
        let has = |file| throttle.folder.join(file).exists();
        ensure(has("io.max") || has("blkio.throttle.read_bps_device"), || "no I/O controller".to_owned())?;
        Ok(throttle)
    }

    /// Limits the reads and, separately, the writes of a device.
    fn limit(&self, device: &Loop, case: &Case) -> io::Result<()> {
        let Case { unit, limit, .. } = case;
        let id = fs::metadata(&device.path)?.rdev();
        let device = format!("{}:{}", rustix::fs::major(id), rustix::fs::minor(id));
        let version_2 = self.folder.join("io.max");
        if version_2.exists() {
            return fs::write(version_2, format!("{device} r{unit}={limit} w{unit}={limit}"));
        }
        ["read", "write"].into_iter().try_for_each(|direction| {
            let file = format!("blkio.throttle.{direction}_{unit}_device");
            fs::write(self.folder.join(file), format!("{device} {limit}"))
        })
    }

    /// Returns the command that enters the cgroup and then becomes the server.
    fn through(&self) -> Vec<String> {
        let enter = format!("echo $$ > {}/cgroup.procs && exec \"$@\"", self.folder.display());
        ["sh", "-c", &enter, "sh"].map(str::to_owned).to_vec()
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // The metadata processes of a killed server may still be exiting.
        let _ = wait_for("removal of the cgroup", || fs::remove_dir(&self.folder).ok());
    }
}

/// Returns the seconds from the replacement until all fragments are rebuilt, in the simulator.
fn predict(case: &Case) -> io::Result<f64> {
    let Case { option, limit, objects, object_bytes, .. } = case;
    // The slice is `DFL_THROTL_SLICE` of Linux.
    let arguments = format!(
        "timing replace --json --hosts 1 --drives {DRIVES} --cores 2 --shards 1 --pgs {PGS} --log-memory 8Mi \
         --objects {objects} --object-size {object_bytes} --throttle-slice 100ms {option} {limit}"
    );
    let simulator = std::env::current_exe()?.with_file_name("stria-sim");
    ensure(simulator.exists(), || {
        format!("{} does not exist\nhint: run `cargo xtask timing-model`", simulator.display())
    })?;
    let output = Command::new(simulator).args(arguments.split(' ')).output()?;
    ensure(output.status.success(), || format!("stria-sim {arguments} has failed: {output:?}"))?;
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    report["fragments_restored_s"].as_f64().ok_or_else(|| io::Error::other("the simulator reported no time"))
}

/// Returns the same for a real server. The last of `devices` replaces the one before it.
fn measure(
    options: &Options,
    home: &Path,
    throttle: &Throttle,
    devices: &[Loop],
    case: &Case,
) -> io::Result<f64> {
    let mut setup = setup(options, home, DRIVES)?
        .with_env("STRIA_PG_COUNT", PGS)
        .with_env("STRIA_BUCKET_PGS", PGS)
        .with_env("STRIA_FLUSH_METHOD", "dsync");
    setup.through = throttle.through();
    setup.devices = devices[..DRIVES].iter().map(|device| device.path.clone()).collect();
    let (subject, server) = Subject::launch(setup, 2)?;
    fill(subject.setup.listen, case.objects, case.object_bytes)?;
    let fragments = case.objects * DRIVES as u64;
    subject.status("all fragments", |status| status.erasure.fragments == fragments)?;

    thread::sleep(IDLE_TIME);

    let failed = DRIVES - 1;
    subject.destroy(&[failed])?;
    subject.status("failover", |status| status.is_available() && status.erasure.fragments < fragments)?;
    devices.iter().try_for_each(|device| throttle.limit(device, case))?;
    let replacement = format!("{}={}", subject.drives[failed].display(), devices[DRIVES].path.display());
    wait_for("replacement", || subject.setup.run(&["drive", "replace", &replacement]).ok())?;
    subject.wait_for_drive(failed, DriveCondition::Up)?;
    let started = Instant::now();
    subject.status("end of the rebuild", |status| {
        status.erasure.fragments >= fragments && status.erasure.degraded_bytes == 0
    })?;
    let elapsed = started.elapsed();
    server.stop()?;
    Ok(elapsed.as_secs_f64())
}

/// Runs both cases. Returns whether the simulator has predicted them.
///
/// # Errors
/// If the simulator or the server fails, or a rebuild does not end.
pub fn run(options: &Options) -> io::Result<bool> {
    let mut agrees = true;
    for case in &CASES {
        let home = create_home(options)?;
        let devices: Result<Vec<Loop>, _> =
            (0..=DRIVES).map(|nth| Loop::new(&home, &nth.to_string(), 4 * GIB, 4096)).collect();
        let (Ok(devices), Ok(throttle)) = (devices, Throttle::create()) else {
            skip::report("timing model", "it needs root, loop devices and the I/O controller of cgroups");
            return fs::remove_dir_all(&home).map(|()| agrees);
        };
        let modelled = predict(case)?;
        let measured = measure(options, &home, &throttle, &devices, case)?;
        let error = modelled / measured - 1.0;
        println!(
            "rebuilt       at {} {}: modelled {modelled:.1} s, measured {measured:.1} s, error {:+.0} %",
            case.limit,
            case.unit,
            100.0 * error
        );
        agrees &= error.abs() <= ERROR_MAX;
        drop(devices);
        fs::remove_dir_all(&home)?;
    }
    if !agrees {
        println!("hint: the model assumes that the server never waits for the CPU; use an idle machine");
    }
    Ok(agrees)
}
