//! The banner that `stria serve` prints when it is ready: addresses, main options and warnings.
//!
//! A WARNING line reports lost or missing data and its remedy. The root secret key is shown only
//! when it is new.

use std::{
    collections::BTreeSet,
    io::IsTerminal,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use stria_base::{Credentials, counted, units::print_size};
use stria_config::{BuildInfo, Config, IoBackend, machine, table::DAY_SECONDS};
use stria_peer::reachable_address;
use stria_store::ReplayReport;

use super::{Host, ShardReady, incarnation::StoreIdentity, memory::MemoryPlan};

/// The contents of the startup banner.
pub struct Banner<'a> {
    /// The host, which serves.
    pub host: &'a Host,
    /// The startup reports of its shards.
    pub ready: &'a [ShardReady],
}

impl Banner<'_> {
    /// Prints the banner, with these lines about the `drives` and these further `remarks`.
    pub fn print(&self, drives: &[String], remarks: &[String], print: &mut dyn FnMut(&str)) {
        let (host, config) = (self.host, &self.host.config);
        let endpoint = print_addresses(config, host.listen_address().unwrap_or(config.listen), print);
        let uring = config.io_backend != IoBackend::Epoll && host.backend_note.is_none();
        if !config.telemetry.cluster_name.is_empty() {
            print(&format!("  cluster     {}", config.telemetry.cluster_name));
        }
        drives.iter().for_each(|line| print(&format!("  {line}")));
        print(&format!(
            "  cores       {}   memory {}   I/O {}",
            config.cores,
            print_size(config.memory_bytes),
            if uring { "io_uring" } else { "epoll" }
        ));
        self.storage(print);
        print(&format!("  sync        {}", config.sync));
        self.recovered(print);
        self.notes(print);
        remarks.iter().for_each(|line| print(&format!("  {line}")));
        self.warnings(print);
        print_first_steps(config, &host.cores().identity, &endpoint, print);
        print(&format!("  ready after {} ms; Ctrl-C stops", host.started.elapsed().as_millis()));
    }

    /// Prints the back ends of the volumes.
    fn storage(&self, print: &mut dyn FnMut(&str)) {
        let backends: BTreeSet<&str> =
            self.ready.iter().filter_map(|shard| shard.disk_backend.as_deref()).collect();
        for backend in backends {
            print(&format!("  storage     {backend}"));
        }
    }

    fn recovered(&self, print: &mut dyn FnMut(&str)) {
        let sum =
            |of: fn(&ReplayReport) -> u64| self.ready.iter().map(|shard| of(&shard.report)).sum::<u64>();
        let (run_rows, frames, bytes) = (sum(|r| r.run_rows), sum(|r| r.frames), sum(|r| r.bytes));
        let ns = self.ready.iter().map(|shard| shard.report.ns).max().unwrap_or(0);
        if run_rows + frames > 0 {
            print(&format!(
                "  recovered   {} from checkpoints, {} ({}) in {} ms",
                counted(run_rows, "index row", "index rows"),
                counted(frames, "log frame", "log frames"),
                print_size(bytes),
                ns / 1_000_000
            ));
        }
        if self.ready.iter().any(|shard| shard.is_reading) {
            print("  starting    the index is still loading: reads are served, writes wait");
        }
    }

    /// Prints notes on the build, and on options whose effect may surprise the operator.
    fn notes(&self, print: &mut dyn FnMut(&str)) {
        if BuildInfo::current().is_development {
            print(&format!("  note        this is {}", BuildInfo::DEVELOPMENT_NOTICE));
        }
        if self.host.config.lifecycle_day_s != DAY_SECONDS {
            let seconds = self.host.config.lifecycle_day_s;
            print(&format!(
                "  note        a lifecycle day lasts {seconds} seconds; use this only for testing"
            ));
        }
        let there_is_bytes = machine::memory_bytes();
        if (1..self.host.config.memory_bytes).contains(&there_is_bytes) {
            print(&format!(
                "  note        the memory budget exceeds the {} available to this process, so the kernel may kill it; lower --memory",
                print_size(there_is_bytes)
            ));
        }
        let Config { index_bytes, process_memory_bytes, given, .. } = &self.host.config;
        if given.contains("index-memory") && *index_bytes == process_memory_bytes / 2 {
            print(&format!(
                "  note        the index gets {}, because --index-memory is limited to half of --memory",
                print_size(*index_bytes)
            ));
        }
        let plan = MemoryPlan::of(&self.host.config);
        let excess_bytes = plan.excess_bytes();
        let spare_bytes = there_is_bytes.checked_sub(self.host.config.memory_bytes);
        if let Some(cores) =
            spare_bytes.map(|bytes| plan.cores_within(bytes)).filter(|it| *it < self.host.config.cores)
        {
            print(&format!(
                "  WARNING     under load, this many cores can use more than the {} available to this process, so the kernel may kill it; set --cores {cores}",
                print_size(there_is_bytes)
            ));
        } else if excess_bytes > 0 {
            print(&format!(
                "  note        the memory limits add up to {}, which exceeds the budget; allow the process that much, raise --memory, or lower --cores, --index-memory or --service-memory",
                print_size((self.host.config.memory_bytes + excess_bytes).next_multiple_of(1 << 20))
            ));
        }
        if self.host.config.devices.len() > 1 && self.host.config.cluster.is_none() {
            print(
                "  note        --device has no redundancy, so one failed device loses data; --drive DEVICE has",
            );
        }
        if let Some(note) = &self.host.backend_note {
            print(&format!("  note        io_uring is not used: {note}"));
        }
    }

    /// Prints warnings about corrupt or missing data.
    fn warnings(&self, print: &mut dyn FnMut(&str)) {
        for shard in self.ready.iter().filter(|shard| shard.report.corrupt_logs > 0) {
            print(&format!(
                "  WARNING     {} a corrupt frame with acknowledged writes; their PGs are read-only",
                counted(shard.report.corrupt_logs, "log has", "logs have")
            ));
        }
        for missing in self.ready.iter().filter_map(|shard| shard.missing.as_deref()) {
            let missing = missing.replace('\n', "; ");
            print(&format!(
                "  WARNING     a drive is missing; requests for its data return 503 until you reattach it and restart: {missing}"
            ));
        }
        let damaged = self.ready.iter().map(|shard| shard.report.corrupt_checkpoints).sum::<u64>();
        if damaged > 0 {
            print(&format!(
                "  WARNING     {} corrupt; PGs that cannot be recovered from the log are read-only",
                counted(damaged, "part of the index checkpoint is", "parts of the index checkpoint are")
            ));
        }
        for key in &self.host.cores().identity.lost_keys {
            print(&format!(
                "  WARNING     root key {key} is missing from the encryption key file; objects encrypted with it return 500 until you restore it and restart"
            ));
        }
    }
}

