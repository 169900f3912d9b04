//! Tags of objects and buckets: as a document, as the header `x-amz-tagging`, and their rules.
//!
//! Invariant: a [`TagSet`] that this file makes obeys the limits of S3. Runs on any core. Source:
//! AWS S3 user guide, "Categorizing your storage using tags".

use stria_base::consistency::BucketConsistency;
pub use stria_bucket::TagSet;
use stria_http::Query;

use super::{documents::TAGGING, tree::Element};
use crate::{code::ErrorCode, error::S3Error, xml::Writer};

/// Most tags that an object may have.
pub const OBJECT_TAGS_MAX: usize = 10;
/// Most tags that a bucket may have.
pub const BUCKET_TAGS_MAX: usize = 50;
/// Longest key of a tag, in UTF-16 code units as S3 counts.
const KEY_UNITS_MAX: usize = 128;
/// Longest value of a tag, in UTF-16 code units.
const VALUE_UNITS_MAX: usize = 256;

/// Reads the tags of a `Tagging` document.
///
/// # Errors
/// `MalformedXML`, `InvalidTag`, `BadRequest` for too many tags.
pub fn parse_document(body: &[u8], tags_max: usize) -> Result<TagSet, S3Error> {
    of(&Element::parse(body, "Tagging", TAGGING)?, tags_max)
}

/// Reads the tags of a `Tagging` element that passed its schema.
///
/// # Errors
/// `InvalidTag`, `BadRequest` for too many tags.
pub fn of(tagging: &Element, tags_max: usize) -> Result<TagSet, S3Error> {
    of_elements(tagging.child("TagSet").into_iter().flat_map(|set| set.all("Tag")), tags_max)
}

/// Reads the tags of `Tag` elements that passed their schema.
///
/// # Errors
/// The errors of [`of`].
pub fn of_elements<'e>(tags: impl Iterator<Item = &'e Element>, tags_max: usize) -> Result<TagSet, S3Error> {
    let text = |tag: &Element, name| tag.text_of(name).unwrap_or_default().to_owned();
    checked(tags.map(|tag| (text(tag, "Key"), text(tag, "Value"))).collect(), tags_max)
}

/// Reads the tags of the header `x-amz-tagging`: `key=value&key=value`, percent-encoded.
///
/// # Errors
/// `InvalidArgument` when the value is no query string, else as [`of`].
pub fn parse_header(value: &[u8]) -> Result<TagSet, S3Error> {
    let message = "The header 'x-amz-tagging' shall be encoded as UTF-8 then URLEncoded URL query parameters without tag name duplicates.";
    let bad = || S3Error::argument(message, "x-amz-tagging", value);
    let mut pairs = Vec::new();
    for pair in Query::new(value).decoded() {
        let (key, value) = pair.map_err(|_| bad())?;
        let text = |bytes: std::borrow::Cow<'_, [u8]>| String::from_utf8(bytes.into_owned());
        pairs.push((text(key).map_err(|_| bad())?, text(value).map_err(|_| bad())?));
    }
    let unique = pairs.iter().enumerate().all(|(at, (key, _))| pairs[..at].iter().all(|(k, _)| k != key));
    if !unique {
        return Err(bad());
    }
    checked(pairs, OBJECT_TAGS_MAX)
}

/// Validates tags against S3's limits.
///
/// # Errors
/// `InvalidTag`, or `BadRequest` for too many tags.
pub fn checked(pairs: Vec<(String, String)>, tags_max: usize) -> Result<TagSet, S3Error> {
    let invalid =
        |message, key: &str| Err(S3Error::new(ErrorCode::InvalidTag, message).with("TagKey", key.as_bytes()));
    if pairs.len() > tags_max {
        let message = if tags_max == OBJECT_TAGS_MAX {
            "Object tags cannot be greater than 10"
        } else {
            "Bucket tag count cannot be greater than 50"
        };
        return Err(S3Error::new(ErrorCode::BadRequest, message));
    }
    for (at, (key, value)) in pairs.iter().enumerate() {
        let key_units = key.encode_utf16().count();
        if key_units == 0 || key_units > KEY_UNITS_MAX || !legal(key) {
            return invalid("The TagKey you have provided is invalid", key);
        }
        if value.encode_utf16().count() > VALUE_UNITS_MAX || !legal(value) {
            return invalid("The TagValue you have provided is invalid", key);
        }
        if key.get(..4).is_some_and(|start| start.eq_ignore_ascii_case("aws:")) {
            return invalid("System tags cannot be added/updated by requester", key);
        }
        if pairs[..at].iter().any(|(earlier, _)| earlier == key) {
            return invalid("Cannot provide multiple Tags with the same key", key);
        }
        if tags_max == BUCKET_TAGS_MAX
            && let Err(values) = BucketConsistency::default().apply_tag(key, value)
        {
            let message = format!("The value of this tag must be {values}");
            return Err(S3Error::new(ErrorCode::InvalidTag, message).with("TagKey", key.as_bytes()));
        }
    }
    Ok(TagSet::new(pairs))
}

