//! One server of a pair: runs the steps of the table on it, and counts their cost.

use std::{
    fs, io,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use stria_harness::{Topology, server::Ports, webhook::Webhook};

use super::{
    TIMEOUT,
    counts::{Counter, Counts, Heap, Reading, counts, cpu_us, increases},
    poll,
    requests::TableClient,
    table::{Action, Dimension, Probe, RequestStep, Step, Table, WaitStep},
    verdict::Round,
};
use crate::{
    faults::ensure,
    options::Options,
    server::{Metrics, Server, Setup},
};

/// Longer than the period at which jobs look for work.
const QUIET: Duration = Duration::from_millis(1100);
/// The idle time of the full form, which includes a sweep over all PGs.
const LONG_IDLE: Duration = Duration::from_secs(11);

/// A server at one size of a dimension.
pub struct Subject {
    setup: Setup,
    server: Option<Server>,
    client: TableClient,
    remotes: Vec<Server>,
    /// It responds only until it is dropped.
    _webhook: Webhook,
    heap_file: PathBuf,
    idle_time: Duration,
    rounds: u64,
    /// The cost of reading the metrics once.
    scrape_cost: Counts,
    /// The cost of one idle second.
    idle_cost: Counts,
    /// The number of times that this round has polled the server.
    polls: u32,
    /// The number of times that this round has got the metrics.
    scrapes: u32,
    /// The metrics at the end of the last round, unless a step has run since. Scrapes cost more
    /// than most probes.
    last_metrics: Option<Metrics>,
}

impl Subject {
    /// Starts a server in the new folder `home`, and fills it.
    pub fn new(
        options: &Options,
        table: &Table,
        dimension: &Dimension,
        size: u64,
        home: &Path,
    ) -> io::Result<Self> {
        fs::create_dir_all(home)?;
        let heap_file = home.join("heap");
        let mut setup = Setup::new(&options.binary, &home.join("data"))?
            .with_env("STRIA_TEST_HEAP_COUNTERS", &heap_file.to_string_lossy());
        setup.log = Some(home.join("server.log"));
        setup.timeout = TIMEOUT;
        setup.is_temporary = true;
        let mut client = TableClient::new(Ports::of(&setup));
        client.set("{size}", size);
        client.set("{padding}", "x".repeat(900));
        client.set("{folder}", home.display());
        client.set("{endpoint}", setup.endpoint());
        client.set("{access-key}", &setup.access_key);
        client.set("{secret-key}", &setup.secret_key);
        let webhook = Webhook::start();
        client.set("{webhook}", &webhook.url);
        if let Some(drives) = &dimension.drives {
            setup.topology = Topology::Drives;
            setup.drive_count = client.amount(drives)? as usize;
            client.set("{drive}", setup.drive(setup.drive_count - 1).display());
        }
        let mut flags = table.options.clone();
        flags.extend(dimension.options.clone());
        setup.flags.extend(flags.iter().map(|(name, value)| format!("--{name}={}", client.expand(value))));
        let mut subject = Self {
            server: Some(setup.start()?),
            setup,
            client,
            remotes: Vec::new(),
            _webhook: webhook,
            heap_file,
            idle_time: if options.is_quick { 2 * QUIET } else { LONG_IDLE },
            rounds: 0,
            scrape_cost: counts(|_| 0.0),
            idle_cost: counts(|_| 0.0),
            polls: 0,
            scrapes: 0,
            last_metrics: None,
        };
        for steps in [&dimension.configure, &table.fixture, &dimension.fill] {
            subject.run_uncounted(steps)?;
        }
        subject.settle()?;
        subject.calibrate()?;
        Ok(subject)
    }

    /// Counts what the server does without any probe.
    fn calibrate(&mut self) -> io::Result<()> {
        let mut scrapes = Vec::new();
        for _ in 0..3 {
            let before = self.read()?;
            scrapes.push(self.read()?.since(&before)?);
        }
        self.scrape_cost = counts(|counter| scrapes.iter().map(|it| it[&counter]).fold(f64::MAX, f64::min));
        let idle = self.count(&[Step::Action(Action::Idle)])?.counts;
        self.idle_cost = counts(|counter| idle[&counter] / self.idle_time.as_secs_f64());
        Ok(())
    }

    /// Runs a probe once.
    pub fn round(&mut self, probe: &Probe) -> io::Result<Round> {
        self.rounds += 1;
        self.client.set("{round}", format!("{:04}", self.rounds));
        self.run_uncounted(&probe.prepare)?;
        let round = self.count(&probe.run)?;
        self.run_uncounted(&probe.clean_up)?;
        Ok(round)
    }

    fn count(&mut self, steps: &[Step]) -> io::Result<Round> {
        let metrics = self.last_metrics.take().map_or_else(|| self.metrics(), Ok)?;
        let cpu_before_us = self.cpu_us();
        self.polls = 0;
        self.scrapes = 0;
        let begun = Instant::now();
        let before = Reading { metrics, heap: self.heap()? };
        steps.iter().try_for_each(|step| self.run(step, &before.metrics))?;
        let heap = self.heap()?;
        let seconds = begun.elapsed().as_secs_f64();
        let cpu_us = self.cpu_us().saturating_sub(cpu_before_us);
        let polls = f64::from(self.polls);
        let after = Reading { metrics: self.metrics()?, heap };
        let total = after.since(&before)?;
        self.last_metrics = Some(after.metrics);
        // A scrape calls every shard. What it allocates varies too much to be subtracted.
        let own = |counter| match counter {
            Counter::Allocated | Counter::Retained => total[&counter],
            _ => (total[&counter] - f64::from(self.scrapes) * self.scrape_cost[&counter]).max(0.0),
        };
        // Background work is no noise for the probe that asks about it.
        let is_idle = matches!(steps, [Step::Action(Action::Idle)]);
        let noisy_seconds = seconds - if is_idle { self.idle_time.as_secs_f64() } else { 0.0 };
        let noise = |counter| match counter {
            // The server may not have freed the last page of metrics yet.
            Counter::Retained if polls > 0.0 => self.scrape_cost[&Counter::Allocated],
            _ => 2.0 * noisy_seconds * self.idle_cost[&counter] + polls * self.scrape_cost[&counter],
        };
        Ok(Round { counts: counts(own), noise: counts(noise), cpu_us })
    }

    pub fn run_uncounted(&mut self, steps: &[Step]) -> io::Result<()> {
        let waits = steps.iter().any(|step| matches!(step, Step::Wait(_)));
        let before = if waits { self.metrics()? } else { Metrics::default() };
        steps.iter().try_for_each(|step| self.run(step, &before))
    }

    fn run(&mut self, step: &Step, before: &Metrics) -> io::Result<()> {
        self.last_metrics = None;
        match step {
            Step::Action(action) => self.act(*action),
            Step::Line(line) => {
                self.client.send(&RequestStep { send: line.clone(), ..RequestStep::default() })
            }
            Step::Request(request) if request.poll => poll(&request.send, || {
                self.polls += 1;
                Ok(self.client.send(request).ok())
            }),
            Step::Request(request) => self.client.send(request),
            Step::Wait(wait) => poll(&wait.wait, || Ok(self.is_over(wait, before)?.then_some(()))),
            Step::StartWith { start_with } => self.start(start_with),
            Step::Repeat { repeat, steps } => (0..self.client.amount(repeat)?).try_for_each(|pass| {
                self.client.set("{pass}", pass);
                steps.iter().try_for_each(|step| self.run(step, before))
            }),
            Step::Command { stria } => {
                let words = Vec::from_iter(stria.iter().map(|word| self.client.expand(word)));
                self.setup.run(&Vec::from_iter(words.iter().map(String::as_str))).map(drop)
            }
        }
    }

    fn is_over(&mut self, wait: &WaitStep, before: &Metrics) -> io::Result<bool> {
        let now = self.metrics()?;
        let increases = increases(before, &now, &wait.wait, "")?;
        Ok(match (&wait.grows_by, &wait.reaches) {
            (None, None) => increases.iter().all(|increase| *increase > 0.0),
            (Some(least), None) => increases.iter().sum::<f64>() >= self.client.amount(least)? as f64,
            (None, Some(least)) => now.sum(&wait.wait) >= self.client.amount(least)? as f64,
            (Some(_), Some(_)) => return Err(io::Error::other("a wait has at most one bound")),
        })
    }

    fn act(&mut self, action: Action) -> io::Result<()> {
        match action {
            Action::Start => self.start(&[])?,
            Action::Stop => {
                self.client.disconnect();
                self.server.take().map_or(Ok(()), Server::stop)?;
                fs::remove_file(&self.heap_file)?;
            }
            Action::Settle => self.settle()?,
            Action::Idle => thread::sleep(self.idle_time),
            Action::DestroyDrive => {
                let drive = self.client.expand("{drive}");
                // The server may create a file meanwhile.
                poll("the removal of a drive", || Ok(fs::remove_dir_all(&drive).ok()))?;
                fs::create_dir_all(&drive)?;
            }
            Action::CreateDrive => {
                let drive = self.setup.data.join(format!("new-{}", self.rounds));
                fs::create_dir_all(&drive)?;
                self.client.set("{new-drive}", drive.display());
            }
            Action::AddRootKey => {
                for drive in self.setup.drives() {
                    let path = drive.join("encryption.keys");
                    let keys = fs::read_to_string(&path)?;
                    fs::write(&path, format!("{keys}{:064x}\n", self.rounds))?;
                }
            }
            Action::StartRemote => self.start_remote()?,
        }
        Ok(())
    }

    fn start(&mut self, flags: &[String]) -> io::Result<()> {
        let mut setup = self.setup.clone();
        setup.flags.extend(flags.iter().map(|flag| self.client.expand(flag)));
        self.server.insert(Server::spawn(&setup)?).wait_for_banner()?;
        poll("the index", || Ok((self.metrics()?.sum("stria_starting") == 0.0).then_some(())))
    }

    fn start_remote(&mut self) -> io::Result<()> {
        let data = self.setup.data.with_file_name(format!("remote-{}", self.remotes.len()));
        let mut setup = Setup::small(&self.setup.binary, &data, Topology::Drive)?;
        setup.timeout = TIMEOUT;
        setup.is_temporary = true;
        self.client.set("{remote-port}", setup.listen.port());
        let site_url = format!("--site-url={}", setup.endpoint());
        self.remotes.push(setup.with_flags(&["--site=remote", site_url.as_str()]).start()?);
        Ok(())
    }

    fn settle(&mut self) -> io::Result<()> {
        let begun = Instant::now();
        let mut before = self.read()?;
        loop {
            thread::sleep(QUIET);
            let after = self.read()?;
            let work = after.since(&before)?;
            if work[&Counter::Io] == 0.0 && work[&Counter::Rows] <= Counter::Rows.slack() {
                return Ok(());
            }
            ensure(begun.elapsed() < TIMEOUT, || "the background work does not end".to_owned())?;
            before = after;
        }
    }

    fn read(&mut self) -> io::Result<Reading> {
        Ok(Reading { metrics: self.metrics()?, heap: self.heap()? })
    }

    fn metrics(&mut self) -> io::Result<Metrics> {
        if self.server.is_none() {
            return Ok(Metrics::default());
        }
        self.scrapes += 1;
        // The page is an error message while a core does not respond in time.
        poll("the metrics", || {
            self.polls += 1;
            match Metrics::read(&self.setup) {
                Err(error) if error.kind() == io::ErrorKind::TimedOut => Ok(None),
                page => Ok(Some(page?).filter(|page| page.values("stria_starting").next().is_some())),
            }
        })
    }

    fn heap(&self) -> io::Result<Heap> {
        if self.server.is_some() { Heap::read(&self.heap_file) } else { Ok(Heap::default()) }
    }

    fn cpu_us(&self) -> u64 {
        self.server.as_ref().map_or(0, |server| cpu_us(server.pid()))
    }
}
