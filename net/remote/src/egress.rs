//! The addresses that a tenant may make the server connect to (protection against SSRF).

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::LazyLock,
};

use ipnet::IpNet;

/// Networks that are not globally reachable. Source: IANA's special-purpose address registries.
/// IPv6 outside `2000::/3` is covered by the first three IPv6 entries.
static NON_PUBLIC: LazyLock<Vec<IpNet>> = LazyLock::new(|| {
    let networks = "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 \
        192.0.0.0/24 192.0.2.0/24 192.88.99.0/24 192.168.0.0/16 198.18.0.0/15 198.51.100.0/24 \
        203.0.113.0/24 224.0.0.0/3 ::/3 4000::/2 8000::/1 2001::/23 2001:db8::/32 2002::/16 3fff::/20";
    networks.split(' ').map(|text| text.parse().expect("a valid network")).collect()
});

/// The addresses that a client may connect to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Egress {
    /// Any address, for the operator's remotes.
    #[default]
    Unrestricted,
    /// Global unicast addresses and the `allowed` networks.
    Restricted {
        /// Networks that the operator has opened to tenants.
        allowed: Vec<IpNet>,
        /// The cluster's own addresses, which are refused even within `allowed`.
        own: Vec<IpAddr>,
    },
}

impl Egress {
    /// Returns whether a connection to `address` is allowed.
    #[must_use]
    pub fn allows(&self, address: IpAddr) -> bool {
        let Self::Restricted { allowed, own } = self else { return true };
        let address = embedded_ipv4(address);
        // Linux connects the unspecified address to this machine.
        if address.is_unspecified() || own.iter().any(|own| embedded_ipv4(*own) == address) {
            return false;
        }
        let contains = |network: &IpNet| network.contains(&address);
        !NON_PUBLIC.iter().any(contains) || allowed.iter().any(contains)
    }
}

/// Unwraps IPv4-mapped addresses and those with NAT64's well-known prefix (RFC 6052).
#[must_use]
pub fn embedded_ipv4(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(v6) if v6.segments()[..6] == [0x64, 0xff9b, 0, 0, 0, 0] => {
            Ipv4Addr::from_bits(v6.to_bits() as u32).into()
        }
        _ => address.to_canonical(),
    }
}
