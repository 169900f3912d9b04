//! Parses the PROXY protocol header (versions 1 and 2), in which a trusted proxy reports the client
//! address at the start of a connection. Runs on the accepting core.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use stria_runtime::{RecvBuf, TcpStream};

use crate::context::proxies::address;

const V1_START: &[u8] = b"PROXY ";
/// Longest PROXY header of version 1, line break included, in bytes.
const V1_BYTES_MAX: usize = 107;
const V2_START: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const V2_HEADER_BYTES: usize = 16;
/// Longest PROXY header of version 2 that is accepted, without its fixed start, in bytes:
/// addresses, and what proxies add.
const V2_BYTES_MAX: usize = 4096;

/// The result of parsing the first bytes of a connection.
#[derive(Debug, PartialEq, Eq)]
enum HeaderParse {
    /// The received bytes may be an incomplete PROXY header: the server has to wait for more.
    Open,
    /// The connection does not begin with a PROXY header.
    Other,
    /// The connection begins with a PROXY header: its length in bytes, and the client's address;
    /// `None` when it names no client.
    Proxy(usize, Option<IpAddr>),
    /// The connection begins with a malformed PROXY header.
    Broken,
}

fn start(bytes: &[u8]) -> HeaderParse {
    let begins = |with: &[u8]| bytes.iter().zip(with).all(|(byte, wanted)| byte == wanted);
    match bytes {
        _ if begins(V1_START) => first_version(bytes),
        _ if begins(V2_START) => second_version(bytes),
        _ => HeaderParse::Other,
    }
}

/// Parses a PROXY header of version 1, such as `PROXY TCP4 192.0.2.1 198.51.100.1 56324 443`.
fn first_version(bytes: &[u8]) -> HeaderParse {
    let Some(end) = bytes.windows(2).take(V1_BYTES_MAX).position(|pair| pair == b"\r\n") else {
        return if bytes.len() < V1_BYTES_MAX { HeaderParse::Open } else { HeaderParse::Broken };
    };
    let mut words = bytes[..end].split(|byte| *byte == b' ').skip(1);
    match (words.next(), words.next().and_then(address)) {
        (Some(b"UNKNOWN"), _) => HeaderParse::Proxy(end + 2, None),
        (Some(b"TCP4" | b"TCP6"), Some(client)) => HeaderParse::Proxy(end + 2, Some(client)),
        _ => HeaderParse::Broken,
    }
}

/// Parses a PROXY header of version 2. After its fixed start it has version and command, address
/// family, length of the rest (big-endian), and the rest, which begins with the client's address.
fn second_version(bytes: &[u8]) -> HeaderParse {
    let Some((header, rest)) = bytes.split_first_chunk::<V2_HEADER_BYTES>() else { return HeaderParse::Open };
    let (command, family) = (header[12], header[13]);
    let rest_bytes = usize::from(u16::from_be_bytes([header[14], header[15]]));
    if rest_bytes > V2_BYTES_MAX {
        return HeaderParse::Broken;
    }
    let Some(rest) = rest.get(..rest_bytes) else { return HeaderParse::Open };
    let client = match (command, family) {
        (0x20, _) => Some(None),
        (0x21, 0x11) => rest.first_chunk::<4>().map(|ip| Some(Ipv4Addr::from(*ip).into())),
        (0x21, 0x21) => rest.first_chunk::<16>().map(|ip| Some(Ipv6Addr::from(*ip).to_canonical())),
        (0x21, _) => Some(None),
        _ => None,
    };
    client.map_or(HeaderParse::Broken, |client| HeaderParse::Proxy(V2_HEADER_BYTES + rest_bytes, client))
}

/// Takes the PROXY header off the start of a connection, if there is one. Returns the client's
/// address, or `None` when none is named.
///
/// # Errors
/// Errors of the connection; `InvalidData` when the PROXY header is malformed.
pub async fn read_proxy_header(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut bytes = Vec::new();
    loop {
        let received = stream.recv().await?;
        let is_end = received.is_empty();
        bytes.extend_from_slice(&received);
        drop(received);
        let (used, client) = match start(&bytes) {
            HeaderParse::Open if is_end => return Err(io::ErrorKind::UnexpectedEof.into()),
            HeaderParse::Open => continue,
            HeaderParse::Broken => return Err(io::ErrorKind::InvalidData.into()),
            HeaderParse::Other => (0, None),
            HeaderParse::Proxy(used, client) => (used, client),
        };
        stream.put_back(RecvBuf::owned(bytes.split_off(used)));
        return Ok(client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn both_versions_of_the_proxy_protocol() {
        let v1 = b"PROXY TCP4 192.0.2.1 198.51.100.1 56324 443\r\nGET";
        for cut in 0..v1.len() - 4 {
            assert_eq!(start(&v1[..cut]), HeaderParse::Open, "{cut}");
        }
        assert_eq!(start(v1), HeaderParse::Proxy(v1.len() - 3, Some(ip("192.0.2.1"))));
        assert_eq!(start(b"PROXY UNKNOWN\r\n"), HeaderParse::Proxy(15, None));
        assert_eq!(start(b"PROXY TCP4 invalid\r\n"), HeaderParse::Broken);
        assert_eq!(start(&[V1_START, &[b'x'; 120]].concat()), HeaderParse::Broken);
        let v2 = [V2_START, b"\x21\x11\0\x0c\xc0\0\x02\x01\xc6\x33\x64\x01\xdc\x04\x01\xbb"].concat();
        assert_eq!(start(&v2[..27]), HeaderParse::Open);
        assert_eq!(start(&v2), HeaderParse::Proxy(28, Some(ip("192.0.2.1"))));
        assert_eq!(start(&[V2_START, b"\x20\0\0\0"].concat()), HeaderParse::Proxy(16, None));
        assert_eq!(start(&[V2_START, b"\x21\x11\0\x02xx"].concat()), HeaderParse::Broken);
        assert_eq!(start(&[V2_START, b"\x21\x11\xff\xff"].concat()), HeaderParse::Broken);
        assert_eq!(start(b"PUT /"), HeaderParse::Other);
        assert_eq!(start(b"\r\nGET /"), HeaderParse::Other);
    }
}
