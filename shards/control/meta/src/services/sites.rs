//! Sites: whole stores or clusters that share their buckets and accounts.
//!
//! The shared state has one writer, the *primary site*. The others forward their commands to it,
//! fetch a [`SharedDelta`] or its whole [`SharedState`], and apply that through their own
//! consensus. A [`SitePosition`] orders the states, so any site can pass the newest one on.
//! Last-writer-wins would not do here, because it could revive a revoked access key.
//!
//! Bucket ids are local. Across sites a bucket is identified by its name and creation time.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use stria_accounts::{Accounts, Quota};
use stria_base::SiteName;

use super::{
    LedgerReservation, Remote, ServiceChange, ServiceError, Services, SharedDelta, ledger_names,
    site_members::{add_site, force_promotion, log_replaced_records, promote, removable_site, remove_site},
};
use crate::state::{Bucket, BucketRecord, Command, Compile, MetaError, Snapshot};

/// The largest number of sites in a mesh.
pub const SITES_MAX: usize = 8;
pub(super) const VERSIONING_ENABLED: (&str, &str) = ("versioning", "<Status>Enabled</Status>");

/// The sites that serve a bucket's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SiteMode {
    /// Every site reads and writes its own copy.
    Active,
    /// Every site reads its own copy, and writes go to the home site.
    Home,
    /// Only the home site has the objects.
    Local,
}

/// A bucket's place among the sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SitePlacement {
    /// The mode.
    pub mode: SiteMode,
    /// The home site.
    pub home: SiteName,
}

impl SitePlacement {
    /// Whether the placement outlasts the last link. It does if the operator has chosen its mode,
    /// so that the next link does not copy what was to stay here.
    pub(super) fn is_kept_without_peers(&self) -> bool {
        self.mode != SiteMode::Active
    }
}

/// A member of the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// The URL of its S3 port.
    pub url: String,
    /// Further certificates to trust for that URL, as PEM.
    pub ca_pem: Option<String>,
    /// Whether the site refuses the writes of clients.
    pub is_read_only: bool,
    /// Whether the site is being removed. It refuses the writes of clients meanwhile.
    pub is_leaving: bool,
    /// The public key of the site, in hexadecimal.
    pub public_key: String,
}

/// Orders shared states. A higher term wins, then the primary's name, then its count of changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SitePosition {
    /// Rises with every promotion.
    pub term: u64,
    /// The primary site.
    pub primary: SiteName,
    /// Rises with every change of the shared state.
    pub version: u64,
}

impl SitePosition {
    pub(super) fn is_same_term(self, other: Self) -> bool {
        (self.term, self.primary) == (other.term, other.primary)
    }
}

/// The membership of a mesh, which all its sites share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteMesh {
    /// The position of the shared state.
    pub position: SitePosition,
    /// All sites, including this one.
    pub members: BTreeMap<SiteName, Site>,
    /// The public keys of the removed sites, so that one which returns learns of its removal.
    pub removed: BTreeMap<SiteName, String>,
    /// The names that the ledgers of all sites have reserved.
    pub ledgers: BTreeMap<String, LedgerReservation>,
    /// Changes whenever every site must send all its versions again.
    pub resyncs: u64,
    /// The account as whose root user the operator of every site acts.
    pub operator_account: String,
    /// The canonical id of that account.
    pub operator_id: String,
}

/// A planned promotion that the primary is preparing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The next primary.
    pub to: SiteName,
    /// Until this time, in milliseconds since 1970, the primary accepts no writes as a home site.
    pub until_ms: u64,
}

/// This store's view of the sites.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sites {
    /// The name of this site.
    pub local: SiteName,
    /// The private key of this site, encrypted.
    pub sealed_key: String,
    /// Whether the others have removed this site.
    pub is_removed: bool,
    /// The membership.
    pub mesh: SiteMesh,
    /// The local epoch at which `mesh.resyncs` last changed.
    pub resync_epoch: u64,
    /// The promotion in progress, if any.
    pub handover: Option<Handover>,
}

impl Sites {
    /// The other sites.
    pub fn peers(&self) -> impl Iterator<Item = (SiteName, &Site)> {
        self.mesh.members.iter().filter(|(name, _)| **name != self.local).map(|(name, site)| (*name, site))
    }

    /// Whether this site refuses the writes of clients.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.is_leaving() || self.as_secondary().is_some_and(|site| site.is_read_only)
    }

    /// Whether this site is being removed, or has been.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.is_removed || self.as_secondary().is_some_and(|site| site.is_leaving)
    }

    fn as_secondary(&self) -> Option<&Site> {
        self.mesh.members.get(&self.local).filter(|_| !self.is_primary())
    }

    /// Whether this site is the primary.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.mesh.position.primary == self.local
    }
}

