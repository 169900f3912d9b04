//! Takes, renews and releases the backup holds of all volumes of a core together.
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
    /// Takes a hold for backup `id`: space freed on this core's volumes is not reused from now on.
    /// A backup must do this on every core before it takes the first image, because rows may
    /// reference bodies on other cores' volumes.
    ///
    /// # Errors
    /// See [`BackupHoldError`].
    pub async fn begin_backup_hold(&self, id: u64) -> Result<(), BackupHoldError> {
        self.check_present().map_err(|_| BackupHoldError::VolumeMissing)?;
        if !self.is_started() || !self.rows_are_local() {
            // While rows migrate between cores, images taken at different times would be
            // inconsistent.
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
            // Wait for a device map write in progress. It may free a segment, which must then not
            // be in the image.
            drop(volume.take_map_writer().await);
        }
        Ok(())
    }

    /// Whether a backup is copying this core's volumes.
    #[must_use]
    pub fn has_backup_hold(&self) -> bool {
        self.0.own_volumes.iter().any(Volume::has_backup_hold)
    }

    /// Extends the hold of backup `id` by `BACKUP_HOLD_TTL_NS`.
    ///
    /// # Errors
    /// `Ended` if the hold has expired.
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

    /// Releases the hold of backup `id` and frees the withheld space.
    ///
    /// # Errors
    /// `Ended` if the hold had already expired. The data copied since then may be inconsistent.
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

    /// Ends a backup hold that was not renewed in time, or that withholds space from a nearly full
    /// volume. Returns the reason if it ended one.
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
                () if now_ns >= until_ns => Some("the backup command stopped renewing its hold"),
                () if is_in_the_way() => Some("the volume is nearly full and needs the space"),
                () => None,
            }
        })?;
        self.free_held_extents();
        Some(why)
    }

    /// The current images of this core's volumes. They stay valid for as long as every core keeps
    /// its backup hold.
    #[must_use]
    pub fn images(&self) -> Vec<VolumeImage> {
        let ends = self.0.log.borrow().ends();
        let image = |(nth, volume): (usize, &Volume<E>)| {
            let mut map = volume.map();
            if nth == 0 {
                seal(&mut map, &ends);
            }
            for segment in &mut map.segments {
                // A segment that is still open here is the next one that the log will use, and has
                // no frames yet.
                if let Segment::Log { end: end @ None, .. } = segment {
                    *end = Some(0);
                }
            }
            VolumeImage::new(&volume.info(), &map)
        };
        self.0.own_volumes.iter().enumerate().map(image).collect()
    }
}
