//! Finds the end of a log, and distinguishes a torn tail, which is discarded, from corruption.

use crate::frame::FrameHeader;

/// The meaning of an invalid frame in an open log segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// A write that a crash interrupted, or corruption of a frame that no later one proves durable.
    Torn,
    /// A frame that had been acknowledged and can no longer be read.
    Corrupt,
}

/// Checks that the frames of one log segment follow each other.
#[derive(Clone, Copy, Debug)]
pub struct Chain {
    /// The number that the next frame must have.
    pub next_seq: u64,
    /// The hash of the last frame in the chain, which the next frame must have as its `prev_hash`.
    pub prev_hash: u64,
}

impl Chain {
    /// Whether `header` is that of the next frame in the chain; if so, the chain moves on.
    pub fn accept(&mut self, header: &FrameHeader) -> bool {
        if header.seq != self.next_seq || header.prev_hash != self.prev_hash {
            return false;
        }
        self.next_seq += 1;
        self.prev_hash = header.hash();
        true
    }
}

/// Classifies the invalid frame `bad_seq` using the valid frames after it in the same segment and
/// generation. A frame written after `bad_seq` became durable proves that the invalid frame had
/// been acknowledged.
pub fn find_end(bad_seq: u64, behind: impl IntoIterator<Item = FrameHeader>) -> End {
    let proves = |header: FrameHeader| header.seq > bad_seq && header.durable_upto >= bad_seq;
    if behind.into_iter().any(proves) { End::Corrupt } else { End::Torn }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(seq: u64, durable_upto: u64) -> FrameHeader {
        FrameHeader { count: 0, generation: 1, seq, prev_hash: 0, durable_upto, ..FrameHeader::default() }
    }

    #[test]
    fn only_a_frame_written_after_the_flush_proves_corruption() {
        assert_eq!(find_end(5, []), End::Torn);
        assert_eq!(find_end(5, [header(6, 4)]), End::Torn, "6 was in flight beside 5");
        assert_eq!(find_end(5, [header(6, 4), header(7, 5)]), End::Corrupt);
        assert_eq!(find_end(5, [header(4, 9)]), End::Torn, "not later");
    }

    #[test]
    fn a_chain_takes_neither_a_gap_nor_a_stranger() {
        let first = header(1, 0);
        let mut chain = Chain { next_seq: 1, prev_hash: 0 };
        assert!(chain.accept(&first));
        assert!(!chain.accept(&header(3, 0)));
        assert!(!chain.accept(&FrameHeader { prev_hash: 9, ..header(2, 0) }));
        assert!(chain.accept(&FrameHeader { prev_hash: first.hash(), ..header(2, 0) }));
    }
}
