//! Quarantines of all volumes of a core: they begin, are renewed and end together.
//!
//! Runs on the core that owns the volumes.

use stria_env::Env;

use crate::{
    space::{
        backup_hold::{BACKUP_HOLD_TTL_NS, BackupHold, BackupHoldError, VolumeImage},
        map::Segment,
        volume::{Volume, seal},
    },
    store::Store,
};

impl<E: Env> Store<E> {
    /// From now on space that comes free on this core's volumes goes to quarantine, for the backup `id`. A backup begins this on
    /// every core before it takes the first image, because rows may name bodies on volumes of other cores.
    ///
    /// # Errors
    /// See [`BackupHoldError`].
    pub async fn begin_backup_hold(&self, id: u64) -> Result<(), BackupHoldError> {
        self.check_present().map_err(|_| BackupHoldError::VolumeMissing)?;
        if !self.is_started() || !self.rows_are_local() {
            // While rows move between cores, no two images of different instants fit together.
            return Err(BackupHoldError::Starting);
        }
        if self.has_backup_hold() {
            return Err(BackupHoldError::Busy);
        }
        let until_ns = self.0.env.mono_ns() + BACKUP_HOLD_TTL_NS;
        for volume in &self.0.own_volumes {
            *volume.backup_hold.borrow_mut() =
                Some(BackupHold { id, until_ns, extents: Vec::new(), bytes: 0 });
        }
        for volume in &self.0.own_volumes {
            // A write of the device map that began before may free a segment, which must not be in the image then.
            drop(volume.take_map_writer().await);
        }
        Ok(())
    }

    /// Whether a backup copies this core's volumes.
    #[must_use]
    pub fn has_backup_hold(&self) -> bool {
        self.0.own_volumes.iter().any(Volume::has_backup_hold)
    }

    /// Lets the quarantine for the backup `id` last another `BACKUP_HOLD_TTL_NS`.
    ///
    /// # Errors
    /// `Ended` when the quarantine has ended.
    pub fn renew_backup_hold(&self, id: u64) -> Result<(), BackupHoldError> {
        let until_ns = self.0.env.mono_ns() + BACKUP_HOLD_TTL_NS;
        for volume in &self.0.own_volumes {
            match &mut *volume.backup_hold.borrow_mut() {
                Some(backup_hold) if backup_hold.id == id => backup_hold.until_ns = until_ns,
                _ => return Err(BackupHoldError::Ended),
            }
        }
        Ok(())
    }

    /// Ends the quarantine of the backup `id` and frees what was in it.
    ///
    /// # Errors
    /// `Ended` when it had ended before: what was copied since may be torn.
    pub fn end_backup_hold(&self, id: u64) -> Result<(), BackupHoldError> {
        self.renew_backup_hold(id)?;
        self.free_held_extents();
        Ok(())
    }

    fn free_held_extents(&self) {
        for volume in &self.0.own_volumes {
            let backup_hold = volume.backup_hold.take();
            backup_hold.iter().for_each(|backup_hold| volume.free(&backup_hold.extents));
        }
    }

    /// Ends a quarantine whose backup is gone, or that keeps a nearly full volume from having room again. Returns the
    /// reason in words; `None` when no quarantine was ended.
    pub fn expire_backup_hold(&self) -> Option<&'static str> {
        let now_ns = self.0.env.mono_ns();
        let why = self.0.own_volumes.iter().find_map(|volume| {
            let backup_hold = volume.backup_hold.borrow();
            let (until_ns, bytes) = backup_hold.as_ref().map(|found| (found.until_ns, found.bytes))?;
            let is_in_the_way = || {
                let gains = bytes >= volume.geometry.segment_bytes()
                    || self.segment_worth_compacting(volume).is_some();
                volume.is_low() && gains
            };
            match () {
                () if now_ns >= until_ns => Some("its command is gone"),
                () if is_in_the_way() => Some("the volume is nearly full and needs the space"),
                () => None,
            }
        })?;
        self.free_held_extents();
        Some(why)
    }

    /// The images of this core's volumes as they are now. They can be copied while every core has a quarantine.
    #[must_use]
    pub fn images(&self) -> Vec<VolumeImage> {
        let ends = self.0.log.borrow().ends();
        let image = |(nth, volume): (usize, &Volume<E>)| {
            let mut map = volume.map();
            if nth == 0 {
                seal(&mut map, &ends);
            }
            for segment in &mut map.segments {
                // A log segment that is still open here is the one in which the log goes on next: it has no frame yet.
                if let Segment::Log { end: end @ None, .. } = segment {
                    *end = Some(0);
                }
            }
            VolumeImage::new(&volume.info(), &map)
        };
        self.0.own_volumes.iter().enumerate().map(image).collect()
    }
}
