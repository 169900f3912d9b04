//! Builds a [`Config`] from the configuration file, the environment and the flags. Flags override
//! the environment, which overrides the file.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs},
    path::PathBuf,
};

use clap::{Arg, ArgAction, ArgMatches, Command};
use stria_base::{Secret, units::print_size};
use stria_iam::Network;

use super::{
    Config, FlushMethod, IoBackend, Sync, drives,
    environment::{self, Environment},
    file, identity, machine, minio,
    setup::Setup,
    table::{HEADINGS, Kind, OPTIONS, OptionRow, env_names},
    telemetry,
    values::{parse_bool, parse_duration, parse_size, print_duration},
};

/// The options are invalid. Where a remedy is known, the message ends with a `hint:` line.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The configuration file cannot be read.
    #[error("cannot read the configuration file {}: {error}", path.display())]
    File {
        /// Path of the configuration file.
        path: PathBuf,
        /// The reason why the configuration file cannot be read.
        #[source]
        error: io::Error,
    },
    /// A record of a drive cannot be read.
    #[error(transparent)]
    Drive(Box<stria_datadir::DataDirError>),
    /// The configuration file is not valid TOML.
    #[error("{}, line {line}, is not valid TOML: {}{remedy}", path.display(), error.message())]
    Syntax {
        /// Path of the configuration file.
        path: PathBuf,
        /// Number of the line with the mistake, from 1.
        line: usize,
        /// The parser's error.
        #[source]
        error: Box<toml::de::Error>,
        /// A `hint:` line with the correct syntax; may be empty.
        remedy: String,
    },
    /// The configuration file names an unknown option.
    #[error("unknown option '{key}' in {place}\nhint: {remedy}")]
    Unknown {
        /// The unknown name.
        key: String,
        /// The file and the line.
        place: String,
        /// The hint.
        remedy: String,
    },
    /// The value of an option is malformed or out of bounds.
    #[error("{option} = '{value}' (from {origin}) is not valid\nhint: {wanted}")]
    Value {
        /// Name of the option with the wrong value.
        option: &'static str,
        /// Where the wrong value came from: the configuration file, an environment variable, a flag
        /// or the default.
        origin: String,
        /// The refused value; for a secret `...` stands here instead.
        value: String,
        /// Advice on what value to give instead.
        wanted: String,
    },
    /// An environment variable requests behavior that is not supported.
    #[error("{name}={value} is not supported: {wanted}")]
    Variable {
        /// Name of the variable.
        name: &'static str,
        /// The refused value.
        value: String,
        /// The reason, followed by a `hint:` line.
        wanted: String,
    },
    /// The file with a secret cannot be read.
    #[error("cannot read {} (from {variable}): {error}", path.display())]
    SecretFile {
        /// The variable that names the file.
        variable: String,
        /// Path of the file.
        path: PathBuf,
        /// The reason.
        #[source]
        error: io::Error,
    },
    /// A secret is given both in a variable and in a file.
    #[error("both {variable} and {variable}_FILE are set\nhint: remove one of them")]
    SecretTwice {
        /// The variable with the value.
        variable: String,
    },
    /// MinIO's variables ask for a protection that the server would not give.
    #[error("cannot give the protection that is requested by {names}\nhint: {remedy}; then unset {names}")]
    Protection {
        /// The names of the variables.
        names: String,
        /// The way to get the protection.
        remedy: &'static str,
    },
    /// An identity of the configuration file is incomplete, or has an access key, canonical id or
    /// e-mail address that belongs to another identity.
    #[error("{}, line {line}: {which}: {why}", path.display())]
    Identity {
        /// Path of the configuration file.
        path: PathBuf,
        /// Number of the line where the table of the identity begins, from 1.
        line: usize,
        /// Name of the identity, or the number of its table when it has no name.
        which: String,
        /// The problem.
        why: String,
    },
    /// Only one of `root-access-key` and `root-secret-key` is given.
    #[error(
        "only one of root-access-key and root-secret-key is set\nhint: set both, or neither to use the credentials in the data directory"
    )]
    HalfCredentials,
    /// A declaration is wrong. The text names it.
    #[error("{0}")]
    Setup(String),
    /// Only one of `tls-cert` and `tls-key` is given.
    #[error("only one of tls-cert and tls-key is set\nhint: set both, or neither for plain HTTP")]
    HalfCertificate,
    /// The cluster options are inconsistent. The text has the reason and a hint.
    #[error("{0}")]
    Cluster(&'static str),
}

