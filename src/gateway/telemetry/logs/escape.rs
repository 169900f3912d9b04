//! Keeps each event of the server log on one line.
//!
//! Events quote text from clients, providers and other hosts. Escaping it in the writer covers
//! every call site, so such text cannot forge a line or send a terminal command.

use std::io::{self, Write};

/// Whether a character changes how a line reads: a control character, or one of Unicode's line
/// separators and bidirectional overrides.
pub(super) fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// A writer that escapes control characters. Each `write` must be one whole event, which is how
/// `tracing_subscriber` writes; the event's final newline is kept.
pub struct EscapingWriter<W>(pub W);

impl<W: Write> Write for EscapingWriter<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let mut line = String::with_capacity(event.len());
        for c in String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event)).chars() {
            match is_unsafe(c) {
                true => line.extend(c.escape_default()),
                false => line.push(c),
            }
        }
        line.push('\n');
        self.0.write_all(line.as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_text_cannot_start_a_line() {
        let mut log = EscapingWriter(Vec::new());
        log.write_all("key ä\r\nERROR forged\u{1b}[2J\u{2028}\n".as_bytes()).expect("writes to memory");
        assert_eq!(String::from_utf8_lossy(&log.0), "key ä\\r\\nERROR forged\\u{1b}[2J\\u{2028}\n");
    }
}
