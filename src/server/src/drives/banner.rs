//! The banner of a server with several drives.

use std::collections::BTreeSet;

use stria_base::units::print_size;

use super::DriveServer;
use crate::serve::banner::{print_addresses, print_first_steps};

impl DriveServer {
    /// Prints the banner. `is_new` says whether this start has formatted the drives.
    pub(super) fn print_banner(&self, is_new: bool, print: &mut dyn FnMut(&str)) {
        let (config, nodes) = (&self.config, self.nodes());
        let ready: Vec<_> =
            nodes.iter().filter_map(|node| node.with_process(|it| it.ready.clone())?).collect();
        let endpoint = print_addresses(config, config.listen, print);
        for node in &nodes {
            for drive in &node.drives.drives {
                print(&format!("  drive       {drive}   node {}   {}", node.id(), node.condition().0));
            }
        }
        print(&format!(
            "  each node   {} cores   memory {}   I/O {}",
            self.share.cores,
            print_size(self.share.memory_bytes),
            if ready.iter().all(|node| node.uses_uring) { "io_uring" } else { "epoll" }
        ));
        for backend in BTreeSet::from_iter(ready.iter().filter_map(|node| node.disk_backend.as_ref())) {
            print(&format!("  storage     {backend}"));
        }
        if self.drives.may_share_file_system {
            print("  note        drives may share a file system; use this only for testing");
        }
        for drive in self.local_drives().into_iter().filter(|drive| drive.problem.is_some()) {
            let (path, problem) = (drive.path.unwrap_or_default(), drive.problem.unwrap_or_default());
            print(&format!(
                "  WARNING     {} is not in use: {problem}; see `stria drive list`",
                path.display()
            ));
        }
        if let (Some((root, _)), Some(node)) = (self.root.get(), nodes.iter().find(|node| node.can_serve())) {
            print_first_steps(
                config,
                (root, is_new && config.root_secret_key.is_none()),
                &node.drives.drives[0].directory,
                &endpoint,
                print,
            );
        }
        print(&format!("  ready after {} ms; Ctrl-C stops", self.started.elapsed().as_millis()));
    }
}
