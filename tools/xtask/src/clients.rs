//! `cargo xtask clients`: tests a server with real S3 clients, each of which has a program of its
//! own in `tools/clients` or `tools/clients-rust`.
//!
//! Invariant: a client counts as passed only when its program ran to its end and printed what it
//! checked; a client that cannot be installed is skipped, never passed. The server and its
//! data are removed afterwards.

pub mod console;
mod page;
pub mod programs;
mod server;

use std::{
    io::Read,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    time::Instant,
};

use self::{
    programs::{Environment, Places, Program, Source},
    server::Server,
};
use crate::run::{Profile, Programs, target};

/// One row of docs/how-to/clients.md.
struct Client {
    name: &'static str,
    program: Program,
    source: Source,
    /// Whether CI tests the client. The others are tested only in the nightly tier.
    in_ci: bool,
    /// Flags that would disturb other clients. A client that has any gets a server of its own.
    server_flags: &'static [&'static str],
    /// Whether the program runs the `stria` command, whose path it gets in `STRIA_CLIENTS_BINARY`.
    runs_stria: bool,
}

impl Client {
    const fn own(name: &'static str, program: Program) -> Self {
        Self { name, program, source: Source::Program, in_ci: false, server_flags: &[], runs_stria: false }
    }

    const fn python(name: &'static str, file: &'static str) -> Self {
        Self::own(name, Program::Python(Environment::Base, file, None))
    }

    const fn data(name: &'static str, file: &'static str) -> Self {
        Self::own(name, Program::Python(Environment::Data, file, None))
    }

    /// A check against one of AWS's own descriptions of S3.
    const fn model(name: &'static str, file: &'static str) -> Self {
        Self::own(name, Program::Python(Environment::Model, file, None))
    }

    /// boto3, with this proxy between it and the server, configured as
    /// docs/how-to/tls-and-proxies.md says.
    const fn proxy(name: &'static str) -> Self {
        let program = Program::Python(Environment::Base, "proxies.py", Some(name));
        Self::own(name, program).from(Source::Debian(name, name))
    }

    const fn shell(name: &'static str, file: &'static str) -> Self {
        Self::own(name, Program::Shell(file))
    }

    /// Says where the client itself comes from, if not with its program.
    const fn from(mut self, source: Source) -> Self {
        self.source = source;
        self
    }

    const fn with_server_flags(mut self, flags: &'static [&'static str]) -> Self {
        self.server_flags = flags;
        self
    }

    const fn runs_stria(mut self) -> Self {
        self.runs_stria = true;
        self
    }

    const fn in_ci(mut self) -> Self {
        self.in_ci = true;
        self
    }
}

const CLIENTS: &[Client] = &[
    Client::python("boto3", "boto.py").in_ci(),
    Client::own("boto3-when-required", Program::Python(Environment::Base, "boto.py", Some("when_required"))),
    Client::python("boto3-iam", "iam.py").in_ci(),
    Client::model("service-model", "service_model.py").in_ci(),
    Client::model("powertools", "powertools.py")
        .with_server_flags(&["--lifecycle-day-seconds=2", "--outbox-limit=100", "--bucket-pgs=1"])
        .in_ci(),
    Client::python("lock-race", "lock_race.py"),
    Client::python("protection", "protection.py"),
    Client::python("minio-py", "minio_py.py"),
    Client::python("minio-py-admin", "minio_admin.py"),
    Client::shell("aws-cli", "aws_cli.sh").in_ci(),
    Client::shell("s3cmd", "s3cmd.sh"),
    Client::own("s3fs-fsspec", Program::Python(Environment::S3fs, "fsspec_s3fs.py", None)),
    Client::python("smart_open", "smart_open_py.py"),
    Client::data("pyarrow", "pyarrow_py.py"),
    Client::data("polars", "polars_py.py"),
    Client::data("duckdb-httpfs", "duckdb_py.py"),
    Client::data("s3-select", "s3_select.py").from(Source::GoTool("mc")),
    Client::data("opendal", "opendal_py.py"),
    Client::own("pyiceberg", Program::Python(Environment::Data, "tables.py", Some("pyiceberg"))),
    Client::own("deltalake", Program::Python(Environment::Data, "tables.py", Some("deltalake"))),
    Client::python("opentofu", "opentofu.py").from(Source::Conda),
    Client::own("object_store", Program::Cargo("clients-rust")),
    Client::shell("rclone", "rclone.sh").from(Source::Debian("rclone", "rclone")),
    Client::own("aws-sdk-rust", Program::Cargo("aws-sdk")),
    Client::own("aws-sdk-go", Program::Go("aws")),
    Client::own("minio-go", Program::Go("minio")),
    Client::own("go-sumdb", Program::Go("ledger")),
    Client::own("aws-sdk-js", Program::Node).in_ci(),
    Client::own("aws-sdk-java", Program::Java),
    Client::shell("s5cmd", "s5cmd.sh").from(Source::GoTool("s5cmd")),
    Client::shell("restic", "restic.sh").from(Source::GoTool("restic")),
    Client::shell("mc", "mc.sh").from(Source::GoTool("mc")),
    Client::shell("mc-admin", "mc_admin.sh").from(Source::GoTool("mc")),
    Client::python("registry", "registry.py").from(Source::GoTool("registry")),
    Client::shell("s3fs-fuse", "s3fs_fuse.sh").from(Source::Debian("s3fs", "s3fs")),
    Client::shell("aws-cli-v2", "aws_cli.sh").from(Source::Debian("awscli", "aws")),
    Client::python("undelete", "undelete.py")
        .with_server_flags(&["--default-undelete-window=1d"])
        .runs_stria()
        .in_ci(),
    Client::data("snapshots", "snapshots.py")
        .from(Source::All(&[Source::GoTool("restic"), Source::Debian("rclone", "rclone")]))
        .runs_stria(),
    Client::proxy("nginx"),
    Client::proxy("haproxy"),
    Client::proxy("caddy"),
];