/// The unparsed values of an option, and where they came from.
#[derive(Clone)]
pub(super) struct Raw {
    pub(super) values: Vec<String>,
    pub(super) source: String,
}

pub(super) type Values = BTreeMap<&'static str, Raw>;

/// The source of a value that was not set.
pub(super) const DEFAULT: &str = "the default";
const FROM_COPIES: &str = "from-copies";
/// An unknown name counts as a misspelling of an option when it is at least this similar to the
/// option's name, from 0 to 1.
const LIKENESS_MIN: f64 = 0.7;

/// Adds to `command` one argument per option, and `--config`. The help shows the options in
/// `shown`; when that is `None`, all options, under the headings of the option table.
#[must_use]
pub fn flags_command(command: Command, shown: Option<&[&str]>) -> Command {
    let config = Arg::new("config")
        .long("config")
        .value_name("FILE")
        .help("Read options from a TOML file [env: STRIA_CONFIG]");
    let mut heading = None;
    OPTIONS.iter().fold(command.arg(config), |command, option| {
        let many = matches!(option.kind, Kind::Paths | Kind::Texts);
        let action = if many { ArgAction::Append } else { ArgAction::Set };
        heading = HEADINGS.iter().find(|(first, _)| *first == option.name).map(|(_, text)| *text).or(heading);
        let may_be_bare = |arg: Arg| match option.name {
            "bootstrap" => arg.num_args(0..=1).default_missing_value("true"),
            _ => arg,
        };
        command.arg(
            may_be_bare(Arg::new(option.name))
                .long(option.name)
                .value_name(option.value)
                .action(action)
                .help(help_line(option))
                .help_heading(heading.filter(|_| shown.is_none()))
                .hide(option.is_hidden || shown.is_some_and(|shown| !shown.contains(&option.name))),
        )
    })
}

/// Returns the flag `--from-copies` of the commands that serve. It applies to a single start, and
/// so is not an option that a file or a variable can set.
#[must_use]
pub fn from_copies_flag() -> Arg {
    let help = "Start from snapshots or copies of all drives: wait for `stria cluster recover --from-copies`";
    Arg::new(FROM_COPIES).long(FROM_COPIES).action(ArgAction::SetTrue).help(help)
}

pub(super) fn help_line(option: &OptionRow) -> String {
    let default = match option.default {
        "" => String::new(),
        text => format!(" [default: {text}]"),
    };
    let words = match option.kind {
        Kind::Choice(words) => format!(" [{}]", words.join("|")),
        _ => String::new(),
    };
    format!("{}{words}{default} [env: {}]", option.help, env_names(option))
}

/// Returns the configuration from the flags, the environment and the configuration file.
///
/// # Errors
/// The first value that is wrong, and where it came from.
pub fn resolve(flags: &ArgMatches, env: &Environment) -> Result<Config, ConfigError> {
    resolve_selected(flags, env, &|_| true)
}

