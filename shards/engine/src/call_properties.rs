//! Properties of calls and replies that replication needs, without knowing each kind of call.

use stria_base::DataId;
use stria_store::{ExtentBody, NewBody, SpaceLevel};

use crate::{
    Call, Reply,
    calls::{BatchOutcome, Pin},
    expire::VersionState,
    history::CutStep,
    object::{VersionSelector, Versioning},
    quota::ReservationId,
    tier::{BodyMove, MoveBody, RestoreOutcome},
};

impl Call {
    /// Returns the free space that each replica needs for this call, or `None` if it only reads.
    /// The match is exhaustive, so that every new call has to be classified.
    fn write_class(&self) -> Option<SpaceLevel> {
        use Call::*;
        Some(match self {
            Lookup(_) | LookupOnReplica(_) | FindPart(_) | FindUpload(_) | GetLayout(_) => return None,
            LookupAsOf(_) | List(_) | ListParts(_) | IsEmpty(_) => return None,
            TakeCut(call) if !matches!(call.step, CutStep::Commit(..)) => return None,
            GetQueues(_) | ListFailedJobs(_) | ListPendingJobs(_) | ReadChanges(_) | PollWatch(_)
            | ListConflicts(_) => {
                return None;
            }
            GetLedgerHead(_) | ReadEntries(_) | ReadHashes(_) | ReadSegments(_) => return None,
            ListSegments(_) | SumSegments(_) | RunTierPass(_) | SurveyRows(_) => return None,
            AwaitReplicas(_) | ScanRows(_) | SumHistory(_) => return None,
            AttributedWrite(call) => return call.write.write_class(),

            PutObject(_) | PutObjectEarly(_) | PutVersion(_) | PutPart(_) | WriteBatch(_) => SpaceLevel::All,
            AppendEntry(_) | PutReplica(_) | ImportRow(_) | RestoreRows(_) | ReplaceBody(_) => {
                SpaceLevel::All
            }
            MoveBody(call) if matches!(call.change, BodyMove::Fetch(..)) => SpaceLevel::All,

            CreateUpload(_) | UpdateMetadata(_) | MergeReplica(_) | CloseSegment(_) => SpaceLevel::Rows,
            MoveBody(_) | RestoreObject(_) | UpdateSegment(_) | RewrapRow(_) => SpaceLevel::Rows,
            CommitLayout(_) | ReportRead(_) | CopyInPlace(_) => SpaceLevel::Rows,
            OpenLayout(call) => call.space,
            CommitPack(_) => SpaceLevel::Packs,
            // These two add a delete marker.
            DeleteVersion(call) if call.version == VersionSelector::Current => SpaceLevel::Rows,
            Expire(call) if call.state == VersionState::Current && call.mode != Versioning::Off => {
                SpaceLevel::Rows
            }

            DeleteObject(_) | DeleteVersion(_) | DeleteReplica(_) | Expire(_) => SpaceLevel::Deletions,
            CompleteUpload(_) | AbortUpload(_) | CancelLayout(_) | ReapLayouts(_) => SpaceLevel::Deletions,
            MaintainQueue(_) | ExpireSiteRows(_) | CollectHistory(_) => SpaceLevel::Deletions,
            // A full store must still be able to take a backup.
            TakeCut(_) => SpaceLevel::Deletions,
            // These are never replicated.
            Unpin(_)
            | FindCopy(_)
            | RequestBodyCheck(_)
            | Allocate(_)
            | Release(_)
            | Relocate(_)
            | GetMigrationPhase(_)
            | GetReferencedSpace(_)
            | ReserveQuota(_)
            | ReleaseQuota(_)
            | FreezeAllotment(_)
            | SetAllotment(_)
            | GetBucketUsage(_) => SpaceLevel::Deletions,
        })
    }

    /// Whether the call only serves an S3 read, so that nothing irreversible rests on its result.
    #[must_use]
    pub fn is_client_read(&self) -> bool {
        use Call::*;
        matches!(self, Lookup(_) | FindPart(_) | FindUpload(_) | GetLayout(_))
            || matches!(self, LookupAsOf(_) | List(_) | ListParts(_))
    }

