//! `multipart/form-data` as far as uploads use it: fields, then one file.
//!
//! Invariant: at most [`PRELUDE_BYTES_MAX`] bytes of a form are kept before its file, whatever is
//! sent; the file itself passes through piece by piece. Source: RFC 7578, RFC 2046 section 5.1.

use stria_http::Head;

use crate::{code::ErrorCode, error::S3Error};

/// Most bytes of a form before the first byte of its file: fields and their heads.
pub const PRELUDE_BYTES_MAX: usize = 20 << 10;
/// Longest boundary between the parts of a form, in bytes, by RFC 2046.
const BOUNDARY_BYTES_MAX: usize = 70;

/// The fields of a browser form that stand before its file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Form {
    /// Names, in lower case, and values of the fields, in the order sent.
    pub fields: Vec<(String, Vec<u8>)>,
    /// Name of the file as the browser knows it; empty when the form does not tell it.
    pub file_name: String,
}

impl Form {
    /// The first value of the field with this name; `None` when there is none.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        self.fields.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_slice())
    }

    /// The first value of the field with this name; `None` when there is none or when it is no
    /// text.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name).and_then(|value| std::str::from_utf8(value).ok())
    }
}

fn malformed() -> S3Error {
    ErrorCode::MalformedPOSTRequest.into()
}

/// Reads a browser form up to its file. Each byte is looked at once, in however small pieces the
/// form arrives.
#[derive(Debug)]
pub struct FormReader {
    /// The text `--boundary`, which separates the parts of the form.
    delimiter: Vec<u8>,
    prelude: Vec<u8>,
    form: Form,
    /// The expected next part of the form.
    next: Next,
    /// Offset in `prelude` of the first byte that belongs to `next`.
    at: usize,
    /// Offset in `prelude` up to which the text that ends `next` was looked for and not found.
    searched: usize,
}

/// The piece of a form that a [`FormReader`] reads next.
#[derive(Debug)]
enum Next {
    /// Text before the first delimiter, which is ignored.
    Preamble,
    /// The two bytes after a delimiter: a line break when another part of the form follows, `--`
    /// when the form ends.
    Part,
    /// The header lines of a part, which name the field that the part carries.
    Head,
    /// The value of the field with this name.
    Value(String),
}

/// Finds the end of a form's file while the bytes of the file pass through.
#[derive(Debug)]
pub struct FormFile {
    /// The text that ends the file: CRLF and `--boundary`.
    end: Vec<u8>,
    /// The last bytes received, which are held back because they may be the beginning of `end`.
    held: Vec<u8>,
    is_over: bool,
}

impl FormReader {
    /// Makes a reader for a request whose Content-Type is `multipart/form-data`.
    ///
    /// # Errors
    /// `MalformedPOSTRequest` without a legal boundary.
    pub fn new(head: &Head) -> Result<Self, S3Error> {
        let kind = head.get("content-type").unwrap_or_default();
        let kind = std::str::from_utf8(kind).map_err(|_| malformed())?;
        let boundary = kind.split(';').skip(1).find_map(|parameter| {
            let (name, value) = parameter.split_once('=')?;
            name.trim().eq_ignore_ascii_case("boundary").then(|| value.trim().trim_matches('"'))
        });
        let boundary = boundary.filter(|text| !text.is_empty() && text.len() <= BOUNDARY_BYTES_MAX);
        let boundary = boundary.ok_or_else(malformed)?;
        Ok(Self {
            delimiter: [b"--", boundary.as_bytes()].concat(),
            prelude: Vec::new(),
            form: Form::default(),
            next: Next::Preamble,
            at: 0,
            searched: 0,
        })
    }

