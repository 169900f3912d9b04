//! Tests any S3 endpoint against the documented rules of S3, with one case per rule. A case sends
//! requests and compares the status, headers and XML of the responses.
//!
//! Invariant: exits 0 only when no case failed and at least one passed. It uses no crate of the
//! server, because a bug in shared code would affect both sides and stay undetected.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a tool is no data core")]

mod check;
mod date;
mod digest;
mod expand;
mod form;
mod http;
mod iam;
mod options;
mod report;
mod request;
mod run;
mod script;
mod server;
mod sign;
mod target;

use std::{process::ExitCode, time::Instant};

use options::Options;
use run::Outcome;
use script::Case;
use server::Server;

const HELP: &str = "\
stria-conformance [--endpoint http://HOST:PORT[,...] --access-key KEY --secret-key SECRET] [--region REGION]
                  [--alt-access-key KEY --alt-secret-key SECRET [--alt-email ADDRESS]] [--domain DOMAIN]
                  [--iam-access-key KEY --iam-secret-key SECRET]
                  [--binary PATH] [--topology drive|drives|hosts] [--hosts N]
                  [--filter AREA|CASE[,...]] [--junit FILE] [--json FILE] [--list]
Without --endpoint, a server is started in a temporary directory: on one drive, on four drives, or on three (or N) hosts.
Requests go to the hosts or endpoints in turn.
";

macro_rules! files {
    ($($name:literal)*) => { [$(($name, include_str!(concat!("../cases/", $name, ".cases")))),*] };
}

fn cases(filters: &[String]) -> Result<Vec<Case>, String> {
    let files = files!("iam" "iam-parameters" "iam-rights" "sts" "session-tags" "acl" "replication" "schema" "select" "auth" "batch" "config" "errors" "evaluation" "http" "lifecycle" "lock" "policy" "post" "checksums" "codes" "copy" "encryption" "tagging" "versions" "buckets" "conditionals" "listing" "multipart" "objects" "ranges" "unsupported");
    let mut all = Vec::new();
    for (name, text) in files {
        all.extend(script::parse(text).map_err(|error| format!("{name}: {error}"))?);
    }
    all.retain(|case| {
        let is_meant = |filter: &String| case.area() == filter || case.id.starts_with(filter.as_str());
        filters.is_empty() || filters.iter().any(is_meant)
    });
    Ok(all)
}

fn run_cases(options: &Options) -> Result<bool, String> {
    let cases = cases(&options.filters)?;
    if options.lists {
        cases.iter().for_each(|case| println!("{}: {}", case.id, case.rule));
        return Ok(true);
    }
    let given = options.target()?;
    let server =
        given.is_none().then(|| Server::start(options)).transpose().map_err(|error| error.to_string())?;
    let target = given.or_else(|| server.as_ref().map(|server| server.target.clone()));
    let target = target.ok_or("no endpoint")?;
    let start = Instant::now();
    let outcomes = run::run(&target, &cases);
    print!("{}", report::table(&cases, &outcomes, start.elapsed()));
    for (path, text) in
        [(&options.junit, report::junit(&cases, &outcomes)), (&options.json, report::json(&cases, &outcomes))]
    {
        if let Some(path) = path {
            std::fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))?;
        }
    }
    let skipped = outcomes.iter().filter(|outcome| **outcome == Outcome::Skipped).count();
    if skipped > 0 {
        let reason = format!("{skipped} need identities or a domain that the options do not name");
        stria_harness::skip::report("conformance cases", reason);
    }
    let failed = outcomes.iter().any(|outcome| matches!(outcome, Outcome::Failed(_)));
    if failed && let Some(server) = &server {
        eprintln!("the server's log:\n{}", server.log());
    }
    Ok(!failed && outcomes.contains(&Outcome::Passed))
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let options = match Options::parse(&words) {
        Ok(options) => options,
        Err(message) => {
            eprintln!("{message}\n\n{HELP}");
            return ExitCode::from(2);
        }
    };
    match run_cases(&options) {
        Ok(true) => stria_harness::skip::exit_code(ExitCode::SUCCESS),
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
#[cfg(test)]
mod tests {
    #[test]
    fn all_case_files_parse_and_ids_are_unique() {
        let cases = super::cases(&[]).expect("well-formed files");
        let mut ids: Vec<&str> = cases.iter().map(|case| case.id.as_str()).collect();
        ids.sort_unstable();
        let count = ids.len();
        ids.dedup();
        assert_eq!(ids.len(), count);
    }
}
