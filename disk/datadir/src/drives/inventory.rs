//! Sorts the inspected drives into nodes, and formats new ones.
//!
//! An unmounted mount point looks like an empty drive. Drives are therefore formatted only when the
//! whole server is new, or by `stria drive add` and `replace`. All checks precede the first write.

use std::{collections::BTreeMap, net::SocketAddr};

use stria_api::drives::DriveState;
use stria_base::Secret;
use stria_host::net::reachable;

use super::{
    InventoryError,
    record::{DriveContents, DriveRecord, InspectedDrive, SHARED_FILES, inspect_all},
};
use crate::{
    devices,
    drives::{DriveSpec, DrivesConfig, NODE_ID_STRIDE},
    random_uuid,
};

/// The smallest number of nodes that survives the loss of one.
pub const NODES_MIN: usize = 3;

/// The drives of one node, in the order of their positions.
#[derive(Clone, Debug)]
pub struct NodeDrives {
    /// The record of the first drive.
    pub record: DriveRecord,
    /// The first drive holds the metadata of the node.
    pub drives: Vec<DriveSpec>,
}

/// A configured drive on which no node runs.
#[derive(Clone, Debug)]
pub struct IdleDrive {
    /// The drive as the options name it.
    pub spec: DriveSpec,
    /// The node that the drive belongs to, if its record is readable.
    pub node: Option<u16>,
    /// The state that `stria drive list` shows.
    pub state: DriveState,
    /// The reason why the drive is idle, for the operator.
    pub problem: String,
}

/// The drives of a server at its start.
#[derive(Debug)]
pub struct Inventory {
    /// The nodes whose drives are all present.
    pub nodes: Vec<NodeDrives>,
    /// All other drives.
    pub idle: Vec<IdleDrive>,
}

/// Returns the address on which the node in `slot` listens.
pub fn listen_address(config: &DrivesConfig, slot: u16) -> Result<SocketAddr, InventoryError> {
    let port = config.node_listen.port().checked_add(slot).filter(|_| slot < NODE_ID_STRIDE);
    Ok(SocketAddr::new(config.node_listen.ip(), port.ok_or(InventoryError::NoSlotLeft)?))
}

/// Returns the address at which other nodes reach the node in `slot`.
pub fn seed_address(config: &DrivesConfig, slot: u16) -> Result<String, InventoryError> {
    Ok(reachable(listen_address(config, slot)?).to_string())
}

/// Whether no node has ever started on these drives, so that they may all be formatted. This
/// includes drives whose formatting was interrupted.
pub fn is_new_server(drives: &[InspectedDrive]) -> bool {
    drives.iter().filter_map(InspectedDrive::formatted).all(|drive| !drive.has_started)
}

/// Checks that `drive` fails independently of the `others`.
fn check_independent<'a>(
    config: &DrivesConfig,
    drive: &InspectedDrive,
    others: impl IntoIterator<Item = &'a InspectedDrive>,
) -> Result<(), InventoryError> {
    let path = &drive.spec.directory;
    for other in others {
        let other_path = &other.spec.directory;
        let devices = drive.spec.device.as_ref().zip(other.spec.device.as_ref());
        if path.starts_with(other_path)
            || other_path.starts_with(path)
            || devices.is_some_and(|(one, two)| devices::same_device(one, two))
        {
            return Err(InventoryError::Duplicate(path.clone()));
        }
        if !config.may_share_file_system && drive.file_system.is_some_and(|id| other.file_system == Some(id))
        {
            return Err(InventoryError::SharedFileSystem(other_path.clone(), path.clone()));
        }
    }
    Ok(())
}

/// Checks that `drives` may be formatted as nodes.
fn check_formattable(config: &DrivesConfig, drives: &[InspectedDrive]) -> Result<(), InventoryError> {
    let is_uniform = |group: &[InspectedDrive]| {
        group.len() == config.per_node
            && group.iter().all(|drive| drive.spec.device.is_some() == group[0].spec.device.is_some())
    };
    if !drives.chunks(config.per_node).all(is_uniform) {
        return Err(InventoryError::Grouping { drives: drives.len(), per_node: config.per_node });
    }
    for (nth, drive) in drives.iter().enumerate() {
        check_independent(config, drive, &drives[..nth])?;
        if let DriveContents::Unusable(problem) = &drive.contents {
            return Err(InventoryError::NotEmpty {
                path: drive.spec.directory.clone(),
                problem: problem.clone(),
            });
        }
        // Only one process can attach to an SPDK device, so the node checks such a device itself.
        let device = drive.spec.device.as_ref();
        if let Some(device) = device.filter(|device| stria_nvme::spdk::transport_id(device).is_none()) {
            devices::check_empty(device)?;
        }
    }
    Ok(())
}

