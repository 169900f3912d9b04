//! The result of one probe in one dimension, as a row of the printed table and as JSON.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{counts::Counter, verdict::Growth};

#[derive(Default, Serialize)]
pub struct Comparison {
    pub dimension: String,
    pub sizes: [u64; 2],
    pub probe: String,
    pub rounds: usize,
    /// The wall time of all rounds.
    pub seconds: f64,
    pub counters: BTreeMap<Counter, Growth>,
    /// The least CPU time of each server's main process. It is measured, so it has no limit.
    pub cpu_us: [u64; 2],
    /// The reasons of the budgets that apply.
    pub reasons: Vec<String>,
    pub failures: Vec<String>,
}

impl Comparison {
    /// Whether the probe has failed in another way than by exceeding limits.
    pub fn has_error(&self) -> bool {
        self.failures.len() > self.counters.values().filter(|growth| growth.is_excessive()).count()
    }

    pub fn print(&self) {
        let verdict = if self.failures.is_empty() { "" } else { "FAILED" };
        print_row(&self.probe, self.counters.values().map(cell).chain([verdict.to_owned()]));
    }
}

pub fn print_heading(dimension: &str, sizes: [u64; 2]) {
    println!();
    print_row(&format!("== {dimension}: {} > {}", sizes[0], sizes[1]), Counter::ALL.map(Counter::name));
}

fn print_row(title: &str, cells: impl IntoIterator<Item = String>) {
    let row = cells.into_iter().fold(format!("{title:32}"), |row, cell| format!("{row} {cell:14}"));
    println!("{}", row.trim_end());
}

fn cell(growth: &Growth) -> String {
    let [small, large] = [growth.small, growth.large].map(abbreviated);
    match (growth.is_excessive(), growth.has_budget) {
        (true, _) => format!("{small} > {large} !"),
        _ if small == large => small,
        (false, true) => format!("{small} > {large} *"),
        (false, false) => format!("{small} > {large}"),
    }
}

pub fn abbreviated(count: f64) -> String {
    match count as u64 {
        count @ 0..10_000 => count.to_string(),
        count @ 10_000..10_000_000 => format!("{}k", count / 1000),
        count => format!("{}M", count / 1_000_000),
    }
}
