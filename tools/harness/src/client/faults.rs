//! Faults of a running server: a hung core, a wrong clock and flushes that do not end.

use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use crate::{
    hosts::Hosts,
    server::{Server, Setup},
};

/// A Python program that stops one thread of another process, as a debugger does, until its own
/// standard input ends. It is in Python because ptrace needs unsafe code in Rust.
const STOP_THREAD: &str = r#"
import ctypes, sys
ptrace = ctypes.CDLL(None, use_errno=True).ptrace
ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
tid = int(sys.argv[1])
SEIZE, INTERRUPT = 0x4206, 0x4207
if ptrace(SEIZE, tid, None, None) or ptrace(INTERRUPT, tid, None, None):
    print("refused", flush=True)
else:
    print("stopped", flush=True)
sys.stdin.read()
"#;

/// Keeps one thread of the server stopped until this value is dropped.
pub struct HungCore(Child);

impl HungCore {
    /// Stops the thread of a core. Returns `None` when the kernel does not allow it to this user,
    /// or there is no Python.
    pub fn core(server: &Server, core: u16) -> Option<Self> {
        let name = format!("core-{core}\n");
        let tasks = std::fs::read_dir(format!("/proc/{}/task", server.pid())).expect("threads").flatten();
        let thread = tasks
            .map(|task| task.path())
            .find(|task| std::fs::read_to_string(task.join("comm")).is_ok_and(|comm| comm == name))
            .expect("a thread per core");
        let mut start = Command::new("python3");
        start.args(["-c", STOP_THREAD]).arg(thread.file_name().expect("a number"));
        let mut child = start.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().ok()?;
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().expect("piped")).read_line(&mut line).expect("a line");
        let hung = Self(child);
        (line.trim() == "stopped").then_some(hung)
    }
}

impl Drop for HungCore {
    fn drop(&mut self) {
        // The Python program exits when its stdin closes, and the kernel then resumes the thread.
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

/// Compiles the fixture `name` into a shared library in `folder`, and returns its path.
pub fn build_library(folder: &Path, name: &str) -> PathBuf {
    let library = folder.join(format!("{name}.so"));
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../e2e/fixtures/{name}.c"));
    let built =
        Command::new("cc").args(["-std=gnu2x", "-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(built.expect("a C compiler").success());
    library
}

/// Blocks the flushes of a server on request. Its reads continue.
pub struct FlushGate(PathBuf);

impl FlushGate {
    /// Adds an open gate to the server that `setup` starts, and keeps its files in `folder`.
    pub fn install(setup: &mut Setup, folder: &Path) -> Self {
        let file = folder.join("hold");
        setup.flags.push("--io-backend=epoll".to_owned());
        setup.through = vec![
            "env".to_owned(),
            format!("LD_PRELOAD={}", build_library(folder, "held_flushes").display()),
            format!("HOLD_FLUSHES_FILE={}", file.display()),
        ];
        Self(file)
    }

    pub fn close(&self) {
        fs::write(&self.0, "").expect("written");
    }

    pub fn open(&self) {
        fs::remove_file(&self.0).expect("the gate is closed");
    }
}

/// A wall clock that differs from the machine's, for the servers that are started through it.
pub struct ShiftedClock {
    library: PathBuf,
    shift: PathBuf,
}

impl ShiftedClock {
    pub fn new(folder: &Path) -> Self {
        let clock = Self { library: build_library(folder, "shifted_clock"), shift: folder.join("shift") };
        fs::write(&clock.shift, 0_i64.to_ne_bytes()).expect("written");
        clock
    }

    pub fn set(&self, seconds: i64) {
        let file = fs::File::options().write(true).open(&self.shift).expect("writable");
        file.write_all_at(&seconds.to_ne_bytes(), 0).expect("written");
    }

    /// Returns the command that runs its arguments with this clock.
    pub fn wrapper(&self) -> [String; 3] {
        let library = format!("LD_PRELOAD={}", self.library.display());
        ["env".to_owned(), library, format!("CLOCK_SHIFT_FILE={}", self.shift.display())]
    }

    pub fn start(&self, hosts: &Hosts, id: usize) -> Server {
        hosts.start_through(&self.wrapper().each_ref().map(String::as_str), id)
    }
}