/// The outcome of one client's test.
enum Verdict {
    Passed,
    Failed,
    NotAvailable(&'static str),
}

struct Row {
    client: &'static Client,
    version: String,
    what: String,
    seconds: u64,
    verdict: Verdict,
}

impl Row {
    fn result(&self) -> String {
        match self.verdict {
            Verdict::Passed => "passed".to_owned(),
            Verdict::Failed => "FAILED".to_owned(),
            Verdict::NotAvailable(why) => format!("not available: {why}"),
        }
    }
}

#[derive(Default)]
struct Options {
    only: Vec<String>,
    binary: Option<PathBuf>,
    /// URL of a server that runs already.
    endpoint: Option<String>,
    quick: bool,
    write: bool,
    /// Whether the clients use HTTPS, with the certificate of the end-to-end tests.
    tls: bool,
    /// Whether the server is a cluster of three hosts, of which each request goes to the next.
    cluster: bool,
    /// Whether the clients are only installed, and nothing is tested.
    install: bool,
}

/// The names of all clients.
pub fn names() -> impl Iterator<Item = &'static str> {
    CLIENTS.iter().map(|client| client.name)
}

/// The names of the clients that CI tests.
pub fn quick_names() -> impl Iterator<Item = &'static str> {
    CLIENTS.iter().filter(|client| client.in_ci).map(|client| client.name)
}

/// Tests the server with all clients, or with those that are named.
pub fn run(arguments: &[String]) -> ExitCode {
    match parse(arguments).and_then(|options| run_clients(&options)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(message) => {
            eprintln!("clients: {message}");
            ExitCode::FAILURE
        }
    }
}

fn parse(arguments: &[String]) -> Result<Options, String> {
    let mut options = Options::default();
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--binary" => options.binary = Some(arguments.next().ok_or("--binary needs a path")?.into()),
            "--endpoint" => {
                options.endpoint = Some(arguments.next().ok_or("--endpoint needs a URL")?.clone())
            }
            "--quick" => options.quick = true,
            "--write" => options.write = true,
            "--tls" => options.tls = true,
            "--cluster" => options.cluster = true,
            "--install" => options.install = true,
            name if CLIENTS.iter().any(|client| client.name == name) => options.only.push(name.to_owned()),
            other => {
                let known: Vec<&str> = CLIENTS.iter().map(|client| client.name).collect();
                return Err(format!("no client '{other}'; known: {}", known.join(", ")));
            }
        }
    }
    if options.write && (options.quick || options.tls || options.cluster) {
        return Err("the page shows whole runs of one server over plain HTTP: --write goes without --quick, --tls and --cluster".into());
    }
    if options.cluster && (options.tls || options.endpoint.is_some()) {
        return Err(
            "--cluster starts its own hosts, with plain HTTP: it goes without --tls and --endpoint".into()
        );
    }
    Ok(options)
}

fn is_wanted(client: &Client, options: &Options) -> bool {
    match options.only.is_empty() {
        true => !options.quick || client.in_ci,
        false => options.only.iter().any(|only| only == client.name),
    }
}

