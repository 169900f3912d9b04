//! Object Lock. A retention protects a version until a date, and a legal hold protects it until the
//! hold is lifted.
//!
//! Invariant: the owner shard checks the lock on the very row that it is about to replace, so no
//! other request can intervene. Source: S3 user guide, "Object Lock".

use serde::{Deserialize, Serialize};

/// A retention of an object lock, which keeps a version until a date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// Whether the mode is compliance: then no caller may shorten the retention. In governance mode
    /// callers with the permission may.
    pub is_compliance: bool,
    /// When the retention ends, in milliseconds since 1970.
    pub until_ms: u64,
}

/// The object lock of a version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// The retention, which keeps the version until a date; `None` when there is none.
    pub retention: Option<Retention>,
    /// Whether there is a legal hold, which protects the version regardless of its retention.
    /// `None` if it was never set.
    pub hold: Option<bool>,
}

/// Length in bytes of an object lock's stored form.
const BYTES: usize = 9;

mod flag {
    pub const GOVERNANCE: u8 = 1;
    pub const COMPLIANCE: u8 = 2;
    pub const HOLD_SET: u8 = 4;
    pub const HOLD: u8 = 8;
}

impl Lock {
    /// Whether the lock forbids the removal of the version now. With `bypass`, the caller may
    /// disregard governance mode.
    #[must_use]
    pub fn prevents_removal(&self, now_ms: u64, bypass: bool) -> bool {
        let retained = self
            .retention
            .is_some_and(|retention| retention.until_ms > now_ms && (retention.is_compliance || !bypass));
        retained || self.hold == Some(true)
    }

    /// Whether the retention may be changed to `new`. Extending it in the same mode is always
    /// allowed. Any other change requires that the old retention does not protect the version, as
    /// defined by [`Lock::prevents_removal`].
    #[must_use]
    pub fn allows_retention(&self, new: Option<Retention>, now_ms: u64, bypass: bool) -> bool {
        let Some(old) = self.retention else { return true };
        let is_longer =
            new.is_some_and(|new| new.is_compliance == old.is_compliance && new.until_ms >= old.until_ms);
        is_longer || !Self { hold: None, ..*self }.prevents_removal(now_ms, bypass)
    }

    /// The stored form of the object lock; `None` for a version that was never locked.
    pub(crate) fn encode(&self) -> Option<[u8; BYTES]> {
        if *self == Self::default() {
            return None;
        }
        let of_mode =
            |retention: Retention| if retention.is_compliance { flag::COMPLIANCE } else { flag::GOVERNANCE };
        let of_hold = |on: bool| flag::HOLD_SET | if on { flag::HOLD } else { 0 };
        let mut out = [0; BYTES];
        out[0] = self.retention.map_or(0, of_mode) | self.hold.map_or(0, of_hold);
        out[1..].copy_from_slice(&self.retention.map_or(0, |retention| retention.until_ms).to_le_bytes());
        Some(out)
    }

    /// Reads an object lock from its stored form; `None` when the bytes are invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (flags, until) = bytes.split_first()?;
        let until_ms = u64::from_le_bytes(until.try_into().ok()?);
        let retention = match flags & (flag::GOVERNANCE | flag::COMPLIANCE) {
            0 => None,
            flag::GOVERNANCE => Some(Retention { is_compliance: false, until_ms }),
            flag::COMPLIANCE => Some(Retention { is_compliance: true, until_ms }),
            _ => return None,
        };
        let hold = match flags & (flag::HOLD_SET | flag::HOLD) {
            0 => None,
            flag::HOLD_SET => Some(false),
            _ => Some(true),
        };
        let is_known = flags & !(flag::GOVERNANCE | flag::COMPLIANCE | flag::HOLD_SET | flag::HOLD) == 0;
        is_known.then_some(Self { retention, hold })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn until(is_compliance: bool, until_ms: u64) -> Option<Retention> {
        Some(Retention { is_compliance, until_ms })
    }

    #[test]
    fn survives_encoding() {
        assert_eq!(Lock::default().encode(), None);
        for retention in [None, until(false, 7), until(true, u64::MAX)] {
            for hold in [None, Some(false), Some(true)] {
                let lock = Lock { retention, hold };
                assert_eq!(
                    lock.encode().map_or(Some(Lock::default()), |bytes| Lock::decode(&bytes)),
                    Some(lock)
                );
            }
        }
        assert_eq!([&[][..], &[1], &[3, 0, 0, 0, 0, 0, 0, 0, 0], &[16; 9]].map(Lock::decode), [None; 4]);
    }

    #[test]
    fn retention_and_legal_hold_prevent_removal() {
        for (retention, hold, bypass, prevents_removal) in [
            (None, None, false, false),
            (None, Some(true), true, true),
            (until(false, 11), None, false, true),
            (until(false, 11), None, true, false),
            (until(true, 11), None, true, true),
            (until(true, 10), Some(false), false, false),
        ] {
            assert_eq!(
                Lock { retention, hold }.prevents_removal(10, bypass),
                prevents_removal,
                "{retention:?} {hold:?} {bypass}"
            );
        }
    }

    #[test]
    fn shortening_a_retention_requires_bypass() {
        for (old, new, freely, with_leave) in [
            (None, until(true, 20), true, true),
            (until(false, 20), until(false, 21), true, true),
            (until(false, 20), until(false, 19), false, true),
            (until(false, 20), until(true, 30), false, true),
            (until(false, 20), None, false, true),
            (until(true, 20), until(true, 20), true, true),
            (until(true, 20), until(true, 19), false, false),
            (until(true, 20), until(false, 30), false, false),
            (until(true, 20), None, false, false),
            (until(true, 10), None, true, true),
        ] {
            let lock = Lock { retention: old, hold: Some(true) };
            let found = [false, true].map(|bypass| lock.allows_retention(new, 10, bypass));
            assert_eq!(found, [freely, with_leave], "{old:?} to {new:?}");
        }
    }
}