/// Whether a text of a tag has legal characters only: letters and digits of any script, spaces and
/// `+ - = . _ : / @`.
fn legal(text: &str) -> bool {
    text.chars()
        .all(|c| c.is_alphanumeric() || (c.is_whitespace() && !c.is_control()) || "+-=._:/@".contains(c))
}

/// Writes the response to GetObjectTagging, with the tags sorted by key. S3 specifies no order.
pub fn write_tagging(out: &mut Vec<u8>, tags: &TagSet) {
    let mut xml = Writer::document(out);
    xml.open_root("Tagging");
    let mut pairs = tags.pairs().to_vec();
    pairs.sort();
    write_tag_set(&mut xml, &TagSet::new(pairs));
    xml.close("Tagging");
}

pub(super) fn write_tag_set(xml: &mut Writer<'_>, tags: &TagSet) {
    write_tag_list(xml, "TagSet", tags);
}

/// Writes tags as `Tag` elements inside the element `list`.
pub(crate) fn write_tag_list(xml: &mut Writer<'_>, list: &str, tags: &TagSet) {
    xml.open(list);
    for (key, value) in tags.pairs() {
        xml.open("Tag");
        xml.text("Key", key);
        xml.text("Value", value);
        xml.close("Tag");
    }
    xml.close(list);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(text: &str) -> Result<Vec<(String, String)>, ErrorCode> {
        parse_header(text.as_bytes()).map(|tags| tags.pairs().to_vec()).map_err(|error| error.code)
    }

    #[test]
    fn a_header_is_a_query() {
        let pair = |k: &str, v: &str| (k.to_owned(), v.to_owned());
        assert_eq!(header("a=1&b%20c=%2B"), Ok(vec![pair("a", "1"), pair("b c", "+")]));
        assert_eq!(header("flag"), Ok(vec![pair("flag", "")]));
        assert_eq!(header("a=1&a=2"), Err(ErrorCode::InvalidArgument));
        assert_eq!(header("a=%zz"), Err(ErrorCode::InvalidArgument));
        assert_eq!(header("aws:x=1"), Err(ErrorCode::InvalidTag));
        assert_eq!(header("a=%7B"), Err(ErrorCode::InvalidTag));
    }

    #[test]
    fn limits() {
        let many = |n: usize| (0..n).map(|i| format!("k{i}=v")).collect::<Vec<_>>().join("&");
        assert_eq!(header(&many(10)).map(|tags| tags.len()), Ok(10));
        assert_eq!(header(&many(11)), Err(ErrorCode::BadRequest));
        assert!(header(&format!("{}=v", "k".repeat(128))).is_ok());
        assert_eq!(header(&format!("{}=v", "k".repeat(129))), Err(ErrorCode::InvalidTag));
        assert!(header(&format!("k={}", "v".repeat(256))).is_ok());
        assert_eq!(header(&format!("k={}", "v".repeat(257))), Err(ErrorCode::InvalidTag));
        let of_bucket = |count: usize| {
            checked((0..count).map(|nth| (format!("k{nth}"), String::new())).collect(), BUCKET_TAGS_MAX)
        };
        assert!(of_bucket(50).is_ok());
        assert!(of_bucket(51).is_err());
    }

    #[test]
    fn survives_storage() {
        let tags = parse_header("a=1&b=&%C3%A9=x".as_bytes()).expect("legal");
        assert_eq!(TagSet::decode(&tags.encode()), tags);
        assert_eq!(TagSet::decode(&tags.encode()[..4]).pairs().len(), 0);
    }
}
