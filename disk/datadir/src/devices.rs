//! Checks raw devices for a new store, and divides them among the shards.
//!
//! A device is used only if the kernel is not using it and it has no known signature. Otherwise the
//! error names the signature and the command that erases it. This module never writes to a device.
//! It may block, so call it only at startup.

use std::{
    fmt::Display,
    fs::{File, OpenOptions},
    io,
    os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use stria_base::units::print_size;
use stria_nvme::{Namespace, NvmeError, is_nvme_path, spdk, sysfs::BlockDevice};

use crate::{DeviceReader, VolumeRecord, raw};

/// Slice sizes are multiples of this many bytes. A slice then holds an integral number of segments
/// and starts on an erase block boundary, whatever the erase block size.
pub(crate) const SLICE_ALIGN_BYTES: u64 = 64 << 20;
/// Smallest slice of a device that a shard can work with, in bytes.
pub(crate) const SLICE_BYTES_MIN: u64 = 4 * SLICE_ALIGN_BYTES;
/// First bytes of every volume of a Stria store.
pub(crate) const VOLUME_MAGIC: &[u8] = b"STRIAVOL";
/// The number of bytes at the start of a device that have all its signatures but those of a RAID.
pub(crate) const SIGNATURE_BYTES: usize = ZFS_RING.end as usize;

/// Magic bytes at a fixed offset that identify the contents of a device.
struct Signature {
    name: &'static str,
    at: u64,
    bytes: &'static [u8],
}

const fn signature(name: &'static str, at: u64, bytes: &'static [u8]) -> Signature {
    Signature { name, at, bytes }
}

/// Signatures of file systems, volume managers and others, as their documentation gives them.
/// Partition tables come last, because the boot code of a file system ends in the same two bytes as
/// a partition table.
const SIGNATURES: &[Signature] = &[
    signature("an ext2, ext3 or ext4 file system", 0x438, b"\x53\xef"),
    signature("an XFS file system", 0, b"XFSB"),
    signature("a Btrfs file system", 0x1_0040, b"_BHRfS_M"),
    signature("an F2FS file system", 0x400, b"\x10\x20\xf5\xf2"),
    signature("an EROFS file system", 0x400, b"\xe2\xe1\xf5\xe0"),
    signature("a SquashFS file system", 0, b"hsqs"),
    signature("a JFS file system", 0x8000, b"JFS1"),
    signature("an ISO 9660 file system", 0x8001, b"CD001"),
    signature("an NTFS file system", 3, b"NTFS    "),
    signature("an exFAT file system", 3, b"EXFAT   "),
    signature("a FAT file system", 0x36, b"FAT"),
    signature("a FAT file system", 0x52, b"FAT32"),
    signature("a bcache or bcachefs device", 0x1018, b"\xc6\x85\x73\xf6\x4e\x1a\x45\xca"),
    signature("an LVM physical volume", 0, b"LABELONE"),
    signature("an LVM physical volume", 0x200, b"LABELONE"),
    signature("an LVM physical volume", 0x400, b"LABELONE"),
    signature("an LVM physical volume", 0x600, b"LABELONE"),
    signature("a LUKS container", 0, b"LUKS\xba\xbe"),
    signature("a member of a RAID", 0, b"\xfc\x4e\x2b\xa9"),
    signature("a member of a RAID", 0x1000, b"\xfc\x4e\x2b\xa9"),
    signature("swap space", 0xff6, b"SWAPSPACE2"),
    signature("swap space of another page size", 0xfff6, b"SWAPSPACE2"),
    signature("a Ceph BlueStore", 0, b"bluestore block device"),
    signature("a partition table (GPT)", 0x200, b"EFI PART"),
    signature("a partition table (GPT)", 0x1000, b"EFI PART"),
    signature("a partition table (MBR) or boot code", 0x1fe, b"\x55\xaa"),
];

/// Locations of a RAID superblock at the end of a device: the distance from the end, and the
/// alignment to which the offset is rounded down, in bytes.
const RAID_AT_END: &[(u64, u64)] = &[(8 << 10, 4 << 10), (64 << 10, 64 << 10)];
/// First bytes of a ZFS uberblock. ZFS keeps a ring of these from 128 KiB on, 1 KiB each at least.
const ZFS_UBERBLOCK: [u8; 8] = 0x00ba_b10c_u64.to_le_bytes();
const ZFS_RING: std::ops::Range<u64> = (128 << 10)..(256 << 10);

/// A device cannot be used for a new store. Each message ends with a `hint:` line.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The device cannot be opened or read.
    #[error("cannot use {} as a device: {error}{}", path.display(), access_hint(error))]
    Io {
        /// Path of the device.
        path: PathBuf,
        /// The reason why the device cannot be opened or read.
        #[source]
        error: io::Error,
    },
    /// The path is not a block device.
    #[error("{} is not a block device\nhint: set --device to a block device, /dev/ngXnY or spdk:ADDRESS, or omit it to store objects in files", path.display())]
    NoBlockDevice {
        /// The path that was given for a device.
        path: PathBuf,
    },
    /// A file system on the device is mounted, or the kernel uses the device otherwise.
    #[error("{} is in use: it is mounted, swap, part of a RAID or volume group, or held by a server or benchmark\nhint: release it (`lsblk` shows its users), or use another device", path.display())]
    InUse {
        /// Path of the device.
        path: PathBuf,
    },
    /// The device has a known signature, such as that of a file system.
    #[error("{} contains {what}\nhint: check with `stria tools devices` that this is the right device; if its data is no longer needed, erase the signature with: {}", path.display(), erase_command(path, |device| format!("wipefs --all {device}")))]
    HasSignature {
        /// Path of the device.
        path: PathBuf,
        /// A description of the signature.
        what: &'static str,
    },
    /// The device holds a Stria volume.
    #[error("{} contains a volume of another store, or of one whose directory or label is lost\nhint: if it was used with --device or DIR=DEVICE, mount or restore its directory, without which its objects cannot be read; if its data is no longer needed, run `stria drive erase {}`", path.display(), quoted(path))]
    OtherStore {
        /// Path of the device.
        path: PathBuf,
    },
    /// The device holds a raw drive, and was given for the volumes of a directory.
    #[error("{} is a drive that needs no directory\nhint: serve it with `--drive {1}`; if its data is no longer needed, run `stria drive erase {1}`", path.display(), quoted(path))]
    RawDrive {
        /// Path of the device.
        path: PathBuf,
    },
    /// The device holds a raw drive that cannot be opened.
    #[error("{} holds a damaged drive: {problem}\nhint: check the device and any copy that was made of it; if other drives have its data, run `stria drive erase {}` and `stria drive replace`", path.display(), quoted(path))]
    DamagedDrive {
        /// Path of the device.
        path: PathBuf,
        /// A description of the damage.
        problem: &'static str,
    },
    /// The device is too small for the metadata database and one volume.
    #[error("{} has {}, which is too little for a drive\nhint: use a device of at least 1 GiB", path.display(), print_size(*bytes))]
    TooSmallForDrive {
        /// Path of the device.
        path: PathBuf,
        /// Size of the device, in bytes.
        bytes: u64,
    },
    /// The device was given more than once.
    #[error("{} is listed twice\nhint: list each device once", path.display())]
    Twice {
        /// Path of the device.
        path: PathBuf,
    },
    /// The device is too small for the shards that would share it.
    #[error("{} has {} for {shards} shards, but each shard needs at least {}\nhint: use larger or more devices, or lower --cores", path.display(), print_size(*bytes), print_size(SLICE_BYTES_MIN))]
    TooSmall {
        /// Path of the device.
        path: PathBuf,
        /// Size of the device, in bytes.
        bytes: u64,
        /// Number of shards that share the device when it is divided.
        shards: u64,
    },
}

