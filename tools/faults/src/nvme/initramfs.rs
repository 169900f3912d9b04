//! Builds the guest's root file system from this machine's kernel modules, BusyBox and libraries.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

use super::ensure;

/// The modules that the guest loads, besides their dependencies.
const MODULES: [&str; 8] = [
    "virtio_pci",
    "virtio_blk",
    "virtio_net",
    "crc32c_generic",
    "ext4",
    "nvme",
    "vfio-pci",
    "uio_pci_generic",
];
/// The libraries that the server loads at run time.
const SPDK_LIBRARIES: [&str; 7] = [
    "libspdk_log.so",
    "libssl.so",
    "librte_bus_pci.so",
    "librte_mempool.so",
    "libspdk_env_dpdk.so",
    "libspdk_sock_posix.so",
    "libspdk_nvme.so",
];

/// Mounts the file systems and starts a shell on the serial port. NVMe drives are not probed, so
/// that the test can choose the driver of each.
const INIT: &str = "#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs dev /dev
mount -t hugetlbfs huge /huge
for device in $(grep -l 0x010802 /sys/bus/pci/devices/*/class); do
  echo none > ${device%class}driver_override
done
for module in $(cat /modules/order); do insmod /modules/$module; done
ifconfig lo up; ifconfig eth0 10.0.2.15
mount /dev/vda /data
stty -echo
export LD_LIBRARY_PATH=/lib OPENSSL_CONF=/dev/null
ulimit -l unlimited
echo guest is up
while read -r line; do eval \"$line\" < /dev/null; echo exit status $?; done
";

/// Runs a shell command, and returns its output.
pub fn shell(command: &str) -> io::Result<String> {
    let output = Command::new("sh").args(["-c", command]).output()?;
    ensure(
        output.status.success(),
        format!("`{command}` failed: {}", String::from_utf8_lossy(&output.stderr)),
    )?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the release of an installed kernel that can poll NVMe commands: 6.5 or later.
pub fn kernel_release() -> Option<String> {
    let newest = shell("ls /boot | sed -n s/^vmlinuz-//p | (cat; echo 6.5) | sort -V | tail -n 1").ok()?;
    Some(newest.trim().to_owned()).filter(|release| Path::new("/lib/modules").join(release).exists())
}

/// Returns the files of SPDK's libraries, as the dynamic linker finds them; `None` if one is
/// missing.
pub fn spdk_libraries() -> Option<Vec<PathBuf>> {
    let path = std::env::var_os("LD_LIBRARY_PATH").unwrap_or_default();
    let cache = shell("ldconfig -p").unwrap_or_default();
    let cached =
        cache.lines().filter_map(|line| Some(Path::new(line.split_once("=> ")?.1).parent()?.to_owned()));
    let directories: Vec<PathBuf> = std::env::split_paths(&path).chain(cached).collect();
    let find = |name| directories.iter().map(|directory| directory.join(name)).find(|file| file.exists());
    SPDK_LIBRARIES.into_iter().map(find).collect()
}

/// Copies the shared libraries that `program` needs. The loader keeps its path, and all others go
/// into the directory that the guest searches.
fn copy_libraries(program: &Path, root: &Path) -> io::Result<()> {
    for line in shell(&format!("ldd '{}'", program.display()))?.lines() {
        let (target, source) = match line.split_whitespace().collect::<Vec<_>>()[..] {
            [name, "=>", path, _] => (root.join("lib").join(name), path),
            [path, _] if path.starts_with('/') => (root.join(&path[1..]), path),
            _ => continue,
        };
        fs::create_dir_all(target.parent().unwrap_or(root))?;
        fs::copy(source, target)?;
    }
    Ok(())
}

/// Writes the archive `home/initramfs`.
pub fn build(home: &Path, binary: &Path, kernel_release: &str) -> io::Result<()> {
    let root = home.join("root");
    for directory in
        ["bin", "data", "dev", "huge", "lib", "modules", "proc", "sys", "tmp", "var/run", "var/tmp"]
    {
        fs::create_dir_all(root.join(directory))?;
    }
    fs::write(root.join("init"), INIT)?;
    copy_libraries(binary, &root)?;
    for library in spdk_libraries().unwrap_or_default() {
        copy_libraries(&library, &root)?;
        fs::copy(&library, root.join("lib").join(library.file_name().unwrap_or_default()))?;
    }
    let mut order = Vec::new();
    let listed = shell(&format!("modprobe -S {kernel_release} -a --show-depends {}", MODULES.join(" ")))?;
    for module in listed.lines().filter_map(|line| line.strip_prefix("insmod ")?.split(' ').next()) {
        let name = module.rsplit('/').next().unwrap_or_default().trim_end_matches(".xz");
        if !order.contains(&name) {
            shell(&format!("xz -dcf '{module}' > '{}/modules/{name}'", root.display()))?;
            order.push(name);
        }
    }
    fs::write(root.join("modules/order"), order.join("\n"))?;
    shell(&format!("strip -o '{}/bin/stria' '{}'", root.display(), binary.display()))?;
    let pack = "chmod +x init && cp /bin/busybox bin/ && find . | cpio -o -H newc > ../initramfs";
    shell(&format!("cd '{}' && {pack}", root.display())).map(drop)
}
