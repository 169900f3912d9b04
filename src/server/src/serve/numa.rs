//! Chooses a CPU for each core, on the NUMA node of the drive that holds the core's volume.
//!
//! A core writes its log and its bodies to its own volume, so most of its I/O stays on one node.
//! Its memory follows: the thread is pinned before it allocates anything, and Linux places a page
//! on the node of the thread that first touches it.

use stria_config::{Config, machine};
use stria_datadir::volumes::VolumePath;
use stria_nvme::{Namespace, is_nvme_path, sysfs::BlockDevice};

/// Returns the CPU of each core; empty if the allowed CPUs are unknown. Blocks.
pub(super) fn place_cores(config: &Config, volumes: &[VolumePath]) -> Vec<usize> {
    let allowed = config.assignment.as_ref().map_or_else(machine::cpus, |assignment| assignment.cpus.clone());
    let near_drive =
        |core| volumes.get(core).and_then(numa_node).map(machine::cpus_of_node).unwrap_or_default();
    let preferred: Vec<_> = (0..usize::from(config.cores)).map(near_drive).collect();
    assign(&preferred, &allowed)
}

fn numa_node(volume: &VolumePath) -> Option<u32> {
    if is_nvme_path(&volume.path) {
        return Namespace::open(&volume.path).ok()?.numa_node();
    }
    // The file of a new volume does not exist yet.
    BlockDevice::of(&volume.path).or_else(|| BlockDevice::of(volume.path.parent()?))?.numa_node()
}

/// Gives each core a free CPU from its `preferred` ones if there is one, and otherwise any free
/// CPU. Cores share a CPU only if there are more cores than `allowed` CPUs.
fn assign(preferred: &[Vec<usize>], allowed: &[usize]) -> Vec<usize> {
    let mut free = allowed.to_vec();
    let mut take = |cpus: &Vec<usize>| Some(free.remove(free.iter().position(|cpu| cpus.contains(cpu))?));
    let local: Vec<Option<usize>> = preferred.iter().map(&mut take).collect();
    let mut others = free.into_iter().chain(allowed.iter().copied().cycle());
    local.into_iter().filter_map(|cpu| cpu.or_else(|| others.next())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_run_near_their_drives_while_cpus_are_free() {
        let (first, second, unknown) = (vec![0, 1], vec![2, 3], vec![]);
        let alternating = [second.clone(), first.clone(), second.clone(), first];
        assert_eq!(assign(&alternating, &[0, 1, 2, 3]), [2, 0, 3, 1]);
        let crowded = [unknown.clone(), second.clone(), second.clone(), second];
        assert_eq!(assign(&crowded, &[0, 1, 2, 3]), [0, 2, 3, 1]);
        assert_eq!(assign(&vec![unknown.clone(); 5], &[4, 6]), [4, 6, 4, 6, 4]);
        assert_eq!(assign(&[unknown], &[]), [0; 0]);
    }
}
