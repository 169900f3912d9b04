//! Keeps each shard on the NUMA node of its drive, by choosing its core's CPU or else its core.
//!
//! A shard writes its log and its bodies to its own volume, so most of its I/O stays on one node.
//! Its memory follows: the thread is pinned before it allocates anything, and Linux places a page
//! on the node of the thread that first touches it.

use stria_base::CoreId;
use stria_config::machine;
use stria_datadir::volumes::VolumePath;
use stria_nvme::{Namespace, is_nvme_path, sysfs::BlockDevice};

/// Returns the CPUs near each volume, as far as they are known. Blocks while the drive hangs.
pub(super) fn nearby_cpus(volumes: &[VolumePath]) -> Vec<Vec<usize>> {
    volumes.iter().map(|volume| numa_node(volume).map(machine::cpus_of_node).unwrap_or_default()).collect()
}

/// Returns the CPU of each of `cores` cores, of which core `n` prefers `nearby[n]`. The result is
/// empty if the allowed CPUs are unknown.
pub(super) fn place_cores(cores: u16, nearby: &[Vec<usize>]) -> Vec<usize> {
    let preferred = (0..usize::from(cores)).map(|core| nearby.get(core).cloned().unwrap_or_default());
    assign(&preferred.collect::<Vec<_>>(), &machine::cpus())
}

/// Returns `count` different cores for the shards of a drive that has the CPUs `nearby`. Core `n`
/// runs on `cpus[n]` and already has `loads[n]` shards. A remote core counts as one shard busier.
pub(super) fn place_shards(count: u16, nearby: &[usize], cpus: &[usize], loads: &[usize]) -> Vec<CoreId> {
    let cost = |core: &usize| {
        let is_remote = !cpus.get(*core).is_some_and(|cpu| nearby.contains(cpu));
        (loads[*core] + usize::from(is_remote), is_remote)
    };
    let mut cores: Vec<usize> = (0..loads.len()).collect();
    cores.sort_by_key(cost);
    cores.into_iter().take(count.into()).map(|core| CoreId(core as u16)).collect()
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
    fn shards_prefer_nearby_cores_unless_those_are_much_busier() {
        let place = |loads: [usize; 4]| place_shards(2, &[12, 13], &[10, 11, 12, 13], &loads);
        assert_eq!(place([0, 0, 0, 0]), [CoreId(2), CoreId(3)]);
        assert_eq!(place([0, 0, 1, 1]), [CoreId(2), CoreId(3)]);
        assert_eq!(place([0, 1, 2, 1]), [CoreId(3), CoreId(0)]);
    }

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
