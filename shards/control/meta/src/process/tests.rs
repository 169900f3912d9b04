//! Tests with a real metadata process, for which the test binary executes itself.

#![expect(clippy::disallowed_methods, reason = "the tests wait for processes and corrupt files")]

use std::{fs, ops::Bound, os::unix::process::ExitStatusExt, thread};

use rustix::process::{Pid, Signal, getpgid, kill_process};
use stria_accounts::SecretDecryptor;

use super::*;
use crate::{Command as MetaCommand, DATA_FILE, MetaStore};

/// The test that turns into a metadata process if [`CHILD_VARIABLE`] is set.
const ENTRY_TEST: &str = "process::tests::a_store_in_a_child_process_is_durable_and_readable_by_others";
const CHILD_VARIABLE: &str = "STRIA_TEST_METADATA_PROCESS";

pub(crate) fn spawn() -> (MetadataProcess, MetadataProcessControl) {
    let mut command = Command::new("/proc/self/exe");
    command.args(["--exact", ENTRY_TEST]).env(CHILD_VARIABLE, "1");
    MetadataProcess::spawn(command).expect("a process")
}

pub(crate) fn open(process: &MetadataProcess, directory: &Path) -> Result<MetaStore, MetaStoreError> {
    MetaStore::open_in(process, directory, |_, _, _, _| {}, SecretDecryptor::default())
}

fn pid(control: &MetadataProcessControl) -> Pid {
    Pid::from_raw(control.pid() as i32).expect("a process id")
}

pub(crate) fn signal(control: &MetadataProcessControl, signal: Signal) {
    kill_process(pid(control), signal).expect("the process exists");
}

/// Makes each later write take `delay` longer, as on a slow drive.
pub(crate) fn slow_down(control: &MetadataProcessControl, delay: Duration) {
    *lock(&control.0.write_delay) = delay;
}

pub(super) fn delay_write(control: &MetadataProcessControl) {
    let delay = *lock(&control.0.write_delay);
    thread::sleep(delay);
}

/// A process that is stopped, as if its drive hung. Dropping this kills it.
pub(crate) struct StoppedProcess(MetadataProcessControl);

impl StoppedProcess {
    pub fn stop(control: &MetadataProcessControl) -> Self {
        signal(control, Signal::STOP);
        let is_stopped = |task: fs::DirEntry| {
            fs::read_to_string(task.path().join("status")).is_ok_and(|status| status.contains("(stopped)"))
        };
        let tasks = || fs::read_dir(format!("/proc/{}/task", control.pid())).expect("it exists");
        wait_until(|| tasks().flatten().all(is_stopped));
        Self(control.clone())
    }
}

impl Drop for StoppedProcess {
    fn drop(&mut self) {
        self.0.kill();
    }
}

fn wait_until(holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds() {
        assert!(Instant::now() < deadline, "timed out");
        thread::sleep(Duration::from_millis(5));
    }
}

fn create(store: &mut MetaStore, name: &str) -> Result<(), MetaStoreError> {
    store.apply(&MetaCommand::create(name, "o")).map(|outcome| drop(outcome.expect("accepted")))
}

#[test]
fn a_store_in_a_child_process_is_durable_and_readable_by_others() {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        return serve_parent().expect("the parent speaks the protocol");
    }
    let (directory, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (process, control) = spawn();
    let mut store = open(&process, directory.path()).expect("opens");
    create(&mut store, "a").expect("durable");
    assert!(store.scrub().expect("readable").is_none());
    wait_until(|| store.database().poll_scrub(false).expect("intact"));
    let mapped = fs::read_to_string("/proc/self/maps").expect("readable");
    assert!(!mapped.contains(directory.path().to_str().unwrap()), "LMDB is mapped into the parent");

    store.copy_to(copy.path()).expect("copied");
    for path in [directory.path(), copy.path()] {
        let reader = MetaStore::open_to_read(path, |_, _, _, _| {}).expect("opens beside the process");
        assert_eq!(reader.snapshot(), store.snapshot());
        assert_eq!(reader.database().digest().unwrap(), store.database().digest().unwrap());
        assert_eq!(reader.export().unwrap(), store.export().unwrap());
    }
    drop((store, process));
    wait_until(|| control.has_exited());
    assert!(control.exit_status().unwrap().success());
}

#[test]
fn scans_respect_their_bounds_order_and_size() {
    let directory = tempfile::tempdir().unwrap();
    let database = spawn().0.open(directory.path()).expect("opens");
    // The messages are larger than the socket's buffer.
    let record = |key| TableWrite::Record(Table::Log, vec![key], Some(vec![key; 100_000]));
    database.write(&[1, 2, 3, 4, 5].map(record)).expect("written");
    let keys = |scan| Vec::from_iter(database.scan(scan).unwrap().iter().map(|record| record.key[0]));
    let all = || TableScan::all(Table::Log);
    assert_eq!(
        keys(TableScan { from: Bound::Excluded(vec![1]), to: Bound::Included(vec![3]), ..all() }),
        [2, 3]
    );
    assert_eq!(keys(TableScan { stop_after_bytes: 200_000, ..all() }), [1, 2, 3]);
    assert_eq!(keys(TableScan { is_descending: true, stop_after_bytes: 0, ..all() }), [5]);
    assert_eq!(database.get(Table::Log, &[4]).unwrap(), Some(vec![4; 100_000]));
}

