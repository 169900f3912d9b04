//! Opens a version for background work that reads its bodies.

use stria_base::history::AsOf;
use stria_engine::{
    EngineError,
    calls::{FindPart, FoundBody, FoundPart, Lookup, ObjectLocator, ReadRange},
    keys,
    object::{ObjectMeta, VersionSelector},
};
use stria_env::Env;
use stria_pg::{PgClient, PinGuard};

/// A version whose bodies stay in place until this is dropped.
pub struct PinnedVersion<E: Env> {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The metadata of the version.
    pub meta: ObjectMeta,
    /// The number and metadata of each part; empty for an object that was put in one piece.
    pub parts: Vec<(u16, ObjectMeta)>,
    body: FoundBody,
    _pin: Option<PinGuard<E>>,
}

impl<E: Env> PinnedVersion<E> {
    /// Returns the delete marker that `meta` describes. It has no body.
    #[must_use]
    pub fn of_delete_marker(locator: &ObjectLocator, meta: ObjectMeta) -> Self {
        Self { locator: locator.clone(), meta, parts: Vec::new(), body: FoundBody::None, _pin: None }
    }

    /// Opens a version that is no delete marker, in the present or in the state `as_of`.
    ///
    /// # Errors
    /// Those of [`Lookup`] and [`FindPart`].
    pub async fn find(
        gateway: &PgClient<E>,
        locator: &ObjectLocator,
        version: VersionSelector,
        as_of: Option<AsOf>,
    ) -> Result<Self, EngineError> {
        let lookup = Lookup { locator: locator.clone(), version, body: true, range: ReadRange::All };
        let found = gateway.look_up(lookup, as_of).await?;
        let pin = PinGuard::for_lookup(gateway, locator.pg, &found);
        let mut parts = Vec::new();
        if let Some(table) = &found.meta.parts {
            for number in table.numbers() {
                let find = FindPart { locator: locator.clone(), id: table.id, number, range: ReadRange::All };
                parts.push((number, gateway.call(locator.pg, find).await?.meta));
            }
        }
        Ok(Self { locator: locator.clone(), meta: found.meta, parts, body: found.body, _pin: pin })
    }

    /// The metadata of each body: of the parts, or else of the version itself.
    #[must_use]
    pub fn bodies(&self) -> Vec<&ObjectMeta> {
        if self.parts.is_empty() {
            vec![&self.meta]
        } else {
            self.parts.iter().map(|(_, meta)| meta).collect()
        }
    }

    /// Returns the body at `index` of [`Self::bodies`], and the rows that may reference it.
    ///
    /// # Errors
    /// Those of [`FindPart`].
    pub async fn find_body(
        &self,
        gateway: &PgClient<E>,
        index: usize,
    ) -> Result<(FoundPart, Vec<Box<[u8]>>), EngineError> {
        let locator = &self.locator;
        let Some((table, &(number, _))) = self.meta.parts.as_ref().zip(self.parts.get(index)) else {
            let whole = FoundPart { meta: self.meta.clone(), body: self.body.clone() };
            return Ok((whole, locator.rows(&self.meta)));
        };
        let find = FindPart { locator: locator.clone(), id: table.id, number, range: ReadRange::All };
        Ok((gateway.call(locator.pg, find).await?, vec![keys::part(locator.bucket, table.id, number)]))
    }
}
