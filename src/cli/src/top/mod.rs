//! `stria top`: shows live statistics of a running server.
//!
//! Every value is either the difference between two samples or the state at the second one.

mod screen;
mod view;

use std::{thread::sleep, time::Duration};

use stria_api::{histogram::Histogram, routes::admin::GetTop};

pub use self::view::view;
use crate::table::Table;
use crate::target::Target;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);

/// The output format of `stria top`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// An interactive view that updates until a key is pressed.
    Screen,
    /// One second of statistics as text.
    Text,
    /// One second of statistics as JSON.
    Json,
}

/// Runs the command. Returns the text to print, which is empty after the interactive view.
///
/// # Errors
/// If the server is unreachable or the terminal fails.
pub fn top(config: &Target, form: Form) -> Result<String, String> {
    let client = config.admin()?;
    let ask = || {
        let sample = client.call::<GetTop>(&[]).map_err(|error| error.to_string());
        sample.inspect(|sample| Histogram::configure(&sample.histogram_bounds_us))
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
