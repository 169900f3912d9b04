//! The benchmarks of an S3 server: `put`, `get`, `head`, `delete`, `list`, `mixed` and `multipart`.

use std::time::{Duration, SystemTime};

use clap::{ArgAction, Args, Subcommand};
use stria_base::{Secret, units::MIB};
use stria_bench::{
    Interrupt,
    http::{Endpoint, Payload},
    s3::{self, BenchError, Mix, Operation, S3Workload, Target},
};

use super::{
    flags::{self, ServerPids},
    session::{IntervalFiles, Session, SessionArgs},
};
use crate::{
    flags::S3Flags,
    target::{self, normalize_url},
};

/// The number and the total size of the objects that are prepared for reading by default.
const OBJECTS: u64 = 2000;
const OBJECTS_BYTES_MAX: u64 = 256 * MIB;
/// The default number of connections per thread.
const CONNECTIONS_PER_THREAD: usize = 16;

const OVERWRITTEN: &str = "Overwrite this many objects at random [default: write new objects]";
const DELETED: &str = "Prepare this many objects; the run ends when all are deleted";
const ENDPOINTS: &str = "URL of the S3 server; repeat it to spread the connections over several hosts [default: the server that uses --data, or http://127.0.0.1:9000] [env: AWS_ENDPOINT_URL]";

#[derive(Subcommand)]
pub enum S3Benchmark {
    /// Write objects
    #[command(mut_arg("objects", |flag| flag.help(OVERWRITTEN)))]
    Put {
        #[command(flatten)]
        args: S3Args,
        #[command(flatten)]
        reuse: Reuse,
        #[command(flatten)]
        once: Once,
    },
    /// Read random objects and verify their bytes
    Get {
        #[command(flatten)]
        args: S3Args,
        #[command(flatten)]
        reuse: Reuse,
        #[command(flatten)]
        once: Once,
        /// Read ranges of this size, at random multiples of it
        #[arg(long, value_name = "SIZE", value_parser = flags::size, conflicts_with_all = ["missing", "once"])]
        range: Option<u64>,
        /// Read keys that do not exist
        #[arg(long, conflicts_with = "once")]
        missing: bool,
    },
    /// Read the metadata of random objects
    #[command(mut_arg("size", |flag| flag.default_value("1K")))]
    Head {
        #[command(flatten)]
        args: S3Args,
        #[command(flatten)]
        reuse: Reuse,
    },
    /// Delete objects
    #[command(
        mut_arg("size", |flag| flag.default_value("1K")),
        mut_arg("objects", |flag| flag.help(DELETED).default_value("20000")),
        mut_arg("warmup", |flag| flag.default_value("0s"))
    )]
    Delete(S3Args),
    /// List pages that start at random keys
    #[command(
        mut_arg("size", |flag| flag.default_value("1K")),
        mut_arg("objects", |flag| flag.help("Prepare this many objects").default_value("10000"))
    )]
    List {
        #[command(flatten)]
        args: S3Args,
        #[command(flatten)]
        reuse: Reuse,
        /// List this many keys per request
        #[arg(long, value_name = "N", default_value = "1000")]
        page_size: u64,
    },
    /// Send a mix of GET, HEAD, PUT and DELETE
    Mixed {
        #[command(flatten)]
        args: S3Args,
        /// Choose requests with these weights
        #[arg(long, value_name = "WEIGHTS", default_value = "get=45,head=30,put=15,delete=10")]
        mix: Mix,
    },
    /// Upload objects in parts
    #[command(
        mut_arg("size", |flag| flag.default_value("64M")),
        mut_arg("objects", |flag| flag.help(OVERWRITTEN))
    )]
    Multipart {
        #[command(flatten)]
        args: S3Args,
        /// Upload parts of this size
        #[arg(long, value_name = "SIZE", default_value = "8M", value_parser = flags::size)]
        part_size: u64,
    },
}

#[derive(Args)]
pub struct Reuse {
    /// Use the objects that a run with --keep left under --prefix, and keep them
    #[arg(long, requires = "prefix")]
    reuse: bool,
}

#[derive(Args)]
pub struct Once {
    /// Visit each of --objects once, without a warm-up; fail if --duration is given and ends first
    #[arg(long, requires = "objects")]
    once: bool,
}