fn run_clients(options: &Options) -> Result<bool, String> {
    let folder = target().join("clients");
    let folder = std::fs::create_dir_all(&folder).and_then(|()| folder.canonicalize());
    let folder = folder.map_err(|error| format!("{}: {error}", target().display()))?;
    let places = Places { folder: folder.clone() };
    let wanted = CLIENTS.iter().filter(|client| is_wanted(client, options));
    if options.install {
        // A client that cannot be installed is reported when it is to be tested.
        wanted.for_each(|client| drop(places.start_of(&client.program, &client.source)));
        return Ok(true);
    }
    let server = start(options, &folder)?;
    let mut rows = Vec::new();
    for client in wanted {
        println!("== {}", client.name);
        rows.push(match client.server_flags {
            [] => run_one(client, &places, &server, options)?,
            _ => run_with_own_server(client, &places, options)?,
        });
    }
    let stopped = server.stop();
    table(&rows);
    if let Err(message) = &stopped {
        println!("the server: {message}");
    }
    let passed = stopped.is_ok() && rows.iter().all(|row| !matches!(row.verdict, Verdict::Failed));
    if options.write {
        // The page also shows clients that failed.
        return page::write(&rows).map(|()| passed);
    }
    let stale = page::stale(&rows)?;
    stale.iter().for_each(|line| println!("{line}"));
    Ok(passed && stale.is_empty())
}

/// Starts the server that the options name, with its files below `folder`.
fn start(options: &Options, folder: &Path) -> Result<Server, String> {
    if let Some(endpoint) = &options.endpoint {
        return Server::running(endpoint, folder);
    }
    let program = server_binary(options)?;
    let started = match options.cluster {
        true => Server::start_cluster(&program, folder),
        false => Server::start(&Command::new(program), folder, options.tls, &[]),
    };
    started.map_err(|error| error.to_string())
}

fn server_binary(options: &Options) -> Result<PathBuf, String> {
    match &options.binary {
        Some(path) => path.canonicalize().map_err(|error| format!("{}: {error}", path.display())),
        None => Ok(Programs::build(Profile::Dev).ok_or("the server does not build")?.path("stria").into()),
    }
}

/// Tests a client against a standalone server with its flags, whichever server the others use.
fn run_with_own_server(client: &'static Client, places: &Places, options: &Options) -> Result<Row, String> {
    let program = Command::new(server_binary(options)?);
    let started = Server::start(&program, &places.folder.join(client.name), false, client.server_flags);
    let server = started.map_err(|error| error.to_string())?;
    let row = run_one(client, places, &server, options);
    server.stop().and(row)
}

fn run_one(
    client: &'static Client,
    places: &Places,
    server: &Server,
    options: &Options,
) -> Result<Row, String> {
    let mut row = Row { client, version: "-".into(), what: "-".into(), seconds: 0, verdict: Verdict::Failed };
    let mut program = match places.start_of(&client.program, &client.source) {
        Ok(program) => program,
        Err(why) => {
            stria_harness::skip::report(&format!("client {}", client.name), why);
            row.verdict = Verdict::NotAvailable(why);
            return Ok(row);
        }
    };
    let scratch = server.folder.join("scratch");
    let _ = std::fs::create_dir_all(&scratch);
    server.environment(&mut program);
    if client.runs_stria {
        program.env("STRIA_CLIENTS_BINARY", server_binary(options)?);
    }
    let quick = if options.quick { "1" } else { "0" };
    program.env("STRIA_CLIENTS_DIR", &scratch).env("STRIA_CLIENTS_QUICK", quick);
    program.env("STRIA_CLIENTS_NAME", client.name).stdout(Stdio::piped());
    // The time that a client takes does not include building it.
    let started = Instant::now();
    let (passed, printed) = match program.spawn() {
        Ok(mut child) => {
            let mut printed = String::new();
            let read = child.stdout.take().map(|mut stdout| stdout.read_to_string(&mut printed));
            let ended = child.wait().is_ok_and(|status| status.success());
            (ended && matches!(read, Some(Ok(_))), printed)
        }
        Err(error) => (false, format!("cannot start: {error}")),
    };
    row.seconds = started.elapsed().as_secs();
    let result = printed.lines().find_map(|line| line.strip_prefix("RESULT ")?.split_once('|'));
    match result {
        Some((version, what)) if passed => {
            (row.version, row.what, row.verdict) = (version.into(), what.into(), Verdict::Passed);
        }
        // A program that has not printed its last line, `RESULT`, ended early, whatever its exit
        // status is.
        _ => {
            print!("{printed}");
            row.what = "see the output of the run".into();
        }
    }
    Ok(row)
}

/// Starts a server with `command`. Returns whether it serves, prints `line` and shuts down
/// gracefully.
pub fn starts_with(command: Command, line: &str) -> bool {
    let says = |server: Server| {
        let is_printed = server.log().contains(line);
        server.stop().and(if is_printed { Ok(()) } else { Err(format!("it did not print '{line}'")) })
    };
    let started = Server::start(&command, &target().join("server"), false, &[]);
    let outcome = started.map_err(|error| error.to_string()).and_then(says);
    outcome.inspect_err(|message| println!("the server: {message}")).is_ok()
}

fn table(rows: &[Row]) {
    println!("\n| client | version | result | s | what ran |\n|---|---|---|---|---|");
    for row in rows {
        let (name, result) = (row.client.name, row.result());
        println!("| {name} | {} | {result} | {} | {} |", row.version, row.seconds, row.what);
    }
}
