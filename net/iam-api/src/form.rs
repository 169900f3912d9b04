//! Parameters of a request, read and checked.

use std::collections::BTreeMap;

use stria_accounts::Document;
use stria_http::Query;

use stria_accounts::{TAGS_MAX, is_same_tag};

use crate::error::{ApiError, Code};

/// Most items of a page when the request names no number.
const ITEMS_USUAL: u32 = 100;
/// Most items of a page.
const ITEMS_MAX: u32 = 1_000;
/// Most members of a list in a request.
const MEMBERS_MAX: usize = 100;

/// The parameters of a request.
#[derive(Clone, Copy)]
pub struct Form<'a>(pub Query<'a>);

fn invalid(text: String) -> ApiError {
    ApiError::new(Code::ValidationError, text)
}

impl Form<'_> {
    /// The value of a parameter; `None` when it is missing or empty.
    pub fn get(&self, name: &str) -> Result<Option<String>, ApiError> {
        let bad = || invalid(format!("The parameter {name} is not encoded as a form in UTF-8."));
        let Some(value) = self.0.get(name).map_err(|_| bad())? else { return Ok(None) };
        let text = String::from_utf8(value.into_owned()).map_err(|_| bad())?;
        Ok(Some(text).filter(|text| !text.is_empty()))
    }

    /// The value of a parameter that has to be there.
    pub fn needed(&self, name: &str) -> Result<String, ApiError> {
        self.get(name)?.ok_or_else(|| invalid(format!("The request must contain the parameter {name}.")))
    }

    /// The name of a user, group or policy: letters, digits and `+=,.@_-`.
    pub fn name(&self, parameter: &str) -> Result<String, ApiError> {
        let name = self.needed(parameter)?;
        check_name(parameter, &name)?;
        Ok(name)
    }

    /// The path of an entity; `/` when the request names none.
    pub fn path(&self, parameter: &str) -> Result<String, ApiError> {
        let path = self.get(parameter)?.unwrap_or_else(|| "/".to_owned());
        let is_good = path.len() <= 512
            && path != "//"
            && path.starts_with('/')
            && path.ends_with('/')
            && path.bytes().all(|byte| byte.is_ascii_graphic());
        if is_good {
            return Ok(path);
        }
        Err(invalid(format!(
            "The specified value for {parameter} is invalid. It must begin and end with / and contain only ASCII characters."
        )))
    }

    /// The beginning of the paths that a listing is limited to; empty when the request names none.
    pub fn path_prefix(&self) -> Result<String, ApiError> {
        let prefix = self.get("PathPrefix")?.unwrap_or_default();
        if prefix.is_empty() || prefix.starts_with('/') {
            return Ok(prefix);
        }
        Err(invalid("The specified value for PathPrefix is invalid. It must begin with /.".to_owned()))
    }

    /// One of `words`, which the parameter has to be; `None` when the request does not have it.
    pub fn word(&self, parameter: &str, words: &[&'static str]) -> Result<Option<&'static str>, ApiError> {
        let Some(text) = self.get(parameter)? else { return Ok(None) };
        let known = words.iter().find(|word| **word == text).copied();
        let unknown = || invalid(format!("{parameter} is {text}; one of {} is wanted.", words.join(", ")));
        known.map(Some).ok_or_else(unknown)
    }

    /// A text of up to `letters_max` characters; empty when the request has none.
    pub fn text_up_to(&self, parameter: &str, letters_max: usize) -> Result<String, ApiError> {
        let text = self.get(parameter)?.unwrap_or_default();
        if text.chars().count() <= letters_max {
            return Ok(text);
        }
        Err(invalid(format!("{parameter} is too long: up to {letters_max} characters are taken.")))
    }

    /// A policy document.
    pub fn document(&self) -> Result<Document, ApiError> {
        Ok(Document::parse(&self.needed("PolicyDocument")?)?)
    }

    /// The number of a policy's version, which requests write as `v1`.
    pub fn version(&self) -> Result<u32, ApiError> {
        let text = self.needed("VersionId")?;
        let number = text.strip_prefix('v').and_then(|number| number.parse().ok());
        number.ok_or_else(|| invalid(format!("The version {text} is malformed: v1 is wanted.")))
    }

    /// A list of texts: `NAME.member.1` and so on.
    pub fn members(&self, name: &str) -> Result<Vec<String>, ApiError> {
        // Make a single pass over the form, because the sender is not authorized yet and must not
        // cause quadratic work.
        let mut numbered = BTreeMap::new();
        for (key, _) in self.0.pairs() {
            let number = key.strip_prefix(name.as_bytes()).and_then(|rest| rest.strip_prefix(b".member."));
            let number = number.and_then(|digits| std::str::from_utf8(digits).ok()?.parse::<usize>().ok());
            numbered.extend(number.map(|number| (number, ())));
        }
        if numbered.len() > MEMBERS_MAX {
            return Err(invalid(format!("{name} has more than {MEMBERS_MAX} members.")));
        }
        let known = numbered.keys().zip(1..).take_while(|(number, nth)| **number == *nth).count();
        (1..=known).map(|nth| self.needed(&format!("{name}.member.{nth}"))).collect()
    }

    /// Fails if the request lacks the list `name`. The list may be empty.
    pub fn require_list(&self, name: &str) -> Result<(), ApiError> {
        let is_list = |key: &[u8]| key.split(|byte| *byte == b'.').next() == Some(name.as_bytes());
        if self.0.pairs().any(|(key, _)| is_list(key)) { Ok(()) } else { self.needed(name).map(drop) }
    }

    /// The tags of the request.
    pub fn tags(&self) -> Result<BTreeMap<String, String>, ApiError> {
        unique_tags(self.tag_list()?, Code::InvalidInput)
    }

    /// The keys and values of the list `Tags`, which may repeat a key.
    pub fn tag_list(&self) -> Result<Vec<(String, String)>, ApiError> {
        let mut tags = Vec::new();
        for nth in 1.. {
            let Some(key) = self.get(&format!("Tags.member.{nth}.Key"))? else { break };
            let value = self.get(&format!("Tags.member.{nth}.Value"))?.unwrap_or_default();
            if nth > TAGS_MAX {
                return Err(invalid(format!("Tags has more than {TAGS_MAX} members.")));
            }
            tags.push((key, value));
        }
        Ok(tags)
    }

    /// A number within `range`; `usual` when the request names none.
    pub fn number(
        &self,
        name: &str,
        range: std::ops::RangeInclusive<u32>,
        usual: u32,
    ) -> Result<u32, ApiError> {
        let Some(text) = self.get(name)? else { return Ok(usual) };
        let number = text.parse().ok().filter(|number| range.contains(number));
        number.ok_or_else(|| {
            let (least, most) = range.into_inner();
            invalid(format!("{name} is {text}; {least} to {most} is wanted."))
        })
    }

    /// The most items that the response may have.
    pub fn items_max(&self) -> Result<usize, ApiError> {
        Ok(self.number("MaxItems", 1..=ITEMS_MAX, ITEMS_USUAL)? as usize)
    }
}

/// Returns the values of `list` by their keys. Fails with `code` if a key is reserved or repeated.
pub fn unique_tags(list: Vec<(String, String)>, code: Code) -> Result<BTreeMap<String, String>, ApiError> {
    let refused = |text: &str| Err(ApiError::new(code, text.to_owned()));
    let mut tags: BTreeMap<String, String> = BTreeMap::new();
    for (key, value) in list {
        if key.get(..4).is_some_and(|start| start.eq_ignore_ascii_case("aws:")) {
            return refused("aws: prefixed tag key names are not allowed for external use.");
        }
        if tags.keys().any(|known| is_same_tag(known, &key)) {
            return refused("Duplicate tag keys found. Please note that Tag keys are case insensitive.");
        }
        tags.insert(key, value);
    }
    Ok(tags)
}

/// Checks the name of a user, group or policy.
pub fn check_name(parameter: &str, name: &str) -> Result<(), ApiError> {
    let is_good = |byte: u8| byte.is_ascii_alphanumeric() || b"+=,.@_-".contains(&byte);
    if (1..=128).contains(&name.len()) && name.bytes().all(is_good) {
        return Ok(());
    }
    let text = "It must contain only alphanumeric characters and/or the following: +=,.@_-";
    Err(invalid(format!("The specified value for {parameter} is invalid. {text}")))
}