impl Services {
    /// The sites, if this store currently has a peer.
    #[must_use]
    pub fn linked_sites(&self) -> Option<&Arc<Sites>> {
        self.sites.as_ref().filter(|sites| sites.mesh.members.len() > 1)
    }

    /// Whether this site is the bucket's home, as it is for a bucket that no other site knows.
    #[must_use]
    pub fn is_home_of(&self, bucket: &BucketRecord) -> bool {
        bucket
            .services
            .placement
            .zip(self.sites.as_ref())
            .is_none_or(|(placement, sites)| placement.home == sites.local)
    }
}

/// The fields of a bucket's record that all sites share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of `BucketRecord`")]
pub struct SharedBucket {
    pub name: String,
    pub created_ms: u64,
    pub owner: String,
    pub region: String,
    /// The number of PGs for a site that does not have the bucket yet.
    pub pgs: u16,
    pub configs: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub authors: BTreeMap<String, stria_accounts::Author>,
    pub creator: Option<String>,
    pub quota: Option<Quota>,
    pub is_deleting: bool,
    pub placement: SitePlacement,
}

impl SharedBucket {
    /// Returns `None` if only this site knows the bucket.
    pub(super) fn of(bucket: &Arc<Bucket>) -> Option<Self> {
        let placement = bucket.services.placement?;
        let BucketRecord {
            name, created_ms, owner, region, pgs, configs, creator, quota, is_deleting, ..
        } = bucket.record().clone();
        Some(Self {
            authors: bucket.services.authors.clone(),
            name,
            created_ms,
            owner,
            region,
            pgs,
            configs,
            creator,
            quota,
            is_deleting,
            placement,
        })
    }
}

/// Everything that the sites share. Its secrets are encrypted with the keys of whoever holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedState {
    /// The membership.
    pub mesh: SiteMesh,
    /// The buckets.
    pub buckets: Vec<SharedBucket>,
    /// The stored records of all accounts, by key.
    pub accounts: BTreeMap<String, serde_json::Value>,
}

/// A change of the sites.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteChange {
    /// Makes this store the primary and only member of a mesh, with this encrypted private key.
    Found(SiteMesh, String),
    /// Adds a site, or updates one.
    Add(SiteName, Site),
    /// Starts or cancels the removal of a site.
    SetLeaving(SiteName, bool),
    /// Records that the others have removed this site.
    NoteOwnRemoval,
    /// Removes a site. The primary becomes the home of its buckets.
    Remove(SiteName),
    /// Makes every site send all its versions again.
    Resync,
    /// Sets the placement of the bucket with this name.
    Place(String, SitePlacement),
    /// Applies a `CreateBucket` that this other site has forwarded, and makes that site the home.
    CreateFor(SiteName, Box<Command>),
    /// Reserves a name for a ledger, unless a bucket or another ledger has it.
    ReserveName(String, LedgerReservation),
    /// Frees a name, if it still has this reservation.
    ReleaseName(String, LedgerReservation),
    /// Starts or cancels the preparation of a planned promotion.
    SetHandover(Option<Handover>),
    /// Ends a planned promotion by making this other site the primary.
    HandOver(SiteName),
    /// Makes this site the primary without the consent of the present one. A site that was removed
    /// continues alone.
    ForcePromotion,
    /// Joins a mesh under this name, replacing this store's accounts. A new member also gets its
    /// encrypted private key.
    Join(SiteName, SharedState, Option<String>),
    /// Applies a state from another site, unless it is outdated.
    Sync(SharedState),
    /// Applies changes from another site, unless this site has left their base.
    Patch(SharedDelta),
}

impl From<SiteChange> for Command {
    fn from(change: SiteChange) -> Self {
        ServiceChange::Sites(change).into()
    }
}

