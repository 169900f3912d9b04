//! `cargo xtask s3-tests DIR`: runs a checkout of ceph/s3-tests against a new server.
//!
//! Invariant: the command passes only if every test has the outcome that
//! `tools/s3-tests/expected.txt` predicts. It never writes to the checkout.

mod outcomes;
#[cfg(test)]
mod tests;

use std::{
    error::Error,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use stria_harness::{Scratch, Setup, Topology};

use self::outcomes::{Expectations, OutcomeCounts, TestResult};
use crate::{
    clients::programs::{Environment, Places},
    run::{Profile, Programs, exit, output, succeeds, target, top},
};

const USAGE: &str =
    "usage: cargo xtask s3-tests DIR [--binary PATH] [--topology drive|drives|hosts] [--core] [FILTER]";
/// The commit of the suite that the expectations describe.
const COMMIT: &str = "8f0ae7b404a3a2fcf7038bf1e6bf29544fe9b6a3";
/// The pages that publish the counts.
const PAGES: [&str; 4] = [
    "README.md",
    "docs/internals/testing.md",
    "docs/reference/features.md",
    "docs/reference/s3-compatibility.md",
];
/// The phases that `stria_gate.py` defines, each with its number of worker processes.
const PHASES: [(&str, u8); 3] = [("serial", 0), ("parallel", 4), ("sleeping", 12)];
const LIFECYCLE_DAY_SECONDS: &str = "10";

#[derive(Default)]
struct Options {
    checkout: PathBuf,
    binary: Option<PathBuf>,
    topology: Topology,
    core_only: bool,
    /// An expression for pytest's `-k`.
    filter: Option<String>,
}

/// Runs the suite and compares its outcomes with the expected ones.
pub fn run(arguments: &[String]) -> ExitCode {
    match parse(arguments).and_then(|options| gate(&options)) {
        Ok(passed) => exit(passed),
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn parse(arguments: &[String]) -> Result<Options, Box<dyn Error>> {
    let mut options = Options::default();
    let mut checkout = None;
    let mut words = arguments.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "--binary" => options.binary = Some(words.next().ok_or(USAGE)?.into()),
            "--topology" => options.topology = words.next().ok_or(USAGE)?.parse()?,
            "--core" => options.core_only = true,
            _ if word.starts_with('-') || options.filter.is_some() => return Err(USAGE.into()),
            _ if checkout.is_none() => checkout = Some(word),
            _ => options.filter = Some(word.clone()),
        }
    }
    options.checkout = checkout.ok_or(USAGE)?.into();
    Ok(options)
}

fn gate(options: &Options) -> Result<bool, Box<dyn Error>> {
    check_checkout(&options.checkout)?;
    let expected = Expectations::parse(&read(&sources().join("expected.txt"))?)?;
    let results = run_suite(options, &expected)?;
    if results.is_empty() {
        return Err("no test was selected".into());
    }
    let core = OutcomeCounts::of(results.iter().filter(|result| result.is_core));
    let all = OutcomeCounts::of(results.iter());
    let mut problems = expected.mismatches(&results);
    if options.filter.is_none() && !options.core_only {
        problems.extend(expected.stale_entries(&results));
        if problems.is_empty() {
            for page in PAGES {
                let text = read(&top().join(page))?;
                let missing = [core, all].into_iter().filter(|counts| !counts.are_published_in(&text));
                problems.extend(missing.map(|counts| format!("{page} must say \"{}\"", counts.ratio())));
            }
        }
    }
    println!("core: {core}\nall:  {all}");
    for problem in &problems {
        eprintln!("error: {problem}");
    }
    Ok(problems.is_empty())
}

/// Requires the pinned commit without local changes, because the counts claim that.
fn check_checkout(checkout: &Path) -> Result<(), String> {
    let git = |words: &[&str]| output(Command::new("git").arg("-C").arg(checkout).args(words));
    let is_pinned = git(&["rev-parse", "HEAD"]).is_some_and(|head| head.trim() == COMMIT);
    if is_pinned && git(&["--no-optional-locks", "status", "--porcelain"]).as_deref() == Some("") {
        return Ok(());
    }
    Err(format!("{} is not an unmodified checkout of ceph/s3-tests at {COMMIT}", checkout.display()))
}

fn run_suite(options: &Options, expected: &Expectations) -> Result<Vec<TestResult>, Box<dyn Error>> {
    let venv = Places { folder: target().join("clients") }.venv(Environment::S3Tests)?;
    let folder = target().join("s3-tests");
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    fs::create_dir_all(&folder)?;
    let data = Scratch::new()?;
    let setup = Setup { log: Some(folder.join("server.log")), ..setup(options, data.path())? };
    let server = setup.start()?;

    let mut configure = python(&venv);
    configure.arg(sources().join("configure.py")).arg(&folder).arg(setup.endpoint());
    if !succeeds(configure.arg(&setup.access_key).arg(&setup.secret_key).arg(LIFECYCLE_DAY_SECONDS)) {
        return Err("cannot configure the suite\nhint: it needs Python 3.14 or later".into());
    }
    let mut results = Vec::new();
    for (phase, workers) in PHASES {
        let run = |name: &str, tests: &str, workers: u8| {
            let mut pytest = pytest(&venv, options);
            pytest.arg(format!("s3tests/functional/{tests}")).arg(format!("--numprocesses={workers}"));
            pytest.arg(format!("--phase={phase}")).env("S3TEST_CONF", folder.join(format!("{phase}.conf")));
            collect(pytest, &folder.join(name))
        };
        println!("== {phase} tests, with logs in {}", folder.display());
        for mut result in run(phase, "", workers)? {
            if expected.allows_retry(&result) {
                println!("{} failed and depends on timing; repeating it alone", result.test);
                let name = format!("retry-{}", results.len());
                result = run(&name, &result.test, 0)?.pop().unwrap_or(result);
            }
            results.push(result);
        }
    }
    server.stop()?;
    Ok(results)
}

/// Runs pytest and returns its results. It writes the files `stem.log` and `stem.jsonl`.
fn collect(mut pytest: Command, stem: &Path) -> Result<Vec<TestResult>, Box<dyn Error>> {
    let log = stem.with_extension("log");
    let outcomes = stem.with_extension("jsonl");
    let status =
        pytest.arg(format!("--outcomes={}", outcomes.display())).stdout(File::create(&log)?).status()?;
    // With 1, tests have failed. With 5, the filter has selected none of this phase.
    if !matches!(status.code(), Some(0 | 1 | 5)) {
        return Err(format!("pytest ended with {status}\nhint: see {}", log.display()).into());
    }
    Ok(read(&outcomes)?.lines().map(TestResult::parse).collect::<Result<_, _>>()?)
}

fn setup(options: &Options, data: &Path) -> Result<Setup, Box<dyn Error>> {
    let binary = match &options.binary {
        Some(binary) => binary.clone(),
        None => Programs::build(Profile::Dev).ok_or("cannot build the server")?.path("stria").into(),
    };
    // The logging tests expect one log object, and each core writes its own.
    let mut setup = Setup { cores: Some(1), ..Setup::small(&binary, data, options.topology)? };
    if options.topology == Topology::Drive {
        setup = setup.with_flags(&["--sync=none"]);
    }
    Ok(setup.with_flags(&[
        format!("--config={}", sources().join("identities.toml").display()).as_str(),
        format!("--lifecycle-day-seconds={LIFECYCLE_DAY_SECONDS}").as_str(),
        "--access-log-interval=5s",
        "--bucket-defaults=classic",
        "--kms-key=testkey-1",
        "--kms-key=testkey-2",
        "--signature-v2=true",
        "--ssec-over-http=true",
    ]))
}

/// Returns a Python command that sees none of the user's credentials, proxies or pytest options.
fn python(venv: &Path) -> Command {
    let mut python = Command::new(venv.join("bin/python"));
    python.env_clear().env("HOME", venv).env("PYTHONPATH", sources());
    python.envs(std::env::var_os("LD_LIBRARY_PATH").map(|path| ("LD_LIBRARY_PATH", path)));
    python.env("PYTHONPYCACHEPREFIX", venv.join("bytecode"));
    python.env("AWS_DEFAULT_REGION", "us-east-1").env("AWS_MAX_ATTEMPTS", "2");
    python.env("AWS_EC2_METADATA_DISABLED", "true");
    python
}

fn pytest(venv: &Path, options: &Options) -> Command {
    let mut pytest = python(venv);
    pytest.current_dir(&options.checkout).args(["-m", "pytest"]);
    pytest.args(["-p", "stria_gate", "-p", "no:cacheprovider", "--timeout=600"]);
    // The other styles of traceback parse a file of 20,000 lines for every failure.
    pytest.args(["--quiet", "--tb=native", "--disable-warnings", "--show-capture=no"]);
    if options.core_only {
        pytest.args(["-m", "stria_core"]);
    }
    if let Some(filter) = &options.filter {
        pytest.arg("-k").arg(filter);
    }
    pytest
}

fn sources() -> PathBuf {
    top().join("tools/s3-tests")
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}
