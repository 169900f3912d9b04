//! Options of the server log: its levels per module, and its file.

use std::path::PathBuf;

use tracing::level_filters::LevelFilter;

use super::{
    Rotation,
    resolve::{ConfigError, DEFAULT, Reader, Values},
};

const LEVELS: [(&str, LevelFilter); 6] = [
    ("off", LevelFilter::OFF),
    ("error", LevelFilter::ERROR),
    ("warn", LevelFilter::WARN),
    ("info", LevelFilter::INFO),
    ("debug", LevelFilter::DEBUG),
    ("trace", LevelFilter::TRACE),
];

/// The lowest severities of the messages that are logged (option `log-level`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLevels {
    /// The level of the modules that are not named.
    pub default: LevelFilter,
    /// The start of module paths, each with its level. The longest match applies.
    pub modules: Vec<(String, LevelFilter)>,
}

impl LogLevels {
    /// The start of the paths of all of Stria's own modules.
    pub const OWN_MODULES: &str = "stria";

    /// Parses directives in the syntax of `RUST_LOG`, or returns the first that is invalid.
    ///
    /// The parser of `tracing_subscriber` would take a misspelled level for the name of a module.
    fn parse(text: &str) -> Result<Self, &str> {
        let level =
            |word: &str| LEVELS.iter().find(|(name, _)| word.eq_ignore_ascii_case(name)).map(|it| it.1);
        let is_path = |path: &str| {
            let is_letter = |letter: char| letter.is_ascii_alphanumeric() || "_-".contains(letter);
            path.split("::").all(|name| !name.is_empty() && name.chars().all(is_letter))
        };
        let mut levels = Self { default: LevelFilter::INFO, modules: Vec::new() };
        for directive in text.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
            if let Some(default) = level(directive) {
                levels.default = default;
                continue;
            }
            let alone = directive.starts_with(Self::OWN_MODULES).then_some((directive, "trace"));
            let (module, word) = directive.split_once('=').or(alone).ok_or(directive)?;
            let level = level(word).filter(|_| is_path(module)).ok_or(directive)?;
            levels.modules.push((module.replace('-', "_"), level));
        }
        Ok(levels)
    }
}

/// The file of the server log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerLogFile {
    /// Its path.
    pub path: PathBuf,
    /// Its rotation policy.
    pub rotation: Rotation,
}

/// Removes the directives from `RUST_LOG` that are not understood, because they may be meant for
/// another program. Returns a warning for each.
pub(super) fn skip_foreign_directives(values: &mut Values) -> Vec<String> {
    let Some(given) = values.get_mut("log-level").filter(|given| given.source == "RUST_LOG") else {
        return Vec::new();
    };
    let directives = given.values.iter().flat_map(|text| text.split(','));
    let (known, foreign): (Vec<_>, Vec<_>) = directives.partition(|it| LogLevels::parse(it).is_ok());
    let warn = |directive| format!("'{directive}' in RUST_LOG has no effect: use LEVEL or MODULE=LEVEL");
    let warnings = foreign.into_iter().map(warn).collect();
    given.values = vec![["info"].into_iter().chain(known).collect::<Vec<_>>().join(",")];
    warnings
}

pub(super) fn levels(read: &Reader<'_>) -> Result<LogLevels, ConfigError> {
    let (text, source) = read.text("log-level").expect("it has a default");
    LogLevels::parse(&text).or_else(|directive| {
        let wanted = format!(
            "'{directive}' is neither LEVEL nor MODULE=LEVEL; use off, error, warn, info, debug or trace, as in warn,stria_pg=debug"
        );
        Reader::wrong("log-level", (text.clone(), source), wanted)
    })
}

pub(super) fn file(read: &Reader<'_>) -> Result<Option<ServerLogFile>, ConfigError> {
    let rotation = Rotation { bytes_max: read.size("log-max-size")?, kept: read.count("log-keep")? as u32 };
    let Some((path, source)) = read.text("log-file").filter(|(path, _)| path != "-") else {
        for option in ["log-max-size", "log-keep"] {
            if let Some(given) = read.text(option).filter(|(_, source)| source != DEFAULT) {
                return Reader::wrong(option, given, "set log-file too, or remove this option".to_owned());
            }
        }
        return Ok(None);
    };
    let resolve = |path: &str| std::fs::canonicalize(path).or_else(|_| std::path::absolute(path)).ok();
    let is_same = |log| read.text(log).is_some_and(|(other, _)| resolve(&other) == resolve(&path));
    if ["request-log", "audit-log"].into_iter().any(is_same) {
        return Reader::wrong("log-file", (path, source), "give each log a file of its own".to_owned());
    }
    Ok(Some(ServerLogFile { path: path.into(), rotation }))
}
