//! Finds the drive that a command names as `HOST:PATH`.

use stria_placement::{DriveName, DriveNames};

use super::{DriveError, DriveManager, commands::refused};
use crate::admin::drives::DriveChange;

impl DriveManager {
    /// Returns the id with which `change` continues: `given_id` if `name` is a directory of this
    /// host, and otherwise that of another host's drive, which can only be removed from here.
    pub(super) fn resolve_name(
        &self,
        change: DriveChange,
        name: &DriveName,
        own_host: &str,
        given_id: Option<u16>,
    ) -> Result<Option<u16>, DriveError> {
        let text = name.to_string();
        let mut named =
            self.cluster().map(|cluster| DriveNames::of(&cluster.state().cluster)).unwrap_or_default();
        named.0.retain(|_, other| other.matches(&text));
        // The hosts of one machine share a name, so a drive's id decides where it is known.
        let is_local =
            if named.0.is_empty() { name.host == own_host } else { named.0.keys().any(|id| self.owns(*id)) };
        match change {
            DriveChange::Remove if !is_local || named.0.keys().any(|id| !self.owns(*id)) => {
                named.0.retain(|id, _| given_id.is_none_or(|given| given == id.0));
                named.find(&text).map(|id| Some(id.0)).or_else(|error| refused(error.to_string()))
            }
            _ if is_local => Ok(given_id),
            _ => refused(format!(
                "{name} does not belong to this host, which is {own_host} (id {})\nhint: run the command on the drive's host, or choose that host with --admin-listen",
                self.host.id
            )),
        }
    }
}
