//! Request validation, and the decoding of a worker's messages.

use bytes::BytesMut;
use stria_select::worker::{MalformedMessage, WorkerMessage};

use crate::{CSV, Select};

#[test]
fn invalid_requests_get_their_error_codes() {
    for (input, code) in [
        ("", "MissingRequiredParameter"),
        ("<CSV/><JSON/>", "ObjectSerializationConflict"),
        ("<CSV/><CSV/>", "MalformedXML"),
        ("<Avro/>", "MalformedXML"),
        ("<CSV><FileHeaderInfo>YES</FileHeaderInfo></CSV>", "InvalidFileHeaderInfo"),
        ("<CSV><FieldDelimiter>ab</FieldDelimiter></CSV>", "InvalidRequestParameter"),
        ("<JSON><Type>TREE</Type></JSON>", "InvalidJsonType"),
        ("<CSV/><CompressionType>ZIP</CompressionType>", "InvalidCompressionFormat"),
        ("<Parquet/><CompressionType>GZIP</CompressionType>", "InvalidRequestParameter"),
    ] {
        assert_eq!(Select { input, ..CSV }.run("SELECT * FROM S3Object", ""), code, "{input}");
    }
}

#[test]
fn a_message_is_decoded_once_it_is_complete() {
    let mut received = BytesMut::new();
    for byte in b"\x02\x02\0\0\0a" {
        received.extend([byte]);
        assert_eq!(WorkerMessage::decode(&mut received), Ok(None));
    }
    received.extend(b"\n\x03");
    assert_eq!(WorkerMessage::decode(&mut received), Ok(Some(WorkerMessage::Records("a\n".into()))));
    assert_eq!(received, b"\x03"[..]);
}

#[test]
fn oversized_and_unknown_messages_are_rejected() {
    for bytes in [&b"\x02\0\0\0\x01"[..], b"\x01\x01\0\0\0x", b"\x09\0\0\0\0", b"\x04\x06\0\0\0Nope x"] {
        assert_eq!(WorkerMessage::decode(&mut bytes.into()), Err(MalformedMessage));
    }
}
