//! The option `node-id`, whose value is a number or a name.
//!
//! The cluster identifies a host by its number. A name alone determines that number, so the hosts
//! need no agreement, and the order of the seeds does not matter. The rule must never change,
//! because data directories record the number.

use stria_base::hash::hash64;
use stria_placement::DRIVE_ID_STRIDE;

use super::resolve::{ConfigError, Reader};

const OPTION: &str = "node-id";
const NAME_BYTES_MAX: usize = 63;

/// The value of `node-id`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GivenHostId {
    pub number: u16,
    /// The name for which `number` stands, if one was given.
    pub name: Option<String>,
}

impl GivenHostId {
    /// Reads the option; `None` if it is not set.
    pub(super) fn read(read: &Reader<'_>) -> Result<Option<Self>, ConfigError> {
        let Some(given) = read.text(OPTION) else { return Ok(None) };
        let wanted = format!(
            "use an integer from 1 to 65535, or a name of up to {NAME_BYTES_MAX} letters, digits, dots, dashes and underscores"
        );
        Self::parse(&given.0).map_or_else(|| Reader::wrong(OPTION, given, wanted), |id| Ok(Some(id)))
    }

    fn parse(text: &str) -> Option<Self> {
        if let Ok(number @ 1..) = text.parse::<u16>() {
            return Some(Self { number, name: None });
        }
        let is_name = text.len() <= NAME_BYTES_MAX
            && text.bytes().any(|byte| byte.is_ascii_alphabetic())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        let hashed = || 1 + (hash64(0, text.as_bytes()) % u64::from(DRIVE_ID_STRIDE - 1)) as u16;
        is_name.then(|| Self { number: ordinal(text).unwrap_or_else(hashed), name: Some(text.to_owned()) })
    }

    /// Whether the number is a hash of the name, and so could be any.
    pub(super) fn is_hashed(&self) -> bool {
        self.name.as_deref().is_some_and(|name| ordinal(name).is_none())
    }
}

/// Returns the number from 1 to 255 with which `name` ends. It counts only if the name has no other
/// digit, because `rack1-node1` and `rack2-node1` are different hosts.
fn ordinal(name: &str) -> Option<u16> {
    let digits = &name[name.find(|it: char| it.is_ascii_digit())?..];
    digits.parse().ok().filter(|number| (1..DRIVE_ID_STRIDE).contains(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_always_stands_for_the_same_number() {
        let number = |text| GivenHostId::parse(text).map(|id| id.number);
        assert_eq!(["7", "300", "node-1", "node2", "Store_012"].map(number), [7, 300, 1, 2, 12].map(Some));
        let hashed = ["alpha", "beta", "node-0", "node-256", "rack1-node1", "rack2-node1"];
        assert_eq!(hashed.map(number), [13, 8, 250, 161, 211, 135].map(Some));
        for text in ["", "0", "65536", "-1", "1.5", "a b", "a:b", "a/b", "ä", &"a".repeat(64)] {
            assert_eq!(GivenHostId::parse(text), None, "{text}");
        }
    }
}
