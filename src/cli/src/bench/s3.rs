//! The benchmarks of an S3 server: `put`, `get`, `head`, `delete`, `list`, `mixed` and `multipart`.

use std::time::{Duration, SystemTime};

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use stria_base::{Secret, units::MIB};
use stria_bench::{
    Interrupt,
    http::{Endpoint, Payload},
    s3::{self, BenchError, Mix, Operation, S3Workload, Target},
};

use super::{
    flags::{duration, option, optional_size, size, value},
    session::{self, Session},
};
use crate::{switch, target, target::normalize_url};

/// The number and the total size of the objects that are prepared for reading by default.
const OBJECTS: u64 = 2000;
const OBJECTS_BYTES_MAX: u64 = 256 * MIB;
/// The default number of connections per thread.
const CONNECTIONS_PER_THREAD: usize = 16;

/// Returns the subcommands.
pub(super) fn commands() -> [Command; 7] {
    let objects = |help| option("objects", "N", help).value_parser(value_parser!(u64));
    let prepared = || objects("Prepare this many objects [default: 2000, or as many as fit in 256 MiB]");
    let overwritten = || objects("Overwrite this many objects at random [default: write new objects]");
    let reuse = || {
        switch("reuse", "Use the objects that a run with --keep left under --prefix, and keep them")
            .requires("prefix")
    };
    let missing = switch("missing", "Read keys that do not exist").conflicts_with("once");
    let range = optional_size("range", "Read ranges of this size, at random multiples of it")
        .conflicts_with_all(["missing", "once"]);
    let once = || {
        switch("once", "Visit each of --objects once, without a warm-up, and end after the last")
            .requires("objects")
    };
    let page_size =
        option("page-size", "N", "List this many keys per request").value_parser(value_parser!(u64));
    let mix = option("mix", "WEIGHTS", "Choose requests with these weights").value_parser(value_parser!(Mix));
    let listed = objects("Prepare this many objects").default_value("10000");
    let deleted =
        objects("Prepare this many objects; the run ends when all are deleted").default_value("20000");
    let part_size = size("part-size", "8M", "Upload parts of this size");
    [
        command("put", "Write objects", "64K", [overwritten(), reuse(), once()]),
        command(
            "get",
            "Read random objects and verify their bytes",
            "64K",
            [prepared(), reuse(), once(), range, missing],
        ),
        command("head", "Read the metadata of random objects", "1K", [prepared(), reuse()]),
        command("delete", "Delete objects", "1K", [deleted])
            .mut_arg("warmup", |flag| flag.default_value("0s")),
        command(
            "list",
            "List pages that start at random keys",
            "1K",
            [listed, page_size.default_value("1000"), reuse()],
        ),
        command(
            "mixed",
            "Send a mix of GET, HEAD, PUT and DELETE",
            "64K",
            [prepared(), mix.default_value("get=45,head=30,put=15,delete=10")],
        ),
        command("multipart", "Upload objects in parts", "64M", [part_size, overwritten()]),
    ]
}

fn command<const N: usize>(
    name: &'static str,
    about: &'static str,
    default_size: &'static str,
    own: [Arg; N],
) -> Command {
    let count = |name, help| option(name, "N", help).value_parser(value_parser!(usize));
    let load = [
        count("connections", "Use this many connections, each with one request at a time")
            .default_value("16"),
        count(
            "threads",
            "Spread the connections over this many threads [default: one per 16 connections, at most one per CPU]",
        ),
        option(
            "rate",
            "N",
            "Start this many operations per second and count latency from their scheduled time (open loop)",
        )
        .value_parser(value_parser!(f64)),
        option("payload", "MODE", "Choose whether signatures cover the SHA-256 of bodies")
            .value_parser(["unsigned", "signed"])
            .default_value("unsigned"),
        switch("keep", "Keep the objects after the run"),
    ];
    let [endpoint, access @ ..] = target::flags();
    let several = "URL of the S3 server; repeat it to spread the connections over several nodes [default: the server that uses --data, or http://127.0.0.1:9000] [env: AWS_ENDPOINT_URL]";
    let server = [endpoint.help(several).action(ArgAction::Append).value_delimiter(',')]
        .into_iter()
        .chain(access)
        .chain([
            option(
                "region",
                "NAME",
                "Sign requests for this region [default: us-east-1] [env: AWS_REGION, AWS_DEFAULT_REGION]",
            ),
            option("bucket", "NAME", "Use this bucket; a missing one is created, and deleted afterwards")
                .default_value("stria-bench"),
            option("prefix", "PREFIX", "Start all keys with this unused prefix [default: a new one]"),
            duration(
                "timeout",
                "30s",
                Duration::from_millis(1),
                "Fail a request that makes no progress for this long",
            ),
            session::pid_flag(),
        ]);
    Command::new(name)
        .about(about)
        .arg(size("size", default_size, "Use objects of this size"))
        .args(own)
        .args(load)
        .args(server.map(|flag| flag.help_heading("Server")))
        .args(session::flags())
}