#[test]
fn a_corrupt_store_is_reported_and_can_be_replaced_in_the_same_process() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join(DATA_FILE);
    let (process, _) = spawn();
    let mut store = open(&process, directory.path()).expect("opens");
    create(&mut store, "a").expect("durable");
    drop(store);
    fs::write(&file, [7; 8_192]).expect("overwritten");
    assert!(open(&process, directory.path()).is_err_and(|error| error.is_corruption()));
    fs::rename(&file, directory.path().join("corrupt")).expect("set aside");
    let mut store = open(&process, directory.path()).expect("opens an empty store");
    create(&mut store, "a").expect("durable");
}

#[test]
fn errors_keep_their_class_across_the_socket() {
    let cross = |error| MetaStoreError::from(protocol::RemoteError::from(error));
    assert!(matches!(cross(MetaStoreError::Full), MetaStoreError::Full));
    let error = open(&spawn().0, Path::new("/dev/null/meta")).err().expect("not a directory");
    assert!(!error.is_corruption() && error.to_string().contains("Not a directory"), "{error}");
}

#[test]
fn the_death_of_the_process_is_no_corruption_and_loses_no_acknowledged_write() {
    let directory = tempfile::tempdir().unwrap();
    let (process, control) = spawn();
    let mut store = open(&process, directory.path()).expect("opens");
    create(&mut store, "first").expect("durable");
    let error = thread::scope(|scope| {
        scope.spawn(|| signal(&control, Signal::KILL));
        (0..100_000).find_map(|nth| create(&mut store, &format!("b{nth}")).err())
    });
    assert!(matches!(error, Some(error @ MetaStoreError::ProcessExited) if !error.is_corruption()));
    let reopened = open(&spawn().0, directory.path()).expect("opens").snapshot();
    assert!(store.snapshot().buckets.keys().all(|name| reopened.buckets.contains_key(name)));
    wait_until(|| control.has_exited());
    assert_eq!(control.exit_status().unwrap().signal(), Some(libc::SIGKILL));
}

#[test]
fn kill_ends_a_call_to_a_hung_process() {
    let directory = tempfile::tempdir().unwrap();
    let (process, control) = spawn();
    let mut store = open(&process, directory.path()).expect("opens");
    let _stopped = StoppedProcess::stop(&control);
    // A process in uninterruptible I/O outlives SIGKILL, and keeps its end of the socket open. A
    // stopped one does not, so the signal goes to a stand-in.
    let stand_in = Command::new("sleep").arg("60").spawn().expect("a process");
    let mut hung = std::mem::replace(&mut *lock(&control.0.child), stand_in);
    assert_eq!(control.stalled_for(), Duration::ZERO);
    let call = thread::spawn(move || create(&mut store, "a"));
    wait_until(|| !control.stalled_for().is_zero());
    control.kill();
    let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| wait_until(|| call.is_finished())));
    hung.kill().and_then(|()| hung.wait()).expect("reaped");
    assert!(ended.is_ok());
    assert!(matches!(call.join().unwrap(), Err(MetaStoreError::ProcessExited)));
    assert_eq!(control.stalled_for(), Duration::ZERO);
    wait_until(|| control.has_exited());
}

#[test]
fn an_idle_store_knows_its_space_without_asking_the_process() {
    let directory = tempfile::tempdir().unwrap();
    let (process, control) = spawn();
    let store = open(&process, directory.path()).expect("opens");
    assert!(store.database().has_space());
    let _stopped = StoppedProcess::stop(&control);
    let call = thread::spawn(move || store.database().has_space());
    wait_until(|| call.is_finished());
}

#[test]
fn a_successor_opens_the_store_only_after_its_predecessor_has_exited() {
    let directory = tempfile::tempdir().unwrap();
    let (predecessor, control) = spawn();
    drop(open(&predecessor, directory.path()).expect("opens"));
    let stopped = StoppedProcess::stop(&control);
    drop(predecessor);
    let (successor, _) = spawn();
    assert!(matches!(open(&successor, directory.path()), Err(MetaStoreError::Locked)));
    assert!(matches!(MetaStore::verify_pages(directory.path()), Err(MetaStoreError::Locked)));
    drop(stopped);
    open(&successor, directory.path()).expect("waits for the exit");
}

#[test]
fn the_process_is_detached_from_the_servers_signals_and_descriptors() {
    let directory = tempfile::tempdir().unwrap();
    let leaked = tempfile::NamedTempFile::new().unwrap();
    rustix::io::fcntl_setfd(&leaked, rustix::io::FdFlags::empty()).expect("inheritable");
    let (process, control) = spawn();
    let mut store = open(&process, directory.path()).expect("opens");
    [Signal::INT, Signal::TERM, Signal::HUP].into_iter().for_each(|number| signal(&control, number));
    create(&mut store, "a").expect("the process still runs");
    assert_eq!(getpgid(Some(pid(&control))), Ok(pid(&control)));
    let descriptors = fs::read_dir(format!("/proc/{}/fd", control.pid())).expect("listed");
    let files: Vec<_> = descriptors.flatten().flat_map(|entry| entry.path().read_link()).collect();
    assert!(files.iter().any(|file| file.ends_with(DATA_FILE)));
    assert!(!files.iter().any(|file| file.file_name() == leaked.path().file_name()), "{files:?}");
}

/// A binary whose libraries are outside the default search path cannot start without the variable.
#[test]
fn the_process_inherits_only_the_library_path() {
    let environment = [("LD_LIBRARY_PATH", "/opt/spdk/lib"), ("STRIA_SECRET_KEY", "secret")];
    let command =
        MetadataProcess::command_in(environment.into_iter().map(|(name, value)| (name.into(), value.into())));
    let value_of = |name: &str| command.get_envs().find(|(known, _)| *known == name)?.1?.to_str();
    assert_eq!(value_of("LD_LIBRARY_PATH"), Some("/opt/spdk/lib"));
    assert_eq!(value_of("STRIA_SECRET_KEY"), None);
}
