//! The XML body of SelectObjectContent. Source: the AWS S3 API reference.

use std::ops::Range;

use stria_s3::{
    ErrorCode, S3Error,
    xml::{self, Path, Visitor, XmlError},
};

/// Longest SQL expression, in bytes.
const EXPRESSION_BYTES_MAX: usize = 256 << 10;

/// Longest request body, in bytes: room for an expression in which every byte is escaped.
pub const REQUEST_BYTES_MAX: usize = 6 * EXPRESSION_BYTES_MAX + (16 << 10);

/// The elements that a request may have, as the path of each parent and the names of its children.
const SCHEMA: [(&str, &[&str]); 9] = [
    (
        "",
        &[
            "Expression",
            "ExpressionType",
            "InputSerialization",
            "OutputSerialization",
            "RequestProgress",
            "ScanRange",
        ],
    ),
    ("/RequestProgress", &["Enabled"]),
    ("/ScanRange", &["Start", "End"]),
    ("/InputSerialization", &["CompressionType", "CSV", "JSON", "Parquet"]),
    (
        "/InputSerialization/CSV",
        &[
            "AllowQuotedRecordDelimiter",
            "Comments",
            "FieldDelimiter",
            "FileHeaderInfo",
            "QuoteCharacter",
            "QuoteEscapeCharacter",
            "RecordDelimiter",
        ],
    ),
    ("/InputSerialization/JSON", &["Type"]),
    ("/OutputSerialization", &["CSV", "JSON"]),
    (
        "/OutputSerialization/CSV",
        &["FieldDelimiter", "QuoteCharacter", "QuoteEscapeCharacter", "QuoteFields", "RecordDelimiter"],
    ),
    ("/OutputSerialization/JSON", &["RecordDelimiter"]),
];

