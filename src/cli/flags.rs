//! The flags that many commands share: those that select the server, and `--yes`.

use std::{
    io::{IsTerminal, Write},
    process::ExitCode,
};

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, Subcommand};

use crate::{
    output::{Format, Outcome},
    target::Target,
};

/// The name, the value and the help of the flags that select a server and a user.
const SELECTORS: [[&str; 3]; 6] = [
    ["endpoint", "URL", "URL of the server's S3 port [default: the local server] [env: AWS_ENDPOINT_URL]"],
    ["access-key", "KEY", "Sign requests with this access key [default: root's] [env: AWS_ACCESS_KEY_ID]"],
    ["secret-key", "SECRET", "Its secret [env: AWS_SECRET_ACCESS_KEY]"],
    ["data", "DIR", "Use the local server with this data directory or drive [env: STRIA_DATA]"],
    ["config", "FILE", "Use the server of this configuration file [env: STRIA_CONFIG]"],
    ["admin-listen", "HOST:PORT", "Use the server with this admin port [env: STRIA_ADMIN_LISTEN]"],
];

/// The flags that select a [`Target`]. A client has [`SELECTORS`]. A command that has options takes
/// all those of `stria serve`.
///
/// They stay unparsed, because `stria-config` merges them with the variables and the file.
pub struct TargetFlags<const IS_CLIENT: bool, const HAS_OPTIONS: bool>(ArgMatches);

/// The flags of a command that uses the S3 port.
pub type S3Flags = TargetFlags<true, false>;
/// The flags of a command that uses the admin port.
pub type AdminFlags = TargetFlags<true, true>;

impl<const IS_CLIENT: bool, const HAS_OPTIONS: bool> TargetFlags<IS_CLIENT, HAS_OPTIONS> {
    /// # Errors
    /// If an option is invalid.
    pub fn target(&self) -> Outcome<Target> {
        let config = match HAS_OPTIONS {
            true => stria_config::load(&self.0)?,
            false => stria_config::load_selected(&self.0, &["data", "drive", "admin-listen"])?,
        };
        let target = Target::new(config, &self.0);
        Ok(if IS_CLIENT { target } else { target.local() })
    }
}

impl S3Flags {
    /// Returns the values of `--endpoint`, for a command that lets it be repeated.
    pub fn endpoints(&self) -> impl Iterator<Item = &String> {
        self.0.get_many("endpoint").into_iter().flatten()
    }
}

impl<const IS_CLIENT: bool, const HAS_OPTIONS: bool> Args for TargetFlags<IS_CLIENT, HAS_OPTIONS> {
    fn augment_args(mut command: Command) -> Command {
        if HAS_OPTIONS {
            command = command.after_help(
                "Accepts all options of `stria serve`, so both can share a configuration file or environment.",
            );
        }
        if !IS_CLIENT {
            return stria_config::flags_command(command, Some(&["data", "admin-listen"]));
        }
        let selector = |[name, value, help]: [&'static str; 3]| {
            Arg::new(name).long(name).value_name(value).help(help).help_heading("Server")
        };
        let mut flags = Vec::from(SELECTORS.map(selector));
        if HAS_OPTIONS {
            let options = stria_config::flags_command(Command::new("options"), Some(&[]));
            let is_other = |option: &&Arg| SELECTORS.iter().all(|[name, ..]| option.get_id() != name);
            flags.extend(options.get_arguments().filter(is_other).cloned());
        } else {
            flags.push(selector(["drive", "DIR", "Like --data"]).action(ArgAction::Append).hide(true));
        }
        command.args(flags.into_iter().map(|flag| flag.global(true)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const IS_CLIENT: bool, const HAS_OPTIONS: bool> FromArgMatches for TargetFlags<IS_CLIENT, HAS_OPTIONS> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.clone_from(matches);
        Ok(())
    }
}

/// A command with the arguments `A`, which works on a [`Target`] and reports.
#[derive(Args)]
pub struct OnTarget<A: Args, const IS_CLIENT: bool, const HAS_OPTIONS: bool> {
    #[command(flatten)]
    args: A,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: TargetFlags<IS_CLIENT, HAS_OPTIONS>,
}

/// A command with [`S3Flags`].
pub type OnS3<A> = OnTarget<A, true, false>;
/// A command with [`AdminFlags`].
pub type OnAdmin<A> = OnTarget<A, true, true>;
/// A command that works on the files of a local store.
pub type OnStore<A> = OnTarget<A, false, true>;

impl<A: Args, const IS_CLIENT: bool, const HAS_OPTIONS: bool> OnTarget<A, IS_CLIENT, HAS_OPTIONS> {
    /// Finds the target, does the `work`, and prints its report.
    pub fn run(self, work: impl FnOnce(A, &Target) -> Outcome) -> Outcome<ExitCode> {
        self.run_with_format(|args, target, _| work(args, target))
    }

    /// Like [`Self::run`], for work that prints before it ends.
    pub fn run_with_format(self, work: impl FnOnce(A, &Target, Format) -> Outcome) -> Outcome<ExitCode> {
        Ok(self.format.print(work(self.args, &self.target.target()?, self.format)?))
    }
}

/// The arguments of a command that has only subcommands.
#[derive(Args)]
pub struct Verbs<V: Subcommand> {
    #[command(subcommand)]
    pub verb: V,
}

/// The flag `--yes` of a command that destroys something.
#[derive(Args)]
pub struct Confirmation {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl Confirmation {
    /// Prompts for confirmation, unless `--yes` is set.
    ///
    /// # Errors
    /// If the user declines, or there is no terminal.
    pub fn ask(&self, consequence: &str) -> Result<(), String> {
        if self.yes {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            return Err(format!("{consequence}. Nothing was changed\nhint: pass --yes to confirm"));
        }
        let _ = write!(std::io::stderr(), "{consequence}. Continue? [y/N] ");
        let mut answer = String::new();
        let is_yes =
            std::io::stdin().read_line(&mut answer).is_ok() && answer.trim().eq_ignore_ascii_case("y");
        if is_yes { Ok(()) } else { Err("nothing was changed".to_owned()) }
    }
}

/// Describes a wrong value of a flag. Unlike an error of clap, it makes the exit status 1.
pub fn invalid_value(flag: &str, text: &str, wanted: &str) -> String {
    format!("invalid value '{text}' for --{flag}\nhint: use {wanted}")
}

/// Parses the value of `--rate`.
pub fn parse_rate(text: &str) -> Result<u64, String> {
    let rate = stria_config::parse_size(text).filter(|rate| *rate > 0);
    rate.ok_or_else(|| invalid_value("rate", text, "bytes per second, such as 100M"))
}

/// Returns the content of a file that a flag names.
pub fn read_file(path: &str) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))
}

/// Parses the name of a bucket, which may also be given as `s3://NAME`.
pub fn bucket_name(text: &str) -> Result<String, &'static str> {
    let name = text.strip_prefix("s3://").map_or(text, |name| name.trim_end_matches('/'));
    match stria_s3::bucket_name::is_valid(name) {
        true => Ok(name.to_owned()),
        false => Err("give only the name of a bucket, without a key, a prefix or a snapshot"),
    }
}