impl Snapshot {
    /// Whether `command` changes state that the sites share, and so belongs to the primary site.
    #[must_use]
    pub fn is_shared(&self, command: &Command) -> bool {
        let is_placed =
            |name: &String| self.buckets.get(name).is_some_and(|it| it.services.placement.is_some());
        self.services.sites.is_some()
            && match command {
                Command::CreateBucket { .. } | Command::Account(_) => true,
                Command::BeginDeletion { name, .. }
                | Command::EndDeletion { name, .. }
                | Command::SetConfig { bucket: name, .. }
                | Command::SetQuota { bucket: name, .. } => is_placed(name),
                Command::Service(change) => matches!(
                    &**change,
                    ServiceChange::Sites(
                        SiteChange::Add(..)
                            | SiteChange::SetLeaving(..)
                            | SiteChange::Remove(_)
                            | SiteChange::Resync
                            | SiteChange::Place(..)
                            | SiteChange::CreateFor(..)
                            | SiteChange::ReserveName(..)
                            | SiteChange::ReleaseName(..)
                            | SiteChange::SetHandover(_)
                            | SiteChange::HandOver(_)
                    )
                ),
                Command::SkipBucketIds { .. }
                | Command::Cluster(_)
                | Command::Lock { .. }
                | Command::Reshard { .. } => false,
            }
    }

    pub(crate) fn check_is_primary_site(&self) -> Result<(), ServiceError> {
        self.services
            .sites
            .iter()
            .all(|sites| sites.is_primary())
            .then_some(())
            .ok_or(ServiceError::NotPrimary)
    }

    pub(crate) fn count_shared_change(&mut self) {
        if let Ok(sites) = self.sites_mut() {
            sites.mesh.position.version += 1;
        }
    }

    pub(super) fn sites_mut(&mut self) -> Result<&mut Sites, ServiceError> {
        Arc::make_mut(&mut self.services).sites.as_mut().map(Arc::make_mut).ok_or(ServiceError::NoSuchSite)
    }

    /// Returns the state that other sites need; `None` if this store has no sites.
    #[must_use]
    pub fn shared_state(&self) -> Option<SharedState> {
        let records = self.accounts.changed_since(&Accounts::default()).into_iter();
        Some(SharedState {
            mesh: self.services.sites.as_ref()?.mesh.clone(),
            buckets: self.buckets.values().filter_map(SharedBucket::of).collect(),
            accounts: records
                .filter_map(|(key, text)| Some((key, serde_json::from_slice(&text?).ok()?)))
                .collect(),
        })
    }

    /// Makes a new bucket of a linked site replicated and versioned.
    pub(crate) fn with_site_defaults(&self, mut record: BucketRecord) -> BucketRecord {
        if let Some(sites) = self.services.linked_sites() {
            record.configs.insert(VERSIONING_ENABLED.0.into(), VERSIONING_ENABLED.1.into());
            record.services.placement = Some(SitePlacement { mode: SiteMode::Active, home: sites.local });
            record.services.created_epoch = self.epoch + 1;
        }
        record
    }

    pub(super) fn change_sites(&mut self, change: &SiteChange, compile: Compile) -> Result<(), MetaError> {
        match change {
            SiteChange::Found(mesh, sealed_key) if self.services.sites.is_none() => {
                let home = mesh.position.primary;
                self.set_sites(home, mesh, sealed_key);
                self.place_all(compile, |placement| placement.map(|it| SitePlacement { home, ..it }));
            }
            SiteChange::Found(..) => {}
            SiteChange::SetLeaving(name, is_leaving) => removable_site(self, *name)?.is_leaving = *is_leaving,
            SiteChange::NoteOwnRemoval => self.sites_mut()?.is_removed = true,
            SiteChange::Add(name, site) => add_site(self, *name, site, compile)?,
            SiteChange::Remove(name) => remove_site(self, *name, compile)?,
            SiteChange::Resync => self.request_site_resync()?,
            SiteChange::Place(name, placement) => {
                if self.services.sites.is_some() {
                    self.check_member(placement.home)?;
                }
                let bucket = self.buckets.get(name).cloned().ok_or(MetaError::NoSuchBucket)?;
                let is_kept = self.services.linked_sites().is_some() || placement.is_kept_without_peers();
                self.place(&bucket, is_kept.then_some(*placement), compile);
            }
            SiteChange::CreateFor(home, create) => {
                let Command::CreateBucket { name, .. } = &**create else {
                    return Err(MetaError::Invalid("only the creation of a bucket has a home"));
                };
                self.check_member(*home)?;
                *self = Self { epoch: self.epoch - 1, ..self.clone() }.apply_locally(create, compile)?;
                let placement = SitePlacement { mode: SiteMode::Active, home: *home };
                self.place(&self.buckets[name].clone(), Some(placement), compile);
            }
            SiteChange::ReserveName(name, reservation) => ledger_names::reserve(self, name, *reservation)?,
            SiteChange::ReleaseName(name, reservation) => ledger_names::release(self, name, *reservation)?,
            SiteChange::SetHandover(handover) => self.sites_mut()?.handover = *handover,
            SiteChange::HandOver(next) => promote(self, *next, compile)?,
            SiteChange::ForcePromotion => force_promotion(self, compile)?,
            SiteChange::Join(name, state, sealed_key) => {
                self.join(*name, state, sealed_key.as_deref(), compile)?
            }
            SiteChange::Sync(state) if state.mesh.position > self.sites_mut()?.mesh.position => {
                let before = self.clone();
                self.apply_shared_state(state, compile)?;
                log_replaced_records(&before, self);
            }
            SiteChange::Patch(delta) if delta.base == self.sites_mut()?.mesh.position => {
                self.apply_shared_delta(delta, compile)?
            }
            SiteChange::Sync(_) | SiteChange::Patch(_) => {}
        }
        Ok(())
    }

