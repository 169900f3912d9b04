//! The place of a repository: a directory, or a prefix of an S3 bucket.
//!
//! Files are named `FOLDER/NAME`, appear whole or not at all, and never change.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Read, Seek, SeekFrom, Write},
    ops::Range,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use stria_http::percent::{Keep, encode};

use crate::{
    BackupError, Endpoint,
    endpoint::{Call, elements},
};

/// The place of a repository.
pub enum Storage {
    /// A directory, which the first backup creates for its owner only.
    Directory(PathBuf),
    /// A part of an existing bucket, which is addressed in path style.
    S3 {
        /// The service.
        endpoint: Box<Endpoint>,
        /// The name of the bucket.
        bucket: String,
        /// The start of all keys: empty, or ending with a slash.
        prefix: String,
    },
}

fn escape(text: &str, keep: Keep) -> String {
    let mut escaped = Vec::new();
    encode(text.as_bytes(), keep, &mut escaped);
    String::from_utf8(escaped).expect("escapes are ASCII")
}

fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let (folder, temporary) = (path.parent().expect("a name has a folder"), path.with_added_extension("new"));
    if !folder.exists() {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        for ancestor in std::path::absolute(folder)?.ancestors().skip(1).take(2) {
            File::open(ancestor)?.sync_all()?;
        }
    }
    let mut file = File::create(&temporary)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    written.inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    fs::rename(&temporary, path)?;
    File::open(folder)?.sync_all()
}

fn read_file(path: &Path, range: &Range<u64>) -> io::Result<Vec<u8>> {
    let (mut file, mut bytes) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(range.start))?;
    file.take(range.end - range.start).read_to_end(&mut bytes).map(|_| bytes)
}

impl Storage {
    fn target(bucket: &str, prefix: &str, name: &str) -> String {
        escape(&format!("/{bucket}/{prefix}{name}"), Keep::Slash)
    }

    /// Writes a file durably.
    pub(crate) fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupError> {
        match self {
            Self::Directory(root) => {
                write_file(&root.join(name), bytes).map_err(|error| BackupError::File(root.join(name), error))
            }
            Self::S3 { endpoint, bucket, prefix } => {
                let target = &Self::target(bucket, prefix, name);
                endpoint
                    .send(&Call { method: "PUT", target, range: None, bytes: bytes.len() as u64 }, bytes)
                    .map(drop)
            }
        }
    }

    /// Reads a range that is not empty. The result is shorter if the file ends within it.
    pub(crate) fn get(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>, BackupError> {
        const EIO: i32 = 5;
        let damaged = || BackupError::Damaged(name.to_owned());
        match self {
            Self::Directory(root) => read_file(&root.join(name), &range).map_err(|error| {
                match error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(EIO) {
                    true => damaged(),
                    false => BackupError::File(root.join(name), error),
                }
            }),
            Self::S3 { endpoint, bucket, prefix } => {
                let (target, bytes) = (&Self::target(bucket, prefix, name), range.end - range.start);
                let range = Some(format!("bytes={}-{}", range.start, range.end - 1));
                endpoint.send(&Call { method: "GET", target, range, bytes }, &[]).map_err(|error| match error
                {
                    BackupError::Refused { status: 404 | 416, .. } => damaged(),
                    error => error,
                })
            }
        }
    }

    /// Returns the names in a folder, without the folder's.
    pub(crate) fn list(&self, folder: &str) -> Result<Vec<String>, BackupError> {
        let (endpoint, bucket, prefix) = match self {
            Self::S3 { endpoint, bucket, prefix } => (endpoint, bucket, format!("{prefix}{folder}/")),
            Self::Directory(root) => {
                let name =
                    |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
                return match fs::read_dir(root.join(folder)).and_then(|entries| entries.map(name).collect()) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
                    names => names.map_err(|error| BackupError::File(root.join(folder), error)),
                };
            }
        };
        let (mut names, mut token) = (Vec::new(), String::new());
        let [bucket, prefix] = [bucket, &prefix].map(|text| escape(text, Keep::Unreserved));
        loop {
            let target = &format!("/{bucket}?{token}delimiter=%2F&list-type=2&prefix={prefix}");
            let page = endpoint.send(&Call { method: "GET", target, ..Call::default() }, &[])?;
            let page = String::from_utf8_lossy(&page);
            names.extend(
                elements(&page, "Key").iter().filter_map(|key| Some(key.rsplit_once('/')?.1.to_owned())),
            );
            match elements(&page, "NextContinuationToken").first().filter(|next| !next.is_empty()) {
                Some(next) => token = format!("continuation-token={}&", escape(next, Keep::Unreserved)),
                None => return Ok(names),
            }
        }
    }

    /// Deletes a file durably.
    pub(crate) fn delete(&self, name: &str) -> Result<(), BackupError> {
        match self {
            Self::Directory(root) => {
                let path = root.join(name);
                let sync = |()| File::open(path.parent().unwrap_or(root))?.sync_all();
                fs::remove_file(&path).and_then(sync).map_err(|error| BackupError::File(path.clone(), error))
            }
            Self::S3 { endpoint, bucket, prefix } => {
                let target = &Self::target(bucket, prefix, name);
                endpoint.send(&Call { method: "DELETE", target, ..Call::default() }, &[]).map(drop)
            }
        }
    }
}