/// A validated request. Its SQL has not been parsed yet.
#[derive(Clone, Debug)]
pub struct SelectRequest {
    pub(crate) expression: String,
    pub(crate) input: InputFormat,
    pub(crate) compression: Compression,
    pub(crate) output: OutputFormat,
    scan_start: Option<u64>,
    scan_end: Option<u64>,
    /// Whether the client wants Progress messages.
    pub wants_progress: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum InputFormat {
    Csv(CsvInput),
    Json { is_lines: bool },
    Parquet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compression {
    None,
    Gzip,
    Bzip2,
}

#[derive(Clone, Debug)]
pub(crate) struct CsvInput {
    pub(crate) dialect: CsvDialect,
    pub(crate) header: HeaderUse,
    pub(crate) comment: Option<char>,
    pub(crate) allows_quoted_record_delimiter: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderUse {
    None,
    Ignore,
    Use,
}

#[derive(Clone, Debug)]
pub(crate) struct CsvDialect {
    pub(crate) field_delimiter: char,
    pub(crate) record_delimiter: String,
    /// `None` turns quoting off.
    pub(crate) quote: Option<char>,
    pub(crate) escape: char,
}

#[derive(Clone, Debug)]
pub(crate) enum OutputFormat {
    Csv { dialect: CsvDialect, quotes_always: bool },
    Json { record_delimiter: String },
}

impl SelectRequest {
    /// Parses and validates a request body.
    ///
    /// # Errors
    /// `MalformedXML`, and S3's errors for missing, invalid and conflicting parameters.
    pub fn parse(body: &[u8]) -> Result<Self, S3Error> {
        if body.is_empty() {
            return Err(ErrorCode::EmptyRequestBody.into());
        }
        let mut elements = Elements::default();
        xml::read_up_to(body, REQUEST_BYTES_MAX, &mut elements)?;
        let expression = elements.required("/Expression")?;
        if expression.len() > EXPRESSION_BYTES_MAX {
            return Err(ErrorCode::ExpressionTooLong.into());
        }
        if !elements.required("/ExpressionType")?.trim().eq_ignore_ascii_case("SQL") {
            return Err(ErrorCode::InvalidExpressionType.into());
        }
        let compression = elements.choice(
            "/InputSerialization/CompressionType",
            &[("NONE", Compression::None), ("GZIP", Compression::Gzip), ("BZIP2", Compression::Bzip2)],
            ErrorCode::InvalidCompressionFormat,
        )?;
        let request = Self {
            expression: expression.to_owned(),
            input: elements.input()?,
            compression,
            output: elements.output()?,
            scan_start: elements.offset("/ScanRange/Start")?,
            scan_end: elements.offset("/ScanRange/End")?,
            wants_progress: elements.flag("/RequestProgress/Enabled")?,
        };
        if matches!(request.input, InputFormat::Parquet) && compression != Compression::None {
            let message = "A Parquet object cannot be compressed as a whole.";
            return Err(S3Error::new(ErrorCode::InvalidRequestParameter, message));
        }
        if elements.text("/ScanRange").is_some() {
            request.check_scan_range()?;
        }
        Ok(request)
    }

    fn check_scan_range(&self) -> Result<(), S3Error> {
        let is_valid = match (self.scan_start, self.scan_end) {
            (Some(start), Some(end)) => start <= end,
            (start, end) => start.or(end).is_some(),
        };
        if !is_valid {
            let message = "ScanRange needs a Start or an End, and Start must not exceed End.";
            return Err(S3Error::new(ErrorCode::InvalidRequestParameter, message));
        }
        let is_splittable = match &self.input {
            InputFormat::Csv(csv) => !csv.allows_quoted_record_delimiter,
            InputFormat::Json { is_lines } => *is_lines,
            InputFormat::Parquet => true,
        };
        match is_splittable && self.compression == Compression::None {
            true => Ok(()),
            false => Err(ErrorCode::UnsupportedScanRangeInput.into()),
        }
    }

    /// The offsets at which a record must start to be processed. An End without a Start is the
    /// length of a suffix.
    pub(crate) fn scan_range(&self, object_bytes: u64) -> Range<u64> {
        match (self.scan_start, self.scan_end) {
            (None, Some(suffix)) => object_bytes.saturating_sub(suffix)..object_bytes,
            (start, last) => {
                let end = last.map_or(object_bytes, |last| last.saturating_add(1).min(object_bytes));
                start.unwrap_or(0).min(end)..end
            }
        }
    }
}

/// The elements of a request below its root, as paths and texts. Each occurs at most once.
#[derive(Default)]
struct Elements {
    open: String,
    closed: Vec<(String, String)>,
}

impl Visitor for Elements {
    fn open(&mut self, path: &Path) -> Result<(), XmlError> {
        let name = path.last();
        if path.depth() == 1 {
            // The user guide's examples, and some clients, use the shorter name.
            let is_root = matches!(name, "SelectObjectContentRequest" | "SelectRequest");
            return if is_root { Ok(()) } else { Err(XmlError::Schema) };
        }
        let is_known = SCHEMA.iter().any(|(parent, names)| *parent == self.open && names.contains(&name));
        self.open = format!("{}/{name}", self.open);
        if is_known && self.text(&self.open).is_none() { Ok(()) } else { Err(XmlError::Schema) }
    }

    fn close(&mut self, _: &Path, text: &str) -> Result<(), XmlError> {
        if let Some(parent_end) = self.open.rfind('/') {
            self.closed.push((self.open.clone(), text.to_owned()));
            self.open.truncate(parent_end);
        }
        Ok(())
    }
}

fn name_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn invalid(path: &str) -> S3Error {
    S3Error::new(ErrorCode::InvalidRequestParameter, format!("The value of {} is invalid.", name_of(path)))
}

fn missing(name: &str) -> S3Error {
    S3Error::new(ErrorCode::MissingRequiredParameter, format!("The request needs the element {name}."))
}

impl Elements {
    fn text(&self, path: &str) -> Option<&str> {
        self.closed.iter().find(|(known, _)| known == path).map(|(_, text)| text.as_str())
    }

    fn required(&self, path: &str) -> Result<&str, S3Error> {
        self.text(path).filter(|text| !text.is_empty()).ok_or_else(|| missing(name_of(path)))
    }

    /// The first option is the default.
    fn choice<T: Copy>(&self, path: &str, options: &[(&str, T)], code: ErrorCode) -> Result<T, S3Error> {
        let text = self.text(path).unwrap_or_default().trim();
        let chosen = options.iter().find(|(word, _)| text.is_empty() || word.eq_ignore_ascii_case(text));
        chosen.map(|(_, value)| *value).ok_or_else(|| S3Error { code, ..invalid(path) })
    }

    fn flag(&self, path: &str) -> Result<bool, S3Error> {
        self.choice(path, &[("false", false), ("true", true)], ErrorCode::InvalidRequestParameter)
    }

    fn offset(&self, path: &str) -> Result<Option<u64>, S3Error> {
        self.text(path).map(|text| text.trim().parse().map_err(|_| invalid(path))).transpose()
    }

    /// Returns `None` for an element that is present but empty.
    fn character(&self, path: &str, default: char) -> Result<Option<char>, S3Error> {
        let Some(text) = self.text(path) else { return Ok(Some(default)) };
        let mut characters = text.chars();
        let first = characters.next();
        if characters.next().is_none() { Ok(first) } else { Err(invalid(path)) }
    }

    fn record_delimiter(&self, parent: &str) -> Result<String, S3Error> {
        let path = format!("{parent}/RecordDelimiter");
        let text = self.text(&path).filter(|text| !text.is_empty()).unwrap_or("\n");
        if text.chars().count() <= 2 { Ok(text.to_owned()) } else { Err(invalid(&path)) }
    }

    fn dialect(&self, parent: &str) -> Result<CsvDialect, S3Error> {
        let character = |name, default| self.character(&format!("{parent}/{name}"), default);
        let quote = character("QuoteCharacter", '"')?;
        let escape = quote.unwrap_or('"');
        Ok(CsvDialect {
            field_delimiter: character("FieldDelimiter", ',')?.unwrap_or(','),
            record_delimiter: self.record_delimiter(parent)?,
            quote,
            escape: character("QuoteEscapeCharacter", escape)?.unwrap_or(escape),
        })
    }

    /// Returns the one format that `parent` names.
    fn format(&self, parent: &str) -> Result<&'static str, S3Error> {
        let is_present = |name: &&str| self.text(&format!("{parent}/{name}")).is_some();
        let mut formats = ["CSV", "JSON", "Parquet"].into_iter().filter(is_present);
        match (formats.next(), formats.next()) {
            (Some(format), None) => Ok(format),
            (None, _) => Err(missing(&format!("{}, with a format", name_of(parent)))),
            (Some(_), Some(_)) => Err(ErrorCode::ObjectSerializationConflict.into()),
        }
    }

    fn input(&self) -> Result<InputFormat, S3Error> {
        Ok(match self.format("/InputSerialization")? {
            "CSV" => InputFormat::Csv(CsvInput {
                dialect: self.dialect("/InputSerialization/CSV")?,
                header: self.choice(
                    "/InputSerialization/CSV/FileHeaderInfo",
                    &[("NONE", HeaderUse::None), ("IGNORE", HeaderUse::Ignore), ("USE", HeaderUse::Use)],
                    ErrorCode::InvalidFileHeaderInfo,
                )?,
                comment: self.character("/InputSerialization/CSV/Comments", '#')?,
                allows_quoted_record_delimiter: self
                    .flag("/InputSerialization/CSV/AllowQuotedRecordDelimiter")?,
            }),
            "JSON" => InputFormat::Json {
                is_lines: self.choice(
                    "/InputSerialization/JSON/Type",
                    &[("DOCUMENT", false), ("LINES", true)],
                    ErrorCode::InvalidJsonType,
                )?,
            },
            _ => InputFormat::Parquet,
        })
    }

    fn output(&self) -> Result<OutputFormat, S3Error> {
        Ok(match self.format("/OutputSerialization")? {
            "CSV" => OutputFormat::Csv {
                dialect: self.dialect("/OutputSerialization/CSV")?,
                quotes_always: self.choice(
                    "/OutputSerialization/CSV/QuoteFields",
                    &[("ASNEEDED", false), ("ALWAYS", true)],
                    ErrorCode::InvalidQuoteFields,
                )?,
            },
            _ => OutputFormat::Json { record_delimiter: self.record_delimiter("/OutputSerialization/JSON")? },
        })
    }
}