/// Formats the drives of one node. The first is written last, because it makes the node exist.
fn format_node(node: &NodeDrives, secret: Option<&Secret>) -> Result<(), InventoryError> {
    for (position, drive) in node.drives.iter().enumerate().rev() {
        let record = DriveRecord { position, ..node.record.clone() };
        record.write(&drive.directory, secret.filter(|_| position == 0))?;
    }
    Ok(())
}

/// Formats empty drives as a new node beside the `running` drives, with their cluster secret.
pub fn add_node(
    config: &DrivesConfig,
    node: &NodeDrives,
    running: &[DriveSpec],
) -> Result<(), InventoryError> {
    let (drives, mut running) = (inspect_all(&node.drives), inspect_all(running));
    for drive in &drives {
        if let Some(formatted) = drive.formatted() {
            let problem = match formatted.record.server == node.record.server {
                true => format!("it holds the data of node {}", formatted.record.node),
                false => "it belongs to another server or cluster".to_owned(),
            };
            return Err(InventoryError::NotEmpty { path: drive.spec.directory.clone(), problem });
        }
        check_independent(config, drive, &running)?;
    }
    check_formattable(config, &drives)?;
    let [secret, ..] = outvote_damaged_files(&mut running)?;
    format_node(node, secret.map(|bytes| Secret(String::from_utf8_lossy(&bytes).into_owned())).as_ref())
}

impl Inventory {
    /// Formats the drives of a new server. Unless it `joins` other servers, its nodes form a
    /// cluster of their own. Its secret is random, unless the options have one.
    pub fn format(
        config: &DrivesConfig,
        drives: &[InspectedDrive],
        joins: bool,
        has_secret: bool,
    ) -> Result<Self, InventoryError> {
        let count = drives.len() / config.per_node;
        if !joins && count < NODES_MIN {
            return Err(InventoryError::TooFew { nodes: count, needed: NODES_MIN * config.per_node });
        }
        check_formattable(config, drives)?;
        let slots = 0..u16::try_from(count).map_err(|_| InventoryError::NoSlotLeft)?;
        let seeds = slots.clone().map(|slot| seed_address(config, slot)).collect::<Result<Vec<_>, _>>()?;
        let server = format!("{:032x}", random_uuid());
        let node = |(slot, group): (u16, &[InspectedDrive])| NodeDrives {
            record: DriveRecord {
                server: server.clone(),
                node: config.server_id.unwrap_or(1) + NODE_ID_STRIDE * slot,
                position: 0,
                drives: group.len(),
                seeds: if joins { Vec::new() } else { seeds.clone() },
                replaces: None,
            },
            drives: group.iter().map(|drive| drive.spec.clone()).collect(),
        };
        let nodes: Vec<NodeDrives> = slots.zip(drives.chunks(config.per_node)).map(node).collect();
        let secret =
            (!joins && !has_secret).then(|| Secret(format!("{:032x}{:032x}", random_uuid(), random_uuid())));
        nodes.iter().try_for_each(|node| format_node(node, secret.as_ref()))?;
        Ok(Self { nodes, idle: Vec::new() })
    }

    /// Sorts the drives of an existing server. A drive that is empty or damaged stays idle.
    pub fn read(config: &DrivesConfig, mut drives: Vec<InspectedDrive>) -> Result<Self, InventoryError> {
        check_one_server(config, &drives)?;
        outvote_damaged_files(&mut drives)?;
        let (mut groups, mut idle) = (BTreeMap::<u16, Vec<(DriveRecord, DriveSpec)>>::new(), Vec::new());
        for InspectedDrive { spec, contents, .. } in drives {
            let (state, problem) = match contents {
                DriveContents::Formatted(drive) => {
                    groups.entry(drive.record.node).or_default().push((drive.record, spec));
                    continue;
                }
                DriveContents::Empty => (DriveState::Empty, "it is empty or not mounted".to_owned()),
                DriveContents::Unusable(problem) => (DriveState::Failed, problem),
            };
            idle.push(IdleDrive { spec, node: None, state, problem });
        }
        let mut nodes = Vec::new();
        for (node, mut group) in groups {
            group.sort_by_key(|(record, _)| record.position);
            let (records, drives): (Vec<_>, Vec<_>) = group.into_iter().unzip();
            if drives.len() == records[0].drives {
                nodes.push(NodeDrives { record: records[0].clone(), drives });
                continue;
            }
            let problem = "another drive of its node is missing".to_owned();
            let incomplete = |spec| IdleDrive {
                spec,
                node: Some(node),
                state: DriveState::Failed,
                problem: problem.clone(),
            };
            idle.extend(drives.into_iter().map(incomplete));
        }
        Ok(Self { nodes, idle })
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
        if record.server != ours.server {
            return Err(InventoryError::Foreign(path(), reference.spec.directory.clone()));
        }
        check_independent(config, drive, formatted[..nth].iter().map(|(other, _)| *other))?;
        let place = |record: &DriveRecord| (record.node, record.position);
        if let Some((original, _)) = formatted[..nth].iter().find(|(_, other)| place(other) == place(record))
        {
            return Err(InventoryError::Copied(path(), original.spec.directory.clone()));
        }
    }
    match config.server_id {
        Some(given) if given != ours.server_id() => Err(InventoryError::WrongServerId(ours.server_id())),
        _ => Ok(()),
    }
}

