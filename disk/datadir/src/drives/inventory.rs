//! Sorts the inspected drives into members and idle drives, and formats new ones.
//!
//! An unmounted mount point looks like an empty drive. Drives are therefore formatted only when the
//! whole server is new, when a `--data` directory becomes one of them, or by `stria drive add` and
//! `replace`. All checks precede the first write.
//!
//! A `--data` directory gets its record after the empty drives. Until then it is unchanged, and the
//! next start repeats the conversion. It is the server's only initial drive, so the other drives
//! never form a cluster without it.

use std::{fs, os::unix::fs::MetadataExt};

use stria_api::drives::DriveCondition;
use stria_base::Secret;
use stria_placement::DriveId;

use super::{
    ForeignDrive, InventoryError, foreign, list,
    record::{DriveContents, DriveRecord, FormattedDrive, InspectedDrive, inspect_all},
    shared_files::outvote_damaged_files,
};
use crate::{
    DataDir, SECRET_FILE, devices,
    drives::{DRIVE_ID_STRIDE, DriveSpec, DrivesConfig},
    random_uuid, raw,
};

/// The problem of a store without a drive's record among the drives of an existing server.
pub const HAS_OWN_STORE: &str = "it holds objects, but no drive.json; if it is the store of a server with --data, serve it separately. If it is a drive of this host that has lost that file, the other drives have its objects: erase the directory, and then run `stria drive replace`";

/// A drive that is formatted as a member of a cluster.
#[derive(Clone, Debug)]
pub struct MemberDrive {
    /// The identity of the drive.
    pub record: DriveRecord,
    /// The drive as the options name it.
    pub spec: DriveSpec,
}

/// A configured drive that the host does not run.
#[derive(Clone, Debug)]
pub struct IdleDrive {
    /// The drive as the options name it.
    pub spec: DriveSpec,
    /// The state that `stria drive list` shows.
    pub state: DriveCondition,
    /// The reason why the drive is idle, for the operator.
    pub problem: String,
}

/// The drives of a server at its start.
#[derive(Debug)]
pub struct Inventory {
    /// The drives that are formatted as members, in the order of their ids.
    pub members: Vec<MemberDrive>,
    /// All other drives.
    pub idle: Vec<IdleDrive>,
}

/// Checks that `drive` fails independently of the `others`.
pub(super) fn check_independent<'a>(
    config: &DrivesConfig,
    drive: &InspectedDrive,
    others: impl IntoIterator<Item = &'a InspectedDrive>,
) -> Result<(), InventoryError> {
    let path = &drive.spec.directory;
    for other in others {
        let other_path = &other.spec.directory;
        let devices = drive.device.as_ref().zip(other.device.as_ref());
        if path.starts_with(other_path) || other_path.starts_with(path) {
            return Err(InventoryError::Duplicate(path.clone(), other_path.clone()));
        }
        if let Some((device, _)) = devices.filter(|(one, two)| one.is_same(two)) {
            return Err(InventoryError::SharedDevice(path.clone(), other_path.clone(), device.path.clone()));
        }
        if devices.is_some_and(|(one, two)| one.uuid.is_some() && one.uuid == two.uuid) {
            return Err(InventoryError::Copied(path.clone(), other_path.clone()));
        }
        if !config.may_share_file_system && drive.file_system.is_some_and(|id| other.file_system == Some(id))
        {
            return Err(InventoryError::SharedFileSystem(other_path.clone(), path.clone()));
        }
    }
    Ok(())
}

/// Whether the objects of `drive` would be on the root file system, as they are after a mistyped
/// path or a forgotten mount.
fn is_on_root_file_system(drive: &InspectedDrive) -> bool {
    let is_same = |root: fs::Metadata| drive.file_system == Some(root.dev());
    drive.spec.device.is_none() && fs::metadata("/").is_ok_and(is_same)
}

