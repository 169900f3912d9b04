//! Schemas of XML documents as data: which elements there may be, how often, and with what text.
//!
//! Invariant: what the schema does not name is refused with `MalformedXML`; nothing of a document
//! is silently dropped. Runs on any core. Source: the AWS S3 API reference, one page per operation.

use stria_http::date::parse_iso;

use super::tree::Element;
use crate::xml::XmlError;

/// [`Field::max`] of an element that may occur any number of times.
pub const MANY: u16 = u16::MAX;

/// Longest text of an element in bytes, after its entities were replaced. An object key, which has
/// at most 1,024 bytes, is well below this limit.
const TEXT_BYTES_MAX: usize = 4 << 10;

/// A child that an XML element may have.
#[derive(Clone, Copy, Debug)]
pub struct Field {
    /// Name of the child element.
    pub name: &'static str,
    /// How often the child element must occur at least.
    pub min: u16,
    /// How often the child element may occur at most.
    pub max: u16,
    /// The allowed content of the child element.
    pub content: Content,
}

/// The allowed content of an XML element.
#[derive(Clone, Copy, Debug)]
pub enum Content {
    /// Child elements: these and no others.
    Of(&'static [Field]),
    /// Any text, which is kept as it is.
    Text,
    /// A text that is one of these words.
    OneOf(&'static [&'static str]),
    /// A text that is `true` or `false`, in upper or lower case.
    Boolean,
    /// A text that is a decimal number between these two bounds, both included.
    Number(i64, i64),
    /// A text that is a date in the form of ISO 8601.
    Date,
    /// Nothing is allowed, because the element is not implemented.
    NotImplemented,
}

/// A child element that occurs exactly once.
#[must_use]
pub const fn one(name: &'static str, content: Content) -> Field {
    Field { name, min: 1, max: 1, content }
}

/// A child element that occurs at most once.
#[must_use]
pub const fn maybe(name: &'static str, content: Content) -> Field {
    Field { name, min: 0, max: 1, content }
}

/// A child element that occurs any number of times.
#[must_use]
pub const fn many(name: &'static str, content: Content) -> Field {
    Field { name, min: 0, max: MANY, content }
}

/// A child element that occurs at least once.
#[must_use]
pub const fn some(name: &'static str, content: Content) -> Field {
    Field { name, min: 1, max: MANY, content }
}

/// A child element that S3 has, and that is refused with `NotImplemented`.
#[must_use]
pub const fn refused(name: &'static str) -> Field {
    maybe(name, Content::NotImplemented)
}

impl Field {
    /// Names this element in an `error` about its content that names none yet.
    fn blame(&self, error: XmlError) -> XmlError {
        match (error, self.content) {
            (XmlError::Schema, Content::OneOf(words)) => XmlError::Invalid(self.name, words),
            (XmlError::Schema, _) => XmlError::Invalid(self.name, &[]),
            _ => error,
        }
    }
}

/// Checks an XML element against the `content` that its schema allows, and normalises its texts.
///
/// # Errors
/// `Schema` or `Invalid` for anything the schema does not name, `Missing` for a required
/// element.
pub fn normalise(element: &mut Element, content: Content) -> Result<(), XmlError> {
    let Content::Of(fields) = content else {
        return normalise_text(element, content);
    };
    if !element.text.trim().is_empty() {
        return Err(XmlError::Schema);
    }
    element.text.clear();
    for child in &mut element.children {
        let field = fields.iter().find(|field| field.name == child.name).ok_or(XmlError::Schema)?;
        normalise(child, field.content).map_err(|error| field.blame(error))?;
    }
    for field in fields {
        let count = element.all(field.name).count();
        if count < usize::from(field.min) {
            return Err(XmlError::Missing(field.name));
        }
        if field.max != MANY && count > usize::from(field.max) {
            return Err(XmlError::Schema);
        }
    }
    Ok(())
}

fn normalise_text(element: &mut Element, content: Content) -> Result<(), XmlError> {
    if !element.children.is_empty() {
        return Err(XmlError::Schema);
    }
    if matches!(content, Content::Text) {
        return if element.text.len() <= TEXT_BYTES_MAX { Ok(()) } else { Err(XmlError::Schema) };
    }
    let text = element.text.trim();
    let good = match content {
        Content::OneOf(words) => words.contains(&text),
        Content::Boolean => text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("false"),
        Content::Number(min, max) => text.parse().is_ok_and(|number: i64| (min..=max).contains(&number)),
        Content::Date => parse_iso(text.as_bytes()).is_some(),
        Content::Of(_) | Content::Text => true,
        Content::NotImplemented => false,
    };
    if !good {
        return Err(XmlError::Schema);
    }
    element.text =
        if matches!(content, Content::Boolean) { text.to_ascii_lowercase() } else { text.to_owned() };
    Ok(())
}