// The server, and the place for the objects.
#[derive(Args)]
#[command(mut_arg("endpoint", |flag| flag.help(ENDPOINTS).action(ArgAction::Append).value_delimiter(',')))]
pub struct TargetArgs {
    #[command(flatten)]
    pub(super) server: S3Flags,
    /// Sign requests for this region [default: us-east-1] [env: AWS_REGION, AWS_DEFAULT_REGION]
    #[arg(long, value_name = "NAME", help_heading = "Server")]
    region: Option<String>,
    /// Use this bucket; a missing one is created, and deleted afterwards
    #[arg(long, value_name = "NAME", default_value = "stria-bench", help_heading = "Server")]
    bucket: String,
    /// Start all keys with this unused prefix [default: a new one]
    #[arg(long, help_heading = "Server")]
    prefix: Option<String>,
    /// Fail a request that makes no progress for this long
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = flags::duration::<1>)]
    #[arg(help_heading = "Server")]
    timeout: Duration,
}

#[derive(Args)]
pub struct S3Args {
    /// Use objects of this size
    #[arg(long, default_value = "64K", value_parser = flags::size)]
    size: u64,
    /// Prepare this many objects [default: 2000, or as many as fit in 256 MiB]
    #[arg(long, value_name = "N")]
    objects: Option<u64>,
    /// Use this many connections, each with one request at a time
    #[arg(long, value_name = "N", default_value = "16")]
    connections: usize,
    /// Spread the connections over this many threads [default: one per 16 connections, at most one
    /// per CPU]
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// Start this many operations per second and count latency from their scheduled time (open
    /// loop)
    #[arg(long, value_name = "N")]
    rate: Option<f64>,
    /// Choose whether signatures cover the SHA-256 of bodies
    #[arg(long, value_name = "MODE", default_value = "unsigned", value_parser = ["unsigned", "signed"])]
    payload: String,
    /// Keep the objects after the run
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    pids: ServerPids,
    #[command(flatten)]
    session: SessionArgs,
    #[command(flatten)]
    files: IntervalFiles,
}

pub(super) fn default_threads(connections: usize) -> usize {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    connections.div_ceil(CONNECTIONS_PER_THREAD).min(cpus)
}

fn workload(benchmark: S3Benchmark) -> (S3Workload, S3Args) {
    let (operation, args, reuses_objects, is_single_pass) = match benchmark {
        S3Benchmark::Put { args, reuse, once } => (Operation::Put, args, reuse.reuse, once.once),
        S3Benchmark::Get { args, reuse, once, range, missing } => {
            let operation = match range {
                Some(range_bytes) => Operation::GetRange { range_bytes },
                None if missing => Operation::GetMissing,
                None => Operation::Get,
            };
            (operation, args, reuse.reuse, once.once)
        }
        S3Benchmark::Head { args, reuse } => (Operation::Head, args, reuse.reuse, false),
        S3Benchmark::Delete(args) => (Operation::Delete, args, false, false),
        S3Benchmark::List { args, reuse, page_size } => {
            (Operation::List { page_keys: page_size }, args, reuse.reuse, false)
        }
        S3Benchmark::Mixed { args, mix } => (Operation::Mixed(mix), args, false, false),
        S3Benchmark::Multipart { args, part_size } => {
            (Operation::Multipart { part_bytes: part_size }, args, false, false)
        }
    };
    let default_objects = (OBJECTS_BYTES_MAX / args.size.max(1)).clamp(1, OBJECTS);
    let workload = S3Workload {
        operation,
        object_bytes: args.size,
        objects: args.objects.or(operation.needs_objects().then_some(default_objects)),
        connections: args.connections,
        threads: args.threads.unwrap_or(default_threads(args.connections)),
        rate: args.rate,
        payload: if args.payload == "signed" { Payload::Signed } else { Payload::Unsigned },
        reuses_objects,
        keeps_objects: args.keep,
        is_single_pass,
        may_end_pass_early: false,
    };
    (workload, args)
}

pub(super) fn target(args: &TargetArgs) -> Result<Target, String> {
    let access = args.server.target().map_err(|error| error.to_string())?;
    let mut urls = Vec::from_iter(args.server.endpoints().map(|url| normalize_url(url)));
    if urls.is_empty() {
        urls.push(access.endpoint()?.url);
    }
    let endpoints = urls.iter().map(|url| Endpoint::resolve(url)).collect::<Result<_, _>>();
    let endpoints = endpoints.map_err(|error| error.to_string())?;
    let signing = access.credentials()?;
    let region = args.region.clone().or_else(|| target::variable("AWS_REGION"));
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
        bucket: args.bucket.clone(),
        prefix: args.prefix.clone().unwrap_or_else(new_prefix),
        timeout: args.timeout,
    })
}

/// Runs the benchmark, and returns the exit status.
pub(super) fn run(benchmark: S3Benchmark) -> Result<u8, String> {
    let (workload, args) = workload(benchmark);
    let target = target(&args.target)?;
    let mut session = Session::new(args.session, args.files, args.pids.pid, &workload.describe())?;
    if workload.is_single_pass {
        session.plan_single_pass();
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
