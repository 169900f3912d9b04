//! Quorum sizes of a replicated PG. All code that counts replicas uses these functions.

/// Returns how many of `replicas` must make a record durable before it is committed.
///
/// This is a majority, so any two write quorums intersect. A primary needs read leases from the
/// same number of replicas, itself included.
#[must_use]
pub fn write(replicas: usize) -> usize {
    replicas / 2 + 1
}

/// Returns how many of `replicas` a new primary must fence during peering.
///
/// This is the smallest number that intersects every write quorum, so one of the fenced replicas
/// has each committed record.
#[must_use]
pub fn peering(replicas: usize) -> usize {
    replicas + 1 - write(replicas)
}

#[cfg(test)]
mod tests {
    #[test]
    fn quorum_sizes() {
        assert_eq!([1, 2, 3, 4, 5].map(super::write), [1, 2, 2, 3, 3]);
        assert_eq!([1, 2, 3, 4, 5].map(super::peering), [1, 1, 2, 2, 3]);
    }
}
