//! How nodes of one cluster find each other by a name in DNS that has the addresses of all of them.
//!
//! Invariant: an address says where a node may be, and no more: links prove who is there. Runs at the start of a new node, and on the thread "links".

use std::{io, net::SocketAddr, rc::Rc};

use tokio::{net::lookup_host, time::sleep};

use super::{
    Me,
    discovery::{ASK, misses_others},
};

/// Where the nodes of this name may take links, for one that takes them on `listen`: all have the same port, and the same version of IP.
///
/// # Errors
/// When the name has no address.
pub(super) async fn find(name: &str, listen: SocketAddr) -> io::Result<Vec<String>> {
    let all = lookup_host((name, listen.port())).await?;
    // A node that takes links over IPv4 only would be waited for at its address of IPv6.
    let found: Vec<String> =
        all.filter(|at| at.is_ipv4() || listen.is_ipv6()).map(|at| at.to_string()).collect();
    if found.is_empty() { Err(io::Error::other("it has no address of IPv4")) } else { Ok(found) }
}

/// Looks the name up again and again while this node misses others: their addresses may come one by one, or all change.
pub(super) async fn run(name: String, me: Rc<Me>) {
    let mut is_told = false;
    loop {
        if misses_others(&me) {
            match find(&name, me.listen).await {
                Ok(found) => found.into_iter().for_each(|address| me.links.find(address)),
                Err(_) if is_told => {}
                Err(error) => {
                    tracing::warn!(
                        "the name {name} of --seeds leads to no node: {error}; it is looked up again"
                    );
                    is_told = true;
                }
            }
        }
        sleep(ASK).await;
    }
}