    /// Whether the call changes nothing, and so may be cancelled or repeated at any point.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.write_class().is_none()
    }

    /// Returns the free space that each replica needs for this call.
    #[must_use]
    pub fn required_space(&self) -> SpaceLevel {
        self.write_class().unwrap_or(SpaceLevel::Deletions)
    }

    fn body_mut(&mut self) -> Option<&mut NewBody> {
        match self {
            Self::PutObject(call) => Some(&mut call.body),
            Self::PutObjectEarly(call) => Some(&mut call.put.body),
            Self::PutVersion(call) => Some(&mut call.body),
            Self::PutPart(call) => Some(&mut call.body),
            Self::ImportRow(call) => Some(&mut call.body),
            Self::RestoreRows(call) => Some(&mut call.rows.first_mut()?.body),
            Self::AppendEntry(call) => Some(&mut call.put.body),
            Self::PutReplica(call) => Some(&mut call.body),
            Self::AttributedWrite(call) => call.write.body_mut(),
            Self::ReplaceBody(call) => Some(&mut call.body),
            Self::CommitPack(call) => Some(&mut call.pack),
            Self::MoveBody(MoveBody { change: BodyMove::Fetch(_, body), .. }) => Some(body),
            _ => None,
        }
    }

    /// Returns the body in extents that the call attaches to a row, if it has one.
    pub fn extent_body_mut(&mut self) -> Option<&mut ExtentBody> {
        if let NewBody::Extents(body) = self.body_mut()? { Some(body) } else { None }
    }

    /// Returns the id of the erasure-coded body that the call attaches to a row, if it has one.
    pub fn coded_body_id(&mut self) -> Option<DataId> {
        if let NewBody::Coded { body, .. } = self.body_mut()? { Some(body.id) } else { None }
    }

    /// Returns the id of the new coded body that the call attaches to a row, and its sealed slots
    /// as a bit mask.
    pub fn sealed_fragments(&mut self) -> Option<(DataId, u32)> {
        if let NewBody::Coded { body, sealed } = self.body_mut()? {
            Some((body.id, (*sealed)?))
        } else {
            None
        }
    }

    /// Removes the call's quota reservation and returns it, if it has one.
    pub fn take_reservation(&mut self) -> Option<ReservationId> {
        match self {
            Self::PutObject(call) => call.reservation.take(),
            Self::PutObjectEarly(call) => call.put.reservation.take(),
            Self::PutVersion(call) => call.reservation.take(),
            Self::PutPart(call) => call.reservation.take(),
            Self::AppendEntry(call) => call.put.reservation.take(),
            Self::PutReplica(call) => call.reservation.take(),
            Self::AttributedWrite(call) => call.write.take_reservation(),
            _ => None,
        }
    }
}

impl Reply {
    /// Returns the pin that the reply hands over to its receiver, if there is one.
    #[must_use]
    pub fn pin(&self) -> Option<Pin> {
        match self {
            Self::Lookup(Ok(found)) | Self::LookupAsOf(Ok(found)) | Self::LookupOnReplica(Ok(found)) => {
                found.pin
            }
            _ => None,
        }
    }

    /// Whether the reply tells a client that some rows do not exist, as every listing does.
    #[must_use]
    pub fn reports_absence(&self) -> bool {
        use crate::EngineError::{NoSuchKey, NoSuchUpload, NoSuchVersion};
        matches!(self, Self::List(_) | Self::ListParts(_))
            || matches!(self.error(), Some(NoSuchKey | NoSuchVersion | NoSuchUpload))
    }

    /// Whether the reply reports that the call has changed rows.
    #[must_use]
    pub fn reports_change(&self) -> bool {
        match self {
            Self::DeleteObject(Ok(deleted)) | Self::DeleteVersion(Ok(deleted)) => {
                deleted.existed || deleted.is_delete_marker
            }
            Self::AttributedWrite(Ok(reply)) => reply.reports_change(),
            Self::PutObject(Ok(_))
            | Self::PutReplica(Ok(()))
            | Self::AppendEntry(Ok(_))
            | Self::PutObjectEarly(Ok(_))
            | Self::PutVersion(Ok(_))
            | Self::CopyInPlace(Ok(_))
            | Self::Expire(Ok(true))
            | Self::UpdateMetadata(Ok(_))
            | Self::ImportRow(Ok(()))
            | Self::RestoreRows(Ok(()))
            | Self::WriteBatch(Ok(BatchOutcome::Committed))
            | Self::CreateUpload(Ok(_))
            | Self::PutPart(Ok(_))
            | Self::CompleteUpload(Ok(_))
            | Self::OpenLayout(Ok(()))
            | Self::CommitLayout(Ok(()))
            | Self::CommitPack(Ok(_))
            | Self::CancelLayout(Ok(true))
            | Self::ReapLayouts(Ok(1..))
            | Self::ReplaceBody(Ok(()))
            | Self::MoveBody(Ok(()))
            | Self::RestoreObject(Ok(RestoreOutcome::Started | RestoreOutcome::Extended))
            | Self::UpdateSegment(Ok(()))
            | Self::RewrapRow(Ok(()))
            | Self::AbortUpload(Ok(())) => true,
            _ => false,
        }
    }
}
