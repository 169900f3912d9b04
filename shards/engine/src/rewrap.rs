//! Replaces the wrapped data key of a row, and fences old key versions.
//!
//! A key version may be retired once no row uses it. A write could be prepared under that version
//! and commit behind the scan that counts its rows, so primaries refuse such commits first.

use std::{collections::BTreeSet, rc::Rc};

use serde::{Deserialize, Serialize};
use stria_env::Env;
use stria_sse::KeyEnvelope;

use crate::{
    error::EngineError,
    facets::Rewrapping,
    object::ObjectMeta,
    rewrite::{RowEdit, RowLocator},
};

/// The id of a root key, or of one version of an external key.
pub type KeyVersion = [u8; 4];

/// The key versions under which no row may be created.
#[derive(Clone, Debug, Default)]
pub struct KeyFence {
    /// The metadata epoch at which the fence was set.
    pub epoch: u64,
    /// The versions.
    pub versions: BTreeSet<KeyVersion>,
}

/// Replaces the key envelope of a row. Fails with `ConcurrentUpdate` if the row has another one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RewrapRow {
    /// The row.
    pub row: RowLocator,
    /// The present envelope.
    pub expected: Box<[u8]>,
    /// The new envelope, which must wrap the same data key.
    pub seal: Box<[u8]>,
}

impl<E: Env> Rewrapping<'_, E> {
    /// Applies the key fence of a new metadata snapshot to all later commits.
    pub fn set_key_fence(self, fence: KeyFence) {
        self.engine.0.key_fence.replace(Rc::new(fence));
    }

    /// Refuses a new row with this key envelope. No await may follow before the commit.
    pub(crate) fn check_key_fence(self, seal: &[u8]) -> Result<(), EngineError> {
        match KeyEnvelope::key_id(seal) {
            Some(id) if self.engine.0.key_fence.borrow().versions.contains(&id.0) => {
                Err(EngineError::KeyFenced)
            }
            _ => Ok(()),
        }
    }

    pub(crate) async fn rewrap_row(
        self,
        RewrapRow { row, expected, seal }: RewrapRow,
    ) -> Result<(), EngineError> {
        let edit = |meta: &mut ObjectMeta, _| {
            if meta.seal != expected {
                return Err(EngineError::ConcurrentUpdate);
            }
            self.check_key_fence(&seal)?;
            meta.seal = seal;
            Ok(RowEdit::default())
        };
        self.engine.rewrite_row(&row, edit).await
    }
}
