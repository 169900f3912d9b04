//! An SPDK controller, and the admin thread that recovers it.
//!
//! When a command times out or a queue fails, the admin thread destroys the queue pairs of all
//! cores. It then resets a PCIe controller, or reconnects to a fabrics target, and gives each core
//! a new queue pair. A target is used again only if it still has the same contents ([`Label`]). If
//! recovery fails, the controller stays offline until the process restarts.

use std::{
    cell::RefCell,
    io,
    rc::{self, Rc},
    sync::{Arc, Mutex, Weak},
    thread,
    time::{Duration, Instant},
};

use stria_runtime::Core;

use super::{
    TransportId,
    dma::DmaMode,
    handles::{Connection, IoQueue},
    library::Api,
    lock,
    queue_pair::{QueuePair, SharedQueue},
};
use crate::{
    NamespaceInfo, NvmeError,
    command::{Command, CommandSet, Failure, IDENTIFY_BYTES},
    queue::Queue,
    sysfs::PciDevice,
};

/// Pause between two polls of the admin queue.
const ADMIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause between two attempts to reconnect.
const RECONNECT_DELAY: Duration = Duration::from_secs(2);
/// How long a fabrics target may be unreachable.
const RECONNECT_PERIOD: Duration = Duration::from_secs(60);
/// The failure of commands on a controller that is permanently offline.
const OFFLINE: Failure = Failure::Os(libc::ENODEV);

/// The attached controllers. They stay attached until [`detach_all`].
static ATTACHED: Mutex<Vec<Arc<Controller>>> = Mutex::new(Vec::new());

thread_local! {
    /// This core's queue for each controller, by the controller's address.
    static QUEUES: RefCell<Vec<(String, rc::Weak<Queue>)>> = const { RefCell::new(Vec::new()) };
}

/// Shuts down the controllers that this process has attached. Call it after all cores have ended.
pub fn detach_all() {
    for controller in lock(&ATTACHED).drain(..) {
        // A controller that is being recovered would not answer.
        if let Ok(mut state) = controller.state.try_lock() {
            state.session = None;
        }
    }
}

/// Bytes in the first block of a namespace that identify its contents.
pub(crate) struct Label {
    pub(crate) nsid: u32,
    pub(crate) info: NamespaceInfo,
    pub(crate) offset: usize,
    pub(crate) bytes: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
enum RecoveryError {
    #[error("the controller had a fatal error, or did not come back after a reset")]
    Reset,
    #[error("the target is unreachable")]
    Unreachable,
    #[error("the target now has other contents, or they cannot be verified")]
    OtherContents,
}

/// A working connection, with a queue pair for blocking commands.
struct Session {
    queue: IoQueue,
    connection: Arc<Connection>,
}

impl Session {
    fn new(connection: Arc<Connection>) -> Result<Self, NvmeError> {
        Ok(Self { queue: IoQueue::new(&connection)?, connection })
    }

    fn execute(&mut self, set: CommandSet, command: Command, data: &mut [u8]) -> Result<(), Failure> {
        self.connection.execute(&mut self.queue, set, command, data)
    }

    fn verify(&mut self, label: &Label) -> Result<(), RecoveryError> {
        let (mut identify, mut block) = ([0; IDENTIFY_BYTES], vec![0; label.info.block_bytes as usize]);
        self.connection.active_namespace(Some(label.nsid)).ok_or(RecoveryError::Unreachable)?;
        self.execute(CommandSet::Admin, Command::identify_namespace(label.nsid), &mut identify)
            .map_err(|_| RecoveryError::Unreachable)?;
        let info = NamespaceInfo::parse(&identify);
        if info.bytes < label.info.bytes || (NamespaceInfo { bytes: label.info.bytes, ..info }) != label.info
        {
            return Err(RecoveryError::OtherContents);
        }
        self.execute(CommandSet::Io, Command::read(label.nsid, 0, 1), &mut block)
            .map_err(|_| RecoveryError::Unreachable)?;
        block[label.offset..].starts_with(&label.bytes).then_some(()).ok_or(RecoveryError::OtherContents)
    }
}

struct ControllerState {
    /// `None` once the controller is offline.
    session: Option<Session>,
    core_queues: Vec<Weak<Mutex<SharedQueue>>>,
    labels: Vec<Label>,
}

/// An NVMe controller that SPDK drives. Its namespaces share each core's queue pair.
pub(crate) struct Controller {
    api: &'static Api,
    id: TransportId,
    dma: DmaMode,
    /// Locked for the whole of a recovery.
    state: Mutex<ControllerState>,
}

impl Controller {
    /// Attaches a controller, or returns it if it is already attached.
    pub(crate) fn attach(id: &TransportId) -> io::Result<Arc<Self>> {
        let (mut attached, address) = (lock(&ATTACHED), id.controller_address());
        if let Some(known) = attached.iter().find(|known| known.id.controller_address() == address) {
            return Ok(known.clone());
        }
        super::check_installed()?;
        if let Some(address) = id.pci_address() {
            let device = PciDevice::at(address).ok_or(NvmeError::NoPciDevice)?;
            if !device.is_bound_to_user_space() {
                return Err(
                    NvmeError::PciDriver { address: device.address(), driver: device.driver() }.into()
                );
            }
        }
        let api = Api::start(id.is_tcp())?;
        let session = Some(Session::new(api.with_errors_printed(|| Connection::open(api, id))?)?);
        let state = Mutex::new(ControllerState { session, core_queues: Vec::new(), labels: Vec::new() });
        let controller =
            Arc::new(Self { api, id: id.clone(), dma: DmaMode::detect(api, id.is_tcp()), state });
        if controller.dma == DmaMode::Bounce {
            tracing::warn!(controller = address, "no usable IOMMU; SPDK copies all data through huge pages");
        }
        let monitored = controller.clone();
        thread::Builder::new().name("spdk-admin".to_owned()).spawn(move || monitored.monitor())?;
        attached.push(controller.clone());
        Ok(controller)
    }