/// Like [`resolve`], but reads the flags only of the options for which `has_flag` holds.
fn resolve_selected(
    flags: &ArgMatches,
    env: &Environment,
    has_flag: &dyn Fn(&str) -> bool,
) -> Result<Config, ConfigError> {
    let file = flags.get_one::<String>("config").or_else(|| env.get("STRIA_CONFIG"));
    let file::FileContent { mut values, identities, mut setup, has_secrets } = match &file {
        Some(path) => file::read(PathBuf::from(path))?,
        None => file::FileContent::default(),
    };
    let file_with_secrets = file.filter(|_| has_secrets).map(PathBuf::from);
    for option in OPTIONS {
        for variable in environment::variables_of(option) {
            if let Some((text, source)) = environment::value_for(option, &variable, env)? {
                values.insert(option.name, Raw { values: split(option, &text), source });
                break;
            }
        }
        if let Some(given) = has_flag(option.name).then(|| flags.get_many::<String>(option.name)).flatten() {
            let raw = Raw { values: given.cloned().collect(), source: format!("--{}", option.name) };
            values.insert(option.name, raw);
        }
    }
    resolve_pod_name(&mut values)?;
    let mut notes = environment::misspellings(env);
    notes.extend(minio::read(&mut values, flags, env)?);
    notes.extend(super::variables::read(&mut values, env)?);
    notes.extend(super::server_log::skip_foreign_directives(&mut values));
    setup.remote.extend(minio::webhooks(env));
    let config = build(&values)?;
    notes.extend(super::variables::check_connections(&config, env)?);
    setup.default_window_s = config.setup.default_window_s;
    Ok(Config { identities, setup, notes, file_with_secrets, ..config })
}

/// Replaces a host id of the form `pod:NAME-N` by `N + 1`. Kubernetes numbers the pods of a
/// StatefulSet from 0.
fn resolve_pod_name(values: &mut Values) -> Result<(), ConfigError> {
    let Some(Raw { values, source }) = values.get_mut("node-id") else { return Ok(()) };
    for value in values.iter_mut().filter(|value| value.starts_with("pod:")) {
        let Some(ordinal) = value.rsplit_once('-').and_then(|(_, ordinal)| ordinal.parse::<u16>().ok())
        else {
            let wanted = "use the name of a StatefulSet's pod, such as pod:stria-0".to_owned();
            return Reader::wrong("node-id", (value.clone(), source.clone()), wanted);
        };
        *value = (u32::from(ordinal) + 1).to_string();
    }
    Ok(())
}

pub(super) fn split(option: &OptionRow, text: &str) -> Vec<String> {
    match option.kind {
        Kind::Paths | Kind::Texts => text.split(',').filter(|s| !s.is_empty()).map(str::to_owned).collect(),
        _ => vec![text.to_owned()],
    }
}

/// The option of which `name` is probably a misspelling; `None` when no option is similar enough.
pub(super) fn nearest(name: &str) -> Option<&'static OptionRow> {
    let likeness = |option: &OptionRow| strsim::normalized_damerau_levenshtein(option.name, name);
    let best = OPTIONS.iter().max_by(|a, b| likeness(a).total_cmp(&likeness(b)))?;
    (likeness(best) >= LIKENESS_MIN).then_some(best)
}

/// Reads the raw values of options as the type that each option has.
pub(super) struct Reader<'a>(&'a Values);

