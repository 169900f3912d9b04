//! Warns of development builds on either side of a benchmark.

use std::time::Duration;

use stria_bench::Measurement;
use stria_config::BuildInfo;

const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// Adds a warning if this program is a development build, and one if a measured server is.
pub(super) fn add_warnings(measurement: &mut Measurement) {
    let notice = BuildInfo::DEVELOPMENT_NOTICE;
    if BuildInfo::current().is_development {
        measurement.warnings.push(format!("the benchmark program is {notice}"));
    }
    // After Ctrl-C, the command must not wait for a server that may hang.
    if !measurement.interrupted && has_development_server(measurement) {
        measurement.warnings.push(format!("the server is {notice}"));
    }
}

/// Asks the endpoints for their `Server` header, until one does not respond. The requests are
/// anonymous, because only warp has the keys of its runs, and a refusal has the header too.
fn has_development_server(measurement: &Measurement) -> bool {
    // The benchmarks use no proxy either.
    let agent = stria_client::agent::config(PROBE_TIMEOUT).proxy(None).build().new_agent();
    let mut responses = measurement.endpoints().map_while(|url| agent.head(url).call().ok());
    responses.any(|it| it.headers().get("server").is_some_and(|name| name == BuildInfo::DEVELOPMENT_SERVER))
}
