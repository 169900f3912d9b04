//! The command line of this tool.
//!
//! Invariant: an option that is not understood is refused, never ignored. Any thread.

use std::path::PathBuf;

use stria_harness::Topology;

use crate::target::Target;

/// The options of the command line.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Addresses of a running server to test, as `http://host:port`: of a cluster those of all
    /// hosts. None to start a server.
    pub endpoints: Vec<String>,
    /// The topology of the server to start.
    pub topology: Topology,
    /// The number of hosts in the topology `hosts`.
    pub hosts: Option<u8>,
    pub access_key: String,
    pub secret: String,
    pub region: Option<String>,
    pub alt_access_key: Option<String>,
    pub alt_secret: Option<String>,
    pub alt_email: Option<String>,
    /// Credentials of a user who may do everything in IAM and S3.
    pub iam_access_key: Option<String>,
    pub iam_secret: Option<String>,
    pub domain: Option<String>,
    /// Which cases to run: areas, ids or beginnings of ids; all cases when empty.
    pub filters: Vec<String>,
    pub junit: Option<PathBuf>,
    pub json: Option<PathBuf>,
    /// The `stria` program to start when there is no endpoint.
    pub binary: PathBuf,
    /// Whether to print the ids and rules of the cases instead of running them.
    pub lists: bool,
}

impl Options {
    /// Parses the words of the command line.
    ///
    /// # Errors
    /// An option that is not known or lacks its value.
    pub fn parse(words: &[String]) -> Result<Self, String> {
        let mut options = Self { binary: "stria".into(), ..Self::default() };
        let mut words = words.iter();
        while let Some(name) = words.next() {
            if name == "--list" {
                options.lists = true;
                continue;
            }
            let value = words.next().ok_or_else(|| format!("{name} needs a value"))?;
            match name.as_str() {
                "--endpoint" => options.endpoints.extend(value.split(',').map(str::to_owned)),
                "--topology" => options.topology = value.parse()?,
                "--hosts" => {
                    let hosts = value.parse().ok().filter(|hosts| (3..=9).contains(hosts));
                    options.hosts = Some(hosts.ok_or("--hosts has to be a number from 3 to 9")?);
                }
                "--access-key" => options.access_key = value.clone(),
                "--secret-key" => options.secret = value.clone(),
                "--region" => options.region = Some(value.clone()),
                "--alt-access-key" => options.alt_access_key = Some(value.clone()),
                "--alt-secret-key" => options.alt_secret = Some(value.clone()),
                "--alt-email" => options.alt_email = Some(value.clone()),
                "--iam-access-key" => options.iam_access_key = Some(value.clone()),
                "--iam-secret-key" => options.iam_secret = Some(value.clone()),
                "--domain" => options.domain = Some(value.clone()),
                "--filter" => options.filters.extend(value.split(',').map(str::to_owned)),
                "--junit" => options.junit = Some(value.into()),
                "--json" => options.json = Some(value.into()),
                "--binary" => options.binary = value.into(),
                _ => return Err(format!("unknown option {name}")),
            }
        }
        if options.hosts.is_some() && options.topology != Topology::Hosts {
            return Err("--hosts needs --topology hosts".into());
        }
        if !options.endpoints.is_empty() && options.topology != Topology::default() {
            return Err("--topology cannot be combined with --endpoint".into());
        }
        Ok(options)
    }

    /// The endpoint that the command line names, or `None` when it names none.
    ///
    /// # Errors
    /// When an address does not begin with `http://`, or the credentials are missing.
    pub fn target(&self) -> Result<Option<Target>, String> {
        if self.endpoints.is_empty() {
            return Ok(None);
        }
        if self.access_key.is_empty() || self.secret.is_empty() {
            return Err("--endpoint needs --access-key and --secret-key".into());
        }
        let addresses = self.endpoints.iter().map(|endpoint| {
            let address = endpoint.strip_prefix("http://").ok_or("--endpoint has to be http://host:port")?;
            let address = address.trim_end_matches('/');
            Ok(if address.contains(':') { address.into() } else { format!("{address}:80") })
        });
        Ok(Some(Target {
            addresses: addresses.collect::<Result<_, &str>>()?,
            access_key: self.access_key.clone(),
            secret: self.secret.clone(),
            region: self.region.clone().unwrap_or_else(|| "us-east-1".into()),
            alt: self.alt_access_key.clone().zip(self.alt_secret.clone()),
            administrator: self.iam_access_key.clone().zip(self.iam_secret.clone()),
            alt_email: self.alt_email.clone(),
            domain: self.domain.clone(),
        }))
    }
}
