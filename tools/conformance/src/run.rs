//! Runs cases on a few threads, each case on buckets and a connection of its own.
//!
//! Invariant: the buckets that a case created are removed, whether it passed or failed. Any thread.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::{
    check::{check, elements},
    expand::{Names, expand},
    http::{Connection, Response},
    iam,
    request::Request,
    script::{Case, Step},
    target::Target,
};

const THREADS: usize = 8;
/// Names by which the lines of a case call its buckets. The first bucket is created before the case
/// begins; the case may create the other two.
const BUCKETS: [&str; 3] = ["bucket", "bucket2", "bucket3"];

/// Number of connections for a request with the flag `@everywhere`: enough to reach several cores.
const CONNECTIONS_EVERYWHERE: usize = 8;

/// The result of a case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Skipped,
    /// The failed expectation, its request and the response.
    Failed(String),
}

/// Runs all cases. The outcomes are in the order of `cases`.
pub fn run(target: &Target, cases: &[Case]) -> Vec<Outcome> {
    let next = AtomicUsize::new(0);
    let prefix = format!("cf-{:08x}", random());
    let account = iam::account(target);
    let work = || {
        let mut done = Vec::new();
        loop {
            let at = next.fetch_add(1, Relaxed);
            let Some(case) = cases.get(at) else { return done };
            done.push((at, one(target, case, &format!("{prefix}-{at}"), &account)));
        }
    };
    let mut all: Vec<(usize, Outcome)> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(work)).collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("a case reports, it never panics"))
            .collect()
    });
    all.sort_by_key(|(at, _)| *at);
    all.into_iter().map(|(_, outcome)| outcome).collect()
}

fn random() -> u32 {
    getrandom::u32().unwrap_or(std::process::id())
}

fn one(target: &Target, case: &Case, bucket: &str, account: &str) -> Outcome {
    if !case.needs.iter().all(|need| target.offers(need)) {
        return Outcome::Skipped;
    }
    let target = &target.for_case(&case.needs);
    let mut names = Names::new();
    for (at, name) in BUCKETS.iter().enumerate() {
        let name_of = if at == 0 { bucket.to_owned() } else { format!("{bucket}-{}", at + 1) };
        names.insert((*name).into(), name_of);
    }
    for name in iam::NAMES {
        names.insert(name.into(), format!("{bucket}-{name}"));
    }
    names.insert("account".into(), account.into());
    names.insert("access_key".into(), target.access_key.clone());
    names.insert("region".into(), target.region.clone());
    names.insert("address".into(), target.addresses[0].clone());
    names.insert("alt_email".into(), target.alt_email.clone().unwrap_or_default());
    names.insert("domain".into(), target.domain.clone().unwrap_or_default());
    let mut session = Session::new(target);
    let made = session.send(&["PUT /".into()], &names).map(|(response, _)| response.status);
    let mut outcome = match made {
        Ok(200) => Outcome::Passed,
        other => Outcome::Failed(format!("the bucket cannot be made: {other:?}")),
    };
    for step in &case.steps {
        if outcome == Outcome::Passed {
            outcome = session.step(step, &mut names);
        }
    }
    for name in BUCKETS {
        session.remove(&names[name], &names);
    }
    if case.needs.iter().any(|need| need == "iam") {
        iam::clean(&mut session, &names);
    }
    outcome
}

/// The header that is sent when a bucket is emptied, because a case may leave versions that are
/// locked in governance mode.
const BYPASS: &str = "x-amz-bypass-governance-retention: true";

/// Requests to an endpoint, one after the other. Of a cluster each goes to the next host.
pub struct Session<'a> {
    target: &'a Target,
    /// A connection to each host, in the order of `Target::addresses`.
    connections: Vec<Option<Connection>>,
    /// The host that received the last request.
    host: usize,
}

impl<'a> Session<'a> {
    /// Nothing is sent yet.
    pub fn new(target: &'a Target) -> Self {
        let connections = target.addresses.iter().map(|_| None).collect();
        Self { target, connections, host: 0 }
    }

