//! Installs, builds and starts the programs of clients: with Python environments, Go, Debian
//! packages, Cargo, npm, Maven and micromamba.
//!
//! Invariant: every version is pinned in a file of `tools/clients` (requirements.txt, conda.txt,
//! go-tools.txt, go.mod, package-lock.json, pom.xml) or of `tools/clients-rust` (Cargo.lock); only
//! Debian packages have the version that the machine's archive offers. What is installed is kept
//! below `target/clients`.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::run::{command, output, succeeds, top};

/// How a client's program is started.
pub enum Program {
    /// A Python file and its argument, with the interpreter of an environment.
    Python(Environment, &'static str, Option<&'static str>),
    /// A shell file.
    Shell(&'static str),
    /// A Rust program in `tools/clients-rust`.
    Cargo(&'static str),
    /// A Go program in `tools/clients/go`.
    Go(&'static str),
    /// The program in `tools/clients/js`.
    Node,
    /// The program in `tools/clients/java`.
    Java,
}

/// A Python environment: the packages of one requirements file.
#[derive(Clone, Copy)]
pub enum Environment {
    Base,
    Data,
    Model,
    S3fs,
    S3Tests,
}

impl Environment {
    /// The folder of the environment, and the file that lists its packages.
    const fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Base => ("venv", "requirements.txt"),
            Self::Data => ("venv-data", "requirements-data.txt"),
            Self::Model => ("venv-model", "requirements-model.txt"),
            Self::S3fs => ("venv-s3fs", "requirements-s3fs.txt"),
            Self::S3Tests => ("venv-s3-tests", "../s3-tests/requirements.txt"),
        }
    }
}

/// Where the client that a program tests is installed from.
pub enum Source {
    /// The client is installed together with the program that tests it.
    Program,
    /// A Go tool, named in go-tools.txt.
    GoTool(&'static str),
    /// The conda-forge packages in conda.txt.
    Conda,
    /// A Debian package, and the name of the binary in it.
    Debian(&'static str, &'static str),
    /// The program uses several clients.
    All(&'static [Source]),
}

/// The folder that keeps everything that was installed or built.
pub struct Places {
    pub folder: PathBuf,
}

impl Places {
    /// The command that starts the program of a client, or why there is none.
    pub fn start_of(&self, program: &Program, source: &Source) -> Result<Command, &'static str> {
        self.install(source)?;
        let scripts = top().join("tools/clients");
        let mut started = match program {
            Program::Python(environment, file, argument) => {
                let mut command = Command::new(self.venv(*environment)?.join("bin/python"));
                command.arg(scripts.join(file)).args(*argument);
                command
            }
            Program::Shell(file) => {
                let mut command = command("sh", &[&scripts.join(file).display().to_string()]);
                command.env("STRIA_CLIENTS_BIN", self.venv(Environment::Base)?.join("bin"));
                command
            }
            Program::Cargo(binary) => self.cargo(binary)?,
            Program::Go(name) => self.go(name)?,
            Program::Node => self.node("tools/clients/js/client.mjs")?,
            Program::Java => self.java()?,
        };
        started
            .env("STRIA_CLIENTS_TOOLS", self.tools())
            .env("STRIA_CLIENTS_CONDA", self.folder.join("conda"));
        Ok(started)
    }

    fn install(&self, source: &Source) -> Result<(), &'static str> {
        match source {
            Source::Program => Ok(()),
            Source::GoTool(name) => self.go_tool(name),
            Source::Conda => self.conda(),
            Source::Debian(package, binary) => debian(package, binary),
            Source::All(sources) => sources.iter().try_for_each(|source| self.install(source)),
        }
    }

    /// Installs the pinned conda-forge packages, unless that was done before.
    fn conda(&self) -> Result<(), &'static str> {
        let (prefix, pins) = (self.folder.join("conda"), top().join("tools/clients/conda.txt"));
        let (wanted, mark) = (std::fs::read(&pins).map_err(|_| "no conda.txt")?, prefix.join("installed"));
        if std::fs::read(&mark).is_ok_and(|installed| installed == wanted) {
            return Ok(());
        }
        output(&mut command("micromamba", &["--version"])).ok_or("no micromamba")?;
        let mut install = command("micromamba", &["create", "--yes", "--quiet", "--channel", "conda-forge"]);
        install.arg("--prefix").arg(&prefix).arg("--file").arg(&pins);
        if !succeeds(&mut install) || std::fs::write(mark, wanted).is_err() {
            return Err("could not be installed");
        }
        Ok(())
    }

