//! The `stria-operator` binary. It has no arguments, and takes its settings from the environment.

use std::process::ExitCode;

use tracing::Level;
use tracing_subscriber::{filter::Targets, prelude::*};

const USAGE: &str = "Run the Kubernetes operator of Stria

Usage: stria-operator

It uses the pod's service account, or else KUBECONFIG, and must be able to reach the addresses of pods.
Set WATCH_NAMESPACE to manage the clusters of only one namespace.";

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    if let Some(argument) = std::env::args().nth(1) {
        let text = match argument.as_str() {
            "--version" | "-V" => concat!("stria-operator ", env!("CARGO_PKG_VERSION")),
            "--help" | "-h" => USAGE,
            _ => {
                eprintln!("error: unexpected argument '{argument}'\nhint: see `stria-operator --help`");
                return ExitCode::from(2);
            }
        };
        println!("{text}");
        return ExitCode::SUCCESS;
    }
    let shown = Targets::new().with_default(Level::WARN).with_target("stria_operator", Level::INFO);
    tracing_subscriber::fmt().with_writer(std::io::stderr).finish().with(shown).init();
    let namespace = std::env::var("WATCH_NAMESPACE").ok().filter(|name| !name.is_empty());
    match stria_operator::run(namespace.as_deref()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: cannot use the Kubernetes API: {error}");
            eprintln!("hint: apply deploy/crd.yaml and deploy/operator.yaml, or set KUBECONFIG");
            ExitCode::FAILURE
        }
    }
}
