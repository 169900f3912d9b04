//! Looks up DNS SRV records (RFC 2782), which Kubernetes and Consul publish for their services.
//!
//! The system's resolver has no interface for SRV records, so the query goes straight to a name
//! server. It uses TCP, because the answer for a large cluster does not fit into a datagram.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, rdata::RData};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, lookup_host},
    time::timeout,
};

use super::DISCOVERED_ADDRESSES_MAX;

const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const DNS_PORT: u16 = 53;

/// Returns the addresses of the targets of `name`, which must be fully qualified. Asks `server`, or
/// else the name servers of `/etc/resolv.conf` in turn.
pub(super) async fn resolve(name: &str, server: Option<SocketAddr>) -> io::Result<Vec<SocketAddr>> {
    let servers = match server {
        Some(server) => vec![server],
        None => name_servers(&std::fs::read_to_string("/etc/resolv.conf")?),
    };
    let mut outcome = Err(io::Error::other("/etc/resolv.conf lists no name server"));
    for server in servers {
        outcome =
            timeout(QUERY_TIMEOUT, query(name, server)).await.unwrap_or_else(|timeout| Err(timeout.into()));
        if outcome.is_ok() {
            break;
        }
    }
    let response = outcome?;
    let response = Packet::parse(&response).map_err(io::Error::other)?;
    if response.rcode() != RCODE::NoError {
        return Err(io::Error::other(format!("the name server responded with {:?}", response.rcode())));
    }
    let mut targets = Vec::new();
    for answer in response.answers.iter().take(DISCOVERED_ADDRESSES_MAX) {
        let RData::SRV(service) = &answer.rdata else { continue };
        let records = response.additional_records.iter().filter(|record| record.name == service.target);
        let ips = records.filter_map(|record| match &record.rdata {
            RData::A(record) => Some(IpAddr::from(Ipv4Addr::from(record.address))),
            RData::AAAA(record) => Some(Ipv6Addr::from(record.address).into()),
            _ => None,
        });
        let mut addresses: Vec<SocketAddr> = ips.map(|ip| SocketAddr::new(ip, service.port)).collect();
        if addresses.is_empty() {
            // A target that does not resolve yet is found by a later search.
            addresses
                .extend(lookup_host((service.target.to_string(), service.port)).await.into_iter().flatten());
        }
        targets.extend(addresses);
    }
    Ok(targets)
}

fn name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let address = |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok();
    resolv_conf.lines().filter_map(address).map(|ip| SocketAddr::new(ip, DNS_PORT)).collect()
}

/// Sends one query and returns the encoded response. Over TCP, a length precedes each message.
async fn query(name: &str, server: SocketAddr) -> io::Result<Vec<u8>> {
    let mut packet = Packet::new_query(1);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name).map_err(io::Error::other)?;
    packet.questions.push(Question::new(name, TYPE::SRV.into(), CLASS::IN.into(), false));
    let request = packet.build_bytes_vec().map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&(request.len() as u16).to_be_bytes()[..], &request].concat()).await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    #[test]
    fn name_servers_are_read_from_resolv_conf() {
        let found = super::name_servers(
            "search svc\n# nameserver 1.1.1.1\nnameserver 10.0.0.10 # k8s\nnameserver\t::1\n",
        );
        assert_eq!(Vec::from_iter(found.iter().map(ToString::to_string)), ["10.0.0.10:53", "[::1]:53"]);
    }
}