    /// The folder of a Python environment with its pinned packages. It is made when it does not
    /// exist or the pinned versions have changed.
    pub fn venv(&self, environment: Environment) -> Result<PathBuf, &'static str> {
        let (name, file) = environment.names();
        let (venv, pins) = (self.folder.join(name), top().join("tools/clients").join(file));
        // The other lists of packages refer to requirements.txt, so a change of that file counts,
        // too.
        let base = pins.with_file_name("requirements.txt");
        let wanted = std::fs::read(&pins).and_then(|pins| Ok([pins, std::fs::read(base)?].concat()));
        let (wanted, mark) = (wanted.map_err(|_| "no list of its packages")?, venv.join("installed"));
        if std::fs::read(&mark).is_ok_and(|installed| installed == wanted) {
            return Ok(venv);
        }
        println!("== Python environment in {}", venv.display());
        let made = succeeds(command("python3", &["-m", "venv", "--clear"]).arg(&venv))
            && succeeds(Command::new(venv.join("bin/pip")).args(["install", "--quiet", "-r"]).arg(&pins));
        if !made || std::fs::write(&mark, wanted).is_err() {
            return Err("no Python environment");
        }
        Ok(venv)
    }

    fn cargo(&self, binary: &str) -> Result<Command, &'static str> {
        let manifest = top().join("tools/clients-rust/Cargo.toml");
        let target = self.folder.join("rust");
        let mut build =
            command("cargo", &["build", "--quiet", "--locked", "--bin", binary, "--manifest-path"]);
        build.arg(&manifest).arg("--target-dir").arg(&target);
        if !succeeds(&mut build) {
            return Err("could not be built");
        }
        Ok(Command::new(target.join("debug").join(binary)))
    }

    /// Builds a Go client; its modules are pinned by go.mod and go.sum.
    fn go(&self, name: &str) -> Result<Command, &'static str> {
        let binary = self.folder.join("go/bin").join(name);
        let mut build = self.go_command()?;
        build.current_dir(top().join("tools/clients/go")).args(["build", "-mod=readonly", "-modcacherw"]);
        build.arg("-o").arg(&binary).arg(format!("./{name}"));
        if !succeeds(&mut build) {
            return Err("could not be built");
        }
        Ok(Command::new(binary))
    }

    /// Builds a Go tool at its pinned version, unless that was done before.
    fn go_tool(&self, name: &str) -> Result<(), &'static str> {
        let (module, folder) = go_pin(name).ok_or("not in go-tools.txt")?;
        let (binary, mark) = (self.tools().join(name), self.tools().join(format!("{name}.pin")));
        if binary.exists() && std::fs::read_to_string(&mark).is_ok_and(|have| have == module) {
            return Ok(());
        }
        let mut download = self.go_command()?;
        download.current_dir(&self.folder).args(["mod", "download", "-modcacherw", "-json", &module]);
        let source: Option<serde_json::Value> =
            output(&mut download).and_then(|text| serde_json::from_str(&text).ok());
        let source = source
            .as_ref()
            .and_then(|found| found["Dir"].as_str())
            .ok_or("the Go module proxy refuses it")?;
        // The tool is built in its own module, with the versions that its authors chose.
        // `go install` would also ask the module proxy for the list of all versions, which it
        // refuses for some modules.
        let mut build = self.go_command()?;
        build.current_dir(source).args(["build", "-mod=readonly", "-modcacherw", "-buildvcs=false", "-o"]);
        build.arg(&binary).arg(folder);
        if !succeeds(&mut build) || std::fs::write(mark, module).is_err() {
            return Err("could not be built");
        }
        Ok(())
    }

    fn go_command(&self) -> Result<Command, &'static str> {
        if output(&mut command("go", &["version"])).is_none() {
            return Err("no Go");
        }
        let kept = self.folder.join("go");
        let mut go = Command::new("go");
        go.env("GOMODCACHE", kept.join("modules")).env("GOCACHE", kept.join("cache"));
        Ok(go)
    }

    fn tools(&self) -> PathBuf {
        self.folder.join("go/tools")
    }

    /// The command of a JavaScript program. The packages that tools/clients/js/package-lock.json
    /// pins are installed if necessary.
    pub fn node(&self, script: &str) -> Result<Command, &'static str> {
        if output(&mut command("npm", &["--version"])).is_none() {
            return Err("no Node.js");
        }
        let (source, kept) = (top().join("tools/clients/js"), self.folder.join("js"));
        let lock = std::fs::read(source.join("package-lock.json")).map_err(|_| "no package-lock.json")?;
        let mark = kept.join("installed");
        if !std::fs::read(&mark).is_ok_and(|installed| installed == lock) {
            let copied = std::fs::create_dir_all(&kept)
                .and_then(|()| std::fs::copy(source.join("package.json"), kept.join("package.json")))
                .and_then(|_| std::fs::write(kept.join("package-lock.json"), &lock));
            let mut install = Command::new("npm");
            install.current_dir(&kept).args([
                "ci",
                "--ignore-scripts",
                "--no-audit",
                "--no-fund",
                "--silent",
            ]);
            if copied.is_err() || !succeeds(&mut install) || std::fs::write(&mark, lock).is_err() {
                return Err("could not be installed");
            }
        }
        let mut program = Command::new("node");
        program.arg(top().join(script)).env("STRIA_CLIENTS_MODULES", &kept);
        Ok(program)
    }

    /// The command of the Java client. Its packages, pinned by pom.xml, are installed and the
    /// program is compiled when one of the two files has changed.
    fn java(&self) -> Result<Command, &'static str> {
        let (source, kept) = (top().join("tools/clients/java"), self.folder.join("java"));
        let (pom, program) = (source.join("pom.xml"), source.join("Client.java"));
        let wanted = std::fs::read(&pom).and_then(|pom| Ok([pom, std::fs::read(&program)?].concat()));
        let (wanted, mark) = (wanted.map_err(|_| "no pom.xml or Client.java")?, kept.join("installed"));
        let (packages, classes) = (kept.join("packages"), kept.join("classes"));
        if !std::fs::read(&mark).is_ok_and(|installed| installed == wanted) {
            if ["mvn", "javac"].iter().any(|tool| output(&mut command(tool, &["--version"])).is_none()) {
                return Err("no Maven or no JDK");
            }
            // Packages of other versions would be found, too.
            let _ = std::fs::remove_dir_all(&packages);
            let mut install = command(
                "mvn",
                &["--quiet", "-Dstyle.color=never", "enforcer:enforce", "dependency:copy-dependencies"],
            );
            install.arg("--file").arg(pom);
            install.arg(format!("-Dmaven.repo.local={}", kept.join("repository").display()));
            install.arg(format!("-DoutputDirectory={}", packages.display()));
            let mut compile = Command::new("javac");
            compile.arg("-cp").arg(packages.join("*")).arg("-d").arg(&classes).arg(program);
            if !succeeds(&mut install) || !succeeds(&mut compile) || std::fs::write(&mark, wanted).is_err() {
                return Err("could not be built");
            }
        }
        let mut program = Command::new("java");
        program.arg("-cp").arg(format!("{}:{}/*", classes.display(), packages.display())).arg("Client");
        Ok(program)
    }
}