/// Divides the devices of a new store among `shards` shards. Each device gets as many volumes as
/// are needed for every shard to have one. Consecutive volumes are on different devices.
///
/// # Errors
/// See [`DeviceError`].
pub fn divide(devices: &[PathBuf], shards: u16) -> Result<Vec<VolumeRecord>, DeviceError> {
    if devices.is_empty() {
        return Ok(Vec::new());
    }
    let per_device = usize::from(shards).div_ceil(devices.len()) as u64;
    let mut slices = Vec::new();
    for (i, given) in devices.iter().enumerate() {
        let failed = |error| DeviceError::Io { path: given.clone(), error };
        if devices[..i]
            .iter()
            .any(|other| same_device(given, other) || spdk::same_subsystem_namespace(given, other))
        {
            return Err(DeviceError::Twice { path: given.clone() });
        }
        let path = raw::absolute(given).map_err(failed)?;
        let bytes = check_empty(&path)?.bytes;
        if BlockDevice::of(&path).is_some_and(|device| device.is_read_only()) {
            return Err(failed(io::Error::other("it is read-only")));
        }
        let slice = slice_bytes(&path, bytes, per_device)?;
        slices.push((path, slice));
    }
    let volume = |nth| {
        move |(path, slice): &(PathBuf, u64)| VolumeRecord {
            path: path.clone(),
            base_bytes: nth * slice,
            bytes: Some(*slice),
        }
    };
    Ok((0..per_device).flat_map(|nth| slices.iter().map(volume(nth))).collect())
}

