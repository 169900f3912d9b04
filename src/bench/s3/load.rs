//! The measured phase: every connection sends the requests of the workload until the run is over.

use std::{
    cell::RefCell,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use tokio::sync::Mutex;

use super::{
    BenchError, Benchmark, Mix, Operation, RequestError,
    client::{Client, Upload},
    setup::retry,
    threads,
};
use crate::{Measurement, Random, Recorder, Run, arrivals::ArrivalSchedule, recorder::count_error};

/// The pause after a connection error, so that an unreachable server does not cause a busy loop.
const RECONNECT_PAUSE: Duration = Duration::from_millis(10);
/// The share of its CPU time above which the client may limit the throughput.
const CLIENT_BUSY: f64 = 0.9;

/// A kind of request, which has its own statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestKind {
    Get,
    Head,
    Put,
    Delete,
    List,
    CreateUpload,
    UploadPart,
    CompleteUpload,
}

impl RequestKind {
    /// The kinds of a mixed workload, in the order of its weights.
    const MIXED: [Self; 4] = [Self::Get, Self::Head, Self::Put, Self::Delete];

    /// Returns the kinds that `operation` sends. Except in a mix, it starts with the first.
    fn of(operation: Operation) -> &'static [Self] {
        match operation {
            Operation::Put => &[Self::Put],
            Operation::Get | Operation::GetRange { .. } | Operation::GetMissing => &[Self::Get],
            Operation::Head => &[Self::Head],
            Operation::Delete => &[Self::Delete],
            Operation::List { .. } => &[Self::List],
            Operation::Mixed(_) => &Self::MIXED,
            Operation::Multipart { .. } => &[Self::CreateUpload, Self::UploadPart, Self::CompleteUpload],
        }
    }

    /// Chooses the request with which the next operation starts.
    fn choose(operation: Operation, random: &mut Random) -> Self {
        let Operation::Mixed(Mix(weights)) = operation else { return Self::of(operation)[0] };
        let mut ticket = random.below(weights.into_iter().map(u64::from).sum());
        for (kind, weight) in Self::MIXED.into_iter().zip(weights) {
            match ticket.checked_sub(weight.into()) {
                Some(rest) => ticket = rest,
                None => return kind,
            }
        }
        unreachable!("the ticket is below the sum of the weights")
    }

    /// The position of this kind among those of `operation`.
    fn index(self, operation: Operation) -> usize {
        Self::of(operation).iter().position(|kind| *kind == self).expect("the operation sends this kind")
    }

    fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Head => "head",
            Self::Put => "put",
            Self::Delete => "delete",
            Self::List => "list",
            Self::CreateUpload => "create-upload",
            Self::UploadPart => "upload-part",
            Self::CompleteUpload => "complete-upload",
        }
    }
}

/// The state that the connections of one thread share.
struct ThreadState {
    benchmark: Arc<Benchmark>,
    recorder: RefCell<Recorder>,
    /// The schedule of an open loop. Idle connections queue for it, so they take turns.
    arrivals: Option<Mutex<ArrivalSchedule>>,
    /// The next object of a workload that visits each once, shared by all threads.
    next_in_pass: Arc<AtomicU64>,
}

/// Generates the load of one connection.
struct Worker {
    thread: Rc<ThreadState>,
    index: usize,
    client: Client,
    random: Random,
    /// The number of new objects that this connection has written, and of those it has deleted.
    written: u64,
    deleted: u64,
    /// The last object that this connection wrote, if it should still exist.
    last_written: Option<u64>,
}

