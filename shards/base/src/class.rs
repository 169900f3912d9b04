//! Error classes, which determine how a caller should react. Every error enum of the workspace has
//! a `class()` method.

/// The five classes of failure. They drive logging (only `Corrupt` and `Bug` are ERROR) and the
/// choice between a 4xx, a 503 and a 500.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The request is wrong; repeating it unchanged fails again.
    Client,
    /// The request is valid, and a retry may succeed.
    Retry,
    /// Stored data failed verification. It is never served, and an operator must intervene.
    Corrupt,
    /// The disk, the memory budget or a configured limit is exhausted.
    Full,
    /// A broken invariant of the server.
    Bug,
}