    /// Takes the next bytes of the form. Once its file begins, returns the form, the file, and the
    /// bytes of the file that have arrived.
    ///
    /// # Errors
    /// `MalformedPOSTRequest`, `MaxPostPreDataLengthExceededError`, or `InvalidArgument` when the
    /// form ends without a file.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<Option<(Form, FormFile, Vec<u8>)>, S3Error> {
        self.prelude.extend_from_slice(bytes);
        let is_at_file = self.parse()?;
        match (is_at_file, self.at, self.prelude.len()) {
            (true, ..=PRELUDE_BYTES_MAX, _) => {
                let rest = self.prelude.split_off(self.at);
                let file = FormFile { end: self.value_end(), held: Vec::new(), is_over: false };
                Ok(Some((std::mem::take(&mut self.form), file, rest)))
            }
            (false, _, ..=PRELUDE_BYTES_MAX) => Ok(None),
            _ => Err(ErrorCode::MaxPostPreDataLengthExceededError.into()),
        }
    }

    /// The text that ends the value of a field.
    fn value_end(&self) -> Vec<u8> {
        [b"\r\n", self.delimiter.as_slice()].concat()
    }

    /// Looks for the text `what` in the bytes received so far and moves `at` past it. Returns the
    /// range of `prelude` between the old `at` and `what`; `None` while `what` has not arrived.
    fn take_until(&mut self, what: &[u8]) -> Option<std::ops::Range<usize>> {
        // `what` may have begun in the bytes that were searched before.
        let from = self.searched.saturating_sub(what.len() - 1).max(self.at);
        let Some(found) = find(&self.prelude[from..], what) else {
            self.searched = self.prelude.len();
            return None;
        };
        let before = self.at..from + found;
        self.at = before.end + what.len();
        self.searched = self.at;
        Some(before)
    }

    /// Parses the bytes that have arrived. Returns whether the file begins at `self.at`; false
    /// while bytes are missing.
    fn parse(&mut self) -> Result<bool, S3Error> {
        loop {
            self.next = match &self.next {
                Next::Preamble => {
                    let delimiter = self.delimiter.clone();
                    if self.take_until(&delimiter).is_none() {
                        return Ok(false);
                    }
                    Next::Part
                }
                Next::Part => match self.prelude.get(self.at..self.at + 2) {
                    None => return Ok(false),
                    Some(b"\r\n") => {
                        self.at += 2;
                        Next::Head
                    }
                    Some(b"--") => {
                        let message = "POST requires exactly one file upload per request.";
                        return Err(S3Error::argument(message, "file", b"0"));
                    }
                    Some(_) => return Err(malformed()),
                },
                Next::Head => {
                    let Some(head) = self.take_until(b"\r\n\r\n") else { return Ok(false) };
                    let (name, file_name) = disposition(&self.prelude[head])?;
                    if name == "file" {
                        self.form.file_name = file_name.unwrap_or_default();
                        return Ok(true);
                    }
                    // With a repeated field, the policy would be checked against one value and the
                    // server would use another.
                    if self.form.get(&name).is_some() {
                        let message = "A field may be there only once";
                        return Err(S3Error::argument(message, "field", name.as_bytes()));
                    }
                    Next::Value(name)
                }
                Next::Value(name) => {
                    let (name, end) = (name.clone(), self.value_end());
                    let Some(value) = self.take_until(&end) else { return Ok(false) };
                    self.form.fields.push((name, self.prelude[value].to_vec()));
                    Next::Part
                }
            };
        }
    }
}

/// Reads the head of one part of the form: name of the field, and name of the file if the head
/// tells one.
fn disposition(head: &[u8]) -> Result<(String, Option<String>), S3Error> {
    let head = std::str::from_utf8(head).map_err(|_| malformed())?;
    let line = head.split("\r\n").find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.trim().eq_ignore_ascii_case("content-disposition").then_some(value)
    });
    let (mut name, mut file_name) = (None, None);
    for (key, value) in parameters(line.ok_or_else(malformed)?) {
        match key.as_str() {
            "name" => name = Some(value.to_lowercase()),
            "filename" => file_name = Some(value),
            _ => {}
        }
    }
    Ok((name.ok_or_else(malformed)?, file_name))
}

/// Reads the pairs `; key="value"` of a header value; a semicolon inside quotes belongs to the
/// value.
fn parameters(line: &str) -> Vec<(String, String)> {
    let mut out = Vec::new();
    let mut rest = line;
    while let Some((_, after)) = rest.split_once(';') {
        let Some((key, value)) = after.split_once('=') else { break };
        let (value, next) = match value.trim_start().strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
            None => value.split_at(value.find(';').unwrap_or(value.len())),
        };
        out.push((key.trim().to_ascii_lowercase(), value.trim().to_owned()));
        rest = next;
    }
    out
}

fn find(data: &[u8], what: &[u8]) -> Option<usize> {
    data.windows(what.len()).position(|window| window == what)
}

impl FormFile {
    /// Takes the next bytes of the form and appends to `out` those that belong to the file. Bytes
    /// after the file's end are dropped.
    pub fn take(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        if self.is_over {
            return;
        }
        self.held.extend_from_slice(bytes);
        if let Some(at) = find(&self.held, &self.end) {
            out.extend_from_slice(&self.held[..at]);
            self.held = Vec::new();
            self.is_over = true;
            return;
        }
        let sure = self.held.len().saturating_sub(self.end.len() - 1);
        out.extend(self.held.drain(..sure));
    }

    /// Whether the end of the file was seen. When the request ends before that, the form is
    /// incomplete.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.is_over
    }
}

#[cfg(test)]
mod tests {
    use super::FormReader;

    #[test]
    fn scanned_bytes_are_not_scanned_again() {
        let head = b"POST /b HTTP/1.1\r\nHost: h\r\nContent-Type: multipart/form-data; boundary=b\r\n\r\n";
        let head = stria_http::head::parse(head).expect("well-formed").expect("complete").0;
        let mut reader = FormReader::new(&head).expect("a boundary");
        let part = |nth| format!("--b\r\ncontent-disposition:;name=x{nth}\r\n\r\nvalue\r\n");
        let form: String = (0..400).map(part).collect();
        for byte in form.as_bytes().chunks(1) {
            assert!(reader.feed(byte).expect("well-formed").is_none());
        }
        // Only the last field is still incomplete: its end is the next delimiter.
        assert_eq!(reader.form.fields.len(), 399);
        assert!(reader.at >= form.len() - "value\r\n".len() && reader.searched == form.len());
    }
}
