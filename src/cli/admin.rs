//! Requests to the admin port, and reports of its responses.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use stria_http::percent::Keep;

use crate::{
    output::{Outcome, Report},
    target::Target,
};

/// Reads a page. Signs the request only if the node requires it, as it does for clients on other
/// machines.
pub fn read_page(target: &Target, path: &str) -> Outcome<String> {
    match target.admin()?.request("GET", path)? {
        (200, body) => Ok(body),
        (403, message) => Err(target.credentials().err().unwrap_or(message).into()),
        (_, message) => Err(message.trim_end().into()),
    }
}

pub fn read_json<T: DeserializeOwned>(target: &Target, path: &str) -> Outcome<T> {
    Ok(serde_json::from_str(&read_page(target, path)?)?)
}

/// Sends a signed request, and returns the body of the response.
pub fn send(target: &Target, method: &str, path: &str) -> Outcome<String> {
    let credentials = target.credentials()?.credentials;
    match target.admin()?.request_signed(method, path, &credentials)? {
        (200..300, text) => Ok(text),
        (_, reason) => Err(reason.trim_end().into()),
    }
}

/// Sends a POST that changes something, and reports the response.
pub fn change(target: &Target, path: &str) -> Outcome {
    send(target, "POST", path).map(verbatim)
}

/// Reports a response as it is. If it is not a JSON object, it becomes the `message` of one.
pub fn verbatim(body: String) -> Report {
    let json = serde_json::from_str(&body).ok().filter(Value::is_object);
    let json = json.unwrap_or_else(|| json!({ "message": body.trim_end() }));
    Report::new(body, json)
}

/// Reports a JSON response, whose text `render` makes.
pub fn rendered<T: DeserializeOwned>(body: &str, render: impl FnOnce(&T) -> String) -> Outcome {
    Ok(Report::new(render(&serde_json::from_str(body)?), serde_json::from_str::<Value>(body)?))
}

/// Percent-encodes a part of a path or a query.
pub fn escape(text: &str) -> String {
    stria_client::escape(text, Keep::Unreserved)
}

/// Like [`escape`], for a flag. An omitted one is empty.
pub fn escape_flag(value: Option<impl ToString>) -> String {
    value.map(|value| escape(&value.to_string())).unwrap_or_default()
}