impl Worker {
    fn new(thread: Rc<ThreadState>, index: usize) -> Self {
        let now_ns = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_nanos() as u64);
        let (client, random) =
            (Client::new(&thread.benchmark, index), Random::new(now_ns ^ (index as u64) << 48));
        Self { thread, index, client, random, written: 0, deleted: 0, last_written: None }
    }

    /// Sends requests until the run is over. Returns the connection and its last written object.
    async fn run(mut self) -> Option<(Client, u64)> {
        loop {
            let started = match &self.thread.arrivals {
                Some(arrivals) => arrivals.lock().await.next_start().await,
                None => self.thread.recorder.borrow().next_start(),
            };
            let Some(started) = started else { break };
            if !self.execute(started).await {
                break;
            }
        }
        Some((self.client, self.last_written?))
    }

    /// Executes one operation. Returns false if there is no more work.
    async fn execute(&mut self, started: Instant) -> bool {
        let workload = &self.thread.benchmark.workload;
        let (operation, size, objects) =
            (workload.operation, workload.object_bytes, workload.objects.unwrap_or(0));
        let kind = match RequestKind::choose(operation, &mut self.random) {
            // A connection can only delete what it has written.
            RequestKind::Delete if operation != Operation::Delete && self.deleted == self.written => {
                RequestKind::Put
            }
            kind => kind,
        };
        let outcome = match (operation, kind) {
            (Operation::Multipart { part_bytes }, _) => {
                Box::pin(self.upload(started, part_bytes)).await;
                return true;
            }
            (Operation::Delete, _) => {
                let Some(object) = self.next_in_pass() else { return false };
                self.client.delete(object).await.map(|()| 0)
            }
            (Operation::Get, _) if workload.is_single_pass => {
                let Some(object) = self.next_in_pass() else { return false };
                self.client.get(object).await.map(|()| size)
            }
            (Operation::Put, _) if workload.is_single_pass => {
                let Some(object) = self.next_in_pass() else { return false };
                // Reading kept objects back would bring them into the cache before a later pass.
                let to_read_back = (!workload.keeps_objects).then_some(object);
                self.client.put(object).await.inspect(|()| self.last_written = to_read_back).map(|()| size)
            }
            (Operation::GetRange { range_bytes }, _) => {
                let object = self.random.below(objects);
                let offset = self.random.below(size / range_bytes) * range_bytes;
                self.client.get_range(object, offset, range_bytes).await.map(|()| range_bytes)
            }
            (Operation::List { page_keys }, _) => {
                let first = self.random.below(objects - page_keys + 1);
                self.client.list_objects(first, page_keys).await.map(|()| 0)
            }
            (Operation::GetMissing, _) => {
                self.client.get_missing(self.random.below(objects)).await.map(|()| 0)
            }
            (_, RequestKind::Get) => self.client.get(self.random.below(objects)).await.map(|()| size),
            (_, RequestKind::Head) => self.client.head(self.random.below(objects)).await.map(|()| 0),
            (_, RequestKind::Delete) => {
                let oldest = self.new_object(self.deleted);
                self.deleted += 1;
                self.last_written.take_if(|object| *object == oldest);
                self.client.delete(oldest).await.map(|()| 0)
            }
            _ => {
                let object = self.next_to_write();
                self.client.put(object).await.inspect(|()| self.last_written = Some(object)).map(|()| size)
            }
        };
        self.record(kind, started, outcome).await;
        true
    }

    /// Claims the next object that no connection has visited, if one is left.
    fn next_in_pass(&self) -> Option<u64> {
        let object = self.thread.next_in_pass.fetch_add(1, Ordering::Relaxed);
        (object < self.thread.benchmark.workload.objects?).then_some(object)
    }

    /// Returns the `nth` new object of this connection. New objects follow the prepared ones.
    fn new_object(&self, nth: u64) -> u64 {
        let workload = &self.thread.benchmark.workload;
        workload.objects.unwrap_or(0) + nth * workload.connections as u64 + self.index as u64
    }

    fn next_to_write(&mut self) -> u64 {
        let workload = &self.thread.benchmark.workload;
        match workload.objects {
            Some(objects) if !workload.operation.needs_objects() => self.random.below(objects),
            _ => {
                self.written += 1;
                self.new_object(self.written - 1)
            }
        }
    }

    /// Records a request that transferred `outcome` bytes, or failed. Returns whether it succeeded.
    async fn record(&self, kind: RequestKind, started: Instant, outcome: Result<u64, RequestError>) -> bool {
        let index = kind.index(self.thread.benchmark.workload.operation);
        match &outcome {
            Ok(bytes) => self.thread.recorder.borrow_mut().record(index, started, *bytes),
            Err(error) => {
                self.thread.recorder.borrow_mut().record_error(index, format!("{}: {error}", kind.name()))
            }
        }
        if matches!(outcome, Err(RequestError::Connection(_))) {
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
        outcome.is_ok()
    }

    /// Uploads one object in parts, or aborts the upload after an error or an interrupt.
    async fn upload(&mut self, started: Instant, part_bytes: u64) {
        let object = self.next_to_write();
        let (upload, outcome) = match self.client.create_upload(object).await {
            Ok(upload) => (Some(upload), Ok(0)),
            Err(error) => (None, Err(error)),
        };
        self.record(RequestKind::CreateUpload, started, outcome).await;
        let Some(mut upload) = upload else { return };
        if self.finish_upload(&mut upload, part_bytes).await {
            self.last_written = Some(object);
        } else if let Err(error) = retry(async || self.client.abort_upload(&upload).await).await {
            let error = RequestError::Wrong(format!("cannot abort the upload: {error}"));
            self.record(RequestKind::CompleteUpload, started, Err(error)).await;
        }
    }

    async fn finish_upload(&mut self, upload: &mut Upload, part_bytes: u64) -> bool {
        while upload.unsent.remaining() > 0 {
            let started = Instant::now();
            let outcome = self.client.upload_part(upload, part_bytes).await;
            if !self.record(RequestKind::UploadPart, started, outcome).await
                || self.thread.benchmark.plan.interrupt.is_set()
            {
                return false;
            }
        }
        let started = Instant::now();
        let outcome = self.client.complete_upload(upload).await;
        self.record(RequestKind::CompleteUpload, started, outcome.map(|()| 0)).await
    }
}

