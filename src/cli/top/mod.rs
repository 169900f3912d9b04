//! `stria top`: what a running server does now.
//!
//! Invariant: every figure is a difference between two samples of the same server, or the state at the second. Runs on the main
//! thread of the command, except [`sample`], which the admin port answers with.

mod screen;
mod view;

use std::{thread::sleep, time::Duration};

use serde::{Deserialize, Serialize};

pub use self::view::view;
use crate::{
    cli::{admin_client, info, table::Table},
    config::Config,
    telemetry::{
        hot_keys::HotKey,
        metrics::{CoreReport, OperationCount, Phases, rooms},
        process,
    },
};

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);

/// What a server counted until a moment.
#[derive(Debug, Serialize, Deserialize)]
pub struct Sample {
    /// How long the server had run, seconds.
    pub uptime_s: f64,
    /// What each core counted.
    pub cores: Vec<CoreSample>,
    /// The keys that are asked for most. A key may be there for several cores.
    pub hot_keys: Vec<HotKey>,
}

/// What one core counted until a moment.
#[derive(Debug, Serialize, Deserialize)]
pub struct CoreSample {
    /// Id of the core.
    pub core: u16,
    /// Processor time that its thread took, seconds; `None` when the kernel does not say.
    pub cpu_s: Option<f64>,
    /// Number of open connections.
    pub connections: u64,
    /// Number of requests that were being served.
    pub under_way: u64,
    /// What was counted of each operation, by its name.
    pub operations: Vec<(String, OperationCount)>,
    /// How long the phases of requests took.
    pub phases: Phases,
    /// For each volume of the core its number, all its bytes with those it can grow by, and the free ones among them.
    pub volumes: Vec<(u16, u64, u64)>,
}

/// Makes a sample of what the cores reported.
#[must_use]
pub fn sample(uptime_s: f64, reports: &[CoreReport], hot_keys: Vec<HotKey>) -> Sample {
    let rooms = rooms(reports);
    let of_core = |core| rooms.iter().filter(move |room| room.core == core);
    let cores = reports.iter().map(|report| CoreSample {
        core: report.core,
        cpu_s: process::cpu_of_thread(&format!("core-{}", report.core)),
        connections: report.connections,
        under_way: report.under_way,
        operations: report.operations.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect(),
        phases: report.phases,
        volumes: of_core(report.core).map(|room| (room.volume, room.bytes, room.free_bytes)).collect(),
    });
    Sample { uptime_s, cores: cores.collect(), hot_keys }
}

/// What `stria top` prints, or shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// A view that goes on until a key is pressed.
    Screen,
    /// The figures of one second as text.
    Text,
    /// The figures of one second as JSON.
    Json,
}

/// Runs the command. Returns the text to print; empty after a view that went on.
///
/// # Errors
/// When no server answers, or the terminal fails.
pub fn top(config: &Config, form: Form) -> Result<String, String> {
    let admin = info::admin_port(config)?;
    let client = admin_client::AdminClient::new(admin, config);
    let ask = || {
        let page = client.ask("GET", "/top").map_err(|error| error.to_string())?;
        serde_json::from_str::<Sample>(&page).map_err(|error| format!("{admin} is another release: {error}"))
    };
    if form == Form::Screen {
        return screen::run(&ask).map(|()| String::new());
    }
    let before = ask()?;
    sleep(INTERVAL);
    let tables = view(&before, &ask()?);
    if form == Form::Json {
        let all = tables.iter().map(|table| (table.name.replace(' ', "_"), table.to_json())).collect();
        return Ok(format!("{:#}", serde_json::Value::Object(all)));
    }
    Ok(tables.iter().map(Table::to_text).collect::<Vec<_>>().join("\n"))
}
