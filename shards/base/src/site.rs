//! The name of a site, which is part of every version id that the site assigns.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The characters of a name, in ASCII order. Digit 0 pads short names.
const ALPHABET: &[u8; 37] = b"-0123456789abcdefghijklmnopqrstuvwxyz";
const BASE: u64 = 38;
const CHARS_MAX: usize = 12;

/// 1 to 12 characters of `a-z0-9-`, packed into 63 bits so that numbers order like names.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SiteName(u64);

/// A text is not a valid [`SiteName`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidSiteName;

impl fmt::Display for InvalidSiteName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a site name has 1 to 12 lower-case letters, digits and dashes")
    }
}

impl SiteName {
    /// Parses a name.
    ///
    /// # Errors
    /// If it is empty, too long or has other characters.
    pub fn parse(text: &str) -> Result<Self, InvalidSiteName> {
        if !(1..=CHARS_MAX).contains(&text.len()) {
            return Err(InvalidSiteName);
        }
        let digit = |at: usize| match text.as_bytes().get(at) {
            Some(byte) => Some(ALPHABET.iter().position(|known| known == byte)? as u64 + 1),
            None => Some(0),
        };
        (0..CHARS_MAX).try_fold(0, |code, at| Some(code * BASE + digit(at)?)).map(Self).ok_or(InvalidSiteName)
    }

    /// The packed name, below 2^63.
    #[must_use]
    pub fn code(self) -> u64 {
        self.0
    }

    /// The name whose packed form is `code`. Any number yields some text.
    #[must_use]
    pub fn from_code(code: u64) -> Self {
        Self(code % BASE.pow(CHARS_MAX as u32))
    }
}

impl fmt::Display for SiteName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = (0..CHARS_MAX as u32).rev().map(|place| self.0 / BASE.pow(place) % BASE);
        let name: String = digits
            .take_while(|digit| *digit > 0)
            .map(|digit| char::from(ALPHABET[digit as usize - 1]))
            .collect();
        f.pad(&name)
    }
}

impl fmt::Debug for SiteName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl TryFrom<String> for SiteName {
    type Error = InvalidSiteName;

    fn try_from(text: String) -> Result<Self, InvalidSiteName> {
        Self::parse(&text)
    }
}

impl From<SiteName> for String {
    fn from(name: SiteName) -> Self {
        name.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_names_order_like_their_texts() {
        let texts = ["-", "0", "a", "a-", "ab", "eu-west-1", "us", "zzzzzzzzzzzz"];
        let names = texts.map(|text| SiteName::parse(text).expect("valid"));
        assert!(names.is_sorted_by(|a, b| a.code() < b.code()));
        assert!(names[7].code() < 1 << 63);
        assert_eq!(names.map(|name| name.to_string()), texts);
        for text in ["", "EU", "a.b", "thirteen-char"] {
            assert_eq!(SiteName::parse(text), Err(InvalidSiteName));
        }
    }
}