    /// Returns the id of the namespace `wanted` or of the first one, and the largest transfer of
    /// one command in bytes.
    pub(crate) fn find_namespace(&self, wanted: Option<u32>) -> io::Result<(u32, u32)> {
        let state = lock(&self.state);
        let connection = &state.session.as_ref().ok_or(OFFLINE)?.connection;
        let nsid = connection.active_namespace(wanted).ok_or(NvmeError::NoNamespace)?;
        Ok((nsid, connection.transfer_bytes_max()))
    }

    /// Runs a command that reads into `data`. Blocks, also while the controller is being recovered.
    pub(crate) fn execute(&self, set: CommandSet, command: Command, data: &mut [u8]) -> Result<(), Failure> {
        lock(&self.state).session.as_mut().ok_or(OFFLINE)?.execute(set, command, data)
    }

    pub(crate) fn pin_label(&self, label: Label) {
        let labels = &mut lock(&self.state).labels;
        labels.retain(|known| known.nsid != label.nsid);
        labels.push(label);
    }

    /// Returns the calling core's queue, and creates its queue pair on first use. May block.
    pub(crate) fn queue(&self, core: &Core) -> io::Result<Rc<Queue>> {
        let address = self.id.controller_address();
        let known = QUEUES.with_borrow(|queues| {
            queues.iter().filter(|(known, _)| *known == address).find_map(|(_, queue)| queue.upgrade())
        });
        if let Some(queue) = known {
            return Ok(queue);
        }
        let mut state = lock(&self.state);
        let pair = IoQueue::new(&state.session.as_ref().ok_or(OFFLINE)?.connection)?;
        let shared =
            Arc::new(Mutex::new(SharedQueue { queue: Ok(pair), generation: 0, completed: Vec::new() }));
        state.core_queues.push(Arc::downgrade(&shared));
        let queue = Queue::start(core, Box::new(QueuePair::new(self.api, shared, self.dma)), None);
        QUEUES.with_borrow_mut(|queues| queues.push((address, Rc::downgrade(&queue))));
        Ok(queue)
    }

    /// Runs the admin thread until the controller is offline.
    fn monitor(&self) {
        loop {
            thread::sleep(ADMIN_POLL_INTERVAL);
            let state = &mut *lock(&self.state);
            if state.session.as_ref().is_some_and(|session| session.connection.poll_admin()) {
                continue;
            }
            let Some(failed) = state.session.take() else { return };
            let controller = self.id.controller_address();
            tracing::warn!(
                controller,
                "NVMe controller timed out or failed; I/O waits while it is recovered"
            );
            let queues: Vec<_> = state.core_queues.iter().filter_map(Weak::upgrade).collect();
            match self.recover(failed, &queues, &state.labels) {
                Ok(session) => {
                    tracing::info!(controller, "NVMe controller recovered; resubmitting commands");
                    state.session = Some(session);
                }
                Err(error) => {
                    tracing::error!(controller, %error, "NVMe controller is offline until the server restarts");
                    queues.iter().for_each(|queue| lock(queue).close(OFFLINE));
                }
            }
        }
    }

    fn recover(
        &self,
        Session { queue, connection }: Session,
        queues: &[Arc<Mutex<SharedQueue>>],
        labels: &[Label],
    ) -> Result<Session, RecoveryError> {
        let mut locked: Vec<_> = queues.iter().map(|queue| lock(queue)).collect();
        // A PCIe controller must stop its DMA before the cores get their buffers back.
        // After a fatal error it may have lost its write cache, so it is not used again.
        let is_fatal = connection.has_fatal_error();
        // SAFETY: this thread holds all queue pairs of the controller.
        let was_reset = connection.is_pcie().then(|| unsafe { connection.reset() } && !is_fatal);
        locked.iter_mut().for_each(|shared| shared.close(Failure::Interrupted));
        drop((locked, queue));
        match was_reset {
            Some(true) => {
                let session = Session::new(connection).map_err(|_| RecoveryError::Reset)?;
                reopen_queues(session, queues).ok_or(RecoveryError::Reset)
            }
            Some(false) => Err(RecoveryError::Reset),
            None => {
                drop(connection);
                self.reconnect(queues, labels)
            }
        }
    }

    fn reconnect(
        &self,
        queues: &[Arc<Mutex<SharedQueue>>],
        labels: &[Label],
    ) -> Result<Session, RecoveryError> {
        if labels.is_empty() {
            return Err(RecoveryError::OtherContents);
        }
        let attempt = || {
            let session = Connection::open(self.api, &self.id).and_then(Session::new);
            let mut session = session.map_err(|_| RecoveryError::Unreachable)?;
            labels.iter().try_for_each(|label| session.verify(label))?;
            reopen_queues(session, queues).ok_or(RecoveryError::Unreachable)
        };
        let deadline = Instant::now() + RECONNECT_PERIOD;
        thread::sleep(self.id.fence_delay());
        loop {
            match attempt() {
                Err(RecoveryError::Unreachable) if Instant::now() < deadline => {
                    thread::sleep(RECONNECT_DELAY)
                }
                result => return result,
            }
        }
    }
}

/// Gives every core a new queue pair, or none of them.
fn reopen_queues(session: Session, queues: &[Arc<Mutex<SharedQueue>>]) -> Option<Session> {
    let pairs: Option<Vec<_>> = queues.iter().map(|_| IoQueue::new(&session.connection).ok()).collect();
    for (shared, pair) in queues.iter().zip(pairs?) {
        lock(shared).queue = Ok(pair);
    }
    Some(session)
}