/// Returns the size of each of `shards` volumes that share `bytes` bytes of a device.
pub(crate) fn slice_bytes(path: &Path, bytes: u64, shards: u64) -> Result<u64, DeviceError> {
    let slice = bytes / shards / SLICE_ALIGN_BYTES * SLICE_ALIGN_BYTES;
    if slice < SLICE_BYTES_MIN {
        return Err(DeviceError::TooSmall { path: path.to_owned(), bytes, shards });
    }
    Ok(slice)
}

/// The device that a path named when it was resolved. Comparisons need no system call.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ResolvedDevice {
    pub path: PathBuf,
    /// The file system and inode of the block device; `None` if it is unplugged or belongs to SPDK.
    inode: Option<(u64, u64)>,
    /// The UUID of the raw drive on the device, if it has been inspected and has one.
    pub uuid: Option<u128>,
}

impl ResolvedDevice {
    pub fn of(path: &Path) -> Self {
        let block_device = is_nvme_path(path).then(|| BlockDevice::of(path)).flatten();
        let file = block_device.map_or_else(|| path.to_owned(), |device| device.path());
        let inode = std::fs::metadata(file).ok().map(|found| (found.dev(), found.ino()));
        Self { path: path.to_owned(), inode, uuid: None }
    }

    /// See [`same_device`].
    pub fn is_same(&self, other: &Self) -> bool {
        match (spdk::transport_id(&self.path), spdk::transport_id(&other.path)) {
            (Some(ours), Some(theirs)) => spdk::same_namespace(ours, theirs),
            _ => self.path == other.path || (self.inode.is_some() && self.inode == other.inode),
        }
    }
}

/// Whether two paths name the same device, through any back end. Equal paths do even while the
/// device is unplugged.
#[must_use]
pub fn same_device(a: &Path, b: &Path) -> bool {
    ResolvedDevice::of(a).is_same(&ResolvedDevice::of(b))
}

/// A device that may be overwritten.
pub struct EmptyDevice {
    /// Size in bytes.
    pub bytes: u64,
    /// The exclusively opened block device. While this value lives, the kernel refuses to mount the
    /// device, and [`check_empty`] reports it as in use.
    _claim: Option<File>,
}

