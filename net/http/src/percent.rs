//! Encodes and decodes bytes in percent-encoding (RFC 3986).
//!
//! Invariant: `decode(encode(x)) == x` for all bytes, and a malformed escape is an error, never
//! text. So the object key that is authorised is, byte for byte, the one that is stored. Runs on
//! any core.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// The text has a `%` that is not followed by two hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadEscape;

/// Which bytes [`encode`] leaves as they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// Only `A-Z a-z 0-9 - _ . ~` stay as they are.
    Unreserved,
    /// `A-Z a-z 0-9 - _ . ~` and `/` stay as they are, as in paths and in the object keys of
    /// listings.
    Slash,
}

/// The meaning of `+` for [`decode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plus {
    /// `+` means itself, as in paths.
    Literal,
    /// `+` means a space, as in query strings.
    Space,
}

/// Every ASCII byte except the unreserved characters of RFC 3986 §2.3.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED.remove(b'/');

fn hex_value(digit: u8) -> Option<u8> {
    (digit as char).to_digit(16).map(|value| value as u8)
}

/// Decodes a percent-encoded text; borrows the text when there is nothing to decode.
///
/// # Errors
/// [`BadEscape`] on a malformed escape.
pub fn decode(text: &[u8], plus: Plus) -> Result<Cow<'_, [u8]>, BadEscape> {
    let special = |&b: &u8| b == b'%' || (b == b'+' && plus == Plus::Space);
    let Some(first) = text.iter().position(special) else {
        return Ok(Cow::Borrowed(text));
    };
    let mut out = Vec::with_capacity(text.len());
    out.extend_from_slice(&text[..first]);
    let mut rest = &text[first..];
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        match byte {
            b'%' => {
                let (Some(&high), Some(&low)) = (tail.first(), tail.get(1)) else {
                    return Err(BadEscape);
                };
                let (Some(high), Some(low)) = (hex_value(high), hex_value(low)) else {
                    return Err(BadEscape);
                };
                out.push(high << 4 | low);
                rest = &tail[2..];
            }
            b'+' if plus == Plus::Space => out.push(b' '),
            _ => out.push(byte),
        }
    }
    Ok(Cow::Owned(out))
}

/// Appends `text` to `out` in percent-encoding, with hex digits in upper case as SigV4 demands.
pub fn encode(text: &[u8], keep: Keep, out: &mut Vec<u8>) {
    let escaped = match keep {
        Keep::Unreserved => ESCAPED,
        Keep::Slash => ESCAPED_IN_PATH,
    };
    percent_encode(text, escaped).for_each(|piece| out.extend_from_slice(piece.as_bytes()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn malformed_escapes_are_refused() {
        for bad in ["%", "%4", "%zz", "a%2", "%%41", "%+1", "%-1"] {
            assert_eq!(decode(bad.as_bytes(), Plus::Literal), Err(BadEscape), "{bad}");
        }
    }

    #[test]
    fn plus_is_a_space_in_queries_only() {
        assert_eq!(decode(b"a+b%2B", Plus::Literal).as_deref(), Ok(&b"a+b+"[..]));
        assert_eq!(decode(b"a+b%2B", Plus::Space).as_deref(), Ok(&b"a b+"[..]));
    }

    proptest! {
        #[test]
        fn round_trip(bytes in proptest::collection::vec(any::<u8>(), 0..64), slash: bool) {
            let mut text = Vec::new();
            encode(&bytes, if slash { Keep::Slash } else { Keep::Unreserved }, &mut text);
            prop_assert!(text.is_ascii());
            prop_assert_eq!(&*decode(&text, Plus::Space).expect("our own escapes"), &bytes[..]);
        }
    }
}
