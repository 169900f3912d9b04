//! Tags of objects and buckets.
//!
//! Invariant: the stored form reads back as it was; `net/s3` has checked the tags against the rules
//! of S3 before.

/// The tags of an object or bucket, in the order given.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TagSet(Vec<(String, String)>);

impl TagSet {
    /// Makes a set of tags from pairs of key and value that were checked against S3's rules.
    #[must_use]
    pub fn new(pairs: Vec<(String, String)>) -> Self {
        Self(pairs)
    }

    /// The tags as pairs of key and value.
    #[must_use]
    pub fn pairs(&self) -> &[(String, String)] {
        &self.0
    }

    /// Whether there is no tag.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The stored form of the tags: keys and values in turn, each after its length.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for text in self.0.iter().flat_map(|(key, value)| [key, value]) {
            let bytes = u16::try_from(text.len()).expect("at most 256 UTF-16 units of at most 3 bytes");
            out.extend_from_slice(&bytes.to_le_bytes());
            out.extend_from_slice(text.as_bytes());
        }
        out
    }

    /// Reads tags from their stored form; what does not decode is omitted.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Self {
        let mut texts = Vec::new();
        while let Some((length, rest)) = bytes.split_first_chunk::<2>()
            && let Some((text, rest)) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))
        {
            texts.push(String::from_utf8_lossy(text).into_owned());
            bytes = rest;
        }
        let mut texts = texts.into_iter();
        let pairs = std::iter::from_fn(|| texts.next().zip(texts.next()));
        Self(pairs.collect())
    }
}
