//! The event notifications that webhooks and brokers receive.

use serde_json::Value;

/// The fields of an event that the parts check.
#[derive(Clone, Debug)]
pub struct Event {
    pub id: String,
    pub bucket: String,
    pub key: String,
    pub version_id: String,
    pub sequencer: String,
}

impl Event {
    pub fn of(message: &Value) -> Self {
        let field = |path| {
            let value = message["Records"][0].pointer(path);
            value.and_then(Value::as_str).unwrap_or_default().to_owned()
        };
        Self {
            id: field("/eventId"),
            bucket: field("/s3/bucket/name"),
            key: field("/s3/object/key"),
            version_id: field("/s3/object/versionId"),
            sequencer: field("/s3/object/sequencer"),
        }
    }
}
