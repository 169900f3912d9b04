//! Starts a Stria server with the cases' accounts, if the command line names no endpoint.

use std::io;

use stria_harness::{Scratch, Setup};

use crate::{iam, options::Options, target::Target};

const ACCESS_KEY: &str = "conformance-first";
const SECRET: &str = "conformance-first-secret";
const ALT: (&str, &str) = ("conformance-alt", "conformance-alt-secret");
const ALT_EMAIL: &str = "second@s3.test";
const DOMAIN: &str = "s3.test";

/// A running server with its data.
pub struct Server {
    running: stria_harness::Server,
    _folder: Scratch,
    /// Where the server listens, and the credentials of its accounts.
    pub target: Target,
}

impl Server {
    /// Starts a server with an empty store, and waits until it serves.
    pub fn start(options: &Options) -> io::Result<Self> {
        let folder = Scratch::new()?;
        let (alt, alt_secret) = ALT;
        let text = format!(
            "[[identity]]\nname = \"first\"\naccess_key = \"{ACCESS_KEY}\"\nsecret_key = \"{SECRET}\"\naccount = \"111122223333\"\n\n[[identity]]\nname = \"second\"\naccess_key = \"{alt}\"\nsecret_key = \"{alt_secret}\"\naccount = \"222233334444\"\nemail = \"{ALT_EMAIL}\"\n"
        );
        let config = folder.path().join("stria.toml");
        std::fs::write(&config, text)?;
        let mut setup = Setup::small(&options.binary, &folder.path().join("data"), options.topology)?
            .with_flags(&[
                "--config",
                &config.to_string_lossy(),
                "--domain",
                DOMAIN,
                "--ssec-over-http=true",
            ]);
        setup.memory_mib = Some(512);
        setup.host_count = options.hosts.unwrap_or(setup.host_count);
        let running = setup.start()?;
        let mut target = Target {
            addresses: setup.hosts().iter().map(|host| host.listen.to_string()).collect(),
            access_key: ACCESS_KEY.into(),
            secret: SECRET.into(),
            region: "us-east-1".into(),
            alt: Some((alt.into(), alt_secret.into())),
            administrator: None,
            alt_email: Some(ALT_EMAIL.into()),
            domain: Some(DOMAIN.into()),
        };
        // No case uses the operator, who may do everything and so could not test a denial.
        let operator = Target { access_key: setup.access_key, secret: setup.secret_key, ..target.clone() };
        target.administrator = Some(iam::make_administrator(&operator).map_err(io::Error::other)?);
        Ok(Self { running, _folder: folder, target })
    }

    /// Returns everything that the server has printed.
    pub fn log(&self) -> String {
        self.running.log()
    }
}
