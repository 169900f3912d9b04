//! Stores that are sites of one another.

use crate::{
    server::{Topology, topology},
    store::{ROOT, Store},
    *,
};

pub fn site(name: &str, flags: &[&str]) -> Store {
    site_in(topology(), name, flags)
}

pub fn site_in(topology: Topology, name: &str, flags: &[&str]) -> Store {
    let mut site = Store::new(topology, flags);
    site.setup.flags.extend([format!("--site={name}"), format!("--site-url={}", site.url())]);
    site.restart();
    site
}

pub fn add_west(west: &Store) -> String {
    format!("site add west {} --remote-access-key {} --remote-secret-key {}", west.url(), ROOT.0, ROOT.1)
}

/// Adds the site `new` to the sites of `primary`.
pub fn link(primary: &Store, name: &str, new: &Store) {
    primary.run(&format!(
        "site add {name} {} --remote-access-key {} --remote-secret-key {}",
        new.url(),
        ROOT.0,
        ROOT.1
    ));
}

/// Starts the primary `east` and the site `west`, which share the bucket `docs`.
pub fn pair(west_flags: &[&str]) -> (Store, Store) {
    let (east, west) = (site("east", &[]), site("west", west_flags));
    east.run(&add_west(&west));
    east.ok(put("/docs", "").with("x-amz-bucket-object-lock-enabled", "true"));
    until(&west, head("/docs"), 200);
    (east, west)
}

/// Repeats `request` until the response has `status`.
#[track_caller]
pub fn until(store: &Store, request: Request, status: u16) -> Response {
    wait_for(&format!("{status} for {}", request.path), || {
        Some(store.send(request.clone())).filter(|response| response.status == status)
    })
}

/// Sets the mode of `bucket`, and waits until `west` knows it.
pub fn set_mode(east: &Store, west: &Store, bucket: &str, mode: &str) {
    east.run(&format!("site bucket {bucket} --mode {mode}"));
    east.ok(put(&format!("/after-{bucket}-{mode}"), ""));
    until(west, head(&format!("/after-{bucket}-{mode}")), 200);
}
