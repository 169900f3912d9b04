//! Calls the actions of the IAM API, and converts their XML responses to JSON values.

use serde_json::{Map, Value};
use stria_api::client::{ApiClient, ApiError};
use stria_client::Request;
use stria_http::percent::{Keep, encode};
use stria_s3::xml::{self, Visitor, XmlError};

const FORM: &str = "application/x-www-form-urlencoded; charset=utf-8";
/// The version of the IAM API.
const VERSION: &str = "2010-05-08";

/// An IAM command failed.
#[derive(Debug, thiserror::Error)]
pub enum IamError {
    /// A request failed.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// The arguments are invalid or cannot be applied; the text is the message.
    #[error("{0}")]
    Usage(String),
}

impl From<String> for IamError {
    fn from(text: String) -> Self {
        Self::Usage(text)
    }
}

impl IamError {
    /// Whether the server answered with this error code.
    #[must_use]
    pub fn is(&self, wanted: &str) -> bool {
        matches!(self, Self::Api(error) if error.cause.is(wanted))
    }
}

/// The IAM API of one account.
pub struct Client {
    /// The S3 port.
    pub api: ApiClient,
    /// Id of the account that all requests are about; `None` for that of the credentials.
    pub account: Option<String>,
}

impl Client {
    /// Calls one API action and returns its result as JSON: elements become object fields, and
    /// member lists become arrays. An empty list becomes an empty string.
    ///
    /// # Errors
    /// If the server is unreachable or returns an error.
    pub fn call(&self, action: &str, fields: &[(&str, &str)]) -> Result<Value, IamError> {
        let account = self.account.iter().map(|id| ("AccountId", id.as_str()));
        let mut form = format!("Action={action}&Version={VERSION}").into_bytes();
        for (name, value) in fields.iter().copied().chain(account) {
            form.extend_from_slice(format!("&{name}=").as_bytes());
            encode(value.as_bytes(), Keep::Unreserved, &mut form);
        }
        let mut request = Request::new("POST", "/").header("content-type", FORM).body(form);
        request.service = "iam";
        let answer = read(&self.api.send(&request)?.body);
        Ok(answer.map(|mut answer| take(&mut answer, &format!("{action}Result"))).unwrap_or_default())
    }

    /// Calls a list action, following pagination. Returns the items of `list`.
    ///
    /// # Errors
    /// The first error of [`Client::call`].
    pub fn list(&self, action: &str, fields: &[(&str, &str)], list: &str) -> Result<Vec<Value>, IamError> {
        let (mut all, mut marker) = (Vec::new(), String::new());
        loop {
            let next = ("Marker", marker.as_str());
            let fields: Vec<(&str, &str)> = fields.iter().copied().chain([next]).collect();
            let mut page = self.call(action, &fields)?;
            if let Value::Array(items) = take(&mut page, list) {
                all.extend(items);
            }
            if text(&page, "IsTruncated") != "true" {
                return Ok(all);
            }
            marker = text(&page, "Marker").to_owned();
        }
    }
}

/// The text of a field; empty when there is none.
#[must_use]
pub fn text<'v>(value: &'v Value, name: &str) -> &'v str {
    value[name].as_str().unwrap_or_default()
}

/// Takes a field out of a value; null when there is none.
fn take(value: &mut Value, name: &str) -> Value {
    value.get_mut(name).map(Value::take).unwrap_or_default()
}

/// The content of the root element of a response; `None` when the response is no XML.
fn read(body: &[u8]) -> Option<Value> {
    let mut builder = Builder { open: vec![Open::default()] };
    xml::read(body, &mut builder).ok()?;
    let root = builder.open.pop()?.fields;
    root.into_iter().next().map(|(_, content)| content)
}

/// An element that is being read.
#[derive(Default)]
struct Open {
    fields: Map<String, Value>,
    items: Vec<Value>,
}

/// Makes JSON values of the elements of a response.
struct Builder {
    open: Vec<Open>,
}

impl Visitor for Builder {
    fn open(&mut self, _: &xml::Path) -> Result<(), XmlError> {
        self.open.push(Open::default());
        Ok(())
    }

    fn close(&mut self, path: &xml::Path, text: &str) -> Result<(), XmlError> {
        let (Some(element), Some(parent)) = (self.open.pop(), self.open.last_mut()) else {
            return Err(XmlError::Malformed);
        };
        let value = match element {
            Open { items, .. } if !items.is_empty() => Value::Array(items),
            Open { fields, .. } if !fields.is_empty() => Value::Object(fields),
            _ => Value::String(text.to_owned()),
        };
        if matches!(path.last(), "member" | "entry") {
            parent.items.push(value);
        } else {
            parent.fields.insert(path.last().to_owned(), value);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn xml_responses_become_json() {
        let body = "<?xml version=\"1.0\"?><R xmlns=\"x\"><AResult><Users><member><Name>a &amp; b</Name></member><member><Name>c</Name></member></Users><Tags></Tags></AResult></R>";
        let wanted = json!({"AResult": {"Users": [{"Name": "a & b"}, {"Name": "c"}], "Tags": ""}});
        assert_eq!(read(body.as_bytes()), Some(wanted));
        assert_eq!(read(b"<html"), None);
    }
}
