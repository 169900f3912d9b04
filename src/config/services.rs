//! Options for notifications, replication and sites.

use std::path::PathBuf;

use stria_base::SiteName;
use stria_iam::Network;
use stria_remote::RemoteKind;

use super::resolve::{ConfigError, Reader, networks};

/// Options for notifications, replication and sites.
#[derive(Clone, Debug)]
pub struct ServicesConfig {
    /// The number of rows at which a queue is full.
    pub outbox_limit: u64,
    /// The memory for bodies in transit, in bytes; `None` derives it from the memory budget.
    pub memory_bytes: Option<u64>,
    /// The private networks on which the remotes of tenants may be.
    pub egress_allow: Vec<Network>,
    /// The files and directories from which the logins of remotes may read, as absolute paths.
    pub login_files: Vec<PathBuf>,
    /// The longest time for which access logs are buffered, in seconds.
    pub access_log_interval_s: u64,
    /// The time for which a decrypted external key is used, in seconds.
    pub kms_cache_s: u64,
    /// The time for which unreferenced segments are kept, in seconds; `None` for 7 lifecycle days.
    pub tier_grace_s: Option<u64>,
    /// The lifecycle days in which a scrub verifies each segment once; 0 for never.
    pub tier_scrub_days: u64,
    /// The name of this site. Once it is linked to others, the stored name applies.
    pub site: Option<SiteName>,
    /// The URL at which other sites reach this one.
    pub site_url: Option<String>,
    /// Whether a key that is missing here is looked for at the other sites.
    pub proxies_misses: bool,
    /// The shift of the clock of replicated versions, in milliseconds.
    pub clock_offset_ms: i64,
}

pub(super) fn read(read: &Reader<'_>) -> Result<ServicesConfig, ConfigError> {
    let site_url = |text: &str| {
        let is_http = RemoteKind::of_url(text).is_ok_and(|kind| kind == RemoteKind::Webhook);
        is_http.then(|| text.trim_end_matches('/').to_owned())
    };
    let offset = |text: &str| text.parse::<i32>().ok().map(i64::from);
    let site = |text: &str| SiteName::parse(text).ok();
    Ok(ServicesConfig {
        outbox_limit: read.count("outbox-limit")?,
        memory_bytes: read.size("service-memory")?,
        egress_allow: networks(read, "egress-allow")?,
        login_files: read.many("login-files").iter().flat_map(std::path::absolute).collect(),
        access_log_interval_s: read.duration("access-log-interval")?,
        kms_cache_s: read.duration("kms-cache")?,
        tier_grace_s: read.text("tier-grace").map(|_| read.duration("tier-grace")).transpose()?,
        tier_scrub_days: read.count("tier-scrub-days")?,
        site: parsed(read, "site", site, "use 1 to 12 lower-case letters, digits and dashes")?,
        site_url: parsed(read, "site-url", site_url, "use a URL such as https://eu.example.com:9000")?,
        proxies_misses: read.bool("proxy-misses")?,
        clock_offset_ms: parsed(read, "clock-offset-ms", offset, "use a whole number such as -400")?
            .unwrap_or(0),
    })
}

/// Parses an option if it is given. `wanted` describes the valid values.
pub(super) fn parsed<T>(
    read: &Reader<'_>,
    name: &'static str,
    parse: impl Fn(&str) -> Option<T>,
    wanted: &str,
) -> Result<Option<T>, ConfigError> {
    let Some(given) = read.text(name) else { return Ok(None) };
    match parse(&given.0) {
        Some(value) => Ok(Some(value)),
        None => Reader::wrong(name, given, wanted.to_owned()),
    }
}
