//! The names by which operators know drives: a host and a path.
//!
//! Names are only shown and looked up. They need not be unique, and placement ignores them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
};

use serde::{Deserialize, Serialize};

use crate::{ClusterMap, DriveId, DriveState};

/// The name of a drive, which it registers at each start. Displayed as `HOST:PATH`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveName {
    /// The name in `--node-id`, else the `host` level of `--location`, else the machine's name.
    pub host: String,
    /// The absolute path of the drive's data directory.
    #[serde(rename = "drive")]
    pub path: String,
}

impl DriveName {
    /// Returns the name of a drive, which is empty if the drive is unknown.
    #[must_use]
    pub fn of(map: &ClusterMap, id: DriveId) -> Self {
        map.drives.get(&id).map(|drive| drive.name.clone()).unwrap_or_default()
    }

    /// Splits `HOST:PATH`, whose path is absolute or `spdk:ADDRESS`. Any other text is returned
    /// without a host.
    #[must_use]
    pub fn split_host(text: &str) -> (Option<&str>, &str) {
        let colon = [":/", ":spdk:"].into_iter().filter_map(|start| text.find(start)).min();
        match colon.map(|at| &text[..at]) {
            Some(host) if !host.contains(['/', '=']) => (Some(host), &text[host.len() + 1..]),
            _ => (None, text),
        }
    }

    /// Whether the drive has registered no name.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.path.is_empty()
    }

    /// Whether `text` is `HOST:PATH`, `PATH` or `HOST`.
    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        let path = text.strip_prefix(&self.host).and_then(|rest| rest.strip_prefix(':')).unwrap_or(text);
        !text.is_empty() && (text == self.host || Path::new(path) == Path::new(&self.path))
    }

    /// Returns `drive HOST:PATH (id ID)`, the form in which messages refer to the drive with this
    /// name. Returns `drive ID` if the name is empty.
    #[must_use]
    pub fn describe(&self, id: DriveId) -> String {
        if self.is_empty() { format!("drive {id}") } else { format!("drive {self} (id {id})") }
    }
}

impl fmt::Display for DriveName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.path)
    }
}

/// A text does not identify one drive.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DriveNameError {
    /// No drive has this name.
    #[error("no host or drive is named '{0}'\nhint: `stria cluster status` lists them")]
    Unknown(String),
    /// Several drives have this name.
    #[error("'{text}' could mean {}\nhint: use HOST:PATH, or the drive's id", candidates.join(" or "))]
    Ambiguous {
        /// The text that was given.
        text: String,
        /// Descriptions of the drives that it matches.
        candidates: Vec<String>,
    },
}

/// The names of some drives, by their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveNames(pub BTreeMap<DriveId, DriveName>);

impl DriveNames {
    /// Returns the names of all drives that have not been removed.
    #[must_use]
    pub fn of(map: &ClusterMap) -> Self {
        let members = map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed);
        Self(members.map(|(id, drive)| (*id, drive.name.clone())).collect())
    }

    /// Returns the drive that `text` identifies. A number is always an id, and need not be known.
    ///
    /// # Errors
    /// Unless exactly one name [matches](DriveName::matches).
    pub fn find(&self, text: &str) -> Result<DriveId, DriveNameError> {
        if let Ok(id) = text.parse() {
            return Ok(DriveId(id));
        }
        let found: Vec<_> = self.0.iter().filter(|(_, name)| name.matches(text)).collect();
        match found[..] {
            [] => Err(DriveNameError::Unknown(text.to_owned())),
            [(id, _)] => Ok(*id),
            _ => Err(DriveNameError::Ambiguous {
                text: text.to_owned(),
                candidates: found.iter().map(|(id, name)| name.describe(**id)).collect(),
            }),
        }
    }

    /// Returns the drives that `texts` identify, sorted and without duplicates. Each text is one
    /// for [`Self::find`], or the name of a host, which stands for all its drives.
    ///
    /// # Errors
    /// If a text identifies neither a host nor one drive.
    pub fn find_all(&self, texts: &[impl AsRef<str>]) -> Result<Vec<DriveId>, DriveNameError> {
        let mut drives = BTreeSet::new();
        for text in texts {
            drives.extend(self.find_host_or_drive(text.as_ref())?);
        }
        Ok(Vec::from_iter(drives))
    }

    fn find_host_or_drive(&self, text: &str) -> Result<Vec<DriveId>, DriveNameError> {
        let of_host = self.0.iter().filter(|(_, name)| name.host == text).map(|(id, _)| *id);
        let of_host = Vec::from_iter(of_host);
        let is_one_host = of_host.iter().all(|id| id.host() == of_host[0].host());
        match self.find(text) {
            Err(DriveNameError::Ambiguous { .. }) if !of_host.is_empty() && is_one_host => Ok(of_host),
            found => found.map(|id| vec![id]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_is_not_taken_for_a_directory() {
        assert_eq!(DriveName::split_host("a:/mnt/d1=/dev/sda"), (Some("a"), "/mnt/d1=/dev/sda"));
        for path in ["spdk:0000:01:00.0", "spdk:trtype=tcp,subnqn=nqn.a:/b", "/mnt/a:spdk:b"] {
            assert_eq!(DriveName::split_host(&format!("a:{path}")), (Some("a"), path));
            assert_eq!(DriveName::split_host(path), (None, path));
        }
        for text in ["d1", "/mnt/a:/d1", "d1=spdk:0000:01:00.0"] {
            assert_eq!(DriveName::split_host(text), (None, text));
        }
    }

    #[test]
    fn a_drive_is_found_only_by_a_name_that_no_other_has() {
        let name = |host: &str, drive: &str| DriveName { host: host.into(), path: drive.into() };
        let names = DriveNames(BTreeMap::from([
            (DriveId(1), name("a", "/mnt/d1")),
            (DriveId(257), name("a", "/mnt/d2")),
            (DriveId(2), name("b", "/mnt/d1")),
        ]));
        for (text, id) in [("a:/mnt/d1", 1), ("/mnt/d2/", 257), ("b", 2), ("9", 9)] {
            assert_eq!(names.find(text), Ok(DriveId(id)), "{text}");
        }
        for text in ["", "b:", "b:/mnt/d2", "/mnt", "d2"] {
            assert_eq!(names.find(text), Err(DriveNameError::Unknown(text.into())));
        }
        for text in ["a", "/mnt/d1"] {
            let message = names.find(text).expect_err("ambiguous").to_string();
            assert!(message.contains("could mean drive a:/mnt/d1 (id 1) or drive "), "{message}");
        }
        assert_eq!(names.find_all(&["257", "a"]), Ok(vec![DriveId(1), DriveId(257)]));
        assert!(names.find_all(&["a", "/mnt/d1"]).is_err());
    }
}
