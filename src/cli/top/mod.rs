//! `stria top`: what a running server does now.
//!
//! Invariant: every figure is a difference between two samples of the same server, or the state at the second. Runs on the main
//! thread of the command, except [`sample`], which the admin port answers with.

mod screen;
mod view;

use std::{thread::sleep, time::Duration};

pub use self::view::view;

use crate::{
    cli::{info, table::Table},
    config::Config,
    telemetry::sample::Sample,
};

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);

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
    let client = info::connect(admin, config);
    let ask = || {
        let page = client.call("GET", "/top").map_err(|error| error.to_string())?;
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
