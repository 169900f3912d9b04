//! Finds the damaged copies of the files that all drives of a server have in common.
//!
//! The files have no checksums, so the drives vote. A key file can also be compared with the key
//! ids in `store.json`, which has one. That comes first, so that truncated or corrupt files never
//! outvote the last copy of a key.

use std::collections::BTreeSet;

use stria_sse::RootKeys;

use super::{
    InventoryError,
    record::{DriveContents, InspectedDrive, SHARED_FILES},
};

/// Returns the ids of the keys in the key file of `drive`, or `None` if it has no such file. A file
/// that cannot be parsed has no keys.
fn key_ids(drive: &InspectedDrive) -> Option<Vec<String>> {
    let [_, _, file] = &drive.formatted()?.shared_files;
    let keys = RootKeys::parse(&String::from_utf8_lossy(file.as_ref()?)).unwrap_or_default();
    Some(keys.ids().map(|id| id.to_string()).collect())
}

/// Whether `present` is what remains of `all` after an operator has removed old keys. Truncation
/// loses the last key, and corruption yields an unknown one.
fn lacks_only_old_keys(present: &[String], all: &[String]) -> bool {
    present.last() == all.last() && present.iter().all(|id| all.contains(id))
}

/// Marks a drive as unusable if its key file lacks a key that its store has used, and that another
/// drive still has. A key that no drive has may be retired, or be given by an option. The
/// removal of an old key, which may be retired too, is left to the vote.
///
/// A drive also needs the keys that another one has added to the same file and used. Older copies
/// of most drives would otherwise outvote the only file with the newest key.
fn set_aside_drives_without_keys(drives: &mut [InspectedDrive]) {
    let has_used = |drive: &InspectedDrive, id: &String| {
        drive.formatted().is_some_and(|it| it.used_key_ids.contains(id))
    };
    let formatted = drives.iter().filter_map(InspectedDrive::formatted);
    let used = BTreeSet::from_iter(formatted.flat_map(|drive| &drive.used_key_ids));
    let problem_of = |drive: &InspectedDrive| {
        let present = key_ids(drive)?;
        used.iter().copied().filter(|id| !present.contains(id)).find_map(|id| {
            let holder = drives.iter().find(|other| key_ids(other).is_some_and(|ids| ids.contains(id)))?;
            let all = key_ids(holder)?;
            let is_needed = has_used(drive, id) || has_used(holder, id) && all.starts_with(&present);
            if !is_needed || lacks_only_old_keys(&present, &all) {
                return None;
            }
            Some(format!(
                "its encryption.keys lacks the root key {id}; move that file away, and copy the one in {}",
                holder.spec.directory.display()
            ))
        })
    };
    let problems: Vec<Option<String>> = drives.iter().map(problem_of).collect();
    for (drive, problem) in drives.iter_mut().zip(problems) {
        if let Some(problem) = problem {
            drive.contents = DriveContents::Unusable(problem);
        }
    }
}

