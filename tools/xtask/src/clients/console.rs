//! `cargo xtask console`: checks the web console's types, and tests it in Chromium on real servers.
//!
//! The tests are in `tools/console`. They fail if Chromium or Node.js cannot be installed.

use std::path::{Path, absolute};

use super::programs::{Places, debian};
use crate::run::{Profile, Programs, succeeds, target};

/// Runs a suite of tests, or takes screenshots of all pages.
pub fn run(arguments: &[String]) -> bool {
    test(arguments).unwrap_or_else(|message| {
        eprintln!("console: {message}");
        false
    })
}

fn test(arguments: &[String]) -> Result<bool, String> {
    let (mut binary, mut screenshots, mut suite) = (None, None, "flows");
    for option in arguments.chunks(2) {
        match option {
            [name, path] if name == "--binary" => binary = Some(path.clone()),
            [name, path] if name == "--screenshots" => screenshots = Some(path),
            [name, value] if name == "--suite" && value == "logins" => suite = "logins",
            _ => return Err("the options are --binary PATH, --screenshots DIR and --suite logins".into()),
        }
    }
    let binary = match binary {
        Some(path) => path,
        None => Programs::build(Profile::Dev).ok_or("the server does not build")?.path("stria"),
    };
    debian("chromium", "chromium").map_err(|_| "install Debian's package chromium")?;
    debian("nginx", "nginx").map_err(|_| "install Debian's package nginx")?;
    if suite == "logins" {
        debian("slapd", "slapd").map_err(|_| "install Debian's package slapd")?;
        debian("ldap-utils", "ldapmodify").map_err(|_| "install Debian's package ldap-utils")?;
    }
    let resolve = |path: &Path| absolute(path).map_err(|error| format!("{}: {error}", path.display()));
    let places = Places { folder: resolve(&target().join("clients"))? };
    let script = if screenshots.is_some() { "screenshots" } else { suite };
    let mut passed = true;
    for script in ["types", script] {
        let mut node =
            places.node(&format!("tools/console/{script}.mjs")).map_err(|why| format!("npm: {why}"))?;
        node.env("STRIA_BINARY", resolve(Path::new(&binary))?).args(screenshots);
        passed &= succeeds(node.env("STRIA_CONSOLE_DIR", places.folder.join("console")));
    }
    Ok(passed)
}
