//! `stria backup` and `stria restore`.

pub mod repository;
mod selection;

use std::process::ExitCode;

use clap::Args;

use crate::output::{Format, Outcome};

#[derive(Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    verb: repository::RepositoryVerb,
    #[command(flatten)]
    format: Format,
}

impl BackupArgs {
    pub fn run(self) -> Outcome<ExitCode> {
        Ok(self.format.print(self.verb.run()?))
    }
}
