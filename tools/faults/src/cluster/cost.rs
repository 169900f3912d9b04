//! Compares the cost of a small write in a cluster with a standalone server.
//!
//! CPU time and latency are reported but not checked here; `latency` has its own check. Each server
//! has one data core.

use std::{io, path::Path};

use stria_harness::cluster::HostAddress;

use super::{
    harness::{Report, new_cluster},
    latency,
    rounds::{ROUNDS, cpu_us, form_with_one_primary, median, round, start_alone},
};
use crate::{options::Options, server::Server};

/// With how many connections at once a cluster is tried.
const CONNECTIONS: [usize; 3] = [1, 16, 64];

/// The commands `cluster --cost` and `cluster --far`. Returns true.
///
/// # Errors
/// When a server does not start or refuses a request, and those of [`latency::measure`].
pub fn run(options: &Options) -> io::Result<bool> {
    let (home, mut report) = (options.data.join(format!("cluster-cost-{}", options.seed)), Report::default());
    std::fs::create_dir_all(&home)?;
    let measure = if options.is_far { latency::measure } else { in_cluster };
    measure(options, &home, &mut report)?;
    std::fs::write(home.with_extension("txt"), report.text())?;
    std::fs::remove_dir_all(&home)?;
    Ok(true)
}

/// Writes through the host that has the primaries of all PGs, alternating with a standalone server.
fn in_cluster(options: &Options, home: &Path, report: &mut Report) -> io::Result<()> {
    let places = HostAddress::on_loopback(3)?;
    let mut hosts = form_with_one_primary(new_cluster(options, home, places)?, report)?;
    let (alone, at) = start_alone(&options.binary, &home.join("alone"))?;
    let servers: Vec<&Server> = hosts.servers().collect();
    for connections in CONNECTIONS {
        let (mut three, mut one) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            three.push(round(hosts.endpoints()[0], connections, &servers)?);
            one.push(round(at, connections, &[&alone])?);
        }
        report.line(&format!(
            "{connections:>3} connections: CPU time of a replica {:.1} us, of the primary {:.1}, alone {:.1}; p50 {:.0} us, alone {:.0}; {:.0} a second, alone {:.0}",
            median(&three, |round| cpu_us(round, 1..3)),
            median(&three, |round| cpu_us(round, 0..1)),
            median(&one, |round| cpu_us(round, 0..1)),
            median(&three, |round| round.total.latency.p50_us),
            median(&one, |round| round.total.latency.p50_us),
            median(&three, |round| round.total.per_second),
            median(&one, |round| round.total.per_second),
        ));
    }
    hosts.stop()
}
