//! How nodes of one cluster find each other by a name in DNS that has the addresses of all of them.
//!
//! Invariant: an address says where a node may be, and no more: links prove who is there. Runs at the start of a new node, and on the thread "links".

use std::{io, net::SocketAddr, rc::Rc};

use tokio::{net::lookup_host, time::sleep};

use super::{
    Me,
    discovery::{ASK, misses_others},
    links::FOUND_MAX,
};

/// Where the nodes of this name may take links, for one that takes them on `listen`: all have the same port, and the same version of IP.
///
/// # Errors
/// When the name has no address.
pub(super) async fn find(name: &str, listen: SocketAddr) -> io::Result<Vec<String>> {
    let all = lookup_host((name, listen.port())).await?;
    // Nodes would be waited for at addresses of the other version. Only `[::]` takes links over both.
    let takes_both = listen.is_ipv6() && listen.ip().is_unspecified();
    let fitting = all.filter(|at| takes_both || at.is_ipv4() == listen.is_ipv4());
    let found: Vec<String> = fitting.take(FOUND_MAX).map(|at| at.to_string()).collect();
    let none =
        || io::Error::other(format!("it has no address of IPv{}", if listen.is_ipv4() { 4 } else { 6 }));
    if found.is_empty() { Err(none()) } else { Ok(found) }
}

/// Looks the name up again and again while this node misses others: their addresses may come one by one, or all change.
pub(super) async fn run(name: String, me: Rc<Me>) {
    loop {
        if misses_others(&me) {
            let found = find(&name, me.listen).await;
            found.iter().flatten().for_each(|address| me.links.find(address.clone()));
            let trouble =
                found.err().map(|error| format!("the name {name} of --seeds leads to no node ({error})"));
            if let (None, Some(trouble)) = (me.links.note_search(trouble.clone()), trouble) {
                tracing::warn!("{trouble}; it is looked up again");
            }
        }
        sleep(ASK).await;
    }
}
