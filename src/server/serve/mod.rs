//! `stria serve`: one process with a pinned thread per core, for any number of drives.
//!
//! A [`Host`] owns the ports and the data cores. Each drive is a [`Node`], whose shards run on some
//! of these cores. This module serves a single data directory; `drives` serves several. Everything
//! runs on the control thread, which is the main thread, unless a module says otherwise.

pub mod banner;
mod checks;
pub mod cluster;
mod cluster_tasks;
mod control;
mod control_plane;
mod data_core;
mod declared_buckets;
mod error;
mod host;
mod memory;
mod node;
mod numa;
pub(crate) mod panics;
mod ports;
mod process;
mod shard;
mod shard_count;
mod store_layout;

use std::{mem::ManuallyDrop, rc::Rc};

use stria_config::Config;
use stria_datadir::DataDir;

use self::{banner::Banner, cluster::JoinError};
pub use self::{
    checks::check_budget,
    control::signals::StopSignals,
    error::{NodeFault, ServeError},
    host::{Host, HostLayout, Ports},
    memory::shards_per_drive,
    node::{Node, NodeOptions, StartWatch, blocking, end_process},
    process::EXIT_CONFIG,
    shard::ShardReady,
    shard_count::{OversizedIndex, check_shard_change, shards_of_existing_drive},
};

/// Serves one data directory until a signal stops the process, or its node is removed from the
/// cluster. `print` outputs one line for the operator.
///
/// # Errors
/// See [`ServeError`].
pub fn serve(mut config: Config, print: &mut dyn FnMut(&str)) -> Result<(), ServeError> {
    let ports = Ports::bind(&config, 1)?;
    let directory = DataDir::hold(&config.data)?;
    if let Some(record) = directory.store()?
        && let Err(index) = check_shard_change(&config, 1, directory.path(), &record, config.cores)
    {
        index.keep_cores(&mut config, 1)?;
    }
    let meta_path = directory.path().join(stria_datadir::META);
    let served = Host::run(config, ports, HostLayout::OneDirectory, async |host, signals| {
        serve_directory(host, directory, signals, print).await
    });
    if let Err(ServeError::Join(JoinError::Failed(failure))) = &served {
        process::end_after(failure, &meta_path);
    }
    served
}

async fn serve_directory(
    host: &Rc<Host>,
    directory: DataDir,
    signals: &mut StopSignals,
    print: &mut dyn FnMut(&str),
) -> Result<(), ServeError> {
    let options =
        NodeOptions { config: host.config.clone(), directory, drive: None, watch: Default::default() };
    let node = tokio::select! {
        opened = Node::open(host, options) => opened?,
        () = signals.recv() => return Ok(()),
    };
    // Dropping the node would wait for its drive, and unlock it while the cores may still write.
    let mut node = ManuallyDrop::new(node);
    let start = async {
        let ready = node.start(host).await?;
        host.finish_start().await;
        Ok::<_, ServeError>(ready)
    };
    let ready = tokio::select! {
        ready = start => Some(ready?),
        () = signals.recv() => None,
    };
    match &ready {
        Some(ready) => Banner { host, ready }.print(print),
        // Without a listener, nothing has been acknowledged.
        None if host.listen_address().is_none() => return Ok(()),
        None => {}
    }
    let serve = async {
        if ready.is_some() {
            signals.recv().await;
        }
        host.shut_down(signals, print).await
    };
    tokio::select! {
        error = node.wait_for_fault(host) => {
            if !error.is_removal() {
                return Err(error);
            }
            // The operator has asked for this. Only a later start of the node is an error.
            tracing::info!("{error}");
            return Ok(());
        }
        stopped = serve => stopped?,
    }
    host.end_cores().await;
    ManuallyDrop::into_inner(node).close_after_shutdown().await?;
    print("stopped; everything acknowledged is on disk");
    Ok(())
}
