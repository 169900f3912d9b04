//! Formats log lines as `name=value` pairs or as JSON.
//!
//! Line breaks, quotes and control characters are escaped, so client input cannot forge a line or a
//! field.

use std::io::Write;

use stria_config::Format;

use super::Value;

/// Appends a line to `out`. `fields` calls its argument once for each field.
pub fn write(format: Format, out: &mut Vec<u8>, fields: impl FnOnce(&mut dyn FnMut(&str, Value<'_>))) {
    let (first, between, last) = match format {
        Format::Text => ("", " ", "\n"),
        Format::Json => ("{", ",", "}\n"),
    };
    let mut before = first;
    let quote = if format == Format::Json { "\"" } else { "" };
    let is = if format == Format::Json { ":" } else { "=" };
    fields(&mut |name, value| {
        for part in [std::mem::replace(&mut before, between), quote, name, quote, is] {
            out.extend_from_slice(part.as_bytes());
        }
        // Writing to memory does not fail.
        let _ = match value {
            Value::Number(number) => write!(out, "{number}"),
            // Most values are plain, and copied as they are.
            Value::Text(text) if is_plain(text) => {
                [quote.as_bytes(), text, quote.as_bytes()].iter().try_for_each(|part| out.write_all(part))
            }
            Value::Text(text) => match (format, String::from_utf8_lossy(text)) {
                (Format::Text, text) => write!(out, "{text:?}"),
                (Format::Json, text) => write!(out, "{}", serde_json::Value::from(text)),
            },
        };
    });
    out.extend_from_slice(last.as_bytes());
}

/// Whether a value needs no quotes: it has no character that could be taken for the end of the
/// value or for an escape.
fn is_plain(text: &[u8]) -> bool {
    !text.is_empty()
        && text.iter().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'=' | b'\\'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(format: Format, agent: &[u8]) -> String {
        let mut out = Vec::new();
        write(format, &mut out, |put| {
            put("status", Value::Number(200));
            put("key", Value::Text(b"a/b.txt"));
            put("agent", Value::Text(agent));
        });
        String::from_utf8(out).expect("UTF-8")
    }

    #[test]
    fn client_input_cannot_forge_a_line() {
        let forged = "x\" status=200\nstatus=500 \u{1b}[2J\u{9b}2J\\\u{202e}".as_bytes();
        let text = line(Format::Text, forged);
        assert_eq!(
            text,
            "status=200 key=a/b.txt agent=\"x\\\" status=200\\nstatus=500 \\u{1b}[2J\\u{9b}2J\\\\\\u{202e}\"\n"
        );
        let json = line(Format::Json, forged);
        assert_eq!(json.matches('\n').count(), 1);
        let read: serde_json::Value = serde_json::from_str(&json).expect("JSON");
        assert_eq!(
            (read["status"].as_u64(), read["agent"].as_str()),
            (Some(200), str::from_utf8(forged).ok())
        );
        assert_eq!(line(Format::Text, b"\xff"), "status=200 key=a/b.txt agent=\"\u{fffd}\"\n");
        assert_eq!(line(Format::Text, b""), "status=200 key=a/b.txt agent=\"\"\n");
    }
}
