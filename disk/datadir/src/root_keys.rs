//! The file of the root encryption keys.

use std::{
    fs,
    path::{Path, PathBuf},
};

use stria_sse::RootKeys;
use zeroize::Zeroizing;

use crate::{DataDir, DataDirError, failed};

/// Begins a comment line that names a permanently lost key by its id.
const LOST_PREFIX: &str = "# lost ";

/// The contents of a file of root keys.
pub struct RootKeyFile {
    /// The path of the file, which need not exist if an option gives a key.
    pub path: PathBuf,
    /// The keys of the file, and then that of the option.
    pub keys: RootKeys,
    /// The ids of the keys that the operator has declared lost.
    pub declared_lost: Vec<String>,
}

impl DataDir {
    /// Reads the root encryption keys from the file `given`, or else from the data directory. If
    /// the data directory has no key file, creates one that contains the line `first`. Pass `None`
    /// as `first` if an earlier start had keys, so that a missing file is an error. A key in
    /// hex that is given as `last` follows those of the file, which is then not needed.
    ///
    /// # Errors
    /// If the file cannot be read or written, or contains an invalid key.
    pub fn root_keys(
        &self,
        given: Option<&Path>,
        first: Option<Zeroizing<String>>,
        last: Option<&str>,
    ) -> Result<RootKeyFile, DataDirError> {
        let path = given.map_or_else(|| self.path.join("encryption.keys"), Path::to_owned);
        let stored = match given {
            Some(given) => Some(fs::read_to_string(given).map_err(failed("read", given))?),
            None => self.records().read_text("encryption.keys")?,
        };
        let mut text = match stored {
            Some(text) => Zeroizing::new(text),
            None if last.is_some() => Zeroizing::default(),
            None => {
                let Some(first) = first else { return Err(DataDirError::KeysMissing { path }) };
                let text = Zeroizing::new(format!("{}\n", *first));
                self.replace("encryption.keys", text.as_bytes())?;
                text
            }
        };
        if let Some(last) = last.filter(|last| !text.lines().any(|it| it.trim().eq_ignore_ascii_case(last))) {
            text.extend(["\n", last]);
        }
        let keys = RootKeys::parse(&text).map_err(|line| DataDirError::Key { path: path.clone(), line })?;
        let lost_ids = text.lines().filter_map(|line| line.trim().strip_prefix(LOST_PREFIX));
        Ok(RootKeyFile { path, keys, declared_lost: lost_ids.map(str::to_owned).collect() })
    }
}