/// Checks that `drives` may be used together by one host.
fn check_formattable(config: &DrivesConfig, drives: &[InspectedDrive]) -> Result<(), InventoryError> {
    for (nth, drive) in drives.iter().enumerate() {
        check_independent(config, drive, &drives[..nth])?;
    }
    for drive in drives {
        if drive.is_raw() {
            raw::check_formattable(&drive.spec.directory)?;
        }
        match &drive.contents {
            DriveContents::Unusable(problem) | DriveContents::OtherFormat(problem) => {
                return Err(InventoryError::NotEmpty {
                    path: drive.spec.directory.clone(),
                    problem: problem.clone(),
                });
            }
            DriveContents::Store(_) => {}
            DriveContents::Empty if is_on_root_file_system(drive) && !config.may_share_file_system => {
                return Err(InventoryError::RootFileSystem(drive.spec.directory.clone()));
            }
            DriveContents::Empty | DriveContents::Formatted(_) => {
                drive.spec.device.as_deref().map(devices::check_empty).transpose()?;
            }
        }
    }
    Ok(())
}

/// Checks that the drive `spec` is empty, and independent of the `running` drives of `server`.
pub fn check_addable(
    config: &DrivesConfig,
    server: &str,
    spec: &DriveSpec,
    running: &[InspectedDrive],
) -> Result<(), InventoryError> {
    let inspected = inspect_all(std::slice::from_ref(spec));
    let problem = match &inspected[0].contents {
        DriveContents::Formatted(found) if found.record.server == server => {
            return Err(InventoryError::OwnDrive { path: spec.directory.clone(), id: found.record.id });
        }
        DriveContents::Formatted(found) => {
            format!(
                "it holds {}",
                foreign::describe(found, running.iter().find_map(InspectedDrive::formatted))
            )
        }
        DriveContents::Store(_) => HAS_OWN_STORE.to_owned(),
        DriveContents::OtherFormat(_) => "it holds a store of another release".to_owned(),
        DriveContents::Empty | DriveContents::Unusable(_) => {
            check_independent(config, &inspected[0], running)?;
            return check_formattable(config, &inspected);
        }
    };
    Err(InventoryError::NotEmpty { path: spec.directory.clone(), problem })
}

/// Formats an empty drive as a new member beside the `running` drives, with their cluster secret
/// and their list of drives.
pub fn add_drive(
    config: &DrivesConfig,
    drive: &MemberDrive,
    running: &[DriveSpec],
) -> Result<(), InventoryError> {
    let mut running = inspect_all(running);
    check_addable(config, &drive.record.server, &drive.spec, &running)?;
    let [secret, ..] = outvote_damaged_files(&mut running)?;
    let secret = secret.map(|bytes| Secret(String::from_utf8_lossy(&bytes).into_owned()));
    let directory = DataDir::hold_new(&drive.spec.directory)?;
    // This may be the only drive that the options name, so it must never lack the list.
    let listed = list::union(&running);
    if !listed.is_empty() {
        list::replace(drive, listed)?;
    }
    Ok(drive.record.write(&directory, secret.as_ref())?)
}

/// Numbers the `drives` of a new server, of which the first `initial` ones are its initial drives.
fn number_drives<'a>(
    host_id: u16,
    drives: impl ExactSizeIterator<Item = &'a InspectedDrive>,
    initial: usize,
) -> Result<Vec<MemberDrive>, InventoryError> {
    let ids: Vec<u16> = (host_id..=u16::MAX).step_by(DRIVE_ID_STRIDE.into()).take(drives.len()).collect();
    if ids.len() < drives.len() {
        return Err(InventoryError::NoSlotLeft);
    }
    let server = format!("{:032x}", random_uuid());
    let member = |(id, drive): (&u16, &InspectedDrive)| MemberDrive {
        record: DriveRecord {
            server: server.clone(),
            id: *id,
            initial_drives: ids[..initial].to_vec(),
            replaces: None,
        },
        spec: drive.spec.clone(),
    };
    Ok(ids.iter().zip(drives).map(member).collect())
}

fn write_records(members: &[MemberDrive], secret: Option<&Secret>) -> Result<(), InventoryError> {
    let write = |drive: &MemberDrive| drive.record.write(&DataDir::hold_new(&drive.spec.directory)?, secret);
    Ok(members.iter().try_for_each(write)?)
}

/// Returns a random secret for a cluster that a host bootstraps, unless the options have one.
fn new_secret(has_secret: bool) -> Option<Secret> {
    (!has_secret).then(|| Secret(format!("{:032x}{:032x}", random_uuid(), random_uuid())))
}