/// Returns the version of each shared file that a majority of the drives with that file hold, and
/// marks the drives with another version as unusable. An empty file has no vote.
pub(super) fn outvote_damaged_files(
    drives: &mut [InspectedDrive],
) -> Result<[Option<Vec<u8>>; SHARED_FILES.len()], InventoryError> {
    set_aside_drives_without_keys(drives);
    let mut agreed: [Option<Vec<u8>>; SHARED_FILES.len()] = Default::default();
    for (nth, name) in SHARED_FILES.into_iter().enumerate() {
        let copy_of = |drive: &InspectedDrive| {
            Some(drive.formatted()?.shared_files[nth].as_ref()?.trim_ascii_end().to_vec())
        };
        let copies: Vec<Vec<u8>> =
            drives.iter().filter_map(copy_of).filter(|copy| !copy.is_empty()).collect();
        if copies.is_empty() {
            continue;
        }
        let has_majority =
            |copy: &&Vec<u8>| 2 * copies.iter().filter(|other| other == copy).count() > copies.len();
        agreed[nth] = copies.iter().find(has_majority).cloned();
        if agreed[nth].is_none() {
            return Err(InventoryError::NoMajority(name));
        }
        for drive in
            drives.iter_mut().filter(|drive| copy_of(drive).is_some_and(|copy| Some(copy) != agreed[nth]))
        {
            let problem = format!(
                "its {name} differs from that of the other drives; move that file away and keep it, then copy theirs"
            );
            drive.contents = DriveContents::Unusable(problem);
        }
    }
    Ok(agreed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drives::{
        DriveSpec,
        record::{DriveRecord, FormattedDrive},
    };

    /// Returns a key file with one line for each of `digits`.
    fn key_file(digits: &str) -> String {
        digits.chars().map(|digit| digit.to_string().repeat(64) + "\n").collect()
    }

    /// Returns a drive whose store has used the keys `used`, and whose file has the keys `present`.
    fn drive(name: &str, used: &str, present: &str) -> InspectedDrive {
        let used = RootKeys::parse(&key_file(used)).expect("keys");
        let formatted = FormattedDrive {
            listed: None,
            record: DriveRecord { server: String::new(), id: 1, initial_drives: vec![1], replaces: None },
            has_started: true,
            has_store: true,
            devices: [].into(),
            used_key_ids: used.ids().map(|id| id.to_string()).collect(),
            shared_files: [None, None, Some(key_file(present).into_bytes())],
        };
        let spec = DriveSpec { directory: name.into(), device: None };
        InspectedDrive {
            spec,
            device: None,
            file_system: None,
            knows_added_drives: true,
            contents: DriveContents::Formatted(formatted),
        }
    }

    fn usable_after_vote(drives: &mut [InspectedDrive]) -> Vec<String> {
        outvote_damaged_files(drives).expect("a majority");
        let usable = drives.iter().filter(|drive| drive.formatted().is_some());
        usable.map(|drive| drive.spec.to_string()).collect()
    }

    #[test]
    fn damaged_files_never_outvote_the_last_copy_of_a_key() {
        for damaged in ["", "1", "13", "32", "1x"] {
            let mut three = [drive("a", "12", damaged), drive("b", "12", damaged), drive("c", "12", "12")];
            assert_eq!(usable_after_vote(&mut three), ["c"]);
            let mut mirror = [drive("a", "12", damaged), drive("b", "12", "12")];
            assert_eq!(usable_after_vote(&mut mirror), ["b"]);
            let DriveContents::Unusable(problem) = &mirror[0].contents else { panic!("it is usable") };
            assert!(problem.ends_with("copy the one in b"), "{problem}");
        }
    }

    #[test]
    fn a_drive_that_missed_the_removal_of_a_key_is_outvoted_and_keeps_its_file() {
        for edited in ["23", "13", "3"] {
            let mut drives = [drive("a", "123", edited), drive("b", "123", edited), drive("c", "123", "123")];
            assert_eq!(usable_after_vote(&mut drives), ["a", "b"]);
            let DriveContents::Unusable(problem) = &drives[2].contents else { panic!("it is usable") };
            assert!(problem.contains("move that file away and keep it"), "{problem}");
        }
    }

    /// The hint was to replace the only file that had the key.
    #[test]
    fn older_copies_do_not_outvote_a_new_key_that_is_in_use() {
        let mut copies = [drive("a", "1", "1"), drive("b", "1", "1"), drive("c", "12", "12")];
        assert_eq!(usable_after_vote(&mut copies), ["c"]);
        let mut returned = [drive("a", "23", "23"), drive("b", "23", "23"), drive("c", "12", "12")];
        assert_eq!(usable_after_vote(&mut returned), ["a", "b"]);
    }

    #[test]
    fn empty_files_have_no_vote() {
        let mut drives = [drive("a", "", ""), drive("b", "", ""), drive("c", "", "1")];
        assert_eq!(usable_after_vote(&mut drives), ["c"]);
    }

    #[test]
    fn a_retired_key_can_be_removed_even_while_a_drive_is_away() {
        let mut edited = [drive("a", "12", "2"), drive("b", "12", "2")];
        assert_eq!(usable_after_vote(&mut edited), ["a", "b"]);
        let mut returned = [drive("a", "2", "2"), drive("b", "2", "2"), drive("c", "12", "12")];
        assert_eq!(usable_after_vote(&mut returned), ["a", "b"]);
    }
}
