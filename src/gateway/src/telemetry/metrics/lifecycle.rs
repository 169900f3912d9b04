//! The kinds of lifecycle actions that are counted.

/// An action that a lifecycle rule performed on an object, version or upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecycleAction {
    /// An object expired.
    Expired,
    /// A noncurrent version was deleted.
    Noncurrent,
    /// A delete marker without older versions was deleted.
    Marker,
    /// An upload was aborted.
    Upload,
    /// A version was transitioned to another storage class.
    Moved,
}

impl LifecycleAction {
    /// All actions, in the order of [`ActionCounts`].
    pub const ALL: [Self; 5] = [Self::Expired, Self::Noncurrent, Self::Marker, Self::Upload, Self::Moved];

    /// The label of the action in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::Noncurrent => "noncurrent",
            Self::Marker => "marker",
            Self::Upload => "upload",
            Self::Moved => "moved",
        }
    }
}

/// The number of times that each [`LifecycleAction`] was performed, in the order of
/// [`LifecycleAction::ALL`].
pub type ActionCounts = [u64; LifecycleAction::ALL.len()];