    fn set_sites(&mut self, local: SiteName, mesh: &SiteMesh, sealed_key: &str) {
        let (mesh, sealed_key) = (mesh.clone(), sealed_key.to_owned());
        let sites = Sites { local, sealed_key, is_removed: false, mesh, resync_epoch: 0, handover: None };
        Arc::make_mut(&mut self.services).sites = Some(Arc::new(sites));
    }

    pub(super) fn check_member(&mut self, name: SiteName) -> Result<(), ServiceError> {
        self.sites_mut()?.mesh.members.get(&name).map(drop).ok_or(ServiceError::NoSuchSite)
    }

    pub(super) fn request_site_resync(&mut self) -> Result<(), ServiceError> {
        let (epoch, sites) = (self.epoch, self.sites_mut()?);
        (sites.mesh.resyncs, sites.resync_epoch) = (sites.mesh.resyncs + 1, epoch);
        Ok(())
    }

    /// Sets a bucket's placement, and enables versioning if it is replicated.
    pub(super) fn place(&mut self, bucket: &Bucket, placement: Option<SitePlacement>, compile: Compile) {
        // A ledger has one order and one key, so it stays at the site that created it.
        if bucket.services.ledger.is_some() {
            return;
        }
        let mut record = bucket.record().clone();
        record.services.placement = placement;
        if record.services.is_replicated_between_sites() && !bucket.services.is_replicated_between_sites() {
            record.configs.insert(VERSIONING_ENABLED.0.into(), VERSIONING_ENABLED.1.into());
            record.services.replicated_epoch = self.epoch;
        }
        self.put_bucket(Bucket::new(record, compile));
    }

    /// Changes the placement of every bucket for which `change` returns another one.
    pub(super) fn place_all(
        &mut self,
        compile: Compile,
        change: impl Fn(Option<SitePlacement>) -> Option<SitePlacement>,
    ) {
        for bucket in self.buckets.clone().values() {
            let placement = change(bucket.services.placement);
            if placement != bucket.services.placement {
                self.place(bucket, placement, compile);
            }
        }
    }

    fn join(
        &mut self,
        name: SiteName,
        state: &SharedState,
        sealed_key: Option<&str>,
        compile: Compile,
    ) -> Result<(), MetaError> {
        let is_member = self.services.linked_sites().is_some_and(|sites| {
            sites.local == name && sites.mesh.operator_account == state.mesh.operator_account
        });
        let Some(sealed_key) = sealed_key else {
            let stranger = ServiceError::Conflict("The joining site is not a member of this mesh.");
            return if is_member {
                self.change_sites(&SiteChange::Sync(state.clone()), compile)
            } else {
                Err(stranger.into())
            };
        };
        let is_repeated =
            self.services.sites.as_ref().is_some_and(|sites| sites.mesh.position == state.mesh.position);
        if is_member && is_repeated {
            return Ok(());
        }
        if let Some(why) = self.reason_not_to_join() {
            return Err(ServiceError::Conflict(why).into());
        }
        for remote in std::mem::take(&mut Arc::make_mut(&mut self.services).remotes).into_values() {
            Arc::make_mut(&mut self.services)
                .insert_remote(Remote { owner: state.mesh.operator_id.clone(), ..Remote::clone(&remote) });
        }
        self.set_sites(name, &state.mesh, sealed_key);
        self.apply_shared_state(state, compile)
    }

    /// Says why this store cannot join a mesh, if it has anything that joining would replace.
    #[must_use]
    pub fn reason_not_to_join(&self) -> Option<&'static str> {
        let has_users = self.accounts.all().any(|it| !it.entities.is_empty() || !it.keys.is_empty());
        match () {
            () if !self.buckets.is_empty() => Some("The joining site must have no buckets."),
            () if has_users || self.accounts.all().count() > 1 => {
                Some("The joining site must have no users, access keys or further accounts.")
            }
            () => None,
        }
    }
}
