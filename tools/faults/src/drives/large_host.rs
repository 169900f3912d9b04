//! `stria-faults large-host`: a server with 64 cores and 24 drives starts, serves and stops under a
//! limit of 8,192 descriptors. The cores are not pinned, so any machine can run it.

use std::{fs, io};

use super::{Subject, content, create_home, setup};
use crate::{client::Client, faults::ensure, options::Options};

const CORES: u16 = 64;
const DRIVES: usize = 24;
/// Each is written over a new connection, so that most cores serve one.
const KEYS: u64 = 256;

/// Runs the scenario. Returns whether the server passed.
///
/// # Errors
/// If the server does not start, rejects a write, or does not stop cleanly.
pub fn run(options: &Options) -> io::Result<bool> {
    let home = create_home(options)?;
    let mut setup = setup(options, &home, DRIVES)?.with_env("STRIA_PG_COUNT", "256");
    setup.memory_mib = Some(512);
    setup.through = ["sh", "-c", r#"ulimit -n 8192 && exec "$@""#, "sh"].map(str::to_owned).to_vec();
    let (subject, server) = Subject::launch(setup, CORES)?;
    let keys = Vec::from_iter(0..KEYS);
    for key in &keys {
        let mut client = Client::new(subject.setup.listen);
        let response = client.request("PUT", &format!("/drives/{key}"), &content(*key))?;
        ensure(response.is_success(), || {
            format!("write {key} got {}: {}", response.status, String::from_utf8_lossy(&response.body))
        })?;
    }
    let lost = subject.count_lost(&keys)?;
    println!(
        "completed     {KEYS} writes; {lost} lost; {} descriptors, {} MiB resident",
        fs::read_dir(format!("/proc/{}/fd", server.pid()))?.count(),
        server.status_kib("VmRSS") / 1024
    );
    server.stop()?;
    if lost == 0 {
        fs::remove_dir_all(&home)?;
    }
    Ok(lost == 0)
}