/// Returns the version of each shared file that a majority of the drives with that file hold, and
/// marks the drives with another version as unusable.
fn outvote_damaged_files(
    drives: &mut [InspectedDrive],
) -> Result<[Option<Vec<u8>>; SHARED_FILES.len()], InventoryError> {
    let mut agreed: [Option<Vec<u8>>; SHARED_FILES.len()] = Default::default();
    for (nth, name) in SHARED_FILES.into_iter().enumerate() {
        let copy_of = |drive: &InspectedDrive| drive.formatted()?.shared_files[nth].clone();
        let copies: Vec<Vec<u8>> = drives.iter().filter_map(copy_of).collect();
        let has_majority =
            |copy: &&Vec<u8>| 2 * copies.iter().filter(|other| other == copy).count() > copies.len();
        agreed[nth] = copies.iter().find(has_majority).cloned();
        if agreed[nth].is_none() && !copies.is_empty() {
            return Err(InventoryError::NoMajority(name));
        }
        for drive in
            drives.iter_mut().filter(|drive| copy_of(drive).is_some_and(|copy| Some(copy) != agreed[nth]))
        {
            let problem =
                format!("its {name} differs from that of the other drives; copy it from one of them");
            drive.contents = DriveContents::Unusable(problem);
        }
    }
    Ok(agreed)
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    fn config(folder: &Path, names: &str, per_node: usize) -> DrivesConfig {
        let spec = |name: char| DriveSpec { directory: folder.join(name.to_string()), device: None };
        DrivesConfig {
            drives: names.chars().map(spec).collect(),
            per_node,
            may_share_file_system: true,
            server_id: None,
            node_listen: SocketAddr::from(([127, 0, 0, 1], 7000)),
        }
    }

    fn format(config: &DrivesConfig) -> Result<Inventory, InventoryError> {
        Inventory::format(config, &inspect_all(&config.drives), false, false)
    }

    fn read(config: &DrivesConfig) -> Result<Inventory, InventoryError> {
        Inventory::read(config, inspect_all(&config.drives))
    }

    fn node_ids(inventory: &Inventory) -> Vec<u16> {
        inventory.nodes.iter().map(|node| node.record.node).collect()
    }

    #[test]
    fn impossible_sets_of_drives_are_refused_before_anything_is_written() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |names, per_node| config(folder.path(), names, per_node);
        assert!(matches!(format(&of("ab", 1)), Err(InventoryError::TooFew { .. })));
        assert!(matches!(format(&of("abca", 1)), Err(InventoryError::Duplicate(_))));
        assert!(matches!(format(&of("abcdefg", 2)), Err(InventoryError::Grouping { .. })));
        let strict = DrivesConfig { may_share_file_system: false, ..of("abc", 1) };
        assert!(matches!(format(&strict), Err(InventoryError::SharedFileSystem(..))));
        fs::write(folder.path().join("c"), "a file").expect("written");
        assert!(matches!(format(&of("abc", 1)), Err(InventoryError::NotEmpty { .. })));
        assert_eq!(fs::read_dir(folder.path()).expect("readable").count(), 1);
    }

    #[test]
    fn drives_keep_their_nodes_in_any_order_and_foreign_ones_are_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |names| config(folder.path(), names, 2);
        format(&of("abcdef")).expect("formatted");
        format(&of("uvwxyz")).expect("formatted");
        let inventory = read(&of("fedbag")).expect("readable");
        assert_eq!((node_ids(&inventory), inventory.idle.len()), (vec![1, 513], 2));
        assert_eq!(inventory.nodes[0].drives, of("ab").drives);
        assert!(matches!(read(&of("zabcdef")), Err(InventoryError::Foreign(path, _)) if path.ends_with("z")));
    }

    #[test]
    fn a_damaged_secret_or_server_id_idles_only_its_drive() {
        let folder = tempfile::tempdir().expect("a folder");
        let config = config(folder.path(), "abcde", 1);
        let formatted = format(&config).expect("formatted");
        fs::write(folder.path().join("a/cluster.secret"), "0".repeat(64)).expect("written");
        let record = folder.path().join("b/drive.json");
        let text = fs::read_to_string(&record).expect("readable");
        fs::write(&record, text.replace(&formatted.nodes[0].record.server, "0")).expect("written");
        assert_eq!(node_ids(&read(&config).expect("readable")), [513, 769, 1025]);
    }
}
