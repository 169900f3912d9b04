//! Fetches one page of objects, versions or uploads within a reservation of the client's memory.
//!
//! The length of the keys is unknown beforehand, so a page is fetched in parts of bounded size, and
//! the reservation grows with each. One part suffices for keys of up to 130 bytes. A listing never
//! waits for memory while it holds some: it drops its page, waits for enough, and starts again.

use stria_base::reshard::ReshardPhase;
use stria_engine::{
    EngineError,
    calls::List,
    list::{ListEntry, ListPage, ListQuery},
};
use stria_linux::phases::Phase;
use stria_meta::Bucket;
use stria_qos::{MemoryReservation, Pool};
use stria_s3::ErrorCode;

use super::list_metadata;
use crate::{
    auth::request::Request,
    conn::{failure::Failure, reply::Reply},
};

/// The size of a part for each requested entry, in bytes.
const PART_BYTES_PER_ENTRY: usize = 192;
/// The size of a part beyond that, so that a short page of long keys takes few parts.
const PART_BYTES_MIN: usize = 16 << 10;
/// The number of copies of a part while it is merged: in the PGs, shards, hosts and gateway.
const PART_COPIES: usize = 4;
/// The memory of a listing for each PG, which returns at least one entry, in bytes.
const PG_BYTES: usize = 1536;
/// Approximate length of the XML of one entry without its key, in bytes.
const ENTRY_XML_BYTES: usize = 450;
/// The memory of the decoded entry from which that XML is written, in bytes.
const ENTRY_ROW_BYTES: usize = 256;
/// A page ends at this many bytes of XML. A thousand keys of a kilobyte fit; only keys full of
/// characters that have to be escaped make a page end earlier, which S3 allows.
const PAGE_XML_BYTES_MAX: usize = 2 << 20;

/// A page of a listing, with the memory for its response.
pub struct Listing {
    /// The entries.
    pub page: ListPage,
    xml_bytes: usize,
    memory: MemoryReservation,
}