/// `MODULE@VERSION` of a Go tool and the folder of its command: the line of go-tools.txt that
/// starts with its name.
fn go_pin(name: &str) -> Option<(String, String)> {
    let pins = std::fs::read_to_string(top().join("tools/clients/go-tools.txt")).ok()?;
    let mut lines = pins.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    lines.find_map(|line| match line[..] {
        [tool, module, folder] if tool == name => Some((module.to_owned(), folder.to_owned())),
        _ => None,
    })
}

/// Checks that a Debian package is installed, and installs it if that is possible.
pub fn debian(package: &str, binary: &str) -> Result<(), &'static str> {
    let is_there = || ["/usr/bin", "/usr/sbin"].iter().any(|folder| Path::new(folder).join(binary).exists());
    let is_root = || output(&mut command("id", &["-u"])).is_some_and(|id| id.trim() == "0");
    let mut install = command("apt-get", &["install", "-y", "-q", "--no-install-recommends", package]);
    install.env("DEBIAN_FRONTEND", "noninteractive").stdout(Stdio::null());
    // A fresh machine may have no package lists, or outdated ones.
    let update = || succeeds(&mut command("apt-get", &["update", "-qq"]));
    let mut installs = || succeeds(&mut install) || (update() && succeeds(&mut install));
    if is_there() || (is_root() && installs() && is_there()) {
        return Ok(());
    }
    Err("not installed")
}
