//! Constructors and value parsers for the flags of the benchmarks.

use std::{path::PathBuf, time::Duration};

use clap::{Arg, ArgMatches, value_parser};
use stria_bench::report::Tolerance;

const DURATION_MAX: Duration = Duration::from_secs(7 * 86_400);

/// Returns a flag that takes a value.
pub(super) fn option(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value).help(help)
}

/// Returns a flag whose value is a `PathBuf`.
pub(super) fn path(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    option(name, value, help).value_parser(value_parser!(PathBuf))
}

/// Returns a flag whose value is a `u64` of bytes.
pub(super) fn size(name: &'static str, default: &'static str, help: &'static str) -> Arg {
    optional_size(name, help).default_value(default)
}

/// Like [`size`], without a default.
pub(super) fn optional_size(name: &'static str, help: &'static str) -> Arg {
    let parse = |text: &str| stria_config::parse_size(text).ok_or("use a size such as 4096, 64K or 1M");
    option(name, "SIZE", help).value_parser(parse)
}

/// Returns a flag whose value is a `Duration` of at least `minimum`.
pub(super) fn duration(
    name: &'static str,
    default: &'static str,
    minimum: Duration,
    help: &'static str,
) -> Arg {
    let parse = move |text: &str| {
        let seconds = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        let duration = seconds.or_else(|| humantime::parse_duration(text).ok());
        duration.filter(|duration| (minimum..=DURATION_MAX).contains(duration)).ok_or_else(|| {
            format!("use a time from {} to 7d, such as 500ms, 30s or 5m", humantime::format_duration(minimum))
        })
    };
    option(name, "TIME", help).default_value(default).value_parser(parse)
}

/// Returns the flags that [`tolerance`] reads. They require the flag `comparison`.
pub(super) fn tolerances(comparison: &'static str) -> [Arg; 2] {
    let parse = |text: &str| {
        let percent = text.trim_end_matches('%').parse::<f64>().ok();
        percent.filter(|percent| *percent >= 0.0).ok_or("use a percentage, such as 10")
    };
    [
        option(
            "tolerance",
            "PERCENT",
            "Accept this change in throughput, median latency and server CPU time",
        )
        .default_value("10"),
        option("p99-tolerance", "PERCENT", "Accept this rise of the 99th percentile").default_value("50"),
    ]
    .map(|flag| flag.value_parser(parse).requires(comparison))
}

pub(super) fn tolerance(flags: &ArgMatches) -> Tolerance {
    Tolerance { percent: value(flags, "tolerance"), p99_percent: value(flags, "p99-tolerance") }
}

/// Returns the value of a flag that has a default.
pub(super) fn value<T: Clone + Send + Sync + 'static>(flags: &ArgMatches, name: &str) -> T {
    flags.get_one::<T>(name).expect("the flag has a default").clone()
}

/// Returns the value of a flag that the command may not have.
pub(super) fn optional<'a, T: Clone + Send + Sync + 'static>(
    flags: &'a ArgMatches,
    name: &str,
) -> Option<&'a T> {
    flags.try_get_one(name).ok().flatten()
}