impl Listing {
    /// Fetches a page, which is empty if the query asks for no entries.
    ///
    /// # Errors
    /// `SlowDown` if the client gets no memory, and errors of the engine.
    pub async fn fetch(request: &Request<'_>, bucket: &Bucket, query: ListQuery) -> Result<Self, Failure> {
        let state = request.state;
        let encodes_url = matches!(request.route.query.get("encoding-type"), Ok(Some(_)));
        let bytes_max = PART_BYTES_MIN + query.entries_max * PART_BYTES_PER_ENTRY;
        let merge_bytes = PART_COPIES * bytes_max + usize::from(bucket.pgs) * PG_BYTES;
        let metadata_bytes = list_metadata::memory_bytes(request);
        let mut reserved = merge_bytes + metadata_bytes;
        'attempt: loop {
            let memory =
                state.shares.take_in_order(&state.env, request.to.holder, Pool::Bodies, reserved as u64);
            let memory = Box::pin(memory).await.ok_or(ErrorCode::SlowDown)?;
            let _storage = state.env.stopwatch().during(Phase::Storage);
            let mut listing = Self { page: ListPage::default(), xml_bytes: 0, memory };
            let mut list = List {
                bucket: bucket.bucket_id(),
                pgs: state.pgs_of(bucket).collect(),
                query: ListQuery { bytes_max, as_of: request.as_of, ..query.clone() },
            };
            while list.query.entries_max > 0 {
                let may_continue = listing.add(Box::pin(state.gateway.list(&list)).await?, encodes_url);
                let page = &listing.page;
                list.query.after = page.next_marker();
                list.query.entries_max =
                    if may_continue { query.entries_max.saturating_sub(page.len()) } else { 0 };
                let needed = listing.needed_bytes(list.query.entries_max, merge_bytes) + metadata_bytes;
                if !listing.memory.try_grow(needed as u64) {
                    reserved = needed + needed / 16;
                    continue 'attempt;
                }
            }
            check_sharding(request, bucket)?;
            return Ok(listing);
        }
    }

    /// Appends as much of a part as fits into the response. Returns whether another may follow.
    fn add(&mut self, mut part: ListPage, encodes_url: bool) -> bool {
        let mut count = 0;
        for entry in part.entries() {
            if self.xml_bytes >= PAGE_XML_BYTES_MAX {
                break;
            }
            self.xml_bytes += xml_bytes(entry, encodes_url);
            count += 1;
        }
        part.truncate(count);
        self.page.append(part);
        self.page.is_truncated && self.xml_bytes < PAGE_XML_BYTES_MAX
    }

    /// Returns the memory for the page and its response, if `missing` similar entries follow.
    fn needed_bytes(&self, missing: usize, merge_bytes: usize) -> usize {
        let count = self.page.len().max(1);
        let fitting = PAGE_XML_BYTES_MAX.saturating_sub(self.xml_bytes) * count / self.xml_bytes.max(1);
        let total = count + missing.min(fitting);
        let response_bytes = self.xml_bytes * total / count + total * ENTRY_ROW_BYTES;
        let merge_bytes = if missing > 0 { merge_bytes } else { 0 };
        self.page.bytes() * total / count + response_bytes.max(merge_bytes)
    }

    /// Returns the key or common prefix after which the next page starts, if there is one.
    pub(crate) fn next_key(&self) -> Option<&str> {
        str::from_utf8(self.page.truncated_at()?.key).ok()
    }

    /// Returns the entries with their keys as text. The gateway accepts only keys in UTF-8.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (usize, &str, ListEntry<'_>)> {
        let entries = self.page.entries().enumerate();
        entries.filter_map(|(index, entry)| Some((index, str::from_utf8(entry.key).ok()?, entry)))
    }

    /// Returns an empty buffer for the response.
    pub(crate) fn xml_buffer(&self) -> Vec<u8> {
        Vec::with_capacity(self.xml_bytes + 512)
    }

    /// Returns the response, which keeps its part of the reservation until it has been sent.
    pub(crate) fn into_reply(mut self, request: &Request<'_>, xml: Vec<u8>) -> Reply {
        self.memory.shrink(xml.capacity() as u64);
        let mut reply = request.to.xml(200, xml);
        reply.held = Some(self.memory);
        reply
    }
}

/// Estimates the XML of an entry. Its ACL counts too, which bounds the memory of a page.
fn xml_bytes(entry: ListEntry<'_>, encodes_url: bool) -> usize {
    let widths = if encodes_url { &const { byte_widths(true) } } else { &const { byte_widths(false) } };
    let key_bytes =
        entry.key.iter().fold(0usize, |sum, byte| sum.wrapping_add(widths[usize::from(*byte)].into()));
    ENTRY_XML_BYTES + key_bytes + entry.acl().len()
}

/// Returns the length that each byte of a key takes in XML.
const fn byte_widths(encodes_url: bool) -> [u8; 256] {
    let mut widths = [1; 256];
    let mut index = 0;
    while index < widths.len() {
        widths[index] = match index as u8 {
            b'-'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' | b'_' => 1,
            _ if encodes_url => 3,
            b'"' | b'\'' | b'&' | b'<' | b'>' | ..b' ' => 6,
            _ => 1,
        };
        index += 1;
    }
    widths
}

/// Fails a listing that has ended if resharding may have made it miss keys or see them twice.
fn check_sharding(request: &Request<'_>, bucket: &Bucket) -> Result<(), Failure> {
    let snapshot = request.state.snapshot.borrow();
    let Some(now) = snapshot.states.sharding(bucket.bucket_id()) else { return Ok(()) };
    let was_cleaning = bucket.reshard.as_ref().is_some_and(|reshard| reshard.phase == ReshardPhase::Cleaning);
    if was_cleaning || now.pgs != bucket.pgs {
        return Err(EngineError::Resharding.into());
    }
    Ok(())
}