impl Inventory {
    /// Returns the directory of `--data` as the only drive. Its record exists only in memory. The
    /// drive of a standalone host has the id 0.
    #[must_use]
    pub fn of_data_directory(config: &DrivesConfig) -> Self {
        let id = config.host_id.unwrap_or(0);
        let server = format!("{:032x}", random_uuid());
        let record = DriveRecord { server, id, initial_drives: vec![id], replaces: None };
        Self { members: vec![MemberDrive { record, spec: config.drives[0].clone() }], idle: Vec::new() }
    }

    /// Sorts the `drives` of a starting server, and formats them if none has ever been started.
    /// `has_secret` says whether the options give a cluster secret.
    pub fn prepare(
        config: &DrivesConfig,
        drives: Vec<InspectedDrive>,
        has_secret: bool,
    ) -> Result<Self, InventoryError> {
        let formatted = || drives.iter().filter_map(InspectedDrive::formatted);
        let store_of = |drive: &InspectedDrive| match drive.contents {
            DriveContents::Store(id) => Some(id),
            _ => None,
        };
        if formatted().any(|drive| drive.has_started) || drives.iter().any(InspectedDrive::has_other_format) {
            return Self::read(config, drives);
        }
        let mut stores = drives.iter().enumerate().filter_map(|(at, drive)| Some((at, store_of(drive)?)));
        match (stores.next(), stores.next()) {
            (Some((first, _)), Some((second, _))) => {
                let [first, second] = [first, second].map(|at| drives[at].spec.directory.clone());
                Err(InventoryError::TwoStores(first, second))
            }
            (Some((at, id)), None) => Self::convert(config, drives, at, id, has_secret),
            _ if formatted().all(|drive| drive.record.initial_drives.contains(&drive.record.id)) => {
                Self::format(config, &drives, has_secret)
            }
            // The drive that these were formatted to join is missing.
            _ => Self::read(config, drives),
        }
    }

    /// Formats the drives of a new server. Unless it joins other servers, its drives form a cluster
    /// of their own.
    ///
    /// A host that has joined restarts with only its id, which is above 1. Such a host is therefore
    /// not taken for a new one, unless the operator declares that.
    pub fn format(
        config: &DrivesConfig,
        drives: &[InspectedDrive],
        has_secret: bool,
    ) -> Result<Self, InventoryError> {
        let is_declared_new =
            |drive: &InspectedDrive| drive.spec.directory.join(list::NEW_HOST_FILE).exists();
        if let Some(id @ 2..) = config.host_id
            && !config.joins_other_servers
            && !drives.iter().any(is_declared_new)
        {
            return Err(InventoryError::EmptyMember(id));
        }
        let secret = if config.joins_other_servers { None } else { new_secret(has_secret) };
        check_formattable(config, drives)?;
        let members = number_drives(config.host_id.unwrap_or(1), drives.iter(), drives.len())?;
        write_records(&members, secret.as_ref())?;
        Ok(Self { members, idle: Vec::new() })
    }

    /// Makes the `--data` directory `drives[at]` the first drive of a server, and formats the
    /// others. `id` is its id if it belongs to a cluster.
    fn convert(
        config: &DrivesConfig,
        mut drives: Vec<InspectedDrive>,
        at: usize,
        id: Option<DriveId>,
        has_secret: bool,
    ) -> Result<Self, InventoryError> {
        drives[..=at].rotate_right(1);
        check_formattable(config, &drives)?;
        let path = drives[0].spec.directory.clone();
        let directory = DataDir::hold(&path)?;
        let (host_id, secret) = match id {
            None if config.joins_other_servers => return Err(InventoryError::StoreCannotJoin(path)),
            None => (config.host_id.unwrap_or(1), new_secret(has_secret)),
            Some(DriveId(id @ DRIVE_ID_STRIDE..)) => return Err(InventoryError::HostIdTooHigh(id)),
            Some(DriveId(id)) if config.host_id.is_some_and(|given| given != id) => {
                return Err(InventoryError::WrongHostId(id));
            }
            Some(DriveId(id)) => match directory.records().read_text(SECRET_FILE)? {
                None if !has_secret => return Err(InventoryError::NoSecret(path)),
                stored => (id, stored.map(Secret)),
            },
        };
        let members = number_drives(host_id, drives.iter(), 1)?;
        write_records(&members[1..], secret.as_ref())?;
        members[0].record.write(&directory, secret.as_ref())?;
        Ok(Self { members, idle: Vec::new() })
    }

