//! Cuts the power and corrupts blocks while a device in memory is formatted, changed and erased.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
};

use stria_base::MIB;

use super::{gpt::TableState, *};
use crate::devices::{DeviceError, VOLUME_MAGIC};

const PATH: &str = "/dev/test";
const GIB: u64 = 1 << 30;

/// A sparse device with a volatile write cache.
#[derive(Clone)]
struct MemoryDevice {
    size_bytes: u64,
    sector_bytes: u64,
    /// The durable sectors that are not all zeros.
    sectors: RefCell<BTreeMap<u64, Vec<u8>>>,
    /// The writes since the last flush.
    cache: RefCell<Vec<(u64, Vec<u8>)>>,
    /// The number of writes and flushes that succeed before the power is cut.
    operations_left: Cell<usize>,
    unreadable: BTreeSet<u64>,
}

impl MemoryDevice {
    fn new(size_bytes: u64, sector_bytes: u64) -> Self {
        Self {
            size_bytes,
            sector_bytes,
            sectors: RefCell::default(),
            cache: RefCell::default(),
            operations_left: Cell::new(usize::MAX),
            unreadable: BTreeSet::new(),
        }
    }

    fn store(&self, offset: u64, data: &[u8]) {
        let mut sectors = self.sectors.borrow_mut();
        let size = self.sector_bytes as usize;
        sectors.retain(|at, _| !(offset..offset + data.len() as u64).contains(at));
        let zeros = vec![0; data.len()];
        for start in (0..data.len()).step_by(size).take_while(|start| data[*start..] != zeros[*start..]) {
            let sector = &data[start..start + size];
            if *sector != zeros[..size] {
                sectors.insert(offset + start as u64, sector.to_vec());
            }
        }
    }

    fn count_operation(&self) -> io::Result<()> {
        let left = self.operations_left.get().checked_sub(1).ok_or(io::ErrorKind::BrokenPipe)?;
        self.operations_left.set(left);
        Ok(())
    }

    /// Returns the states in which a power cut may leave the device: all, none or one of the cached
    /// writes are complete, or all are torn after their first sector.
    fn after_power_cut(&self) -> Vec<Self> {
        let cache = self.cache.take();
        self.operations_left.set(usize::MAX);
        let keeping = |writes: &[(u64, Vec<u8>)], bytes: usize| {
            let device = self.clone();
            writes.iter().for_each(|(offset, data)| device.store(*offset, &data[..bytes.min(data.len())]));
            device
        };
        let mut states = Vec::from_iter(cache.chunks(1).map(|write| keeping(write, usize::MAX)));
        states.extend([0, self.sector_bytes as usize, usize::MAX].map(|bytes| keeping(&cache, bytes)));
        states
    }

    /// Returns all states in which a power cut during `work` may leave a copy of this device.
    fn interrupt(&self, work: impl Fn(&Self) -> bool) -> Vec<Self> {
        let mut states = Vec::new();
        for operations in 0.. {
            let device = Self { operations_left: Cell::new(operations), ..self.clone() };
            let has_finished = work(&device);
            states.extend(device.after_power_cut());
            if has_finished {
                break;
            }
        }
        states
    }

    fn put(&self, offset: u64, bytes: &[u8]) {
        let start = offset / self.sector_bytes * self.sector_bytes;
        let mut sector = self.read(start, self.sector_bytes as usize).expect("readable");
        sector[(offset - start) as usize..][..bytes.len()].copy_from_slice(bytes);
        self.store(start, &sector);
    }

    fn contains(&self, text: &[u8]) -> bool {
        self.sectors.borrow().values().any(|sector| sector.windows(text.len()).any(|it| it == text))
    }
}

impl Sectors for MemoryDevice {
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn sector_bytes(&self) -> u64 {
        self.sector_bytes
    }

