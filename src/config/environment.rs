//! The environment variables of options: their names, secrets in files, and misspellings.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use super::{
    encryption::{NESTED_KEYS, nested_variable},
    resolve::{ConfigError, nearest},
    table::{Kind, OPTIONS, OptionRow, env_name},
};

/// Environment variables, by name.
pub type Environment = BTreeMap<String, String>;

/// The directory in which Docker mounts secrets. MinIO looks up relative file names there.
const DOCKER_SECRETS: &str = "/run/secrets";

/// Returns the variables of this process that are valid UTF-8.
pub(super) fn of_process() -> Environment {
    let variables = std::env::vars_os();
    variables.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())).collect()
}

pub(super) fn is_credential(option: &OptionRow) -> bool {
    option.name.starts_with("root-") || option.kind == Kind::Secret
}

/// Returns the variables that set `option`, in their order of precedence.
pub(super) fn variables_of(option: &OptionRow) -> impl Iterator<Item = String> {
    let nested = NESTED_KEYS.iter().find(|(_, name)| *name == option.name);
    let nested = nested.map(|(key, _)| nested_variable(key)).unwrap_or_default();
    [env_name(option), nested, option.alias.to_owned()].into_iter().filter(|name| !name.is_empty())
}

/// Returns the variable that names a file with the value of `variable`, if `option` has one.
fn file_variable(option: &OptionRow, variable: &str) -> Option<String> {
    let name = format!("{variable}_FILE");
    let is_option = || OPTIONS.iter().any(|other| env_name(other) == name);
    (is_credential(option) && !is_option()).then_some(name)
}

/// Returns `variable`, and its variant that names a file.
pub(super) fn names_for(option: &OptionRow, variable: &str) -> Vec<String> {
    [variable.to_owned()].into_iter().chain(file_variable(option, variable)).collect()
}

/// Returns the value that `variable` gives `option`, and the name of its source. A credential may
/// instead be in the file that `VARIABLE_FILE` names.
///
/// An empty variable counts as unset, because Compose files often leave them empty. An empty
/// credential does not, so that it is refused.
///
/// # Errors
/// If the file cannot be read, or both variables are set.
pub(super) fn value_for(
    option: &OptionRow,
    variable: &str,
    env: &Environment,
) -> Result<Option<(String, String)>, ConfigError> {
    let text = env.get(variable).filter(|text| !text.is_empty() || is_credential(option));
    let file = file_variable(option, variable).and_then(|name| Some((env.get(&name)?, name)));
    let Some((path, source)) = file.filter(|(path, _)| !path.is_empty()) else {
        return Ok(text.map(|text| (text.clone(), variable.to_owned())));
    };
    if text.is_some_and(|text| !text.is_empty()) {
        return Err(ConfigError::SecretTwice { variable: variable.to_owned() });
    }
    let mounted = Path::new(DOCKER_SECRETS).join(path);
    let path = if mounted.exists() { mounted } else { path.into() };
    Ok(Some((read_secret(&source, path)?, source)))
}

/// Reads the secret in the file that `source` names.
pub(super) fn read_secret(source: &str, path: PathBuf) -> Result<String, ConfigError> {
    match std::fs::read_to_string(&path) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(error) => Err(ConfigError::SecretFile { variable: source.to_owned(), path, error }),
    }
}

/// Returns the variables with `prefix` that someone has set to configure something.
pub(super) fn settings<'a>(
    env: &'a Environment,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    env.iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .filter(move |(name, value)| name.starts_with(prefix) && !value.is_empty())
        .filter(|(name, value)| !is_service_link(name, value))
}

/// Whether Kubernetes or Docker has set the variable, to give the address of a service.
///
/// Source: Kubernetes documentation, "Service", "Environment variables".
fn is_service_link(name: &str, value: &str) -> bool {
    let is_url = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    let has_port = name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|it: char| it.is_ascii_digit()));
    has_port
        || (is_url && name.ends_with("_PORT"))
        || name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
}

/// Returns a warning for each variable whose name resembles that of an option. It is no error,
/// because a new option would then break an environment that has worked.
pub(super) fn misspellings(env: &Environment) -> Vec<String> {
    let names_of = |option| variables_of(option).flat_map(move |variable| names_for(option, &variable));
    let known: Vec<String> = OPTIONS.iter().flat_map(names_of).chain(["STRIA_CONFIG".to_owned()]).collect();
    let warning = |name: &str| {
        // With any prefix, such a variable may have been meant to turn encryption on.
        if name.contains("__STORAGE__ENCRYPTION__") {
            let [enabled, key] = NESTED_KEYS.map(|(key, _)| nested_variable(key));
            return Some(format!("{name} has no effect; did you mean {enabled} or {key}?"));
        }
        let option = nearest(&name.strip_prefix("STRIA_")?.to_ascii_lowercase().replace('_', "-"))?;
        Some(format!("{name} has no effect; did you mean {}?", env_name(option)))
    };
    let unknown = settings(env, "").filter(|(name, _)| !known.iter().any(|known| known == name));
    unknown.filter_map(|(name, _)| warning(name)).collect()
}

#[cfg(test)]
mod tests {
    use crate::tests::from;

    #[test]
    fn only_misspelt_variables_cause_a_warning() {
        let env = [
            ("STRIA_LISTN", "x"),
            ("STRIA_SERVICE_HOST", "10.0.0.1"),
            ("STRIA_SERVICE_PORT", "9000"),
            ("STRIA_SERVICE_PORT_S3", "9000"),
            ("STRIA_ADMIN_PORT", "tcp://10.0.0.1:8080"),
            ("STRIA_PORT_9000_TCP_ADDR", "10.0.0.1"),
        ];
        let notes = from(&[], &env).expect("resolves").notes;
        assert_eq!(notes, ["STRIA_LISTN has no effect; did you mean STRIA_LISTEN?"]);
    }

    #[test]
    fn credentials_can_come_from_files() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = directory.path().join("secret");
        std::fs::write(&file, "long-enough\n").expect("writes");
        let file = file.to_str().expect("UTF-8");
        for [user, password] in [
            ["STRIA_ROOT_ACCESS_KEY_FILE", "STRIA_ROOT_SECRET_KEY_FILE"],
            ["MINIO_ROOT_USER_FILE", "MINIO_ROOT_PASSWORD_FILE"],
            ["MINIO_ACCESS_KEY_FILE", "MINIO_SECRET_KEY_FILE"],
        ] {
            let config = from(&[], &[(user, file), (password, file)]).expect("resolves");
            assert_eq!(config.root_secret_key.expect("given").0, "long-enough");
            assert!(config.notes.is_empty(), "{:?}", config.notes);
            let missing = from(&[], &[(user, file), (password, "/missing")]).expect_err("refused");
            assert!(missing.to_string().contains(password), "{missing}");
        }
        let both = [("STRIA_METRICS_TOKEN", "a"), ("STRIA_METRICS_TOKEN_FILE", file)];
        assert!(from(&[], &both).expect_err("refused").to_string().starts_with("both"));
    }
}
