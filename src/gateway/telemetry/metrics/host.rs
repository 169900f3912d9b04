//! The CPU, memory, disk and network metrics of the machine, from /proc.
//!
//! A value that the kernel does not provide is omitted. Runs on the control thread.

use std::{fs, path::Path};

use super::Exposition;
use crate::telemetry::process::{TICKS_PER_SECOND, cpu_by_thread, value_of};

/// The first columns of the line `cpu` in /proc/stat.
const CPU_MODES: [&str; 8] = ["user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal"];
/// /proc/diskstats counts in this unit, whatever the device's sector size.
const SECTOR_BYTES: f64 = 512.0;

/// A counter of a device: its name, its help text, its column after the device's name, and the
/// factor that converts that to the metric's unit.
type DeviceCounter = (&'static str, &'static str, usize, f64);

const DISK_COUNTERS: [DeviceCounter; 3] = [
    ("stria_host_disk_read_bytes_total", "Bytes read from the block device.", 2, SECTOR_BYTES),
    ("stria_host_disk_written_bytes_total", "Bytes written to the block device.", 6, SECTOR_BYTES),
    ("stria_host_disk_busy_seconds_total", "Time in which the block device had I/O in flight.", 9, 0.001),
];
const NETWORK_COUNTERS: [DeviceCounter; 2] = [
    ("stria_host_network_received_bytes_total", "Bytes received on the interface.", 0, 1.0),
    ("stria_host_network_sent_bytes_total", "Bytes sent on the interface.", 8, 1.0),
];

fn numbers(text: &str) -> Vec<f64> {
    text.split_ascii_whitespace().map_while(|number| number.parse().ok()).collect()
}

/// Returns the name and the columns of each device in /proc/diskstats.
fn parse_disks(text: &str) -> impl Iterator<Item = (&str, Vec<f64>)> {
    text.lines().filter_map(|line| {
        let name = line.split_ascii_whitespace().nth(2)?;
        Some((name, numbers(line.split_once(name)?.1)))
    })
}

/// Returns the name and the columns of each interface in /proc/net/dev.
fn parse_interfaces(text: &str) -> impl Iterator<Item = (&str, Vec<f64>)> {
    text.lines().filter_map(|line| line.rsplit_once(':')).map(|(name, rest)| (name.trim(), numbers(rest)))
}

fn add_devices(out: &mut Exposition, counters: &[DeviceCounter], devices: &[(&str, Vec<f64>)]) {
    for (name, help, column, factor) in counters {
        let family = out.counter(name, help);
        for (device, columns) in devices {
            columns.get(*column).iter().for_each(|value| family.add(&[("device", device)], **value * factor));
        }
    }
}

/// Adds the metrics of the machine, and the CPU time of each data core.
pub fn host(out: &mut Exposition) {
    let read = |file: &str| fs::read_to_string(format!("/proc/{file}")).unwrap_or_default();
    let family = out.counter("stria_core_cpu_seconds_total", "CPU time used by the core's thread.");
    for (thread, seconds) in cpu_by_thread() {
        thread.strip_prefix("core-").iter().for_each(|core| family.add(&[("core", core)], seconds));
    }
    let family = out.counter("stria_host_cpu_seconds_total", "Time that all CPUs have spent in this mode.");
    for (mode, ticks) in CPU_MODES.iter().zip(numbers(read("stat").strip_prefix("cpu ").unwrap_or_default()))
    {
        family.add(&[("mode", mode)], ticks / TICKS_PER_SECOND);
    }
    let memory = read("meminfo");
    for (name, help, line) in [
        ("stria_host_memory_bytes", "Memory of the machine.", "MemTotal:"),
        ("stria_host_memory_available_bytes", "Memory that is available without swapping.", "MemAvailable:"),
    ] {
        value_of(&memory, line).iter().for_each(|kib| out.gauge(name, help).add(&[], kib * 1024.0));
    }
    let (disks, interfaces) = (read("diskstats"), read("net/dev"));
    // Partitions, and virtual devices such as loop devices, have no link to hardware.
    let disks =
        parse_disks(&disks).filter(|(name, _)| Path::new("/sys/block").join(name).join("device").exists());
    add_devices(out, &DISK_COUNTERS, &Vec::from_iter(disks));
    // A host of containers has one of these for each, under ever new names.
    let interfaces = parse_interfaces(&interfaces).filter(|(name, _)| !name.starts_with("veth"));
    add_devices(out, &NETWORK_COUNTERS, &Vec::from_iter(interfaces));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_come_from_the_columns_that_the_kernel_documents() {
        let mut out = Exposition::default();
        add_devices(
            &mut out,
            &DISK_COUNTERS,
            &Vec::from_iter(parse_disks(" 259 0 nvme0n1 1 2 3 4 5 6 7 8 9 2000 11\n")),
        );
        let interfaces = "Inter-| Receive\n face |bytes\n  eth0:100 2 3 4 5 6 7 8 900 10\n";
        add_devices(&mut out, &NETWORK_COUNTERS, &Vec::from_iter(parse_interfaces(interfaces)));
        let text = out.into_text();
        let values =
            text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
        let expected =
            ["\"nvme0n1\"} 1536", "\"nvme0n1\"} 3584", "\"nvme0n1\"} 2", "\"eth0\"} 100", "\"eth0\"} 900"];
        assert_eq!(Vec::from_iter(values.map(|(_, value)| value)), expected);
    }
}