impl Reader<'_> {
    pub(super) fn row(name: &str) -> &'static OptionRow {
        OPTIONS.iter().find(|option| option.name == name).expect("only names of the table are read")
    }

    fn raw(&self, name: &'static str) -> Option<Raw> {
        let option = Self::row(name);
        self.0.get(name).cloned().or_else(|| {
            (!option.default.is_empty())
                .then(|| Raw { values: vec![option.default.to_owned()], source: DEFAULT.to_owned() })
        })
    }

    pub(super) fn text(&self, name: &'static str) -> Option<(String, String)> {
        let raw = self.raw(name)?;
        Some((raw.values.last()?.clone(), raw.source))
    }

    pub(super) fn many(&self, name: &'static str) -> Vec<String> {
        self.raw(name).map(|raw| raw.values).unwrap_or_default()
    }

    pub(super) fn wrong<T>(
        name: &'static str,
        (value, source): (String, String),
        wanted: String,
    ) -> Result<T, ConfigError> {
        Err(ConfigError::Value { option: name, origin: source, value, wanted })
    }

    pub(super) fn count(&self, name: &'static str) -> Result<u64, ConfigError> {
        let Kind::Count { min, max } = Self::row(name).kind else { panic!("{name} is no count") };
        let given = self.text(name).expect("counts have defaults");
        match given.0.parse::<u64>() {
            Ok(count) if (min..=max).contains(&count) => Ok(count),
            _ => Self::wrong(name, given, format!("use an integer from {min} to {max}")),
        }
    }

    fn power_of_two(&self, name: &'static str) -> Result<u16, ConfigError> {
        let count = self.count(name)?;
        if count == 0 || count.is_power_of_two() {
            return Ok(u16::try_from(count).expect("the bounds of PG counts fit 16 bits"));
        }
        let given = self.text(name).expect("counts have defaults");
        Self::wrong(name, given, "use a power of two".to_owned())
    }

    pub(super) fn size(&self, name: &'static str) -> Result<Option<u64>, ConfigError> {
        let Kind::Size { min, max } = Self::row(name).kind else { panic!("{name} is no size") };
        let Some(given) = self.text(name) else { return Ok(None) };
        match parse_size(&given.0) {
            Some(bytes) if (min..=max).contains(&bytes) => Ok(Some(bytes)),
            Some(_) => Self::wrong(
                name,
                given,
                format!("use a size from {} to {}", print_size(min), print_size(max)),
            ),
            None => Self::wrong(name, given, "use a size such as 512M or 4G".to_owned()),
        }
    }

    /// The value of an option that is a time, in seconds.
    pub(super) fn duration(&self, name: &'static str) -> Result<u64, ConfigError> {
        let Kind::Duration { min_s, max_s } = Self::row(name).kind else { panic!("{name} is no time") };
        let given = self.text(name).expect("times have defaults");
        match parse_duration(&given.0) {
            Some(seconds) if (min_s..=max_s).contains(&seconds) => Ok(seconds),
            _ => Self::wrong(
                name,
                given,
                format!(
                    "use a duration from {} to {}, such as 12h",
                    print_duration(min_s),
                    print_duration(max_s)
                ),
            ),
        }
    }

    pub(super) fn choice(&self, name: &'static str) -> Result<Option<usize>, ConfigError> {
        let Kind::Choice(words) = Self::row(name).kind else { panic!("{name} is no choice") };
        let Some(given) = self.text(name) else { return Ok(None) };
        match words.iter().position(|word| *word == given.0) {
            Some(index) => Ok(Some(index)),
            None => Self::wrong(name, given, format!("use one of {}", words.join(", "))),
        }
    }

    pub(super) fn address(&self, name: &'static str) -> Result<SocketAddr, ConfigError> {
        let given = self.text(name).expect("addresses have defaults");
        let full = match given.0.strip_prefix(':') {
            Some(port) => format!("{}:{port}", machine::all_addresses()),
            None => given.0.clone(),
        };
        match full.to_socket_addrs().ok().and_then(|mut found| found.next()) {
            Some(address) => Ok(address),
            None => Self::wrong(
                name,
                given,
                "use host:port, such as 127.0.0.1:9000 or [::1]:9000, or :9000 for all addresses".to_owned(),
            ),
        }
    }

    pub(super) fn bool(&self, name: &'static str) -> Result<bool, ConfigError> {
        let given = self.text(name).expect("switches have defaults");
        parse_bool(&given.0).map_or_else(|| Self::wrong(name, given, "use true or false".to_owned()), Ok)
    }
}

/// Returns the default of `index-memory`. A host in a cluster gets less, because it also buffers
/// records for its replicas, and with a small budget the program itself takes a large part.
fn default_index_bytes(memory_bytes: u64, is_in_cluster: bool) -> u64 {
    if is_in_cluster { (memory_bytes - (64 << 20).min(memory_bytes / 4)) / 3 } else { memory_bytes / 2 }
}

/// The private memory of the metadata process of one drive, in bytes.
const METADATA_PROCESS_BYTES: u64 = 5 << 20;

impl Config {
    /// Returns `service-memory` or its default, in bytes.
    #[must_use]
    pub fn service_memory_bytes(&self) -> u64 {
        self.services.memory_bytes.unwrap_or(self.memory_bytes / 8)
    }

