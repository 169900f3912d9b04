//! Finds the server and the credentials, in the same way for every command.
//!
//! Flags take precedence over variables. The server is the first of:
//!
//! 1. that of a URL, from `--endpoint` or `AWS_ENDPOINT_URL`;
//! 2. that of the options of `stria serve`: the process that has locked a drive or the data
//!    directory, or else the one at `admin-listen`. The default port counts for `--drive` only if
//!    its server has such a drive.
//!
//! A configuration file or `STRIA_DATA` may lead to no store, because the server got its drives
//! from its command line. It then stands for the only server on this machine.
//!
//! Each port of a server tells where the other one is. The credentials are those of `--access-key`,
//! or the root credentials of a store that a flag selects, or the `AWS_` variables, or else the
//! root credentials of the store that was found. The admin port trusts local clients, so they sign
//! every request only with credentials that are meant for this server.

use std::{
    cell::OnceCell,
    net::{Ipv4Addr, SocketAddr, ToSocketAddrs},
    ops::Deref,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::ArgMatches;
use stria_api::{
    client::{ApiClient, Signing},
    drives::{DriveCondition, LocalDriveStatus},
    routes::{Call, GetHealth, Hello, ListDrives, WaitForWrite},
    server::HealthDetails,
};
use stria_base::{Credentials, Secret};
use stria_client::S3Client;
use stria_config::Config;
use stria_datadir::{DataDirError, drives::DriveSpec, has_store, probe_holder, raw, read_credentials};

const ENDPOINT_VARIABLE: &str = "AWS_ENDPOINT_URL";
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The options that locate a server, and their variables.
const LOCATORS: [(&str, &str); 4] = [
    ("data", "STRIA_DATA"),
    ("drive", "STRIA_DRIVE"),
    ("listen", "STRIA_LISTEN"),
    ("admin-listen", "STRIA_ADMIN_LISTEN"),
];
const ROOT_OPTIONS_HINT: &str = "if the server gets its root credentials from options such as MINIO_ROOT_USER, set those here too, or use their values as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

/// The S3 port of a server.
pub(super) struct S3Endpoint {
    /// The URL, without a slash at its end.
    pub url: String,
    /// Whether a trusted process on this machine holds the port.
    pub is_local: bool,
}

/// The server of a command. It dereferences to the options that the command shares with it.
pub(super) struct Target {
    config: Config,
    /// The URL of `--endpoint` or of the variable, and which of them it is.
    url: Option<(String, &'static str)>,
    /// The values of `--access-key` and `--secret-key`.
    key_flags: [Option<String>; 2],
    /// Whether a flag names the files of a store, or its root credentials.
    is_store_named: bool,
    has_admin_flag: bool,
    /// Whether the only server on this machine is meant, unless the options lead to a store.
    may_search: bool,
    /// Whether flags give credentials, or the `AWS_` variables do for a server with a URL. Without
    /// one, the variables may be meant for other tools.
    has_explicit_credentials: bool,
    admin: OnceCell<Result<ApiClient, String>>,
}

impl Deref for Target {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.config
    }
}

/// Returns an environment variable, unless it is empty.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns whether the configuration file locates a server, or relies on the default data
/// directory. It does neither if its server gets drives and addresses from the command line.
fn locates_server(config: &Config) -> bool {
    LOCATORS.iter().any(|(option, name)| config.given.contains(option) && variable(name).is_none())
        || config.data.join("lock").exists()
}

impl Target {
    /// Combines the options with the other [flags](crate::flags::TargetFlags) of a command.
    pub fn new(config: Config, flags: &ArgMatches) -> Self {
        let flag = |name: &str| flags.try_get_one::<String>(name).ok().flatten().cloned();
        let has_config = flag("config").is_some();
        let is_store_named = ["data", "drive", "root-access-key"].iter().any(|it| flag(it).is_some())
            || has_config && locates_server(&config);
        let has_unlocated_config =
            has_config && LOCATORS.iter().all(|(option, _)| !config.given.contains(option));
        let has_admin_flag = flag("admin-listen").is_some();
        let exported = variable(ENDPOINT_VARIABLE).filter(|_| !is_store_named && !has_admin_flag);
        let url =
            flag("endpoint").map(|url| (url, "--endpoint")).or(exported.map(|url| (url, ENDPOINT_VARIABLE)));
        // The container image sets STRIA_DATA, which `stria server DIR` leaves unused.
        let has_directory = config.given.contains("data") && config.data.is_dir();
        let may_search = !is_store_named && !has_admin_flag && (has_directory || has_unlocated_config);
        let has_key_flag =
            ["access-key", "secret-key", "root-access-key"].iter().any(|it| flag(it).is_some());
        let has_explicit_credentials =
            has_key_flag || url.is_some() && variable("AWS_ACCESS_KEY_ID").is_some();
        Self {
            config,
            url: url.map(|(url, source)| (normalize_url(&url), source)),
            key_flags: ["access-key", "secret-key"].map(flag),
            is_store_named,
            has_admin_flag,
            may_search,
            has_explicit_credentials,
            admin: OnceCell::new(),
        }
    }

    /// Returns whether a URL names the server, which may then be on another machine.
    pub fn has_url(&self) -> bool {
        self.url.is_some()
    }

    /// Returns the drives of `--drive`, unless `--data` selects a store. A command can thus share
    /// the server's configuration file, and still be applied to one drive.
    pub fn named_drives(&self) -> Option<&[DriveSpec]> {
        self.drives.given().filter(|_| !(self.given.contains("data") && has_store(&self.data)))
    }

    /// Returns the directory or device for a command that works on one stopped drive.
    ///
    /// # Errors
    /// If the options name several drives.
    pub fn only_drive(&self) -> Result<&Path, String> {
        match self.named_drives() {
            None => Ok(&self.data),
            Some([drive]) => Ok(&drive.directory),
            Some(_) => Err("this command works on only one drive\nhint: select it with --data".to_owned()),
        }
    }

    /// Makes the command ignore a URL, because it works on the files of a local store.
    pub fn local(self) -> Self {
        Self { url: None, ..self }
    }

    /// Returns a client of the admin port, with the credentials if there are any.
    ///
    /// # Errors
    /// If the selected store has no server, or another server has its admin port.
    pub fn admin(&self) -> Result<ApiClient, String> {
        self.with_credentials(self.unsigned_admin()?)
    }

    /// Gives the credentials to a client of an admin port, if there are any.
    ///
    /// # Errors
    /// If explicit credentials are incomplete.
    pub fn with_credentials(&self, admin: ApiClient) -> Result<ApiClient, String> {
        match self.credentials() {
            Ok(signing) => {
                let mut admin = admin.signed_by(signing);
                admin.always_signs = self.has_explicit_credentials;
                Ok(admin)
            }
            Err(error) if self.has_explicit_credentials => Err(error),
            Err(_) => Ok(admin),
        }
    }

    /// Returns a client of the S3 port that keeps up to `connections` open.
    ///
    /// # Errors
    /// If there are no credentials, or the selected store has no server.
    pub fn client(&self, connections: usize) -> Result<ApiClient, String> {
        let signing = self.credentials()?;
        let S3Endpoint { url, is_local } = self.endpoint()?;
        Ok(ApiClient::of_s3_port(url, is_local, connections).signed_by(signing))
    }

    /// Like [`Self::client`], for a command that transfers objects and repeats requests itself.
    pub fn s3(&self, connections: usize) -> Result<S3Client, String> {
        Ok(self.client(connections)?.server)
    }

    /// Returns the S3 port.
    ///
    /// # Errors
    /// If the selected store has no server.
    pub fn endpoint(&self) -> Result<S3Endpoint, String> {
        if let Some((url, _)) = &self.url {
            return Ok(S3Endpoint { url: url.clone(), is_local: false });
        }
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let configured =
            S3Endpoint { url: normalize_url(&format!("{scheme}://{}", self.listen)), is_local: false };
        let admin = match self.unsigned_admin() {
            Ok(admin) => admin,
            Err(_) if self.given.contains("listen") => return Ok(configured),
            Err(error) => return Err(error),
        };
        // The default admin port may belong to another server than a given S3 port.
        let is_guess = admin.admin_address() == self.admin_listen && !self.given.contains("admin-listen");
        let Some(url) = details(&admin).map(|details| details.s3) else { return Ok(configured) };
        if is_guess && self.given.contains("listen") && !url.ends_with(&format!(":{}", self.listen.port())) {
            return Ok(configured);
        }
        if admin.is_local() {
            return Ok(S3Endpoint { url, is_local: true });
        }
        let host = self.admin_name.clone().unwrap_or_else(|| host_of(admin.admin_address()));
        Ok(S3Endpoint { url: url.replace("127.0.0.1", &host).replace("[::1]", &host), is_local: false })
    }

    /// Returns the credentials. An incomplete pair is an error, because falling back would run the
    /// command as root instead of as the intended user.
    ///
    /// # Errors
    /// If there are none.
    pub fn credentials(&self) -> Result<Signing, String> {
        let root = || {
            let credentials = self.root_credentials()?;
            Ok(Signing { credentials, session_token: None, source: "the server's options or data directory" })
        };
        let [access_flag, secret_flag] = self.key_flags.clone();
        if self.is_store_named
            && self.key_flags == [None, None]
            && let Ok(root) = root()
        {
            return Ok(root);
        }
        let secret = secret_flag.or_else(|| variable("AWS_SECRET_ACCESS_KEY"));
        let (access_key, session_token, source) = match access_flag {
            Some(access_key) => (Some(access_key), None, "--access-key"),
            None => (
                variable("AWS_ACCESS_KEY_ID"),
                variable("AWS_SESSION_TOKEN"),
                "the variable AWS_ACCESS_KEY_ID",
            ),
        };
        match (access_key, secret) {
            (Some(access_key), Some(secret)) => {
                let credentials = Credentials { access_key, secret_key: Secret(secret) };
                Ok(Signing { credentials, session_token, source })
            }
            (Some(_), None) => Err(format!(
                "the access key from {source} has no secret key\nhint: pass --secret-key or set AWS_SECRET_ACCESS_KEY"
            )),
            (None, Some(_)) => Err(
                "a secret key is set, but no access key\nhint: pass --access-key or set AWS_ACCESS_KEY_ID"
                    .into(),
            ),
            (None, None) => match &self.url {
                // The variable may be meant for other tools. Its server could replay root's
                // requests.
                Some((url, ENDPOINT_VARIABLE)) if !self.is_local_server(url) => Err(format!(
                    "no credentials for {url}, from {ENDPOINT_VARIABLE}\nhint: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or pass --data to use the local server"
                )),
                _ => root(),
            },
        }
    }

    /// Returns whether a trusted process on this machine serves S3 at `url`.
    fn is_local_server(&self, url: &str) -> bool {
        let admin = self.unsigned_admin().ok().filter(ApiClient::is_local);
        admin
            .as_ref()
            .and_then(details)
            .is_some_and(|details| details.s3 == url.replace("//localhost:", "//127.0.0.1:"))
    }

    /// Returns the root credentials from the options, the data directory or a drive.
    ///
    /// # Errors
    /// If none has any, or the local server refuses the stored ones.
    pub fn root_credentials(&self) -> Result<Credentials, String> {
        if let Some(given) = self.given_root_credentials() {
            return Ok(given);
        }
        let is_running =
            |drive: &LocalDriveStatus| is_serving(drive) || drive.state == DriveCondition::Starting;
        let on_drives = || {
            let mut running = self.served_drives().into_iter().filter(is_running);
            let given =
                || self.drives.given()?.iter().find_map(|drive| read_credentials(&drive.directory).ok()?);
            running.find_map(|drive| read_credentials(&drive.path?).ok()?).or_else(given)
        };
        let kept = match read_credentials(&self.data) {
            _ if self.named_drives().is_some() => on_drives(),
            Ok(kept) => kept.or_else(on_drives),
            Err(error) => Some(on_drives().ok_or_else(|| error.to_string())?),
        };
        match kept {
            Some(kept) if self.is_refused_as_root(&kept) => Err(format!(
                "no credentials: the server does not use the root credentials in credentials.json\nhint: {ROOT_OPTIONS_HINT}"
            )),
            Some(kept) => Ok(kept),
            None => Err(self.explain_missing_credentials()),
        }
    }

    fn explain_missing_credentials(&self) -> String {
        let served = self.served_drives().into_iter().find(is_serving);
        let served = served.and_then(|drive| drive.path);
        let named = self.named_drives().and_then(<[_]>::first).map_or(&self.data, |drive| &drive.directory);
        match Some(named.as_path()).filter(|path| has_store(path)).or(served.as_deref()) {
            Some(path) => {
                format!(
                    "no credentials: {} has no credentials.json\nhint: {ROOT_OPTIONS_HINT}",
                    path.display()
                )
            }
            None => format!(
                "no credentials: {} holds no store\nhint: pass --access-key and --secret-key, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set --data to the server's data directory",
                named.display()
            ),
        }
    }

    /// Returns whether a local server runs with other root credentials than `kept`, as it does if
    /// options override the file of an earlier start.
    fn is_refused_as_root(&self, kept: &Credentials) -> bool {
        let Some(admin) = self.unsigned_admin().ok().filter(ApiClient::is_local) else { return false };
        // This route accepts no other signature than root's, and does nothing without a receipt.
        let response = admin.request_signed(WaitForWrite::METHOD, &WaitForWrite::path(&[]), kept);
        // A machine with a wrong clock makes no valid signature at all.
        matches!(response, Ok((403, _)))
            && admin.call::<GetHealth>(&[]).is_ok_and(|health| health.status != "wrong clock")
    }

    /// Returns the drives of the server; none if it is not local or has no `--drive`.
    pub fn served_drives(&self) -> Vec<LocalDriveStatus> {
        let admin = self.unsigned_admin().ok().filter(ApiClient::is_local);
        admin.and_then(|admin| admin.call::<ListDrives>(&[]).ok()).unwrap_or_default()
    }

    fn unsigned_admin(&self) -> Result<ApiClient, String> {
        let find = || match self.url.as_ref().filter(|_| !self.has_admin_flag) {
            None => self.local_admin(),
            Some((url, source)) => self.admin_beside(url).or_else(|why| {
                let hint = "hint: pass --admin-listen or --data";
                let error = format!("cannot find the admin port of {url}, from {source}: {why}\n{hint}");
                self.local_admin().ok().filter(|admin| self.stands_in_for(admin, url)).ok_or(error)
            }),
        };
        self.admin.get_or_init(find).clone()
    }

    /// Returns whether `url`, which does not respond, means the server of the options. A server
    /// that waits for its cluster has only its admin port, and cannot tell the other one yet.
    fn stands_in_for(&self, admin: &ApiClient, url: &str) -> bool {
        let is_own = url.split("://").last() == normalize_url(&self.listen.to_string()).split("://").last();
        let is_loopback = url.contains("//127.") || url.contains("//localhost");
        is_own || is_loopback && admin.call::<GetHealth>(&[]).is_ok_and(|it| it.status == "starting")
    }

    /// Returns a client of the admin port at `address`, without credentials.
    fn client_of(&self, address: SocketAddr) -> ApiClient {
        let name = self.admin_name.clone().filter(|_| address == self.admin_listen);
        let tls_name = self.admin_tls.then(|| name.unwrap_or_else(|| host_of(address)));
        ApiClient::of_admin_port(address, tls_name.as_deref(), self.owner())
    }

    /// Returns the id of the user that owns the store's files.
    fn owner(&self) -> Option<u32> {
        let drives = self.drives.given().into_iter().flatten().map(|drive| &drive.directory);
        let owner_of = |path: &PathBuf| {
            let owned = if raw::is_device(path) { path.clone() } else { path.join("lock") };
            Some(std::fs::metadata(owned).ok()?.uid())
        };
        [&self.data].into_iter().chain(drives).find_map(owner_of)
    }

    /// Finds the admin port of the process that serves S3 at `url`.
    fn admin_beside(&self, url: &str) -> Result<ApiClient, String> {
        let mut server = ApiClient::of_s3_port(url.to_owned(), false, 1);
        server.timeout = HELLO_TIMEOUT;
        let hello = server.call::<Hello>(&[]).map_err(|error| error.cause.to_string())?;
        if !hello.is_stria() {
            return Err("it is no Stria server".to_owned());
        }
        let port = hello.admin_port;
        let host = stria_config::console::host_name(url.split("://").last().unwrap_or_default());
        let addresses = format!("{host}:{port}").to_socket_addrs().into_iter().flatten();
        // The admin port often listens only on the loopback address, and a port mapping may give
        // its number to another server.
        addresses
            .chain([(Ipv4Addr::LOCALHOST, port).into()])
            .map(|address| ApiClient::of_admin_port(address, hello.admin_tls.then_some(host), self.owner()))
            .find(|admin| details(admin).is_some_and(|details| details.process == hello.process))
            .ok_or_else(|| format!("its port {port} is not reachable from here"))
    }

    /// Returns the admin port of the server that has locked a drive or the data directory, so that
    /// no command reaches the wrong store. Without one, returns that of the option `admin-listen`.
    fn local_admin(&self) -> Result<ApiClient, String> {
        let admin_on = |drive: &DriveSpec| match probe_holder(&drive.directory)? {
            Err(DataDirError::Held { pid, admin: Some(admin), .. }) => Some(self.admin_of(pid, Some(admin))),
            _ => None,
        };
        if let Some(admin) = self.drives.given().into_iter().flatten().find_map(admin_on) {
            return admin;
        }
        if let Some(drives) = self.named_drives().filter(|_| !self.may_search) {
            return self.configured_admin_for(drives);
        }
        // Any user of the machine can create a socket with such a name.
        let search = || stria_api::only_local_port().map(|it| self.client_of(it)).filter(ApiClient::is_local);
        let held = probe_holder(&self.data);
        if held.is_none()
            && self.may_search
            && let Some(only) = search()
        {
            return Ok(only);
        }
        let has_only_data = self.given.contains("data")
            && self.drives.given().is_none()
            && !self.given.contains("admin-listen");
        // The directory may have failed, while its host serves from drives that were added to it.
        if has_only_data
            && !matches!(held, Some(Err(DataDirError::Held { .. })))
            && let Some(admin) = self.drives.with_added().iter().find_map(admin_on)
        {
            return admin;
        }
        match held {
            Some(Err(DataDirError::Held { pid, admin, .. })) => self.admin_of(pid, admin),
            None | Some(Ok(())) if has_only_data => Err(format!(
                "no server is running on {}\nhint: start it, set --data to the directory of a running server, or set --admin-listen; if this drive has failed, set --data to another drive of its host",
                self.data.display()
            )),
            _ => Ok(self.client_of(self.admin_listen)),
        }
    }

    /// Returns the port of the option `admin-listen` for `drives` that no known process holds.
    ///
    /// # Errors
    /// If that is the default port, and its server does not list one of the drives. It may be the
    /// original of which they are copies, and would then accept their credentials.
    fn configured_admin_for(&self, drives: &[DriveSpec]) -> Result<ApiClient, String> {
        let admin = self.client_of(self.admin_listen);
        if self.given.contains("admin-listen") {
            return Ok(admin);
        }
        let is_named = |path: &PathBuf| drives.iter().any(|drive| drive.directory == *path);
        let has_drive = |drive: &LocalDriveStatus| drive.path.iter().chain(&drive.device).any(is_named);
        let finding = match admin.call::<ListDrives>(&[]) {
            Ok(served) if served.iter().any(has_drive) => return Ok(admin),
            Ok(_) => "has other drives".to_owned(),
            Err(error) => format!("does not list its drives ({})", error.cause),
        };
        Err(format!(
            "no server is known to run on {}, and the default admin port {} {finding}\nhint: start it, name a drive of a running server, run the command as that server's user, or set --admin-listen",
            drives[0].directory.display(),
            self.admin_listen
        ))
    }

    /// Returns the admin port of the process `pid`, which has `noted` it in a lock file. The
    /// flag `--admin-listen` takes precedence.
    ///
    /// # Errors
    /// If a different server responds at that address.
    pub fn admin_of(&self, pid: Option<u32>, noted: Option<SocketAddr>) -> Result<ApiClient, String> {
        let is_given = self.given.contains("admin-listen");
        let noted = noted.filter(|_| !self.has_admin_flag);
        let address = noted.unwrap_or(self.admin_listen);
        let health = ApiClient::unsigned(address).call::<GetHealth>(&[]).ok();
        match (health.map(|health| health.pid), pid) {
            (Some(found), Some(pid)) if found == pid => Ok(self.client_of(address)),
            // A server at the default address may belong to another store.
            (_, pid) if noted.is_none() && !is_given => {
                let (data, pid) =
                    (self.data.display(), pid.map_or_else(String::new, |pid| format!(" {pid}")));
                Err(format!(
                    "process{pid} is using {data}, but has no admin port yet\nhint: a starting server logs what it is waiting for; otherwise set --admin-listen"
                ))
            }
            (Some(found), Some(pid)) => Err(format!(
                "{address} is the admin port of another server (process {found})\nhint: omit --admin-listen to reach process {pid}"
            )),
            _ => Ok(self.client_of(address)),
        }
    }
}

/// Whether a drive runs. A raw drive has no metadata process.
fn is_serving(drive: &LocalDriveStatus) -> bool {
    drive.pid.is_some() || matches!(drive.state, DriveCondition::Up | DriveCondition::Unavailable)
}

/// Returns the health of a server that responds and has started.
fn details(admin: &ApiClient) -> Option<HealthDetails> {
    admin.call::<GetHealth>(&[]).ok()?.details
}

/// Returns the address as the host of a URL.
fn host_of(address: SocketAddr) -> String {
    if address.is_ipv6() { format!("[{}]", address.ip()) } else { address.ip().to_string() }
}

/// Adds a missing scheme, and removes a slash at the end.
pub(super) fn normalize_url(url: &str) -> String {
    let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
    // A server that listens on all addresses is on this one, too.
    let url = url.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:");
    url.trim_end_matches('/').to_owned()
}