fn workload(name: &str, flags: &ArgMatches) -> S3Workload {
    let operation = match name {
        "put" => Operation::Put,
        "get" if flags.get_flag("missing") => Operation::GetMissing,
        "get" => match flags.get_one("range") {
            Some(&range_bytes) => Operation::GetRange { range_bytes },
            None => Operation::Get,
        },
        "head" => Operation::Head,
        "delete" => Operation::Delete,
        "list" => Operation::List { page_keys: value(flags, "page-size") },
        "mixed" => Operation::Mixed(value(flags, "mix")),
        "multipart" => Operation::Multipart { part_bytes: value(flags, "part-size") },
        _ => unreachable!("`commands` defines no {name}"),
    };
    let (object_bytes, connections): (u64, usize) = (value(flags, "size"), value(flags, "connections"));
    let default_objects = (OBJECTS_BYTES_MAX / object_bytes.max(1)).clamp(1, OBJECTS);
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    S3Workload {
        operation,
        object_bytes,
        objects: flags.get_one("objects").copied().or(operation.needs_objects().then_some(default_objects)),
        connections,
        threads: flags
            .get_one("threads")
            .copied()
            .unwrap_or(connections.div_ceil(CONNECTIONS_PER_THREAD).min(cpus)),
        rate: flags.get_one("rate").copied(),
        payload: if value::<String>(flags, "payload") == "signed" {
            Payload::Signed
        } else {
            Payload::Unsigned
        },
        reuses_objects: matches!(flags.try_get_one("reuse"), Ok(Some(true))),
        keeps_objects: flags.get_flag("keep"),
        is_single_pass: matches!(flags.try_get_one("once"), Ok(Some(true))),
    }
}

fn target(flags: &ArgMatches) -> Result<Target, String> {
    let access = target::Target::new(flags)?;
    let urls = match flags.get_many::<String>("endpoint") {
        Some(urls) => urls.map(|url| normalize_url(url)).collect(),
        None => vec![access.endpoint()?.url],
    };
    let endpoints = urls.iter().map(|url| Endpoint::resolve(url)).collect::<Result<_, _>>();
    let endpoints = endpoints.map_err(|error| error.to_string())?;
    let signing = access.credentials()?;
    let region = flags.get_one("region").cloned().or_else(|| target::variable("AWS_REGION"));
    let new_prefix = || {
        let now_ns = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_nanos());
        format!("bench-{now_ns:x}/")
    };
    Ok(Target {
        endpoints,
        credentials: signing.credentials,
        session_token: signing.session_token.map(Secret),
        region: region
            .or_else(|| target::variable("AWS_DEFAULT_REGION"))
            .unwrap_or_else(|| "us-east-1".to_owned()),
        bucket: value(flags, "bucket"),
        prefix: flags.get_one("prefix").cloned().unwrap_or_else(new_prefix),
        timeout: value(flags, "timeout"),
    })
}

/// Runs the benchmark `name`, and returns the exit status.
pub(super) fn run(name: &str, flags: &ArgMatches) -> Result<u8, String> {
    let (workload, target) = (workload(name, flags), target(flags)?);
    let mut session = Session::new(flags, &workload.describe())?;
    if workload.is_single_pass {
        session.plan.warmup = Duration::ZERO;
    }
    // If this fails, connections above the limit fail and are reported as errors.
    let _ = stria_runtime::raise_descriptor_limit();
    let outcome = s3::run(&target, &workload, &session.plan);
    let status = match outcome {
        Ok(measurement) => session.finish(measurement)?,
        Err(BenchError::Interrupted) => Interrupt::EXIT_STATUS,
        Err(error) => return Err(error.to_string()),
    };
    if workload.keeps_objects {
        eprintln!("kept the objects in {}/{}", target.bucket, target.prefix);
    }
    Ok(status)
}