/// Prints the first lines of a banner, and returns the URL of the S3 port.
fn print_addresses(config: &Config, listen: SocketAddr, print: &mut dyn FnMut(&str)) -> String {
    let endpoint = url(config, reachable_address(listen));
    print(&format!("stria {} is serving S3", env!("CARGO_PKG_VERSION")));
    let all = if listen.ip().is_unspecified() { "   on all addresses of this machine" } else { "" };
    print(&format!("  endpoint    {endpoint}   region {}{all}", config.region));
    if let Some(console) = &config.console {
        let origin =
            console.origin.clone().unwrap_or_else(|| url(config, reachable_address(config.admin_listen)));
        print(&format!("  console     {origin}{}{}", console.path, crate::admin::console::PATH));
    }
    let scheme = if config.admin_tls { "https" } else { "http" };
    print(&format!(
        "  admin       {scheme}://{}   /health /metrics /scrub",
        reachable_address(config.admin_listen)
    ));
    endpoint
}

/// Prints the root credentials, and a first command to try.
fn print_first_steps(config: &Config, identity: &StoreIdentity, endpoint: &str, print: &mut dyn FnMut(&str)) {
    let (Credentials { access_key, secret_key }, are_new, data) =
        (&identity.credentials, identity.are_new, &identity.directory);
    print(&format!("  access key  {access_key}"));
    // Output that is not a terminal often goes to a journal, which would retain the secret.
    let is_shown = are_new && std::io::stdout().is_terminal();
    let is_on_device = stria_datadir::raw::has_device_name(data);
    if is_shown {
        print(&format!("  secret key  {}", secret_key.0));
        print(match is_on_device {
            true => "  (new root credentials, kept on each drive)",
            false => "  (new root credentials, kept in credentials.json of the data directory, mode 0600)",
        });
    } else if is_on_device && config.root_secret_key.is_none() {
        print("  secret key  kept on each drive");
    } else if are_new {
        print(&format!("  secret key  new, in {}", data.join("credentials.json").display()));
    } else if config.root_secret_key.is_some() {
        print("  secret key  as configured");
    } else {
        print(&format!("  secret key  in {}", data.join("credentials.json").display()));
    }
    if !is_shown && config.root_secret_key.is_none() {
        print(&format!("              `stria credentials --data {}` prints both", data.display()));
    }
    let secret = if is_shown { secret_key.0.as_str() } else { "YOUR_SECRET_KEY" };
    print("");
    print("  try it:");
    print(&format!(
        "  AWS_ACCESS_KEY_ID={access_key} AWS_SECRET_ACCESS_KEY={secret} aws --endpoint-url {endpoint} --region {} s3 mb s3://first",
        config.region
    ));
}

fn url(config: &Config, address: SocketAddr) -> String {
    format!("{}://{address}", if config.tls.is_some() { "https" } else { "http" })
}

/// Returns the URL of the S3 port for local clients, which reach a wildcard address through
/// loopback.
pub(crate) fn local_endpoint(config: &Config, mut listen: SocketAddr) -> String {
    match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => listen.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => listen.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    url(config, listen)
}
