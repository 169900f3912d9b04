//! Requests to the admin port, and reports of its responses.

use serde::Serialize;
use serde_json::json;
use stria_api::routes::Call;

use crate::{
    output::{Outcome, Report},
    target::Target,
};

/// Calls a route. If that is refused for lack of credentials, the error says why there are none.
pub fn call<C: Call<Request = ()>>(
    target: &Target,
    values: &[&str],
    query: &[(&str, &str)],
) -> Outcome<C::Response> {
    target.admin()?.call_with::<C>(values, query, &()).map_err(|error| {
        let missing = (error.status() == Some(403)).then(|| target.credentials().err()).flatten();
        missing.map_or_else(|| error.into(), Into::into)
    })
}

/// Calls a route that responds with text, and reports that.
pub fn command<C: Call<Request = (), Response = String>>(
    target: &Target,
    values: &[&str],
    query: &[(&str, &str)],
) -> Outcome {
    let text = call::<C>(target, values, query)?;
    Ok(Report::new(&text, json!({ "message": text.trim_end() })))
}

/// Reports a response, whose text `render` makes.
pub fn rendered<T: Serialize>(response: &T, render: impl FnOnce(&T) -> String) -> Report {
    Report::new(render(response), response)
}

/// Returns a flag as a query parameter. An omitted one is empty.
pub fn parameter(flag: Option<impl ToString>) -> String {
    flag.map(|value| value.to_string()).unwrap_or_default()
}