    /// Takes the memory of the metadata processes of this many `drives` out of the budget.
    pub fn reserve_memory_for_drives(&mut self, drives: usize) {
        self.planned_drives = drives.max(1);
        let processes = if self.cluster.is_some() { drives as u64 } else { 0 };
        self.process_memory_bytes = self.memory_bytes.saturating_sub(processes * METADATA_PROCESS_BYTES);
        if !self.given.contains("index-memory") {
            self.index_bytes = default_index_bytes(self.process_memory_bytes, self.cluster.is_some());
        }
        self.index_bytes = self.index_bytes.min(self.process_memory_bytes / 2);
    }
}

/// Returns the paths of the S3 port's certificate and key.
fn tls_files(read: &Reader<'_>) -> Result<Option<(PathBuf, PathBuf)>, ConfigError> {
    match ["tls-cert", "tls-key"].map(|name| read.text(name).map(|(path, _)| PathBuf::from(path))) {
        [Some(_), None] | [None, Some(_)] => Err(ConfigError::HalfCertificate),
        [certificate, key] => Ok(certificate.zip(key)),
    }
}

fn build(values: &Values) -> Result<Config, ConfigError> {
    let read = Reader(values);
    let (root_access_key, root_secret_key) = root_keys(&read)?;
    let path = |name| read.text(name).map(|(path, _)| PathBuf::from(path));
    let (key_name, kms_secret_key) = super::encryption::secret_key(&read)?.unzip();
    let memory_bytes =
        read.size("memory")?.unwrap_or_else(|| machine::memory_budget(machine::memory_bytes()));
    let drives = drives::read(&read, sync(&read)?)?;
    let cluster = super::cluster::read(&read, sync(&read)?, drives.as_ref())?;
    let drives = drives.map_or_else(|| drives::of_data_directory(&read, cluster.as_ref()), Ok)?;
    let mut config = Config {
        given: values.keys().copied().collect(),
        notes: Vec::new(),
        file_with_secrets: None,
        is_from_copies: false,
        data: drives::data_directory(&read)?,
        devices: drives::paths(&read, "device")?.into_iter().map(PathBuf::from).collect(),
        listen: read.address("listen")?,
        admin_listen: admin_address(&read, read.address("listen")?)?,
        metrics_listen: metrics_address(&read)?,
        admin_name: read.text("admin-listen").and_then(|(text, _)| Some(text.rsplit_once(':')?.0.to_owned())),
        console: super::console::read(&read)?,
        cores: cores(&read)?,
        are_cores_automatic: read.count("cores")? == 0,
        pin: read.text("pin").map(|_| read.bool("pin")).transpose()?,
        memory_bytes,
        index_bytes: read.size("index-memory")?.unwrap_or(memory_bytes),
        process_memory_bytes: memory_bytes,
        planned_drives: 1,
        sync: sync(&read)?,
        io_backend: [IoBackend::Auto, IoBackend::Uring, IoBackend::Epoll]
            [read.choice("io-backend")?.unwrap_or(0)],
        flush_method: [FlushMethod::Auto, FlushMethod::Fdatasync, FlushMethod::Dsync]
            [read.choice("flush-method")?.unwrap_or(0)],
        spin_us: read.count("spin-us")? as u32,
        pg_count: read.power_of_two("pg-count")?,
        bucket_pgs: Some(read.power_of_two("bucket-pgs")?).filter(|pgs| *pgs > 0),
        connections_max: read.count("connections-max")? as u32,
        shutdown_timeout_s: read.duration("shutdown-timeout")?,
        trusted_proxies: networks(&read, "trusted-proxies")?,
        anonymous_rate: std::num::NonZeroU64::new(read.count("anonymous-rate")?),
        oidc_networks: networks(&read, "oidc-networks")?,
        region: host_name(&read, "region")?.pop().expect("it has a default"),
        cors_origins: read.many("cors-origins"),
        setup: Setup { default_window_s: super::buckets::default_window(&read)?, ..Setup::default() },
        logins: super::logins::read(&read)?,
        buckets_closed: read.choice("bucket-defaults")? != Some(1),
        declared_buckets: super::buckets::read(&read)?,
        owner_display_name: read.bool("owner-display-name")?,
        ssec_over_http: read.bool("ssec-over-http")?,
        admin_tls: read.bool("admin-tls")?,
        bearer_over_http: read.bool("bearer-over-http")?,
        presigned_v2: read.bool("presigned-v2")?,
        signature_v2: read.bool("signature-v2")?,
        tls: tls_files(&read)?,
        encryption_keys: path("encryption-keys"),
        kms_secret_key,
        encrypt_by_default: read.bool("encrypt-by-default")?,
        select: super::select::read(&read)?,
        kms_keys: read.many("kms-key").into_iter().chain(key_name.flatten()).collect(),
        lifecycle_day_s: read.count("lifecycle-day-seconds")? as u32,
        domains: host_name(&read, "domain")?,
        website_domains: website_domains(&read)?,
        root_access_key,
        root_secret_key,
        identities: Vec::new(),
        maintenance_share: read.count("maintenance-share")? as u32,
        scrub_period_s: read.duration("scrub-period")?,
        scrub_shallow_period_s: read.duration("scrub-shallow-period")?,
        scrub_share: read.count("scrub-share")? as u32,
        scrub_readback: read.count("scrub-readback")?,
        telemetry: telemetry::read(&read)?,
        services: super::services::read(&read)?,
        cluster,
        drives,
    };
    config.reserve_memory_for_drives(config.drives.drives.len());
    Ok(config)
}

