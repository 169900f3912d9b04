//! Classifies consistency violations in the history of a key, which ends with a read through every
//! host.
//!
//! Invariant: a linearizable history is never reported as a violation.

use std::{fmt::Write as _, io, path::Path};

use stria_harness::linearizable::{Call, Operation, check};

use super::clients::{History, KeyContent};
use crate::journal::describe;

/// Why no order explains the history of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A host returned bytes that no client wrote.
    Torn,
    /// At the end, a host lacked an acknowledged write or returned an overwritten one.
    Lost,
    /// A read during the load returned a value that an acknowledged write had replaced, or an older
    /// value than an earlier read.
    Stale,
}

/// Checks the operations on a key that initially had no object. Those from `settled` on are the
/// final reads. An error includes the approximate time of the violation.
pub fn check_key(operations: &[Operation<KeyContent>], settled: u64) -> Result<(), (Fault, u64)> {
    let Err(at) = check(None, operations) else { return Ok(()) };
    let is_write = |one: &Operation<KeyContent>| matches!(one.call, Call::Write(_));
    let is_unknown = |one: &Operation<KeyContent>| match one.call {
        Call::Read(held) => held.is_some() && !operations.iter().any(|other| other.call == Call::Write(held)),
        Call::Write(_) => false,
    };
    if operations.iter().any(is_unknown) {
        return Err((Fault::Torn, at));
    }
    let last = operations.iter().filter(|one| is_write(one) || one.begun >= settled);
    let fault =
        if check(None, &last.copied().collect::<Vec<_>>()).is_err() { Fault::Lost } else { Fault::Stale };
    Err((fault, at))
}

/// Checks all keys and adds violations to the history's findings. Writes the operations of each
/// failing key to a file in `home`.
///
/// # Errors
/// When the file cannot be written.
pub fn check_all_keys(history: &mut History, settled: u64, home: &Path) -> io::Result<()> {
    for (key, operations) in &history.keys {
        let Err((fault, at)) = check_key(operations, settled) else { continue };
        let (counts, seconds) = (&mut history.findings, at as f64 / 1e9);
        match fault {
            Fault::Torn => counts.torn += 1,
            Fault::Lost => counts.lost += 1,
            Fault::Stale => counts.wrong.push(format!("{key}: a stale read near {seconds:.6} s")),
        }
        let mut text = format!("{fault:?} near {seconds:.6} s; begin and end in seconds\n");
        let mut operations = operations.clone();
        operations.sort_by_key(|one| one.begun);
        for Operation { begun, ended, call } in &operations {
            let (verb, held) = match call {
                Call::Read(held) => ("read", held),
                Call::Write(held) => ("wrote", held),
            };
            let ended = ended.map_or("open".to_owned(), |ended| format!("{:.6}", ended as f64 / 1e9));
            let _ = writeln!(text, "{:.6} {ended} {verb} {}", *begun as f64 / 1e9, describe(held.as_ref()));
        }
        std::fs::write(home.join(format!("history-{key}.txt")), text)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::Content;

    #[test]
    fn violations_are_classified() {
        let held = |text: &str| Some(Content::of(text.as_bytes()));
        let done = |at, call| Operation { begun: at, ended: Some(at + 1), call };
        let written = [done(0, Call::Write(held("one"))), done(2, Call::Write(held("two")))];
        let with = |reads: &[Operation<KeyContent>]| check_key(&[&written[..], reads].concat(), 10);
        assert_eq!(with(&[done(4, Call::Read(held("two"))), done(10, Call::Read(held("two")))]), Ok(()));
        assert_eq!(with(&[done(10, Call::Read(held("one")))]), Err((Fault::Lost, 10)));
        assert_eq!(with(&[done(10, Call::Read(None))]), Err((Fault::Lost, 10)));
        assert_eq!(with(&[done(10, Call::Read(held("tw")))]), Err((Fault::Torn, 10)));
        let stale = [done(4, Call::Read(held("one"))), done(10, Call::Read(held("two")))];
        assert_eq!(with(&stale), Err((Fault::Stale, 4)));
    }
}