/// Runs the connections of one thread. Returns the errors of reading back their last objects.
async fn run_thread(
    benchmark: Arc<Benchmark>,
    index: usize,
    recorder: Recorder,
    next_in_pass: Arc<AtomicU64>,
) -> Result<Vec<RequestError>, BenchError> {
    let workload = &benchmark.workload;
    let arrivals = workload
        .rate
        .map(|rate| ArrivalSchedule::new(recorder.window().clone(), rate, index, workload.threads));
    let arrivals = arrivals.transpose().map_err(BenchError::Thread)?.map(Mutex::new);
    let state = Rc::new(ThreadState {
        benchmark: benchmark.clone(),
        recorder: recorder.into(),
        arrivals,
        next_in_pass,
    });
    let work = |connection| Worker::new(state.clone(), connection).run();
    let written = threads::for_each_connection(&benchmark, index, work).await;

    let state = Rc::into_inner(state).expect("all workers have ended");
    let mut recorder = state.recorder.into_inner();
    if let Some(arrivals) = state.arrivals.filter(|_| recorder.next_start().is_none()) {
        let mut random = Random::new(index as u64);
        for (due, count) in arrivals.into_inner().unsent() {
            let kind = RequestKind::choose(workload.operation, &mut random);
            recorder.record_unsent(kind.index(workload.operation), due, count);
        }
    }
    drop(recorder);

    let mut errors = Vec::new();
    for (mut client, object) in written.into_iter().flatten() {
        if benchmark.plan.interrupt.is_set() || !errors.is_empty() {
            break;
        }
        errors.extend(retry(async || client.get(object).await).await.err());
    }
    Ok(errors)
}

/// Runs the workload for the planned time.
pub(super) fn measure(benchmark: &Arc<Benchmark>) -> Result<Measurement, BenchError> {
    let Benchmark { target, workload, plan } = &**benchmark;
    let names: Vec<&str> = RequestKind::of(workload.operation).iter().map(|kind| kind.name()).collect();
    let next_in_pass = Arc::new(AtomicU64::new(0));
    let (run, recorders) = Run::start(plan, &names, workload.threads);
    let mut started = Vec::new();
    for (index, recorder) in recorders.into_iter().enumerate() {
        let (window, benchmark, next_in_pass) =
            (recorder.window().clone(), benchmark.clone(), next_in_pass.clone());
        let thread = threads::spawn(move || run_thread(benchmark, index, recorder, next_in_pass));
        started.push(thread.inspect_err(|_| window.close()));
    }
    let endpoints: Vec<String> = target.endpoints.iter().map(ToString::to_string).collect();
    let mut measurement = run.wait(workload.describe(), endpoints.join(", "));
    let outcomes: Vec<_> = started.into_iter().map(|thread| thread.and_then(threads::join)).collect();
    for outcome in outcomes {
        for error in outcome? {
            count_error(&mut measurement.errors, format!("reading back: {error}"), 1);
        }
    }
    let unvisited = workload.objects.unwrap_or(0).saturating_sub(next_in_pass.load(Ordering::Relaxed));
    if workload.is_single_pass && !workload.may_end_pass_early && unvisited > 0 && !measurement.interrupted {
        let message = "--duration ended before the object's turn; omit it with --once";
        count_error(&mut measurement.errors, message.to_owned(), unvisited);
    }
    measurement
        .operations
        .retain(|operation| names.len() == 1 || operation.latency.samples + operation.errors > 0);
    let available = measurement.seconds * workload.threads as f64;
    if measurement.client_cpu_seconds.is_some_and(|used| used > CLIENT_BUSY * available) {
        let warning = "the client's threads were saturated, so the server may be faster; raise --threads";
        measurement.warnings.push(warning.to_owned());
    }
    Ok(measurement)
}
