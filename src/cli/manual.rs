//! `stria tools completions`, `manual` and `options`, which generate their output from the
//! definitions of the commands and the options.

use std::{io::Write, path::Path, process::ExitCode};

use clap::Args;
use clap_complete::Shell;
use serde_json::json;
use stria_config::table::{OPTIONS, env_name};

use crate::output::{Format, Outcome, Report, show};

#[derive(Args)]
pub struct OptionsArgs {
    /// Print the configuration reference as Markdown
    #[arg(long, conflicts_with = "json")]
    markdown: bool,
    #[command(flatten)]
    format: Format,
}

pub fn options(args: &OptionsArgs) -> ExitCode {
    if args.markdown {
        show(&stria_config::markdown());
        return ExitCode::SUCCESS;
    }
    let (mut text, mut rows) = (String::new(), Vec::new());
    for option in OPTIONS.iter().filter(|option| !option.is_hidden) {
        let (name, value, help, variable) = (option.name, option.value, option.help, env_name(option));
        let default = Some(option.default).filter(|default| !default.is_empty());
        let shown = default.map(|default| format!("  [{default}]")).unwrap_or_default();
        text += &format!("--{name} {value}{shown}  {variable}\n    {help}\n");
        rows.push(
            json!({"name": name, "value": value, "default": default, "variable": variable, "help": help}),
        );
    }
    args.format.print(Report::new(text, rows))
}

pub fn completions(shell: Shell) -> ExitCode {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut crate::command(), "stria", &mut script);
    let _ = std::io::stdout().write_all(&script);
    ExitCode::SUCCESS
}

pub fn write_pages(directory: &Path) -> Outcome<ExitCode> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(crate::command(), directory))
        .map_err(|error| format!("cannot write to {}: {error}", directory.display()))?;
    Ok(ExitCode::SUCCESS)
}
