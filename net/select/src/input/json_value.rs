//! Parses one JSON record (RFC 8259).
//!
//! Unlike `serde_json::Value`, the result keeps the order of keys and the digits of decimals, and
//! borrows strings that have no escapes.

use std::borrow::Cow;

use stria_s3::ErrorCode;

use crate::{error::Result, value::Value};

/// Maximum nesting of a record.
const DEPTH_MAX: usize = 128;

pub(super) fn parse(bytes: &[u8]) -> Result<Value<'_>> {
    let mut parser = JsonParser(std::str::from_utf8(bytes).map_err(|_| ErrorCode::InvalidTextEncoding)?);
    parser.value(0).filter(|_| parser.0.is_empty()).ok_or_else(|| ErrorCode::JSONParsingError.into())
}

/// The text that has not been parsed yet.
struct JsonParser<'a>(&'a str);

impl<'a> JsonParser<'a> {
    fn take(&mut self, byte: u8) -> bool {
        self.0 = self.0.trim_ascii_start();
        let is_next = self.0.as_bytes().first() == Some(&byte);
        self.0 = &self.0[usize::from(is_next)..];
        is_next
    }

    fn value(&mut self, depth: usize) -> Option<Value<'a>> {
        if depth > DEPTH_MAX {
            return None;
        }
        if self.take(b'{') {
            let fields = self.members(b'}', |parser| {
                let key = parser.string()?;
                parser.take(b':').then_some(())?;
                Some((key, parser.value(depth + 1)?))
            });
            return Some(Value::Struct(fields?.into()));
        }
        if self.take(b'[') {
            return Some(Value::List(self.members(b']', |parser| parser.value(depth + 1))?.into()));
        }
        if self.0.starts_with('"') {
            return self.string().map(Value::Text);
        }
        let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let word;
        (word, self.0) = self.0.split_at(self.0.bytes().take_while(is_in_word).count());
        match word {
            "null" => Some(Value::Null),
            "true" => Some(Value::Bool(true)),
            "false" => Some(Value::Bool(false)),
            number => Value::parse_number(number),
        }
    }

    fn members<T>(&mut self, close: u8, member: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut members = Vec::new();
        while !self.take(close) {
            (members.is_empty() || self.take(b',')).then_some(())?;
            members.push(member(self)?);
        }
        Some(members)
    }

    fn string(&mut self) -> Option<Cow<'a, str>> {
        let text = self.0.trim_ascii_start();
        let bytes = text.strip_prefix('"')?.as_bytes();
        let (mut length, mut has_escape) = (0, false);
        loop {
            length += bytes.get(length..)?.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
            if bytes[length] == b'"' {
                break;
            }
            (length, has_escape) = (length + 2, true);
        }
        let quoted;
        (quoted, self.0) = text.split_at(length + 2);
        match has_escape {
            true => serde_json::from_str::<String>(quoted).ok().map(Cow::Owned),
            false => Some(Cow::Borrowed(&quoted[1..=length])),
        }
    }
}
