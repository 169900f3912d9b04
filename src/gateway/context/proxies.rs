//! Trusted proxies, and the client address that they report in `X-Forwarded-For`.
//!
//! Only proxies that the operator has listed are trusted. In a chain of addresses, the last
//! untrusted one is the client, because the client may have forged all addresses before it.

use std::net::{IpAddr, SocketAddr};

use stria_http::Head;
use stria_iam::Network;

/// Networks of proxies that are trusted to name the client.
#[derive(Clone, Debug, Default)]
pub struct Proxies(pub Vec<Network>);

impl Proxies {
    /// Whether a proxy at this address is trusted.
    #[must_use]
    pub fn trust(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(address))
    }

    /// Address of the client of a request that came from the address `from`: where that is a
    /// trusted proxy, `X-Forwarded-For` names the client.
    #[must_use]
    pub fn client_of(&self, head: &Head, from: IpAddr) -> IpAddr {
        self.client_in(&Vec::from_iter(head.get_all("x-forwarded-for")), from)
    }

    /// Like [`Self::client_of`], for the `lines` of that header.
    #[must_use]
    pub fn client_in(&self, lines: &[&[u8]], from: IpAddr) -> IpAddr {
        let mut hops = lines.iter().rev().flat_map(|line| line.rsplit(|byte| *byte == b','));
        let mut client = from;
        while self.trust(client)
            && let Some(hop) = hops.next().and_then(address)
        {
            client = hop;
        }
        client
    }
}

/// Parses an address as proxies write it: some add a port, some brackets.
pub fn address(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?.trim();
    let with_port = || text.parse::<SocketAddr>().map(|address| address.ip()).ok();
    let bare = text.trim_start_matches('[').trim_end_matches(']');
    bare.parse().ok().or_else(with_port).map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn the_last_hop_that_is_not_trusted_is_the_client() {
        let networks = ["10.0.0.0/8", "2001:db8::/32"].map(|text| Network::parse(text).expect("a network"));
        let proxies = Proxies(networks.into());
        let client = |lines: &[&str], from: &str| {
            let lines: String = lines.iter().map(|line| format!("X-Forwarded-For: {line}\r\n")).collect();
            let head = format!("GET / HTTP/1.1\r\nHost: x\r\n{lines}\r\n");
            let (head, _) = stria_http::head::parse(head.as_bytes()).expect("a head").expect("whole");
            proxies.client_of(&head, ip(from))
        };
        for (lines, from, expected) in [
            (&["192.0.2.1"][..], "192.0.2.9", "192.0.2.9"),
            (&["192.0.2.1"], "10.1.1.1", "192.0.2.1"),
            (&["6.6.6.6, 192.0.2.1, 10.2.2.2"], "10.1.1.1", "192.0.2.1"),
            (&["6.6.6.6", "192.0.2.1:4711", "10.2.2.2"], "10.1.1.1", "192.0.2.1"),
            (&["[2001:db9::1]:80 , 2001:db8::5"], "10.1.1.1", "2001:db9::1"),
            (&["6.6.6.6, unknown, 10.2.2.2"], "10.1.1.1", "10.2.2.2"),
            (&["::ffff:192.0.2.1"], "10.1.1.1", "192.0.2.1"),
            (&[], "10.1.1.1", "10.1.1.1"),
        ] {
            assert_eq!(client(lines, from), ip(expected), "{lines:?} from {from}");
        }
    }
}