/// Checks that a device is unused and has no known signature.
///
/// # Errors
/// See [`DeviceError`].
pub fn check_empty(path: &Path) -> Result<EmptyDevice, DeviceError> {
    let failed = |error| DeviceError::Io { path: path.to_owned(), error };
    let (bytes, claim) = if is_nvme_path(path) {
        let namespace = Namespace::open(path).map_err(failed)?;
        namespace.check_usable().map_err(|error| failed(error.into()))?;
        let block_device = BlockDevice::of(path).map(|device| device.path());
        let claim = block_device.as_deref().map(open_exclusively).transpose()?;
        (namespace.info().bytes, claim)
    } else if std::fs::metadata(path).map_err(failed)?.file_type().is_block_device() {
        let claim = open_exclusively(path)?;
        let bytes = io::Seek::seek(&mut &claim, io::SeekFrom::End(0)).map_err(failed)?;
        (bytes, Some(claim))
    } else {
        return Err(DeviceError::NoBlockDevice { path: path.to_owned() });
    };
    if raw::identify(path).is_ok_and(|uuid| uuid.is_some()) {
        return Err(DeviceError::RawDrive { path: path.to_owned() });
    }
    let device = DeviceReader::open(path).map_err(failed)?;
    match identify(|offset, bytes| device.read_at(offset, bytes), bytes).map_err(failed)? {
        None if raw::has_label(path) => Err(Contents::Volume.refusal(path)),
        None => Ok(EmptyDevice { bytes, _claim: claim }),
        Some(contents) => Err(contents.refusal(path)),
    }
}

/// Opens a block device exclusively. The kernel rejects that while a file system, swap, RAID or
/// mapper holds it.
fn open_exclusively(path: &Path) -> Result<File, DeviceError> {
    let opened = OpenOptions::new().read(true).write(true).custom_flags(libc::O_EXCL).open(path);
    opened.map_err(|error| match error.raw_os_error() {
        Some(libc::EBUSY) => DeviceError::InUse { path: path.to_owned() },
        _ => DeviceError::Io { path: path.to_owned(), error },
    })
}

/// Returns the hint for a device that cannot be opened, unless the error has its own.
fn access_hint(error: &io::Error) -> &'static str {
    match error.get_ref().is_some_and(|inner| inner.is::<NvmeError>()) {
        true => "",
        false => "\nhint: use a device that this user can read and write; `stria tools devices` lists them",
    }
}

/// Formats the command that erases a device.
fn erase_command(path: &Path, command: impl Fn(&dyn Display) -> String) -> String {
    match spdk::transport_id(path) {
        Some(_) => format!("{} (attach it to the kernel's NVMe driver first)", command(&"/dev/nvmeXnY")),
        None => command(&path.display()),
    }
}

