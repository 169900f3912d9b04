//! The phases before and after the measurement. Unlike the measurement, they retry requests that
//! an overloaded server rejects.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use indicatif::ProgressBar;
use stria_base::limits::DELETE_KEYS_MAX;

use super::{
    BenchError, Benchmark, RequestError,
    client::{Client, key_number},
    threads,
};
use crate::{http::elements, progress};

/// The first pause before a retry. It doubles each time, so that all retries take five seconds.
const BACKOFF: Duration = Duration::from_millis(20);
const RETRIES: u32 = 8;

/// Sends `request` until it has another result than 503.
pub(super) async fn retry<T>(
    mut request: impl AsyncFnMut() -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    for attempt in 0..RETRIES {
        match request().await {
            Err(RequestError::Status { status: 503, .. }) => {
                tokio::time::sleep(BACKOFF * (1 << attempt)).await
            }
            outcome => return outcome,
        }
    }
    request().await
}

fn failure(
    benchmark: &Benchmark,
    action: &'static str,
    connection: usize,
    error: RequestError,
) -> BenchError {
    BenchError::Setup { action, endpoint: benchmark.endpoint(connection).to_string(), error }
}

/// Checks every endpoint, and creates the bucket if it is missing. Returns whether it was.
pub(super) fn open_bucket(benchmark: &Arc<Benchmark>) -> Result<bool, BenchError> {
    let reuses_objects = benchmark.workload.reuses_objects;
    threads::event_loop()?.block_on(async {
        let mut is_missing = false;
        for index in 0..benchmark.target.endpoints.len() {
            let mut client = Client::new(benchmark, index);
            match retry(async || Ok(elements(client.list(None, 1).await?, "Key").count())).await {
                Ok(1..) if !reuses_objects => {
                    return Err(BenchError::PrefixInUse(benchmark.target.prefix.clone()));
                }
                Ok(_) => {}
                Err(RequestError::Status { status: 404, .. }) if !reuses_objects => is_missing = true,
                Err(error) => return Err(failure(benchmark, "list the bucket", index, error)),
            }
        }
        if is_missing {
            let mut client = Client::new(benchmark, 0);
            let created = retry(async || client.create_bucket().await).await;
            created.map_err(|error| failure(benchmark, "create the bucket", 0, error))?;
        }
        Ok(is_missing)
    })
}

/// Whether the bucket is known to be versioned. Not every server or key may tell.
pub(super) fn is_versioned(benchmark: &Arc<Benchmark>) -> bool {
    let is_versioned = async { Client::new(benchmark, 0).is_versioned().await.unwrap_or(false) };
    threads::event_loop().is_ok_and(|event_loop| event_loop.block_on(is_versioned))
}

/// The state that the connections share while they write the objects.
struct Preparation {
    benchmark: Arc<Benchmark>,
    next_object: AtomicU64,
    has_failed: AtomicBool,
    bar: ProgressBar,
}

impl Preparation {
    async fn write(self: Arc<Self>, connection: usize) -> Result<(), BenchError> {
        let (benchmark, mut client) = (&self.benchmark, Client::new(&self.benchmark, connection));
        loop {
            if benchmark.plan.interrupt.is_set() {
                return Err(BenchError::Interrupted);
            }
            let object = self.next_object.fetch_add(1, Relaxed);
            if object >= benchmark.workload.objects.unwrap_or(0) || self.has_failed.load(Relaxed) {
                return Ok(());
            }
            if let Err(error) = retry(async || client.put(object).await).await {
                self.has_failed.store(true, Relaxed);
                return Err(failure(benchmark, "write the objects", connection, error));
            }
            self.bar.inc(1);
        }
    }
}

/// Writes the objects of the workload through all connections.
pub(super) fn write_objects(benchmark: &Arc<Benchmark>) -> Result<(), BenchError> {
    let preparation = Arc::new(Preparation {
        benchmark: benchmark.clone(),
        next_object: AtomicU64::new(0),
        has_failed: AtomicBool::new(false),
        bar: progress::bar(
            benchmark.plan.shows_progress,
            "Preparing",
            benchmark.workload.objects.unwrap_or(0),
        ),
    });
    let start = |thread| {
        let shared = preparation.clone();
        threads::spawn(async move || {
            let write = |connection| shared.clone().write(connection);
            threads::for_each_connection(&shared.benchmark, thread, write).await.into_iter().collect()
        })
    };
    let started: Vec<_> = (0..benchmark.workload.threads).map(start).collect();
    // Join all threads before reporting an error, so that none writes during the cleanup.
    let outcomes: Vec<_> = started.into_iter().map(|thread| thread.and_then(threads::join)).collect();
    outcomes.into_iter().collect()
}

/// Deletes the objects of the benchmark, of which there are about `expected`. They are those whose
/// key is the prefix and a number, because no key had the prefix at the start.
pub(super) fn clean_up(
    benchmark: &Arc<Benchmark>,
    expected: u64,
    created_bucket: bool,
) -> Result<(), RequestError> {
    let bar = progress::bar(benchmark.plan.shows_progress, "Cleaning up", expected);
    let runtime = threads::event_loop().map_err(std::io::Error::other)?;
    runtime.block_on(async {
        let (mut client, mut after) = (Client::new(benchmark, 0), None::<String>);
        loop {
            let list = async || Ok(client.list(after.as_deref(), DELETE_KEYS_MAX as u64).await?.to_owned());
            let page = retry(list).await?;
            let keys: Vec<&str> = elements(&page, "Key").collect();
            let objects: Vec<u64> =
                keys.iter().filter_map(|key| key_number(&benchmark.target.prefix, key)).collect();
            if objects.is_empty() {
                break;
            }
            retry(async || client.delete_objects(&objects).await).await?;
            bar.inc(objects.len() as u64);
            let last = keys.last().map(|key| (*key).to_owned());
            if last <= after {
                return Err(RequestError::Wrong("the listing does not advance".to_owned()));
            }
            after = last;
        }
        if !created_bucket {
            return Ok(());
        }
        match retry(async || client.delete_bucket().await).await {
            // Someone else has started to use the bucket.
            Err(RequestError::Status { status: 409, .. }) => Ok(()),
            outcome => outcome,
        }
    })
}
