//! Benchmarks of any S3 endpoint.
//!
//! A benchmark has five phases:
//!
//! 1. It creates the bucket if that is missing, and checks that no object has its prefix.
//! 2. It writes the objects that the workload reads or deletes.
//! 3. It runs the workload. Each thread has its own event loop and share of the connections.
//! 4. It reads back the last object that each connection wrote.
//! 5. It deletes its objects, and the bucket if it created it, even after an error or an interrupt.
//!
//! The key of an object is the prefix followed by a number, and the key determines the body (see
//! [`Content`]). Every read can therefore be verified without shared state.

mod client;
mod load;
mod setup;
mod threads;
mod workload;

use std::{io, sync::Arc, time::Duration};

use stria_base::{Credentials, Secret};

pub use self::{
    client::{RequestError, object_key},
    workload::{Mix, Operation, S3Workload},
};
use crate::{Content, Measurement, Plan, http::Endpoint};

/// The servers to measure, and the place for the objects.
#[derive(Clone, Debug)]
pub struct Target {
    /// Servers of the same store. Connections are assigned to them in turn.
    pub endpoints: Vec<Endpoint>,
    /// The keys that sign the requests.
    pub credentials: Credentials,
    /// The session token of temporary credentials.
    pub session_token: Option<Secret>,
    /// The region in signatures, and of a new bucket.
    pub region: String,
    /// The bucket, which is addressed in the path.
    pub bucket: String,
    /// The start of every key.
    pub prefix: String,
    /// The longest wait for a server to make progress on a request.
    pub timeout: Duration,
}

/// A benchmark could not run.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The settings are out of range or contradict each other; the text is the message.
    #[error("{0}")]
    Settings(String),
    /// A request failed before the measurement.
    #[error("cannot {action} at {endpoint}: {error}\nhint: {}", error.hint())]
    Setup {
        /// The step that failed.
        action: &'static str,
        /// The server.
        endpoint: String,
        /// The failure of the request.
        #[source]
        error: RequestError,
    },
    /// The bucket already has objects with the prefix.
    #[error(
        "the bucket already has objects with the prefix '{0}'\nhint: choose another --prefix, or pass --reuse if they are from a run with --keep"
    )]
    PrefixInUse(String),
    /// A thread or its event loop could not be created.
    #[error("cannot start a client thread: {0}\nhint: lower --threads, or raise the limit with `ulimit -n`")]
    Thread(#[source] io::Error),
    /// A signal arrived before the measurement.
    #[error("interrupted")]
    Interrupted,
}

/// The settings that all threads of a benchmark share.
#[derive(Debug)]
struct Benchmark {
    target: Target,
    workload: S3Workload,
    plan: Plan,
}

impl Benchmark {
    fn new(target: &Target, workload: &S3Workload, plan: &Plan) -> Result<Arc<Self>, BenchError> {
        workload.validate(target).map_err(BenchError::Settings)?;
        Content::initialize();
        Ok(Arc::new(Self { target: target.clone(), workload: workload.clone(), plan: plan.clone() }))
    }

    fn endpoint(&self, connection: usize) -> &Endpoint {
        &self.target.endpoints[connection % self.target.endpoints.len()]
    }
}

/// Runs a benchmark. Requests that fail during the measurement are part of the result.
///
/// # Errors
/// See [`BenchError`].
pub fn run(target: &Target, workload: &S3Workload, plan: &Plan) -> Result<Measurement, BenchError> {
    let benchmark = Benchmark::new(target, workload, plan)?;
    let created_bucket = setup::open_bucket(&benchmark)?;
    let prepared = match workload.operation.needs_objects() && !workload.reuses_objects {
        true => setup::write_objects(&benchmark),
        false => Ok(()),
    };
    let mut outcome = prepared.and_then(|()| load::measure(&benchmark));
    if !workload.keeps_objects && !workload.reuses_objects {
        let expected = workload.objects.unwrap_or_else(|| outcome.as_ref().map_or(0, |it| it.total.count));
        let cause = match setup::clean_up(&benchmark, expected, created_bucket) {
            Err(error) => Some(error.to_string()),
            Ok(()) if !created_bucket && setup::is_versioned(&benchmark) => {
                Some("the bucket keeps their old versions".to_owned())
            }
            Ok(()) => None,
        };
        if let (Some(cause), Ok(measurement)) = (cause, &mut outcome) {
            let Target { bucket, prefix, .. } = target;
            measurement.warnings.push(format!("objects remain in {bucket}/{prefix}: {cause}"));
        }
    }
    outcome
}

/// Writes the objects of `workload` without measuring, and keeps them.
///
/// # Errors
/// See [`BenchError`].
pub fn fill(target: &Target, workload: &S3Workload) -> Result<(), BenchError> {
    let benchmark = Benchmark::new(target, workload, &Plan::default())?;
    setup::open_bucket(&benchmark)?;
    setup::write_objects(&benchmark)
}
