//! Discovery through DNS SRV records, with host ids from pod names.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    thread,
};

use stria_harness::{
    hosts::{Hosts, SECRET, drive_status},
    server::Server,
};

const NAME: &[u8] = b"\x05stria\x07service\x06consul\0";

/// Answers one query as Consul does: with SRV records, and the address of their target.
fn answer(mut client: TcpStream, ports: &[u16]) -> std::io::Result<()> {
    const TARGET: &[u8] = b"\x04host\x04node\x06consul\0";
    let mut query = [0; 2 + 12 + NAME.len() + 4];
    client.read_exact(&mut query)?;
    assert_eq!(query[14..], [NAME, &[0, 33, 0, 1]].concat());
    let mut response =
        [&query[2..4], &[0x81, 0x80, 0, 1, 0, ports.len() as u8, 0, 0, 0, 1], &query[14..]].concat();
    for port in ports {
        let header = [0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 0, 0, 6 + TARGET.len() as u8, 0, 1, 0, 1];
        response.extend([&header[..], &port.to_be_bytes(), TARGET].concat());
    }
    response.extend([TARGET, &[0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1]].concat());
    client.write_all(&[&(response.len() as u16).to_be_bytes()[..], &response].concat())
}

#[test]
fn pods_find_each_other_by_srv_records() {
    let (hosts, dns) = (Hosts::new(), TcpListener::bind("127.0.0.1:0").expect("a port"));
    let (links, seeds) =
        (hosts.links, format!("--seeds=srv:3:stria.service.consul@{}", dns.local_addr().expect("bound")));
    thread::spawn(move || dns.incoming().flatten().for_each(|client| drop(answer(client, &links[..3]))));
    let [one, _two, _three] = hosts.start_three_with(|id| {
        let (name, listen) =
            (format!("--node-id=pod:stria-{}", id - 1), format!("--node-listen=127.0.0.1:{}", links[id - 1]));
        let flags = [&name, &listen, &seeds, "--cluster-secret", SECRET, "--pg-count=8"];
        Server::start_with(&hosts.folder.path().join(id.to_string()), &flags)
    });
    assert_eq!(drive_status(3, &one)["address"], format!("127.0.0.1:{}", links[2]));
}
