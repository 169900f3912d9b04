//! Reads policy documents, which are JSON: texts, lists, objects.
//!
//! Invariant: no object has a name twice, because readers of JSON differ in which of the two values
//! they take.

use std::{collections::BTreeSet, fmt, ops::Range};

use serde::{
    Deserialize, Deserializer,
    de::{Error, IgnoredAny, MapAccess, SeqAccess, Visitor},
};

use crate::error::PolicyError;

/// A JSON value in a policy document. Numbers and truth values are kept as texts, because policies
/// write them either way.
#[derive(Debug, PartialEq)]
pub(crate) enum Json {
    Null,
    Text(String),
    List(Vec<Json>),
    Object(Vec<(String, Json)>),
}

impl Json {
    /// Reads a policy document.
    ///
    /// # Errors
    /// `NoJson` when the document is no JSON object, or `Shape` when an object in it has a name
    /// twice.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, PolicyError> {
        let document = serde_json::from_slice(bytes).map_err(|error| {
            if error.is_data() { PolicyError::Shape(error.to_string().into()) } else { PolicyError::NoJson }
        })?;
        if matches!(document, Self::Object(_)) { Ok(document) } else { Err(PolicyError::NoJson) }
    }

    /// Names and values of a JSON object; an error for any other value.
    pub(crate) fn fields(&self) -> Result<&[(String, Self)], PolicyError> {
        if let Self::Object(fields) = self { Ok(fields) } else { Err(shape("an object is wanted")) }
    }

    /// The items of a JSON list; any other value counts as a list of one.
    pub(crate) fn items(&self) -> &[Self] {
        if let Self::List(items) = self { items } else { std::slice::from_ref(self) }
    }

    /// The text that this value is; an error for a list or an object.
    pub(crate) fn text(&self) -> Result<&str, PolicyError> {
        if let Self::Text(text) = self { Ok(text) } else { Err(shape("a text is wanted")) }
    }

    /// The texts of a JSON list; a single text counts as a list of one.
    pub(crate) fn texts(&self) -> Result<Vec<&str>, PolicyError> {
        self.items().iter().map(Self::text).collect()
    }
}

pub(crate) fn shape(message: &str) -> PolicyError {
    PolicyError::Shape(message.into())
}

/// Where the statements of a policy document are in its text, as ranges of bytes in the order of
/// the document. Empty for a text that is no policy. Compiled policies do not keep this, because
/// only explanations need it.
#[must_use]
pub fn statement_ranges(text: &str) -> Vec<Range<usize>> {
    let fields = value_at(text, 0).map(|document| values_in(text, &document)).unwrap_or_default();
    let statement = fields
        .as_chunks::<2>()
        .0
        .iter()
        .find(|field| text[field[0].clone()].eq_ignore_ascii_case("\"Statement\""));
    match statement.map(|field| &field[1]) {
        Some(list) if text[list.start..].starts_with('[') => values_in(text, list),
        Some(one) => vec![one.clone()],
        None => Vec::new(),
    }
}

/// The range of the JSON value that begins at `at`, or behind white space there.
fn value_at(text: &str, at: usize) -> Option<Range<usize>> {
    let start = text.len() - text.get(at..)?.trim_start().len();
    let mut values = serde_json::Deserializer::from_str(&text[start..]).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    Some(start..start + values.byte_offset())
}

/// The ranges of the values inside a JSON list, or of names and values inside a JSON object.
fn values_in(text: &str, outer: &Range<usize>) -> Vec<Range<usize>> {
    let (mut found, mut at) = (Vec::new(), outer.start + 1);
    while let Some(value) = value_at(text, at) {
        // A comma, a colon or the closing bracket follows; no value follows that bracket.
        at = value.end + text[value.end..].find([',', ':', ']', '}']).map_or(0, |gap| gap + 1);
        found.push(value);
    }
    found
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Reader)
    }
}

struct Reader;

impl<'de> Visitor<'de> for Reader {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a text, a list or an object")
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Json, E> {
        Ok(Json::Text(value.to_owned()))
    }

    fn visit_unit<E: Error>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Text(value.to_string()))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Json, E> {
        Ok(Json::Text(value.to_string()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Json, E> {
        Ok(Json::Text(value.to_string()))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Json, E> {
        Ok(Json::Text(value.to_string()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Json, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element()? {
            items.push(item);
        }
        Ok(Json::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Json, A::Error> {
        let mut fields: Vec<(String, Json)> = Vec::new();
        while let Some(field) = object.next_entry()? {
            fields.push(field);
        }
        let mut names = BTreeSet::new();
        if let Some((name, _)) = fields.iter().find(|(name, _)| !names.insert(name)) {
            return Err(A::Error::custom(format_args!("`{name}` appears twice")));
        }
        Ok(Json::Object(fields))
    }
}
