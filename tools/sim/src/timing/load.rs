//! Client load, and the experiments that measure its throughput and its latency.

use std::{
    cell::{Cell, RefCell},
    ops::Range,
    rc::Rc,
};

use super::{
    Report, seconds,
    testbed::{Request, Testbed},
};

/// The number of objects that GETs choose from, per drive. Nothing is cached.
const OBJECTS_PER_DRIVE: u64 = 2;
/// Beyond this many requests in flight the cluster is overloaded, and new ones count as failed.
const IN_FLIGHT_MAX: u64 = 1_000;

/// A request that has ended.
struct Sample {
    is_put: bool,
    started_ns: u64,
    /// `None` if the request has failed.
    latency_ns: Option<u64>,
}

/// Requests with Poisson arrivals. They do not wait for each other, so a stall delays many.
pub(super) struct OpenLoad {
    testbed: Rc<Testbed>,
    keys: Range<u64>,
    samples: RefCell<Vec<Sample>>,
    in_flight: Cell<u64>,
}

impl OpenLoad {
    /// Writes the objects that the load reads.
    pub(super) async fn prepare(testbed: &Rc<Testbed>) -> Rc<Self> {
        let settings = &testbed.settings;
        let keys = testbed.new_keys(OBJECTS_PER_DRIVE * settings.hosts * settings.drives);
        testbed.send_all(Request::Put { bytes: settings.request_bytes, holder: None }, keys.clone(), 8).await;
        Rc::new(Self { testbed: testbed.clone(), keys, samples: RefCell::default(), in_flight: Cell::new(0) })
    }

    /// Starts `count` requests, or fewer if it is dropped.
    pub(super) async fn run(self: &Rc<Self>, count: u64) {
        let world = &self.testbed.world;
        let mean_ns = 1e9 / self.testbed.settings.requests_per_s as f64;
        for _ in 0..count {
            let uniform = world.rng(|rng| rng.between(1, 1 << 32)) as f64 / (1_u64 << 32) as f64;
            self.testbed.sleep((-uniform.ln() * mean_ns) as u64).await;
            self.in_flight.update(|count| count + 1);
            world.spawn(self.clone().send_one());
        }
    }

    async fn send_one(self: Rc<Self>) {
        let Testbed { world, settings, .. } = &*self.testbed;
        let started_ns = world.now_ns();
        let is_put = world.rng(|rng| rng.chance(settings.put_percent, 100));
        let (request, key) = if is_put {
            (Request::Put { bytes: settings.request_bytes, holder: None }, self.testbed.new_keys(1).start)
        } else {
            (Request::Get, world.rng(|rng| rng.between(self.keys.start, self.keys.end)))
        };
        let is_served =
            self.in_flight.get() <= IN_FLIGHT_MAX && self.testbed.send(request, key).await.is_ok();
        let latency_ns = is_served.then(|| world.now_ns() - started_ns);
        self.samples.borrow_mut().push(Sample { is_put, started_ns, latency_ns });
        self.in_flight.update(|count| count - 1);
    }

    /// Measures the configured number of requests, after half as many to warm up.
    pub(super) async fn measure(self: &Rc<Self>, report: &mut Report, prefix: &str) {
        let Testbed { world, settings, .. } = &*self.testbed;
        self.run(settings.requests / 2).await;
        let started_ns = world.now_ns();
        self.testbed.reset_utilization();
        self.run(settings.requests).await;
        self.testbed.report_utilization(report, prefix, world.now_ns() - started_ns);
        self.report(report, prefix, started_ns + 1..u64::MAX).await;
    }

    /// Waits for all requests, and reports on those that started within `period_ns`.
    pub(super) async fn report(&self, report: &mut Report, prefix: &str, period_ns: Range<u64>) {
        self.testbed.wait_for("the last response", &|| self.in_flight.get() == 0).await;
        let all = self.samples.borrow();
        let samples: Vec<&Sample> =
            all.iter().filter(|sample| period_ns.contains(&sample.started_ns)).collect();
        let failures = samples.iter().filter(|sample| sample.latency_ns.is_none()).count();
        report.add(&format!("{prefix}requests_sent"), samples.len() as f64);
        report.add(&format!("{prefix}requests_failed"), failures as f64);
        for (method, is_put) in [("get", false), ("put", true)] {
            let of_method = samples.iter().filter(|sample| sample.is_put == is_put);
            let mut latencies: Vec<u64> = of_method.filter_map(|sample| sample.latency_ns).collect();
            latencies.sort_unstable();
            for percent in [50, 99] {
                let latency = latencies.get(latencies.len() * percent / 100);
                report.add(
                    &format!("{prefix}{method}_p{percent}_ms"),
                    latency.map_or(f64::NAN, |ns| *ns as f64 / 1e6),
                );
            }
        }
    }
}

/// Runs [`Experiment::Latency`](super::Experiment::Latency).
pub(super) async fn latency(testbed: &Rc<Testbed>) -> Report {
    let mut report = Report::default();
    let load = OpenLoad::prepare(testbed).await;
    testbed.apply_drive_model();
    load.measure(&mut report, "").await;
    report.add("hedged_reads", testbed.hedged_reads() as f64);
    report
}

/// Runs [`Experiment::Throughput`](super::Experiment::Throughput).
pub(super) async fn throughput(testbed: &Rc<Testbed>) -> Report {
    let Testbed { world, settings, .. } = &**testbed;
    let mut report = Report::default();
    let keys = testbed.new_keys(settings.objects);
    let megabytes = (settings.objects * settings.object_bytes) as f64 / 1e6;
    testbed.apply_drive_model();
    testbed.reset_utilization();
    let put = Request::Put { bytes: settings.object_bytes, holder: None };
    for (prefix, request) in [("put_", put), ("get_", Request::Get)] {
        let started_ns = world.now_ns();
        testbed.send_all(request, keys.clone(), settings.clients).await;
        let elapsed_ns = world.now_ns() - started_ns;
        report.add(&format!("{prefix}mb_per_s"), megabytes / seconds(elapsed_ns));
        testbed.report_utilization(&mut report, prefix, elapsed_ns);
    }
    report
}
