//! Identifies clients by IP address, for per-client limits.

use std::net::{IpAddr, Ipv6Addr};

/// Returns the address under which a client is counted. IPv6 addresses are reduced to their /64
/// prefix.
#[must_use]
pub fn client_of(address: Option<IpAddr>) -> IpAddr {
    match address.map(|address| address.to_canonical()) {
        None => Ipv6Addr::UNSPECIFIED.into(),
        Some(IpAddr::V6(address)) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        Some(address) => address,
    }
}