fn cores(read: &Reader<'_>) -> Result<u16, ConfigError> {
    let cores = match read.count("cores")? {
        0 => std::thread::available_parallelism().map_or(1, |n| n.get() as u64),
        n => n,
    };
    Ok(u16::try_from(cores).unwrap_or(1024).min(1024))
}

/// Access key and secret key of root from the options; both `None` when they are not given.
fn root_keys(read: &Reader<'_>) -> Result<(Option<String>, Option<Secret>), ConfigError> {
    let root_access_key = read.text("root-access-key").map(|(text, _)| text);
    let root_secret_key = read.text("root-secret-key").map(|(text, _)| Secret(text));
    if root_access_key.is_some() != root_secret_key.is_some() {
        return Err(ConfigError::HalfCredentials);
    }
    for (name, wrong) in [
        ("root-access-key", root_access_key.as_deref().and_then(identity::wrong_access_key)),
        ("root-secret-key", root_secret_key.as_ref().and_then(|key| identity::wrong_secret_key(&key.0))),
    ] {
        if let Some(wanted) = wrong {
            let (value, source) = read.text(name).expect("it was given");
            let value = if name == "root-secret-key" { hidden(&value) } else { value };
            return Reader::wrong(name, (value, source), wanted.to_owned());
        }
    }
    Ok((root_access_key, root_secret_key))
}

fn hidden(secret: &str) -> String {
    if secret.is_empty() { String::new() } else { "...".to_owned() }
}

/// Address of the admin port. It is rejected when S3 is served there too.
fn admin_address(read: &Reader<'_>, listen: SocketAddr) -> Result<SocketAddr, ConfigError> {
    const NAME: &str = "admin-listen";
    let admin = read.address(NAME)?;
    let is_same = admin.ip() == listen.ip() || admin.ip().is_unspecified() || listen.ip().is_unspecified();
    if admin.port() != 0 && admin.port() == listen.port() && is_same {
        let given = read.text(NAME).expect("it has a default");
        return Reader::wrong(NAME, given, "the S3 port uses this address; choose another port".to_owned());
    }
    Ok(admin)
}

/// Address of the port that serves only metrics; `None` if the admin port suffices.
fn metrics_address(read: &Reader<'_>) -> Result<Option<SocketAddr>, ConfigError> {
    const NAME: &str = "metrics-port";
    let port = read.count(NAME)? as u16;
    if port == 0 {
        return Ok(None);
    }
    if port == read.address("listen")?.port() {
        let given = read.text(NAME).expect("it has a default");
        return Reader::wrong(NAME, given, "this is the S3 port; choose another".to_owned());
    }
    let admin = read.address("admin-listen")?;
    Ok((port != admin.port()).then(|| SocketAddr::new(admin.ip(), port)))
}

