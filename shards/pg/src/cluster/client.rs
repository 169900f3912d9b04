//! The client side of the data plane: what a core needs to serve clients from any drive.

use std::{rc::Rc, sync::Arc};

use stria_env::Env;
use stria_placement::ClusterMap;

use super::peer_monitor::PeerMonitor;
use crate::{
    backend::replicated::HeldPins,
    fragments::FragmentClient,
    shard::{ClusterView, DriveFailure},
};

/// The state with which a shard or a gateway sends calls, and reads and writes bodies. It holds no
/// reference to a shard's replicas or store.
pub(crate) struct ClusterClient<E: Env> {
    pub(crate) view: Rc<ClusterView<E>>,
    pub(crate) fragments: Rc<FragmentClient<E>>,
    pub(crate) pins: Rc<HeldPins<E>>,
    pub(crate) monitor: Rc<PeerMonitor<E>>,
}

impl<E: Env> ClusterClient<E> {
    pub(crate) fn new(fragments: Rc<FragmentClient<E>>) -> Self {
        let view = fragments.view.clone();
        Self {
            pins: HeldPins::start(view.clone()),
            monitor: PeerMonitor::start(view.clone()),
            view,
            fragments,
        }
    }

    /// Applies a new cluster map to a gateway's view.
    pub(crate) fn on_map(&self, map: Arc<ClusterMap>) {
        let before = self.view.set_map(map.clone());
        for failure in DriveFailure::between(&before, &map).filter(|failure| !failure.still_responds) {
            self.view.disconnect(failure.drive, failure.old);
        }
        self.pins.hold_standby_pins();
        self.view.changed.notify_all();
    }
}
