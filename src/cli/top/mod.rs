//! `stria top`: shows live statistics of a running server.
//!
//! Every value is either the difference between two samples or the state at the second one.

mod screen;
mod terminal;
mod view;

use std::{io::IsTerminal, thread::sleep, time::Duration};

use clap::Args;
use stria_api::{histogram::Histogram, routes::GetTop};

pub use self::view::view;
use crate::{
    output::{Format, Outcome, Report},
    table::Table,
    target::Target,
};

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args)]
pub struct TopArgs {
    /// Print one second of statistics and exit, as --json does
    #[arg(long)]
    once: bool,
}

pub fn run(args: TopArgs, target: &Target, format: Format) -> Outcome {
    let client = target.admin()?;
    let ask = || {
        let sample = client.call::<GetTop>(&[]).map_err(|error| error.to_string());
        sample.inspect(|sample| Histogram::configure(&sample.histogram_bounds_us))
    };
    if !args.once && !format.json && std::io::stdout().is_terminal() {
        screen::run(&ask)?;
        return Ok(Report::printed());
    }
    let before = ask()?;
    sleep(INTERVAL);
    let tables = view(&before, &ask()?);
    let all = tables.iter().map(|table| (table.name.replace(' ', "_"), table.to_json())).collect();
    let text = Vec::from_iter(tables.iter().map(Table::to_text)).join("\n");
    Ok(Report::new(text, serde_json::Value::Object(all)))
}
