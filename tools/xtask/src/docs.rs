//! `cargo xtask docs` builds the documentation as a book, and `cargo xtask tutorials` runs the
//! commands that it shows. The scripts of both are in `tools/docs`.

use crate::{
    clients::programs::{Environment, Places, debian},
    prerequisites,
    run::{Profile, Programs, command, succeeds, target},
};

/// Builds the book in `target/book`, and checks its links.
pub fn book() -> bool {
    let mut build = command("python3", &["tools/docs/book.py"]);
    build.arg(target().join("book")).env("PATH", prerequisites::search_path());
    prerequisites::install(&["mdbook", "lychee"]) && succeeds(&mut build)
}

/// Runs the commands of all pages, or of those whose name contains one of the arguments.
pub fn tutorials(arguments: &[String]) -> bool {
    run_tutorials(arguments).unwrap_or_else(|message| {
        eprintln!("tutorials: {message}");
        false
    })
}

fn run_tutorials(arguments: &[String]) -> Result<bool, String> {
    let (binary, pages) = match arguments {
        [option, path, pages @ ..] if option == "--binary" => (path.clone(), pages),
        pages => (Programs::build(Profile::Dev).ok_or("the server does not build")?.path("stria"), pages),
    };
    for (package, program) in [("curl", "curl"), ("iproute2", "ip"), ("jq", "jq")] {
        debian(package, program).map_err(|_| format!("install Debian's package {package}"))?;
    }
    let clients = Places { folder: target().join("clients") }.venv(Environment::Base)?;
    let path = format!("{}:{}", clients.join("bin").display(), prerequisites::search_path());
    let mut runner = command("python3", &["tools/docs/tutorials.py"]);
    Ok(succeeds(runner.arg(binary).args(pages).env("PATH", path)))
}
