//! Splits an SQL expression into tokens.

use stria_s3::ErrorCode;

use super::Name;
use crate::{
    error::{Result, SelectError},
    timestamp::Timestamp,
    value::Value,
};

/// Longer symbols precede their prefixes.
const SYMBOLS: [&str; 20] =
    ["<=", ">=", "<>", "!=", "||", "<", ">", "=", "+", "-", "*", "/", "%", "(", ")", "[", "]", ",", ".", ";"];

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token {
    /// An identifier or a keyword.
    Name(Name),
    Literal(Value<'static>),
    Symbol(&'static str),
    End,
}

/// Makes an error about the token at byte `offset` of `sql`.
pub(super) fn error_at(sql: &str, offset: usize, code: ErrorCode, problem: &str) -> SelectError {
    let before = &sql[..offset];
    let line = before.matches('\n').count() + 1;
    let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
    SelectError::new(code, format!("{problem} at line {line}, column {column}."))
}

/// Returns each token with its byte offset. The last one is [`Token::End`].
pub(super) fn tokenize(sql: &str) -> Result<Vec<(Token, usize)>> {
    let (mut tokens, mut rest) = (Vec::new(), sql);
    loop {
        rest = skip_blanks(rest);
        let offset = sql.len() - rest.len();
        if rest.is_empty() {
            tokens.push((Token::End, offset));
            return Ok(tokens);
        }
        let (token, length) =
            first_token(rest).map_err(|(code, problem)| error_at(sql, offset, code, problem))?;
        tokens.push((token, offset));
        rest = &rest[length..];
    }
}

/// Skips white space and comments.
fn skip_blanks(mut text: &str) -> &str {
    loop {
        text = text.trim_start();
        if text.starts_with("--") {
            text = text.split_once('\n').map_or("", |(_, rest)| rest);
        } else if let Some((_, rest)) = text.strip_prefix("/*").and_then(|rest| rest.split_once("*/")) {
            text = rest;
        } else {
            return text;
        }
    }
}

/// Returns the token at the start of `text` and its length in bytes.
fn first_token(text: &str) -> std::result::Result<(Token, usize), (ErrorCode, &'static str)> {
    let invalid_literal = (ErrorCode::LexerInvalidLiteral, "Invalid or unterminated literal");
    match text.as_bytes() {
        [quote @ (b'\'' | b'"' | b'`'), ..] => {
            let (content, length) = quoted(text, char::from(*quote)).ok_or(invalid_literal)?;
            let token = match quote {
                b'\'' => Token::Literal(Value::Text(content.into())),
                b'"' => Token::Name(Name { text: content, is_quoted: true }),
                _ => {
                    let time = Timestamp::parse(&content);
                    let invalid = (ErrorCode::LexerInvalidIONLiteral, "Invalid timestamp literal");
                    Token::Literal(Value::Timestamp(time.ok_or(invalid)?))
                }
            };
            Ok((token, length))
        }
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            let bytes = text.as_bytes();
            let continues = |at: &usize| match bytes[*at] {
                b'+' | b'-' => matches!(bytes[at - 1], b'e' | b'E'),
                byte => byte == b'.' || byte.is_ascii_alphanumeric(),
            };
            let length = 1 + (1..bytes.len()).take_while(continues).count();
            Ok((Token::Literal(Value::parse_number(&text[..length]).ok_or(invalid_literal)?), length))
        }
        _ => {
            let length =
                text.find(|c: char| !c.is_alphanumeric() && c != '_' && c != '$').unwrap_or(text.len());
            if length > 0 {
                return Ok((Token::Name(Name { text: text[..length].to_owned(), is_quoted: false }), length));
            }
            let symbol = SYMBOLS.into_iter().find(|symbol| text.starts_with(symbol));
            let symbol = symbol.ok_or((ErrorCode::LexerInvalidChar, "Invalid character"))?;
            Ok((Token::Symbol(symbol), symbol.len()))
        }
    }
}

/// Reads a quoted token, in which a doubled quote stands for one.
fn quoted(text: &str, quote: char) -> Option<(String, usize)> {
    let (mut content, mut rest) = (String::new(), &text[1..]);
    loop {
        let (part, after) = rest.split_once(quote)?;
        content += part;
        let Some(after) = after.strip_prefix(quote) else { return Some((content, text.len() - after.len())) };
        content.push(quote);
        rest = after;
    }
}