    /// Sorts the drives of an existing server. A drive that is empty or damaged stays idle. So do
    /// drives of another format, if more have served in the present one. Otherwise they are an
    /// error, because the wrong binary is running.
    pub fn read(config: &DrivesConfig, mut drives: Vec<InspectedDrive>) -> Result<Self, InventoryError> {
        let started = drives.iter().filter_map(InspectedDrive::formatted).filter(|drive| drive.has_started);
        let is_right_release =
            started.count() > drives.iter().filter(|drive| drive.has_other_format()).count();
        set_aside_unfinished_additions(&mut drives);
        check_one_server(config, &drives)?;
        outvote_damaged_files(&mut drives)?;
        if !config.has_root_credentials {
            set_aside_drives_without_credentials(&mut drives);
        }
        let (mut members, mut idle) = (Vec::new(), Vec::new());
        for InspectedDrive { spec, contents, .. } in drives {
            match contents {
                DriveContents::Formatted(drive) => members.push(MemberDrive { record: drive.record, spec }),
                DriveContents::Empty => {
                    let problem = "it is empty or not mounted".to_owned();
                    idle.push(IdleDrive { spec, state: DriveCondition::Empty, problem });
                }
                DriveContents::Store(_) => idle.push(IdleDrive {
                    spec,
                    state: DriveCondition::Failed,
                    problem: HAS_OWN_STORE.to_owned(),
                }),
                DriveContents::Unusable(problem) => {
                    idle.push(IdleDrive { spec, state: DriveCondition::Failed, problem })
                }
                DriveContents::OtherFormat(error) if is_right_release => {
                    idle.push(IdleDrive {
                        spec,
                        state: DriveCondition::Failed,
                        problem: error.replace('\n', "; "),
                    });
                }
                DriveContents::OtherFormat(error) => return Err(InventoryError::OtherFormat(error)),
            }
        }
        members.sort_by_key(|drive| drive.record.id);
        Ok(Self { members, idle })
    }
}

/// Marks a drive as unusable if it has never been started, and another drive runs under its id. The
/// id of an addition that a crash has interrupted is given to the next one.
fn set_aside_unfinished_additions(drives: &mut [InspectedDrive]) {
    let started = drives.iter().filter_map(InspectedDrive::formatted).filter(|drive| drive.has_started);
    let started = Vec::from_iter(started.map(|drive| (drive.record.server.clone(), drive.record.id)));
    for drive in drives {
        let unstarted = drive.formatted().filter(|drive| !drive.has_started).map(|drive| &drive.record);
        if unstarted.is_some_and(|record| started.contains(&(record.server.clone(), record.id))) {
            let problem =
                "its addition was interrupted, so it holds no objects; erase it, and run `stria drive add`";
            drive.contents = DriveContents::Unusable(problem.to_owned());
        }
    }
}

/// Marks a drive as unusable if it has lost the root credentials that at least half of the drives
/// have. It would create new ones, and the server would adopt them if that drive happened to start
/// first.
fn set_aside_drives_without_credentials(drives: &mut [InspectedDrive]) {
    let has_credentials = |drive: &FormattedDrive| {
        let [_, credentials, _] = &drive.shared_files;
        credentials.is_some()
    };
    let stores = || drives.iter().filter_map(InspectedDrive::formatted).filter(|drive| drive.has_store);
    if 2 * stores().filter(|drive| has_credentials(drive)).count() < stores().count() {
        return;
    }
    for drive in drives {
        if drive.formatted().is_some_and(|drive| drive.has_store && !has_credentials(drive)) {
            let problem = "it lacks the credentials.json of the other drives; copy it from one of them";
            drive.contents = DriveContents::Unusable(problem.to_owned());
        }
    }
}

