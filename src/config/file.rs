//! Reads the configuration file: one key per option, and tables for identities and declarations.
//!
//! Errors give the line number and, where possible, the correct spelling.

use std::path::PathBuf;

use super::{
    IdentityConfig,
    encryption::NESTED_KEYS,
    environment, identity,
    resolve::{ConfigError, Raw, Reader, Values, nearest},
    setup::{self, Setup},
    table::{Kind, OPTIONS, OptionRow},
};

/// The content of the configuration file.
#[derive(Default)]
pub(super) struct FileContent {
    pub values: Values,
    pub identities: Vec<IdentityConfig>,
    pub setup: Setup,
    /// Whether the file itself contains a secret, not only the path of one.
    pub has_secrets: bool,
}

/// Reads the configuration file.
///
/// # Errors
/// When the file cannot be read, is no TOML, or has an unknown key.
pub(super) fn read(path: PathBuf) -> Result<FileContent, ConfigError> {
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) => return Err(ConfigError::File { path, error }),
    };
    let table: toml::Table = match text.parse() {
        Ok(table) => table,
        Err(error) => {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let line = 1 + before.matches('\n').count();
            let remedy = text.lines().nth(line - 1).and_then(quoted).unwrap_or_default();
            return Err(ConfigError::Syntax { path, line, error: Box::new(error), remedy });
        }
    };
    let (mut values, mut identities) = (Values::new(), Vec::new());
    let (declared, options): (toml::Table, toml::Table) =
        table.into_iter().partition(|(key, value)| value.is_array() && setup::TABLES.contains(&&**key));
    let setup: Setup = declared.try_into().map_err(|error: toml::de::Error| {
        ConfigError::Setup(format!("{}: {}", path.display(), error.to_string().trim().replace('\n', " ")))
    })?;
    let mut has_secrets = setup.has_secrets();
    for (key, value) in flattened(options) {
        if key == "identity" {
            identities = identity::parse(&path, &text, value)?;
            has_secrets |= !identities.is_empty();
            continue;
        }
        let (name, line) = (option_name(&key), line_of(&text, &key));
        let source = format!("{}, line {line}", path.display());
        let of_secret =
            |it: &&OptionRow| environment::is_credential(it) && name.strip_suffix("-file") == Some(it.name);
        if let Some(option) =
            OPTIONS.iter().find(of_secret).filter(|_| OPTIONS.iter().all(|it| it.name != name))
        {
            let secret = environment::read_secret(&source, plain(&value).into())?;
            values.insert(option.name, Raw { values: vec![secret], source });
            continue;
        }
        let Some(option) = OPTIONS.iter().find(|option| option.name == name) else {
            let remedy = remedy(&key, &value);
            return Err(ConfigError::Unknown { key, place: source, remedy });
        };
        let texts: Vec<String> = match value {
            toml::Value::Array(items) => items.iter().map(plain).collect(),
            other => vec![plain(&other)],
        };
        if texts.len() > 1 && !matches!(option.kind, Kind::Paths | Kind::Texts) {
            return Reader::wrong(option.name, (texts.join(", "), source), "use a single value".to_owned());
        }
        has_secrets |= option.kind == Kind::Secret;
        values.insert(option.name, Raw { values: texts, source });
    }
    Ok(FileContent { values, identities, setup, has_secrets })
}

/// Advice for a line that is not valid TOML only because its value has no quotes; `None` for any
/// other line.
fn quoted(line: &str) -> Option<String> {
    let (key, value) = line.split_once('=')?;
    let value = value.split(" #").next().unwrap_or_default().trim();
    let is_bare = !value.is_empty() && !value.contains(['"', '\'', '[', '{']);
    is_bare.then(|| format!("\nhint: quote strings: {} = \"{value}\"", key.trim()))
}

/// Suggests a replacement for an unknown key.
fn remedy(key: &str, value: &toml::Value) -> String {
    let is_tables = value.as_array().is_some_and(|all| all.iter().any(toml::Value::is_table));
    if is_tables || key.starts_with("identit") {
        return format!("the tables are [[identity]], [[{}]]", setup::TABLES.join("]], [["));
    }
    if let Some(option) = nearest(&option_name(key)) {
        return format!("did you mean '{}'?", option.name);
    }
    let last = key.rsplit('.').next().unwrap_or_default();
    match nearest(&option_name(last)) {
        Some(option) => format!("write '{}' at the top of the file, above all tables", option.name),
        None => "`stria tools options` lists all options".to_owned(),
    }
}

/// Number of the line, from 1, in which `key` gets its value; of the first line when it is written
/// in an unusual way.
fn line_of(text: &str, key: &str) -> usize {
    let mut table = String::new();
    let found = text.lines().position(|line| {
        let line = line.trim();
        if let Some(name) = line.strip_prefix('[') {
            let name = name.trim_matches(['[', ']', ' ']);
            table = format!("{name}.");
            return name == key;
        }
        line.split_once('=')
            .is_some_and(|(name, _)| format!("{table}{}", name.trim().replace('"', "")) == key)
    });
    found.map_or(1, |at| at + 1)
}

/// The keys and values of a configuration file. A key inside a table gets the table's name in
/// front: `s3.region`.
fn flattened(table: toml::Table) -> Vec<(String, toml::Value)> {
    let mut entries = Vec::new();
    for (key, value) in table {
        match value {
            toml::Value::Table(inner) if key != "identity" => {
                let qualified = |(name, value): (String, toml::Value)| (format!("{key}.{name}"), value);
                entries.extend(flattened(inner).into_iter().map(qualified));
            }
            value => entries.push((key, value)),
        }
    }
    entries
}

/// Name of the option that a key of the configuration file means: `_` and `.` become `-`, and the
/// table name `s3` is left out.
fn option_name(key: &str) -> String {
    if let Some((_, option)) = NESTED_KEYS.into_iter().find(|(nested, _)| *nested == key) {
        return option.to_owned();
    }
    key.strip_prefix("s3.").unwrap_or(key).replace(['_', '.'], "-")
}

fn plain(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}
