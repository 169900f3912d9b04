//! Nothing outlives a test program that is killed.

#![expect(clippy::disallowed_methods, reason = "a tool is no data core")]

use std::{env, fs, path::Path, process::Command, thread, time::Duration};

use stria_harness::{Process, Scratch, free_address};

/// Set in the copy of this program that the test kills.
const VICTIM: &str = "STRIA_HARNESS_VICTIM";

#[test]
fn killed_program_leaves_no_process_and_no_directory() {
    let address = free_address().unwrap();
    if env::var_os(VICTIM).is_some() {
        let folder = Scratch::new().unwrap();
        let mut child = Process::spawn(Command::new("sleep").arg("600"), None).unwrap();
        println!("|{address}|{}|{}|started", child.pid(), folder.path().display());
        panic!("not killed: {:?}", child.wait());
    }
    let mut command = Command::new(env::current_exe().unwrap());
    let mut victim = Process::spawn(command.arg("--nocapture").env(VICTIM, "1"), None).unwrap();
    victim.wait_until("start", |victim| victim.log().contains("|started")).unwrap();
    let log = victim.log();
    let [_, other_address, pid, folder, _] = Vec::from_iter(log.split('|'))[..] else { panic!("{log}") };
    assert_ne!(other_address, address.to_string(), "two programs got the same port");
    // A zombie has no executable.
    let remains = || [fs::read_link(format!("/proc/{pid}/exe")).is_ok(), Path::new(folder).exists()];
    assert_eq!(remains(), [true, true]);

    drop(victim);
    (0..6_000)
        .take_while(|_| remains().contains(&true))
        .for_each(|_| thread::sleep(Duration::from_millis(10)));
    assert_eq!(remains(), [false, false]);
}