/// Formats the path of a device for a shell.
fn quoted(path: &Path) -> String {
    let path = path.display().to_string();
    if path.contains(' ') { format!("'{path}'") } else { path }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    Volume,
    Foreign(&'static str),
}

impl Contents {
    /// Returns the error for a device with these contents.
    pub fn refusal(self, path: &Path) -> DeviceError {
        let path = path.to_owned();
        match self {
            Self::Volume => DeviceError::OtherStore { path },
            Self::Foreign(what) => {
                // `wipefs` works only on the block device.
                let is_passthrough = is_nvme_path(&path);
                let block_device = BlockDevice::of(&path).filter(|_| is_passthrough);
                DeviceError::HasSignature { path: block_device.map_or(path, |device| device.path()), what }
            }
        }
    }
}

/// Whether a device begins with a volume of any store.
pub(crate) fn has_volume(path: &Path) -> bool {
    let start = DeviceReader::open(path).and_then(|device| device.read_at(0, SIGNATURE_BYTES));
    start.is_ok_and(|start| identify_start(&start) == Some(Contents::Volume))
}

/// Identifies the contents of a device by up to [`SIGNATURE_BYTES`] at its start.
pub(crate) fn identify_start(start: &[u8]) -> Option<Contents> {
    let is_at = |at: u64, magic: &[u8]| start.get(at as usize..).is_some_and(|rest| rest.starts_with(magic));
    if [0, 4096].into_iter().any(|at| is_at(at, VOLUME_MAGIC)) {
        return Some(Contents::Volume);
    }
    if let Some(found) = SIGNATURES.iter().find(|known| is_at(known.at, known.bytes)) {
        return Some(Contents::Foreign(found.name));
    }
    let is_zfs = ZFS_RING.step_by(1024).any(|at| is_at(at, &ZFS_UBERBLOCK));
    is_zfs.then_some(Contents::Foreign("a member of a ZFS pool"))
}

/// Identifies the contents of a device of `bytes` bytes; `None` if it has no known signature.
pub(crate) fn identify(
    read: impl Fn(u64, usize) -> io::Result<Vec<u8>>,
    bytes: u64,
) -> io::Result<Option<Contents>> {
    if let Some(contents) = identify_start(&read(0, (bytes.min(ZFS_RING.end) / 4096 * 4096) as usize)?) {
        return Ok(Some(contents));
    }
    for (from_end, align) in RAID_AT_END {
        let Some(at) = bytes.checked_sub(*from_end).map(|at| at / align * align) else { continue };
        if read(at, 4096)?.starts_with(b"\xfc\x4e\x2b\xa9") {
            return Ok(Some(Contents::Foreign("a member of a RAID")));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    /// Identifies a zeroed device of `bytes` bytes with `pieces` written at their offsets.
    fn with(bytes: u64, pieces: &[(u64, &[u8])]) -> Option<Contents> {
        let file = tempfile::tempfile().expect("a file");
        file.set_len(bytes).expect("a length");
        for (at, piece) in pieces {
            file.write_all_at(piece, *at).expect("written");
        }
        let device = DeviceReader::File(file);
        identify(|offset, bytes| device.read_at(offset, bytes), bytes).expect("read")
    }

    #[test]
    fn an_empty_device_carries_nothing_and_every_signature_is_seen() {
        assert_eq!(with(1 << 20, &[]), None);
        assert_eq!(with(4096, &[]), None, "smaller than most signature offsets");
        for known in SIGNATURES {
            let found = with(1 << 20, &[(known.at, known.bytes)]);
            assert_eq!(found, Some(Contents::Foreign(known.name)), "{}", known.name);
        }
        assert_eq!(with(1 << 20, &[(0, VOLUME_MAGIC)]), Some(Contents::Volume));
        assert_eq!(
            with(1 << 20, &[(4096, VOLUME_MAGIC)]),
            Some(Contents::Volume),
            "only the second copy is left"
        );
    }

    #[test]
    fn raid_trailer_and_zfs_uberblock_are_detected() {
        let raid = Some(Contents::Foreign("a member of a RAID"));
        assert_eq!(with((1 << 20) + 512, &[((1 << 20) - (8 << 10), b"\xfc\x4e\x2b\xa9")]), raid);
        assert_eq!(with(1 << 20, &[((1 << 20) - (64 << 10), b"\xfc\x4e\x2b\xa9")]), raid);
        let zfs = with(1 << 20, &[((128 << 10) + 7 * 1024, &ZFS_UBERBLOCK)]);
        assert_eq!(zfs, Some(Contents::Foreign("a member of a ZFS pool")));
    }

    #[test]
    fn an_unplugged_device_equals_only_itself() {
        let unplugged = Path::new("/dev/unplugged");
        assert!(same_device(unplugged, unplugged));
        assert!(!same_device(unplugged, Path::new("/dev/other")));
    }

    #[test]
    fn a_file_is_no_device() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let refused = divide(&[file.path().to_owned()], 1);
        assert!(matches!(refused, Err(DeviceError::NoBlockDevice { .. })), "{refused:?}");
        let twice = divide(&[file.path().to_owned(), file.path().to_owned()], 1);
        assert!(matches!(twice, Err(DeviceError::NoBlockDevice { .. })), "the first is refused first");
    }
}
