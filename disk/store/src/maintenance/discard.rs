//! Returns freed space to drives and file systems, in batches. See `space/discard.rs` and
//! `space/holes.rs` for the rules.

use stria_env::Env;

use crate::{error::StoreError, store::Store};

/// Maximum number of steps per volume in one call. It bounds how long other jobs wait.
const STEPS_MAX: usize = 256;
/// The same for the batches of segments that a file releases.
const RELEASES_MAX: usize = 4;

impl<E: Env> Store<E> {
    /// Discards or releases a batch of freed space, and returns its size in bytes.
    ///
    /// # Errors
    /// Device errors. The space stays usable, and is not discarded again.
    pub async fn discard_free_space(&self) -> Result<u64, StoreError> {
        let mut bytes = 0;
        for volume in &self.0.own_volumes {
            for _ in (0..STEPS_MAX).take_while(|_| volume.is_discard_due()) {
                self.check_running()?;
                bytes += volume.discard_next().await?;
            }
            for _ in (0..RELEASES_MAX).take_while(|_| self.check_running().is_ok()) {
                match volume.release_spare_segments().await? {
                    0 => break,
                    released => bytes += released,
                }
            }
        }
        Ok(bytes)
    }
}