pub(super) fn networks(read: &Reader<'_>, name: &'static str) -> Result<Vec<Network>, ConfigError> {
    let Some(Raw { values, source }) = read.raw(name) else { return Ok(Vec::new()) };
    let texts = values.iter().flat_map(|value| value.split(',')).map(str::trim);
    let parsed = texts.filter(|text| !text.is_empty()).map(|text| {
        let wanted = "use addresses or networks such as 10.0.0.0/8 or 2001:db8::/32".to_owned();
        Network::parse(text)
            .map_or_else(|| Reader::wrong(name, (text.to_owned(), source.clone()), wanted), Ok)
    });
    parsed.collect()
}

/// Reads an option whose values become part of host names.
fn host_name(read: &Reader<'_>, name: &'static str) -> Result<Vec<String>, ConfigError> {
    let is_name = |text: &String| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
    };
    let values = read.many(name);
    match values.iter().find(|text| !is_name(text)) {
        None => Ok(values),
        Some(text) => {
            let source = read.raw(name).map(|raw| raw.source).unwrap_or_default();
            let wanted = "use only letters, digits, dots and dashes, as in a host name".to_owned();
            Reader::wrong(name, (text.clone(), source), wanted)
        }
    }
}

/// Base domains of websites. One that is also given as `domain` is rejected, because a host cannot
/// be both an endpoint of S3 and a website.
fn website_domains(read: &Reader<'_>) -> Result<Vec<String>, ConfigError> {
    const NAME: &str = "website-domain";
    let domains = host_name(read, NAME)?;
    let base = read.many("domain");
    match domains.iter().find(|name| base.iter().any(|other| other.eq_ignore_ascii_case(name))) {
        None => Ok(domains),
        Some(name) => {
            let source = read.raw(NAME).map(|raw| raw.source).unwrap_or_default();
            Reader::wrong(
                NAME,
                (name.clone(), source),
                "use a domain that is not also set as --domain".to_owned(),
            )
        }
    }
}

fn sync(read: &Reader<'_>) -> Result<Sync, ConfigError> {
    let preset = read.choice("preset")?.unwrap_or(0);
    // For each of the presets durable, balanced and performance: the index of the word that it
    // chooses for the option `sync`.
    let index = read.choice("sync")?.unwrap_or([0, 2, 3][preset]);
    Ok(match index {
        0 => Sync::Always,
        1 => Sync::Threshold { bytes: read.size("sync-bytes")?.expect("it has a default") },
        2 => Sync::Periodic { ms: read.count("sync-ms")? },
        _ => Sync::None,
    })
}

/// Resolves the options from `flags`, the environment of this process and the configuration file.
///
/// # Errors
/// If a value is invalid.
pub fn load(flags: &ArgMatches) -> Result<Config, ConfigError> {
    resolve(flags, &environment::of_process())
}

/// Like [`load`], for a command that has `--config` and the flags of only these `options`.
///
/// # Errors
/// If a value is invalid.
pub fn load_selected(flags: &ArgMatches, options: &[&str]) -> Result<Config, ConfigError> {
    resolve_selected(flags, &environment::of_process(), &|name| options.contains(&name))
}

/// Like [`load`], for a process that is about to serve.
///
/// # Errors
/// Also if a declaration is wrong, or a variable of MinIO asks for a protection that the server
/// would not give.
pub fn load_server(flags: &ArgMatches) -> Result<Config, ConfigError> {
    let env = environment::of_process();
    minio::check_protection(&env)?;
    let mut config = resolve(flags, &env)?;
    config.is_from_copies = matches!(flags.try_get_one(FROM_COPIES), Ok(Some(true)));
    config.setup.load().map_err(ConfigError::Setup)?;
    Ok(config)
}
