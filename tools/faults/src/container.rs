//! A small container: the server with default options where the kernel allows 512 MiB, under load
//! with objects of 1 MB.
//!
//! Invariant: the limit is that of a cgroup, as container run times set it, so the kernel kills a
//! server that takes more. Needs root.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use crate::{
    client::Client,
    limits::{press, serves},
    options::Options,
    server::{Setup, launch},
};

const LIMIT_BYTES: u64 = 512 << 20;
const OBJECT_BYTES: usize = 1_000_000;
const CONNECTIONS: usize = 64;

/// A cgroup with a memory limit, removed with this value.
struct Container {
    folder: PathBuf,
    peak: &'static str,
}

impl Container {
    fn new(name: &str) -> io::Result<Self> {
        // Version 1 of cgroups has a hierarchy for memory alone, version 2 has one for everything.
        let first = Path::new("/sys/fs/cgroup/memory");
        let (parent, limit, peak) = if first.is_dir() {
            (first, "memory.limit_in_bytes", "memory.max_usage_in_bytes")
        } else {
            (Path::new("/sys/fs/cgroup"), "memory.max", "memory.peak")
        };
        let folder = parent.join(name);
        fs::create_dir(&folder)?;
        let container = Self { folder, peak };
        fs::write(container.folder.join(limit), LIMIT_BYTES.to_string())?;
        Ok(container)
    }

    /// The command that enters the cgroup and then becomes the server.
    fn through(&self) -> Vec<String> {
        let enter = format!("echo $$ > {}/cgroup.procs && exec \"$@\"", self.folder.display());
        ["sh", "-c", &enter, "sh"].map(str::to_owned).to_vec()
    }

    /// Most memory that was in use, bytes, page cache included.
    fn peak_bytes(&self) -> u64 {
        let text = fs::read_to_string(self.folder.join(self.peak)).unwrap_or_default();
        text.trim().parse().unwrap_or(0)
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.folder);
    }
}

/// The command `container`. Returns whether the server survived and still serves requests.
///
/// # Errors
/// When the cgroup cannot be made, or the server cannot be run.
pub fn run(options: &Options) -> io::Result<bool> {
    let home = options.data.join(format!("container-{}", options.seed));
    fs::create_dir_all(&home)?;
    let container = Container::new(&format!("stria-faults-{}", options.seed))?;
    let mut setup = Setup::new(&options.binary, &home.join("data"))?;
    setup.through = container.through();
    let (mut server, _) = launch(&setup, 2, &home.join("server.log"))?;
    Client::new(setup.listen).request("PUT", "/bucket", b"")?;
    let end = Instant::now() + Duration::from_secs(options.seconds);
    let answers = press(&setup, options.seed, CONNECTIONS, OBJECT_BYTES, end);
    let is_alive = server.is_alive() && serves(&setup);
    println!(
        "container: {} MiB, {CONNECTIONS} connections, objects of 1 MB, {} s: {answers}",
        LIMIT_BYTES >> 20,
        options.seconds
    );
    let (rss_mib, all_mib) = (server.status_kib("VmHWM") >> 10, container.peak_bytes() >> 20);
    let verdict = if is_alive { "alive and serving" } else { "NOT SERVING" };
    println!("container: peak {rss_mib} MiB, with the page cache {all_mib} MiB; afterwards {verdict}");
    if is_alive {
        server.stop()?;
    }
    drop(container);
    fs::remove_dir_all(&home)?;
    Ok(is_alive && answers.are_good())
}
