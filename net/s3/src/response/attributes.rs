//! The response to GetObjectAttributes.

use crate::{
    checksum::{Checksum, ChecksumType},
    content::StorageClass,
    xml::Writer,
};

use super::checksum_text;

/// One part of an object, with the checksum it was uploaded with.
#[derive(Clone, Copy, Debug)]
pub struct PartAttributes {
    /// Place of the part in the object, from 1.
    pub number: u16,
    /// Size of the part in bytes.
    pub bytes: u64,
    /// Checksum of the part.
    pub checksum: Checksum,
}

/// The parts of an object, as a page of the attribute ObjectParts.
#[derive(Clone, Debug)]
pub struct PartsAttributes {
    /// Number of parts that the object has.
    pub count: u16,
    /// The part after which the page starts, as requested.
    pub part_number_marker: u16,
    /// Most parts on the page, as requested.
    pub max_parts: usize,
    /// Place of the last part on the page.
    pub next_part_number_marker: u16,
    /// Whether there are more parts, so that the client has to ask for another page.
    pub is_truncated: bool,
    /// The parts on the page; empty for an object whose upload requested no checksum.
    pub parts: Vec<PartAttributes>,
}

/// The attributes of an object; each one is `None` when the client did not ask for it.
#[derive(Clone, Debug, Default)]
pub struct ObjectAttributes<'a> {
    /// Entity tag of the object, without quotes.
    pub etag: Option<&'a str>,
    /// Checksum of the object and what it covers.
    pub checksum: Option<(Checksum, ChecksumType)>,
    /// The parts of a multipart object.
    pub parts: Option<PartsAttributes>,
    /// Storage class of the object.
    pub storage_class: Option<StorageClass>,
    /// Size of the object in bytes.
    pub size: Option<u64>,
}

/// Writes the response to GetObjectAttributes.
pub fn object_attributes(out: &mut Vec<u8>, attributes: &ObjectAttributes<'_>) {
    let mut xml = Writer::document(out);
    xml.open_root("GetObjectAttributesResponse");
    xml.optional("ETag", attributes.etag);
    if let Some((checksum, kind)) = attributes.checksum {
        xml.open("Checksum");
        // Unlike other responses, this one does not append the number of parts.
        checksum_text(&mut xml, checksum, None);
        xml.text("ChecksumType", kind.name());
        xml.close("Checksum");
    }
    if let Some(parts) = &attributes.parts {
        xml.open("ObjectParts");
        xml.number("PartsCount", u64::from(parts.count));
        if !parts.parts.is_empty() {
            xml.number("PartNumberMarker", u64::from(parts.part_number_marker));
            xml.number("NextPartNumberMarker", u64::from(parts.next_part_number_marker));
            xml.number("MaxParts", parts.max_parts as u64);
            xml.boolean("IsTruncated", parts.is_truncated);
        }
        for part in &parts.parts {
            xml.open("Part");
            xml.number("PartNumber", u64::from(part.number));
            xml.number("Size", part.bytes);
            checksum_text(&mut xml, part.checksum, None);
            xml.close("Part");
        }
        xml.close("ObjectParts");
    }
    xml.optional("StorageClass", attributes.storage_class.map(StorageClass::name));
    if let Some(bytes) = attributes.size {
        xml.number("ObjectSize", bytes);
    }
    xml.close("GetObjectAttributesResponse");
}