    fn read(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let range = offset..offset + bytes as u64;
        if range.end > self.size_bytes || self.unreadable.range(range.clone()).next().is_some() {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        let mut data = vec![0; bytes];
        for (at, sector) in self.sectors.borrow().range(range) {
            data[(at - offset) as usize..][..sector.len()].copy_from_slice(sector);
        }
        Ok(data)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        assert!((offset | data.len() as u64).is_multiple_of(self.sector_bytes));
        assert!(offset + data.len() as u64 <= self.size_bytes);
        self.count_operation()?;
        self.cache.borrow_mut().push((offset, data.to_vec()));
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        self.count_operation()?;
        self.cache.take().iter().for_each(|(offset, data)| self.store(*offset, data));
        Ok(())
    }
}

fn survey(device: &MemoryDevice) -> Result<Survey, DataDirError> {
    format::survey(PATH.as_ref(), device)
}

/// Formats a device as [`RawDrive::hold`] does, apart from the database.
fn format(device: &MemoryDevice, has_table: bool) -> Result<Label, DataDirError> {
    let label = match survey(device)? {
        Survey::Drive(label, _) => label,
        found => {
            let label = format::plan(PATH.as_ref(), device, &found, has_table)?;
            format::begin(device, &label).map_err(device_error(PATH.as_ref()))?;
            Label { is_finished: true, ..label }
        }
    };
    label.write(device).map_err(device_error(PATH.as_ref()))?;
    Ok(label)
}

fn records(content: &str) -> RecordSet {
    [("keys".to_owned(), content.repeat(1500).into_bytes())].into()
}

fn load(device: &MemoryDevice, label: &Label) -> RecordArea {
    load_records(PATH.as_ref(), device, label).expect("two copies agree")
}

fn change(device: &MemoryDevice, label: &Label, content: &str) -> bool {
    let mut area = load(device, label);
    area.repair(device).and_then(|()| area.replace(device, records(content))).is_ok()
}

/// Returns a drive with records and a superblock.
fn used_drive(has_table: bool) -> (MemoryDevice, Label) {
    let device = MemoryDevice::new(GIB, 4096);
    let label = format(&device, has_table).expect("formatted");
    assert!(change(&device, &label, "secret"));
    device.put(label.start + label.volumes_offset, VOLUME_MAGIC);
    (device, label)
}

#[test]
fn formatting_resumes_after_a_power_cut_at_any_write() {
    for (sector_bytes, has_table) in [(512, true), (4096, true), (4096, false)] {
        let blank = MemoryDevice::new(GIB + 3 * sector_bytes, sector_bytes);
        for device in blank.interrupt(|device| format(device, has_table).is_ok()) {
            let label = format(&device, has_table).expect("resumed");
            assert_eq!(survey(&device).expect("a drive"), Survey::Drive(label, TableState::Intact));
            assert_eq!(load(&device, &label).current_copies(), 4);
        }
    }
}

#[test]
fn two_power_cuts_leave_one_version_of_the_records() {
    let (device, label) = used_drive(true);
    for device in device.interrupt(|device| change(device, &label, "second")) {
        let before = load(&device, &label).records().clone();
        assert!([records("secret"), records("second")].contains(&before));
        for device in device.interrupt(|device| change(device, &label, "third")) {
            let after = load(&device, &label);
            assert!([&before, &records("third")].contains(&after.records()));
        }
    }
}

#[test]
fn the_records_survive_the_loss_of_any_two_copies_but_not_of_three() {
    let (intact, label) = used_drive(true);
    let positions = label.record_positions();
    for (corrupt, unreadable) in (0..16).map(|nth| (nth / 4, nth % 4)).filter(|(one, other)| one != other) {
        let device = MemoryDevice { unreadable: [positions[unreadable]].into(), ..intact.clone() };
        device.put(positions[corrupt] + 5000, b"x");
        assert_eq!(*load(&device, &label).records(), records("secret"));
    }
    positions[1..].iter().for_each(|position| intact.put(position + 100, b"x"));
    assert!(load_records(PATH.as_ref(), &intact, &label).is_err());
}

#[test]
fn a_failed_write_ends_all_changes_but_oversized_records_do_not() {
    let (device, label) = used_drive(true);
    let mut area = load(&device, &label);
    let error = area.replace(&device, records(&"x".repeat(1000))).expect_err("too large");
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    area.replace(&device, records("second")).expect("written");
    device.operations_left.set(4);
    area.replace(&device, records("third")).expect_err("the device fails");
    device.operations_left.set(usize::MAX);
    area.replace(&device, records("fourth")).expect_err("the copies are unknown");
}

#[test]
fn a_removed_record_is_overwritten_in_all_copies() {
    let (device, label) = used_drive(true);
    assert!(device.contains(b"secret"));
    load(&device, &label).replace(&device, RecordSet::new()).expect("written");
    assert!(!device.contains(b"secret"));
}

#[test]
fn a_drive_survives_the_loss_of_either_end() {
    for has_table in [true, false] {
        let (intact, label) = used_drive(has_table);
        for start in [0, GIB - 4 * MIB] {
            let device = intact.clone();
            device.store(start, &vec![0; 4 * MIB as usize]);
            assert!(matches!(survey(&device), Ok(Survey::Drive(found, _)) if found == label));
            assert_eq!(*load(&device, &label).records(), records("secret"));
        }
        let device = MemoryDevice { unreadable: [0, label.start].into(), ..intact };
        assert!(matches!(survey(&device), Ok(Survey::Drive(found, _)) if found == label));
    }
}

#[test]
fn any_remnant_of_a_drive_forbids_formatting() {
    for has_table in [true, false] {
        let (intact, label) = used_drive(has_table);
        let back = label.start + label.partition_bytes - BLOCK_BYTES as u64;
        for kept in [label.start, back, label.record_positions()[1], label.start + label.volumes_offset] {
            let device = intact.clone();
            device.sectors.borrow_mut().retain(|at, _| *at == kept);
            device.put(kept + 100, b"x");
            let before = device.sectors.clone();
            format(&device, has_table).expect_err("refused");
            assert_eq!(device.sectors, before);
            assert!(format::erase(PATH.as_ref(), &device).expect("erased"));
            format(&device, has_table).expect("formatted");
        }
    }
}

/// Its own table passed for that of another program, so the only hint was to wipe it.
#[test]
fn a_drive_without_labels_is_reported_as_damaged_and_can_be_erased() {
    let (device, label) = used_drive(true);
    for position in [label.start, label.start + label.partition_bytes - BLOCK_BYTES as u64] {
        device.store(position, &[0; BLOCK_BYTES]);
    }
    let error = survey(&device).expect_err("it has no label");
    assert!(matches!(error, DataDirError::Device(DeviceError::DamagedDrive { .. })), "{error}");
    assert!(format::erase(PATH.as_ref(), &device).expect("erased"));
    assert!(!device.contains(b"secret"));
    format(&device, true).expect("formatted");
}

#[test]
fn a_reused_or_truncated_device_is_neither_opened_nor_repaired() {
    let (intact, label) = used_drive(true);
    let other_partition = (2 * 4096, [7; 16].as_slice());
    for (offset, bytes) in [(0, b"XFSB".as_slice()), (label.start, b"XFSB"), (450, &[0x83]), other_partition]
    {
        let device = intact.clone();
        device.put(offset, bytes);
        for error in [survey(&device).err(), format::erase(PATH.as_ref(), &device).err()] {
            assert!(
                matches!(error, Some(DataDirError::Device(DeviceError::HasSignature { .. }))),
                "{error:?}"
            );
        }
    }
    let error = survey(&MemoryDevice { size_bytes: GIB / 2, ..intact }).expect_err("truncated");
    assert!(error.to_string().contains("smaller"), "{error}");
}

#[test]
fn an_interrupted_erasure_leaves_the_drive_intact_or_can_be_repeated() {
    let (device, label) = used_drive(true);
    for device in device.interrupt(|device| format::erase(PATH.as_ref(), device).is_ok()) {
        if let Survey::Drive(..) = survey(&device).expect("not damaged") {
            assert_eq!(load(&device, &label).current_copies(), 4);
        }
        format::erase(PATH.as_ref(), &device).expect("erased");
        assert!(device.sectors.borrow().is_empty());
    }
}

/// A difference here is a change of the format.
#[test]
fn the_layout_keeps_its_bytes() {
    let device = MemoryDevice::new(GIB, 512);
    let label = Label::plan(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff, GIB, true).expect("large enough");
    format::begin(&device, &label).expect("formatted");
    assert!(change(&device, &label, "secret"));
    assert_eq!((label.start + label.volumes_offset, label.volumes_bytes), (320 * MIB, 702 * MIB));
    let sectors = device.sectors.take().into_iter();
    let image = Vec::from_iter(sectors.flat_map(|(at, sector)| at.to_le_bytes().into_iter().chain(sector)));
    assert_eq!(stria_base::checksum::crc32c(&image), 2_237_392_036);
    assert!(Label::plan(0, 577 * MIB, true).is_none() && Label::plan(0, 578 * MIB, true).is_some());
}

#[test]
fn only_ids_of_one_kind_reveal_a_clone() {
    assert!(is_other_medium("nguid:01", "nguid:02") && is_other_medium("12-34", "12-35"));
    for other in ["nguid:01", "wwid:02", "unknown:"] {
        assert!(!is_other_medium("nguid:01", other));
    }
}

#[test]
fn an_unplugged_device_is_not_taken_for_a_new_directory() {
    let folder = tempfile::tempdir().expect("a folder");
    let link = folder.path().join("link");
    std::os::unix::fs::symlink("/dev/unplugged", &link).expect("linked");
    for path in [Path::new("/dev/unplugged"), &link] {
        assert!(crate::DataDir::hold_new(path).is_err() && !path.exists());
    }
    assert!(!is_device(Path::new("/dev/shm/new")) && !is_device(&folder.path().join("new")));
}