/// Checks that all formatted drives are distinct drives of one server.
fn check_one_server(config: &DrivesConfig, drives: &[InspectedDrive]) -> Result<(), InventoryError> {
    let formatted: Vec<(&InspectedDrive, &DriveRecord)> =
        drives.iter().filter_map(|drive| Some((drive, &drive.formatted()?.record))).collect();
    let votes = |server: &str| formatted.iter().filter(|(_, record)| record.server == server).count();
    let Some((reference, ours)) = formatted.iter().rev().max_by_key(|(_, record)| votes(&record.server))
    else {
        return Ok(());
    };
    for (nth, (drive, record)) in formatted.iter().enumerate() {
        let path = || drive.spec.directory.clone();
        if record.server != ours.server
            && let Some((theirs, ours)) = drive.formatted().zip(reference.formatted())
        {
            let foreign = ForeignDrive::new(&path(), theirs, &reference.spec.directory, ours);
            return Err(InventoryError::Foreign(foreign));
        }
        check_independent(config, drive, formatted[..nth].iter().map(|(other, _)| *other))?;
        if let Some((original, _)) = formatted[..nth].iter().find(|(_, other)| other.id == record.id) {
            return Err(InventoryError::Copied(path(), original.spec.directory.clone()));
        }
    }
    match config.host_id {
        Some(given) if given != ours.host_id() => Err(InventoryError::WrongHostId(ours.host_id())),
        _ => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;

    use super::*;

    pub fn config(folder: &Path, names: &str) -> DrivesConfig {
        let spec = |name: char| DriveSpec { directory: folder.join(name.to_string()), device: None };
        DrivesConfig {
            drives: names.chars().map(spec).collect(),
            is_data_directory: false,
            may_have_grown: true,
            may_share_file_system: true,
            host_id: None,
            joins_other_servers: false,
            has_root_credentials: false,
        }
    }

    pub fn format(config: &DrivesConfig) -> Result<Inventory, InventoryError> {
        Inventory::prepare(config, inspect_all(&config.drives), false)
    }

    fn read(config: &DrivesConfig) -> Result<Inventory, InventoryError> {
        Inventory::read(config, inspect_all(&config.drives))
    }

    fn drive_ids(inventory: &Inventory) -> Vec<u16> {
        inventory.members.iter().map(|drive| drive.record.id).collect()
    }

    #[test]
    fn a_drive_that_appears_after_the_first_check_is_not_formatted() {
        let folder = tempfile::tempdir().expect("a folder");
        let host = config(folder.path(), "a");
        let other = config(folder.path(), "b");
        let first = format(&host).expect("formatted").members.remove(0);
        let new =
            MemberDrive { record: DriveRecord { id: 257, ..first.record }, spec: other.drives[0].clone() };
        check_addable(&host, &new.record.server, &new.spec, &[]).expect("empty");
        format(&other).expect("formatted");
        assert!(matches!(add_drive(&host, &new, &host.drives), Err(InventoryError::NotEmpty { .. })));
    }

    #[test]
    fn impossible_sets_of_drives_are_refused_before_anything_is_written() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |names| config(folder.path(), names);
        assert!(matches!(format(&of("abca")), Err(InventoryError::Duplicate(..))));
        let strict = DrivesConfig { may_share_file_system: false, ..of("abc") };
        assert!(matches!(format(&strict), Err(InventoryError::SharedFileSystem(..))));
        fs::write(folder.path().join("c"), "a file").expect("written");
        assert!(matches!(format(&of("abc")), Err(InventoryError::NotEmpty { .. })));
        assert_eq!(fs::read_dir(folder.path()).expect("readable").count(), 1);
    }

    #[test]
    fn a_host_that_has_joined_creates_no_store_on_empty_drives() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |names| DrivesConfig { host_id: Some(2), ..config(folder.path(), names) };
        assert!(matches!(format(&of("ab")), Err(InventoryError::EmptyMember(2))));
        assert_eq!(fs::read_dir(folder.path()).expect("readable").count(), 0);
        format(&DrivesConfig { joins_other_servers: true, ..of("ab") }).expect("it joins");
        format(&DrivesConfig { host_id: Some(1), ..of("c") }).expect("it is the first host");
        fs::create_dir(folder.path().join("d")).expect("created");
        fs::write(folder.path().join("d").join(list::NEW_HOST_FILE), "").expect("written");
        assert_eq!(drive_ids(&format(&of("d")).expect("it is declared new")), [2]);
    }

    #[test]
    fn a_directory_of_the_root_file_system_is_not_formatted() {
        let strict = DrivesConfig { may_share_file_system: false, ..config(Path::new("/not-mounted"), "a") };
        let added = check_addable(&strict, "server", &strict.drives[0], &[]);
        assert!(matches!(added, Err(InventoryError::RootFileSystem(_))), "{added:?}");
    }

    #[test]
    fn drives_keep_their_ids_in_any_order_and_foreign_ones_are_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |names| config(folder.path(), names);
        format(&of("abcdef")).expect("formatted");
        format(&of("uvwxyz")).expect("formatted");
        let inventory = read(&of("fedbag")).expect("readable");
        assert_eq!((drive_ids(&inventory), inventory.idle.len()), (vec![1, 257, 769, 1025, 1281], 1));
        assert_eq!(inventory.members[0].spec, of("a").drives[0]);
        assert!(matches!(read(&of("zabcdef")), Err(InventoryError::Foreign(it)) if it.path.ends_with("z")));
        let refusal = || read(&of("zabcdef")).expect_err("refused").to_string();
        assert!(refusal().contains("drive 1281 of host 1 of another cluster"), "{}", refusal());
        fs::copy(folder.path().join("a/cluster.secret"), folder.path().join("z/cluster.secret"))
            .expect("copied");
        assert!(refusal().contains("of this cluster") && refusal().contains("return it to its host"));
    }

    fn create_store(directory: &Path) {
        let record = crate::StoreRecord {
            uuid: "0".repeat(32),
            pg_count: 8,
            volumes: Vec::new(),
            settled_cores: None,
            encryption_keys: Vec::new(),
        };
        DataDir::hold(directory).and_then(|directory| directory.write_store(&record)).expect("written");
    }

    pub fn create_member(directory: &Path, id: u16) {
        let record = serde_json::json!({ "node": id });
        DataDir::hold(directory).and_then(|directory| directory.write_member(&record)).expect("written");
    }

    #[test]
    fn a_lost_or_corrupt_record_idles_only_its_drive() {
        let folder = tempfile::tempdir().expect("a folder");
        let config = config(folder.path(), "abcdef");
        for drive in format(&config).expect("formatted").members {
            create_member(&drive.spec.directory, drive.record.id);
            create_store(&drive.spec.directory);
            fs::write(drive.spec.directory.join("credentials.json"), "{}").expect("written");
        }
        for name in ["a/store.json", "b/drive.json", "c/credentials.json"] {
            fs::remove_file(folder.path().join(name)).expect("removed");
        }
        fs::write(folder.path().join("d/node.json"), [0; 100]).expect("written");
        let inventory = format(&config).expect("readable");
        assert_eq!(drive_ids(&inventory), [1025, 1281]);
        let remedies = ["store.json.copy", "erase the directory", "copy it from", "stria drive replace"];
        for (idle, remedy) in inventory.idle.iter().zip(remedies) {
            assert!(idle.problem.contains(remedy), "{}", idle.problem);
        }
    }

    #[test]
    fn one_drive_with_credentials_does_not_idle_the_others() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |names| config(folder.path(), names);
        for drive in format(&of("abc")).expect("formatted").members {
            create_store(&drive.spec.directory);
        }
        fs::write(folder.path().join("a/credentials.json"), "{}").expect("written");
        assert!(format(&of("abc")).expect("readable").idle.is_empty());
        assert_eq!(format(&of("ab")).expect("readable").idle.len(), 1);
        let given = DrivesConfig { has_root_credentials: true, ..of("ab") };
        assert!(format(&given).expect("readable").idle.is_empty());
    }

    #[test]
    fn a_corrupt_version_number_idles_only_its_drive() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |names| config(folder.path(), names);
        for drive in format(&of("abcd")).expect("formatted").members {
            create_store(&drive.spec.directory);
        }
        let record = folder.path().join("c/drive.json");
        let text = fs::read_to_string(&record).expect("readable");
        fs::write(&record, text.replace(r#""format": "#, r#""format": 1"#)).expect("written");
        assert_eq!(drive_ids(&format(&of("ac")).expect("readable")), [1]);
        fs::write(folder.path().join("d/protocol-version"), "99").expect("written");
        assert_eq!(drive_ids(&format(&of("abcd")).expect("readable")), [1, 257]);
        assert!(matches!(format(&of("ad")), Err(InventoryError::OtherFormat(_))));
    }

    #[test]
    fn a_drive_of_another_format_stops_the_start_and_nothing_is_formatted() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |names| config(folder.path(), names);
        fs::create_dir(folder.path().join("o")).expect("created");
        fs::write(folder.path().join("o/drive.json"), r#"{"drive":{"node":1},"crc32c":7}"#).expect("written");
        assert!(matches!(format(&of("ao")), Err(InventoryError::OtherFormat(_))));
        assert!(!folder.path().join("a").exists());

        format(&of("ab")).expect("formatted");
        create_store(&folder.path().join("a"));
        assert!(matches!(format(&of("abo")), Err(InventoryError::OtherFormat(_))));
        let added = check_addable(&of("ab"), "server", &of("o").drives[0], &[]);
        assert!(matches!(added, Err(InventoryError::NotEmpty { .. })), "{added:?}");
        assert_eq!(fs::read_dir(folder.path().join("o")).expect("readable").count(), 1);
    }

    #[test]
    fn an_interrupted_addition_does_not_displace_the_drive_that_got_its_id() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |names| config(folder.path(), names);
        let formatted = format(&of("ab")).expect("formatted");
        let interrupted = MemberDrive { spec: of("c").drives.remove(0), ..formatted.members[1].clone() };
        write_records(&[interrupted], None).expect("written");
        create_member(&folder.path().join("b"), 257);
        let inventory = read(&of("acb")).expect("readable");
        assert_eq!((&inventory.members[1].spec, inventory.idle.len()), (&of("b").drives[0], 1));
    }

    #[test]
    fn an_interrupted_conversion_resumes_but_never_without_its_store() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |names| config(folder.path(), names);
        create_store(&folder.path().join("s"));
        format(&of("as")).expect("converted");
        fs::remove_file(folder.path().join("s/drive.json")).expect("as if the last step were lost");
        let unmounted = format(&of("au")).expect("readable");
        assert_eq!((drive_ids(&unmounted), unmounted.idle.len()), (vec![257], 1));

        let converted = format(&of("as")).expect("converted");
        assert_eq!((drive_ids(&converted), &converted.members[0].spec), (vec![1, 257], &of("s").drives[0]));
        assert_eq!(converted.members[1].record.initial_drives, [1]);
        let again = format(&of("sau")).expect("readable");
        assert_eq!((&again.members[0].record, again.idle.len()), (&converted.members[0].record, 1));
        assert!(!folder.path().join("u").exists());
    }

    #[test]
    fn a_store_is_never_merged_with_another() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |names| config(folder.path(), names);
        ["s", "t"].into_iter().for_each(|name| create_store(&folder.path().join(name)));
        assert!(matches!(format(&of("ast")), Err(InventoryError::TwoStores(..))));
        let joining = DrivesConfig { joins_other_servers: true, ..of("as") };
        assert!(matches!(format(&joining), Err(InventoryError::StoreCannotJoin(_))));
        assert!(!folder.path().join("a").exists());

        let drive = MemberDrive {
            spec: of("t").drives.remove(0),
            ..format(&of("as")).expect("converted").members[1].clone()
        };
        assert!(matches!(
            add_drive(&of("as"), &drive, &of("as").drives),
            Err(InventoryError::NotEmpty { .. })
        ));
        assert_eq!(format(&of("ast")).expect("readable").idle[0].problem, HAS_OWN_STORE);
    }

    #[test]
    fn a_cluster_drive_keeps_its_id_and_shares_its_secret() {
        let folder = tempfile::tempdir().expect("a folder");
        let config = config(folder.path(), "as");
        create_store(&folder.path().join("s"));
        create_member(&folder.path().join("s"), 3);
        assert!(matches!(format(&config), Err(InventoryError::NoSecret(_))));
        fs::write(folder.path().join("s/cluster.secret"), "kept").expect("written");
        assert_eq!(drive_ids(&format(&config).expect("converted")), [3, 259]);
        for name in ["a/cluster.secret", "s/cluster.secret"] {
            assert_eq!(fs::read_to_string(folder.path().join(name)).expect("readable"), "kept\n");
        }
    }

    #[test]
    fn a_damaged_secret_or_host_id_idles_only_its_drive() {
        let folder = tempfile::tempdir().expect("a folder");
        let config = config(folder.path(), "abcde");
        let formatted = format(&config).expect("formatted");
        fs::write(folder.path().join("a/cluster.secret"), "0".repeat(64)).expect("written");
        let record = folder.path().join("b/drive.json");
        let text = fs::read_to_string(&record).expect("readable");
        fs::write(&record, text.replace(&formatted.members[0].record.server, "0")).expect("written");
        assert_eq!(drive_ids(&read(&config).expect("readable")), [513, 769, 1025]);
    }
}
