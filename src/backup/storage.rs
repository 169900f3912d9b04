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

use stria_client::{Request, RequestError, S3Client, escape};
use stria_http::percent::Keep;

use crate::{BackupError, endpoint::sized};

/// No file of a repository is longer.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// The place of a repository.
pub enum Storage {
    /// A directory, which the first backup creates for its owner only.
    Directory(PathBuf),
    /// A part of an existing bucket, which is addressed in path style.
    S3 {
        /// The service.
        endpoint: Box<S3Client>,
        /// The name of the bucket.
        bucket: String,
        /// The start of all keys: empty, or ending with a slash.
        prefix: String,
    },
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
                Ok(endpoint
                    .fetch(&sized(Request::encoded("PUT", target), bytes.len() as u64).body(bytes))
                    .map(drop)?)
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
                let range = format!("bytes={}-{}", range.start, range.end - 1);
                match endpoint.fetch(&sized(Request::encoded("GET", target), bytes).header("range", range)) {
                    Err(RequestError::Refused { status: 404 | 416, .. }) => Err(damaged()),
                    response => Ok(response?.body),
                }
            }
        }
    }

    /// Reads a whole file that is not empty.
    pub(crate) fn get_all(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        self.get(name, 0..FILE_BYTES_MAX)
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
        let list = Request::new("GET", &format!("/{bucket}")).query("delimiter", "/").query("list-type", "2");
        let (list, mut names, mut token) = (list.query("prefix", &prefix), Vec::new(), None::<String>);
        loop {
            let page =
                endpoint.fetch(&list.clone().query_if("continuation-token", token.as_deref()))?.xml()?;
            let keys = page.all("Contents").filter_map(|object| object.text_of("Key"));
            names.extend(keys.filter_map(|key| Some(key.rsplit_once('/')?.1.to_owned())));
            token = page.text_of("NextContinuationToken").filter(|next| !next.is_empty()).map(str::to_owned);
            if token.is_none() {
                return Ok(names);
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
                Ok(endpoint.fetch(&Request::encoded("DELETE", target)).map(drop)?)
            }
        }
    }
}
