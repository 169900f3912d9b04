//! The types of `scaling.toml`, which declares the dimensions, the probes and their budgets.

use std::{collections::BTreeMap, io};

use serde::Deserialize;

use super::counts::Counter;
use crate::faults::ensure;

pub const BUILT_IN: &str = include_str!("../../scaling.toml");

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Table {
    /// The options of every server.
    pub options: BTreeMap<String, String>,
    /// Creates what the probes need, on every server.
    pub fixture: Vec<Step>,
    pub dimensions: Vec<Dimension>,
    pub probes: Vec<Probe>,
    pub budgets: Vec<Budget>,
}

/// One respect in which two servers differ.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Dimension {
    pub name: String,
    /// The two sizes with `--quick`.
    pub quick: [u64; 2],
    pub full: [u64; 2],
    /// `None` for a standalone server.
    pub drives: Option<Amount>,
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    /// Runs before the fixture.
    #[serde(default)]
    pub configure: Vec<Step>,
    /// Runs after the fixture.
    #[serde(default)]
    pub fill: Vec<Step>,
}

/// A request or a background job. Its rounds must be repeatable, and only `run` is counted.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Probe {
    pub name: String,
    /// The dimensions in which the probe can run; all if it is empty.
    pub only: Vec<String>,
    /// The dimensions in which it cannot run.
    pub except: Vec<String>,
    pub needs_drives: bool,
    /// Whether `--quick` leaves the probe out.
    pub is_slow: bool,
    /// A job takes long and needs no warm-up, so it gets fewer rounds.
    pub is_job: bool,
    /// The counter that proves that the probe has done its work.
    pub evidence: Counter,
    /// Runs once, before the first round. Later probes meet what it leaves behind.
    pub configure: Vec<Step>,
    pub prepare: Vec<Step>,
    pub run: Vec<Step>,
    pub clean_up: Vec<Step>,
}

impl Probe {
    pub fn applies_to(&self, dimension: &Dimension, is_quick: bool) -> bool {
        if (self.is_slow && is_quick) || self.except.contains(&dimension.name) {
            return false;
        }
        (self.only.is_empty() || self.only.contains(&dimension.name))
            && (!self.needs_drives || dimension.drives.is_some())
    }
}

/// Permits growth. Any counter that no budget names must be flat.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Budget {
    pub dimensions: Vec<String>,
    pub probes: Vec<String>,
    /// The counters that may grow in proportion to the size.
    pub linear: Vec<Counter>,
    /// The amount by which a counter may grow for each unit of the size.
    pub per_unit: BTreeMap<Counter, f64>,
    /// The amount by which a counter may differ by chance, whatever the size.
    pub extra: BTreeMap<Counter, f64>,
    pub reason: String,
}

/// A number, or a text such as `{size}` that expands to one.
#[derive(Deserialize)]
#[serde(untagged)]
pub enum Amount {
    Fixed(u64),
    Variable(String),
}

#[derive(Deserialize)]
#[serde(untagged)]
pub enum Step {
    Action(Action),
    /// Short for a request that has only [`RequestStep::send`].
    Line(String),
    Request(RequestStep),
    Wait(WaitStep),
    /// Like [`Action::Start`], with further flags that last until the next stop.
    StartWith {
        start_with: Vec<String>,
    },
    /// Runs `steps` this often, with `{pass}` counting from 0. That variable keeps its last value.
    Repeat {
        repeat: Amount,
        steps: Vec<Step>,
    },
    /// Runs the `stria` command with these arguments.
    Command {
        stria: Vec<String>,
    },
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    Start,
    Stop,
    /// Waits until the server visits no rows and does no I/O.
    Settle,
    /// Leaves the server alone for a fixed time.
    Idle,
    /// Empties the directory `{drive}`.
    DestroyDrive,
    /// Creates the directory `{new-drive}`.
    CreateDrive,
    /// Appends a root key to the key file of each drive. The next start activates it.
    AddRootKey,
    /// Starts an empty store with the site name `remote` on `{remote-port}`. It is not counted.
    StartRemote,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RequestStep {
    /// `METHOD TARGET`, `ADMIN METHOD TARGET` or `IAM ACTION&PARAMETERS`.
    pub send: String,
    pub headers: BTreeMap<String, String>,
    pub body: String,
    /// The size of a generated body, in KiB.
    pub body_kib: Option<Amount>,
    /// Sends the body in a signed browser form, as the object with this key.
    pub form_key: Option<String>,
    /// Sends the body in a ZIP archive, as the file with this name.
    pub zip_entry: Option<String>,
    /// Whether the request goes to `{remote-port}`.
    pub to_remote: bool,
    /// The expected status; by default any success.
    pub status: Option<u16>,
    /// Texts that the response must contain, once its spaces are removed.
    pub contains: Vec<String>,
    /// Whether to repeat the request until it gets the expected response.
    pub poll: bool,
    /// Sends the request this often, with `{i}` counting from 0.
    pub times: Option<Amount>,
    /// The number of concurrent connections for that. By default, each request has a new one.
    pub connections: Option<usize>,
}

/// Waits for a metric. Without a bound, each of its series must have grown since the first step.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WaitStep {
    pub wait: String,
    /// The least growth of the sum since the first step.
    pub grows_by: Option<Amount>,
    /// The least value of the sum.
    pub reaches: Option<Amount>,
}

impl Table {
    /// # Errors
    /// If the text is malformed, uses an undeclared name, or has a budget without a reason.
    pub fn parse(text: &str) -> io::Result<Self> {
        let table: Self = toml::from_str(text).map_err(io::Error::other)?;
        let of_probes = table.probes.iter().flat_map(|probe| probe.only.iter().chain(&probe.except));
        for name in table.budgets.iter().flat_map(|budget| &budget.dimensions).chain(of_probes) {
            table.check_dimension(name)?;
        }
        for budget in &table.budgets {
            ensure(!budget.reason.is_empty(), || format!("the budget of {:?} has no reason", budget.probes))?;
            budget.probes.iter().try_for_each(|name| table.check_probe(name))?;
        }
        Ok(table)
    }

    pub fn check_dimension(&self, name: &str) -> io::Result<()> {
        check_name("dimension", name, self.dimensions.iter().map(|dimension| dimension.name.as_str()))
    }

    pub fn check_probe(&self, name: &str) -> io::Result<()> {
        check_name("probe", name, self.probes.iter().map(|probe| probe.name.as_str()))
    }

    pub fn budgets_of(&self, dimension: &Dimension, probe: &Probe) -> Vec<&Budget> {
        let of_dimension = self.budgets.iter().filter(|budget| budget.dimensions.contains(&dimension.name));
        of_dimension.filter(|budget| budget.probes.contains(&probe.name)).collect()
    }
}

fn check_name<'a>(kind: &str, name: &str, known: impl Iterator<Item = &'a str>) -> io::Result<()> {
    let known = Vec::from_iter(known);
    ensure(known.contains(&name), || {
        format!("unknown {kind} '{name}'\nhint: use one of {}", known.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_needs_a_reason_and_declared_names() {
        let parse = |budget: &str| Table::parse(&format!("{BUILT_IN}\n[[budgets]]\n{budget}")).map(drop);
        parse("dimensions = ['cores']\nprobes = ['GetObject']\nreason = 'x'").expect("a valid table");
        assert!(parse("dimensions = ['cores']\nprobes = ['GetObject']").is_err());
        assert!(parse("dimensions = ['corse']\nprobes = ['GetObject']\nreason = 'x'").is_err());
        assert!(parse("dimensions = ['cores']\nprobes = ['Get']\nreason = 'x'").is_err());
    }
}