    fn close(&mut self) {
        self.connections.fill_with(|| None);
    }

    fn step(&mut self, step: &Step, names: &mut Names) -> Outcome {
        if !step.request.iter().any(|segment| segment == "@everywhere") {
            return self.step_once(step, names);
        }
        for _ in 0..CONNECTIONS_EVERYWHERE {
            self.close();
            let outcome = self.step_once(step, names);
            if outcome != Outcome::Passed {
                return outcome;
            }
        }
        Outcome::Passed
    }

    fn step_once(&mut self, step: &Step, names: &mut Names) -> Outcome {
        let (response, method) = match self.send(&step.request, names) {
            Ok(response) => response,
            Err(error) if step.expected.first().is_some_and(|expected| expected == "nothing") => {
                self.close();
                let closed = error.starts_with("closed");
                return if closed { Outcome::Passed } else { Outcome::Failed(error) };
            }
            Err(error) => return Outcome::Failed(format!("{}\n    {error}", step.request.join(" | "))),
        };
        let default = [String::from("200/204")];
        let expected = if step.expected.is_empty() { &default[..] } else { &step.expected };
        let Some(connection) = &mut self.connections[self.host] else {
            return Outcome::Failed("no connection".into());
        };
        let outcome = check(expected, &method, &response, connection, names);
        let closes = response.header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"));
        if closes || expected.iter().any(|demand| demand == "closed") {
            self.connections[self.host] = None;
        }
        outcome.map_or_else(
            |why| {
                let request: String = expand(names, &step.request.join(" | ")).chars().take(1500).collect();
                let body: String = response.text().chars().take(1500).collect();
                let (status, headers) = (response.status, &response.headers);
                Outcome::Failed(format!("{why}\n    {request}\n    {status} {headers:?}\n    {body}"))
            },
            |()| Outcome::Passed,
        )
    }

    /// Sends the request of a line. Returns the response and the method.
    ///
    /// # Errors
    /// When the line is not understood, or no whole response comes.
    pub fn send(&mut self, segments: &[String], names: &Names) -> Result<(Response, String), String> {
        let mut signer = self.target.signer();
        let request = Request::parse(segments, names, self.target, &mut signer)?;
        let (method, expects, ends) = (request.method.clone(), request.expects, request.ends);
        self.host = (self.host + 1) % self.connections.len();
        let address = &self.target.addresses[self.host];
        let (head, body) = request.encode(address, &signer);
        let connection = match &mut self.connections[self.host] {
            Some(connection) => connection,
            none => none.insert(Connection::open(address)?),
        };
        connection.write(&head);
        if expects {
            let first = connection.head()?;
            if first.status != 100 {
                return Ok((connection.body(&method, first)?, method));
            }
        }
        connection.write(&body);
        if ends {
            connection.end_writing();
        }
        let mut response = connection.response(&method)?;
        response.continued |= expects;
        Ok((response, method))
    }

    /// Removes a bucket and everything in it; a bucket that does not exist is no error.
    fn remove(&mut self, bucket: &str, names: &Names) {
        self.close();
        for _ in 0..8 {
            let done = self.send(&[format!("DELETE //{bucket}")], names);
            if !matches!(&done, Ok((response, _)) if response.status == 409) {
                return;
            }
            let listed = self.send(&[format!("GET //{bucket}?versions&encoding-type=url")], names);
            let text = listed.map(|(response, _)| response.text()).unwrap_or_default();
            for kind in ["Version", "DeleteMarker"] {
                let (keys, ids) =
                    (elements(&text, &format!("{kind}/Key")), elements(&text, &format!("{kind}/VersionId")));
                for (key, id) in keys.iter().zip(&ids) {
                    let key = key.replace('+', "%20");
                    let _ =
                        self.send(&[format!("DELETE //{bucket}/{key}?versionId={id}"), BYPASS.into()], names);
                }
            }
        }
    }
}
