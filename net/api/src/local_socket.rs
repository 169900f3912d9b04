//! The Unix socket on which the admin port serves clients of its own machine.
//!
//! The socket is in the abstract namespace, and is named after the port's address. So every client
//! that knows the address finds it, and it needs no directory on a drive that may have failed. The
//! server learns the client's user from `SO_PEERCRED`.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::{
        linux::net::SocketAddrExt,
        unix::net::{self, UnixStream},
    },
};

use rustix::{net::sockopt::socket_peercred, process::geteuid};

/// Returns the names of the sockets of an admin port that listens on `address`. A port on all
/// addresses has those of the loopback addresses.
#[must_use]
pub fn socket_names(address: SocketAddr) -> Vec<String> {
    let ips: Vec<IpAddr> = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => vec![Ipv4Addr::LOCALHOST.into()],
        IpAddr::V6(ip) if ip.is_unspecified() => vec![Ipv6Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into()],
        ip => vec![ip],
    };
    ips.into_iter().map(|ip| format!("stria-admin-{}", SocketAddr::new(ip, address.port()))).collect()
}

/// Returns the address of the only admin port in this network namespace, if there is exactly one.
#[must_use]
pub fn only_local_port() -> Option<SocketAddr> {
    let sockets = std::fs::read_to_string("/proc/net/unix").ok()?;
    let addresses = sockets.lines().filter_map(|line| line.split_once(" @stria-admin-")?.1.parse().ok());
    let addresses: Vec<SocketAddr> = addresses.collect();
    addresses.first().copied().filter(|first| addresses.iter().all(|other| other.port() == first.port()))
}

/// Returns `None` unless a server on this machine listens on `address`, and each side trusts
/// the other. Any user can create such a socket, so it must be the caller's own, or the caller
/// must be the superuser and expect it of `owner`.
pub(crate) fn connect(address: SocketAddr, owner: Option<u32>) -> Option<UnixStream> {
    UdpSocket::bind((address.ip(), 0)).ok()?;
    let name = net::SocketAddr::from_abstract_name(&socket_names(address)[0]).ok()?;
    let stream = UnixStream::connect_addr(&name).ok()?;
    let (server, caller) = (socket_peercred(&stream).ok()?.uid, geteuid());
    (server == caller || caller.is_root() && owner == Some(server.as_raw())).then_some(stream)
}
