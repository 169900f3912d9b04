//! Detects the resources available to this process: CPUs, open files, and memory including cgroup
//! limits.
//!
//! The smallest memory limit of the process's cgroup and its ancestors applies. Limits that cannot
//! be read are ignored. These functions may block, so call them only at startup.

use std::path::{Path, PathBuf};

use stria_base::MIB;

use super::Config;

/// Smallest value of `--memory`, in bytes. A machine with less than twice as much memory gets half
/// of its memory by default.
pub const BUDGET_BYTES_MIN: u64 = 256 * MIB;

/// Returns the machine's host name; empty if it is unknown.
#[must_use]
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// Returns the host with which a port listens on all addresses: of IPv4 and IPv6, unless IPv6 is
/// disabled.
#[must_use]
pub fn all_addresses() -> &'static str {
    // `[::]` can be bound even then, but local clients could not reach it at `[::1]`.
    if std::net::UdpSocket::bind("[::1]:0").is_ok() { "[::]" } else { "0.0.0.0" }
}

/// Memory that this process may use, in bytes: all of the machine, or less when a cgroup around the
/// process has a lower limit. 0 when neither can be read.
pub fn memory_bytes() -> u64 {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let of_machine = mem_total_bytes(&read("/proc/meminfo"));
    let groups = groups(&read("/proc/self/cgroup"), &read("/proc/self/mountinfo"));
    groups
        .iter()
        .filter_map(Group::limit_bytes)
        .chain([of_machine])
        .min()
        .filter(|bytes| *bytes < u64::MAX)
        .unwrap_or(0)
}

/// Returns the default memory budget: a quarter of the available memory, at least 256 MiB, and at
/// most half.
pub fn memory_budget(available_bytes: u64) -> u64 {
    match available_bytes {
        0 => BUDGET_BYTES_MIN,
        bytes => (bytes / 4).max(BUDGET_BYTES_MIN).min(bytes / 2),
    }
}

/// Number of file descriptors that a server needs before any client or other host connects.
pub fn descriptors_needed(cores: u16, drives: usize, volumes: usize) -> u64 {
    /// For the control thread and its database, the admin port, standard streams and libraries.
    const OTHERS: u64 = 64;
    /// For a core's reactor, listener and waker, and the in-memory file of its cache.
    const OF_CORE: u64 = 4;
    /// For the I/O of all cores to a volume, and for the check that it is still in place.
    const OF_VOLUME: u64 = 2;
    /// For a drive's lock and its metadata.
    const OF_DRIVE: u64 = 4;
    OTHERS + u64::from(cores) * OF_CORE + drives as u64 * OF_DRIVE + volumes as u64 * OF_VOLUME
}

/// Returns the number of connections that all remotes together may have beyond their minimum. They
/// get an eighth of the descriptors above the usual limit of 1,024.
pub fn spare_remote_connections(config: &Config) -> u64 {
    /// The part of the memory budget that allows one connection, in bytes.
    const MEMORY_BYTES: u64 = 512 << 10;
    let limit = stria_runtime::raise_descriptor_limit().unwrap_or(0);
    (limit.saturating_sub(1024) / 8).min(config.process_memory_bytes / MEMORY_BYTES)
}

/// Raises the soft limit of file descriptors, 1,024 on many systems, to the hard one, because each
/// connection needs a descriptor. `connections-max` is lowered to what fits, so that volumes, other
/// hosts, remotes and the admin port find descriptors too.
pub fn limit_connections(config: &mut Config, drives: usize, volumes: usize) {
    let Ok(limit) = stria_runtime::raise_descriptor_limit() else { return };
    let mut others = descriptors_needed(config.cores, drives, volumes) + spare_remote_connections(config);
    if config.cluster.is_some() {
        // Each core may connect twice to each other host. Reserve enough for 16 of them
        // in both directions, but leave half of the descriptors to clients.
        let of_peers = 64 + 16 * 4 * u64::from(config.cores);
        others += of_peers.min(limit.saturating_sub(others) / 2);
    }
    let connections_max = u32::try_from(limit.saturating_sub(others)).unwrap_or(u32::MAX).max(1);
    // Log only if the limit drops by more than a tenth.
    if connections_max < config.connections_max / 10 * 9 {
        tracing::info!(
            "the open file limit of {limit} allows {connections_max} connections instead of {}; raise it with `ulimit -n` or LimitNOFILE",
            config.connections_max
        );
    }
    config.connections_max = config.connections_max.min(connections_max);
}

/// Numbers of the CPUs on which this process may run, in order.
pub fn cpus() -> Vec<usize> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    parse_cpu_list(list.unwrap_or(""))
}

/// Numbers of the CPUs of a NUMA node, in order.
pub fn cpus_of_node(node: u32) -> Vec<usize> {
    parse_cpu_list(
        &std::fs::read_to_string(format!("/sys/devices/system/node/node{node}/cpulist")).unwrap_or_default(),
    )
}

/// Parses the kernel's list format, such as `0-3,8`.
fn parse_cpu_list(list: &str) -> Vec<usize> {
    let range = |part: &str| -> Option<std::ops::RangeInclusive<usize>> {
        match part.split_once('-') {
            Some((first, last)) => Some(first.parse().ok()?..=last.parse().ok()?),
            None => part.parse().ok().map(|cpu| cpu..=cpu),
        }
    };
    list.trim().split(',').filter_map(range).flatten().collect()
}

fn mem_total_bytes(meminfo: &str) -> u64 {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib: Option<u64> = total.and_then(|rest| rest.trim().trim_end_matches("kB").trim().parse().ok());
    kib.map_or(u64::MAX, |kib| kib * 1024)
}

