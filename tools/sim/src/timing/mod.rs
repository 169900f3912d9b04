//! Experiments that run the shipped data plane on modelled hardware, and report virtual time.
//!
//! docs/internals/timing.md describes the model, its validation and what it leaves out. Every
//! result follows from its [`Settings`] alone, whatever the speed of the machine.

mod cli;
mod load;
mod rebuild;
mod settings;
mod testbed;

use self::testbed::Testbed;
pub use self::{cli::main, settings::Settings};

/// A kind of experiment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Experiment {
    /// A drive fails and is marked out, and its fragments are rebuilt.
    Rebuild,
    /// A drive fails and is replaced by an empty one, and its fragments are rebuilt.
    Replace,
    /// A drive fails and is marked out, and the rows of one of its PGs are copied.
    Backfill,
    /// Clients write objects as fast as they can, and then read them.
    Throughput,
    /// Requests arrive at a given rate.
    Latency,
}

impl Experiment {
    /// Runs the experiment on a new cluster.
    ///
    /// # Panics
    /// If the objects cannot be written, or the cluster does not recover.
    #[must_use]
    pub fn run(self, settings: Settings) -> Report {
        let testbed = Testbed::new(settings);
        let world = testbed.world.clone();
        let report = world.run(async move {
            testbed.start().await;
            match self {
                Self::Rebuild | Self::Replace => rebuild::fragments(&testbed, self == Self::Replace).await,
                Self::Backfill => rebuild::rows(&testbed).await,
                Self::Throughput => load::throughput(&testbed).await,
                Self::Latency => load::latency(&testbed).await,
            }
        });
        // Running tasks hold references to the world, and would keep it from being freed.
        world.kill_all();
        report.expect("it ends")
    }
}

/// The named results of an experiment. A result without samples is NaN.
#[derive(Debug, Default)]
pub struct Report(Vec<(String, f64)>);

impl Report {
    fn add(&mut self, name: &str, value: f64) {
        self.0.push((name.to_owned(), value));
    }

    /// Returns a result, or NaN if there is none of this name.
    #[must_use]
    pub fn get(&self, name: &str) -> f64 {
        self.0.iter().find(|(known, _)| known == name).map_or(f64::NAN, |(_, value)| *value)
    }
}

fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}