/// A cgroup that limits memory, and where its hierarchy is mounted.
#[derive(Debug, PartialEq, Eq)]
struct Group {
    folder: PathBuf,
    mounted_at: PathBuf,
    is_v2: bool,
}

impl Group {
    /// The smallest memory limit, bytes, from this cgroup up to the root of the hierarchy, as far
    /// as it is visible; `None` without a limit.
    fn limit_bytes(&self) -> Option<u64> {
        // `memory.high` counts as a limit too: above it the kernel slows a process down until it
        // hardly moves.
        let files: &[&str] =
            if self.is_v2 { &["memory.max", "memory.high"] } else { &["memory.limit_in_bytes"] };
        let folders = self.folder.ancestors().take_while(|folder| folder.starts_with(&self.mounted_at));
        let limit = |path: PathBuf| std::fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
        folders.flat_map(|folder| files.iter().map(|file| folder.join(file))).filter_map(limit).min()
    }
}

/// The cgroups, of version 1 and 2, that limit this process's memory, from the texts of
/// /proc/self/cgroup and /proc/self/mountinfo.
fn groups(cgroup: &str, mountinfo: &str) -> Vec<Group> {
    let member_of = |line: &str| {
        let mut parts = line.splitn(3, ':');
        let (number, controllers, path) = (parts.next()?, parts.next()?, parts.next()?);
        let is_v2 = number == "0" && controllers.is_empty();
        (is_v2 || controllers.split(',').any(|name| name == "memory")).then(|| (is_v2, path.to_owned()))
    };
    let found = cgroup.lines().filter_map(member_of);
    found.filter_map(|(is_v2, path)| mounted(mountinfo, is_v2, Path::new(&path))).collect()
}

/// Finds the directory with the files of the cgroup `path`; `None` when it is not mounted. A
/// container may see its own cgroup as the root of the mount, while `path` is known only on the
/// host.
fn mounted(mountinfo: &str, is_v2: bool, path: &Path) -> Option<Group> {
    mountinfo.lines().find_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut file_system = file_system.split(' ');
        let (kind, options) = (file_system.next()?, file_system.nth(1).unwrap_or_default());
        let is_it = if is_v2 {
            kind == "cgroup2"
        } else {
            kind == "cgroup" && options.split(',').any(|option| option == "memory")
        };
        let mut mount = mount.split(' ').skip(3);
        let (root, mounted_at) = (mount.next()?, PathBuf::from(mount.next()?));
        let below = path.strip_prefix(root).unwrap_or(Path::new(""));
        let below = if below.starts_with("..") { Path::new("") } else { below };
        is_it.then(|| Group { folder: mounted_at.join(below), mounted_at, is_v2 })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "36 32 0:33 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                      42 32 0:39 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";

    fn folders(cgroup: &str, mountinfo: &str) -> Vec<String> {
        // Collecting the components removes a slash at the end of the path.
        let text = |group: &Group| group.folder.components().collect::<PathBuf>().display().to_string();
        groups(cgroup, mountinfo).iter().map(text).collect()
    }

    #[test]
    fn a_group_is_found_in_every_kind_of_container() {
        let both = "5:cpu,cpuacct:/a\n4:memory:/system.slice/stria.service\n0::/user\n";
        let found = folders(both, V1);
        assert_eq!(
            found,
            ["/sys/fs/cgroup/memory/system.slice/stria.service", "/sys/fs/cgroup/unified/user"]
        );
        let v2 = "30 23 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";
        assert_eq!(folders("0::/a.slice/b.scope\n", v2), ["/sys/fs/cgroup/a.slice/b.scope"]);
        assert_eq!(folders("0::/\n", v2), ["/sys/fs/cgroup"], "a namespace of its own");
        // /proc/self/cgroup has the path on the host, and the container sees only the part below
        // its own cgroup.
        let docker = "36 32 0:33 /docker/77 /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        assert_eq!(folders("4:memory:/docker/77\n", docker), ["/sys/fs/cgroup/memory"]);
        assert_eq!(folders("4:memory:/docker/77/in\n", docker), ["/sys/fs/cgroup/memory/in"]);
        assert_eq!(folders("4:memory:/../78\n", V1), ["/sys/fs/cgroup/memory"]);
        assert_eq!(folders("4:cpu:/x\nrubbish\n", V1), Vec::<String>::new());
    }

    #[test]
    fn the_narrowest_group_on_the_way_up_counts() {
        let home = tempfile::tempdir().expect("a folder");
        let inner = home.path().join("outer/inner");
        std::fs::create_dir_all(&inner).expect("made");
        let write = |file: &str, text: &str| std::fs::write(home.path().join(file), text).expect("written");
        let group = |is_v2| Group { folder: inner.clone(), mounted_at: home.path().to_owned(), is_v2 };
        assert_eq!(group(true).limit_bytes(), None);
        write("outer/inner/memory.max", "max\n");
        assert_eq!(group(true).limit_bytes(), None);
        write("outer/memory.max", "536870912\n");
        assert_eq!(group(true).limit_bytes(), Some(512 * MIB));
        write("outer/inner/memory.high", "268435456\n");
        assert_eq!(group(true).limit_bytes(), Some(256 * MIB));
        write("outer/inner/memory.limit_in_bytes", "9223372036854771712\n");
        write("memory.limit_in_bytes", "1073741824\n");
        assert_eq!(group(false).limit_bytes(), Some(1024 * MIB));
    }

    #[test]
    fn the_budget_leaves_half_to_others() {
        let budgets = [64 << 10, 2048, 1024, 512, 256, 0].map(|mib| memory_budget(mib * MIB) / MIB);
        assert_eq!(budgets, [16 << 10, 512, 256, 256, 128, 256]);
        assert_eq!(mem_total_bytes("MemFree: 1 kB\nMemTotal:       16384 kB\n"), 16 * MIB);
    }
}
