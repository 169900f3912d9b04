//! Calls to the owner core of a placement group: a plain function call when this core is the owner, otherwise a message to the
//! owner core and a message back.
//!
//! Invariant: every call gets its own answer, or the reason why it has none: a number names the call, and is reused only after the
//! answer came. Owned by one core.

use std::{
    any::Any,
    cell::{Cell, OnceCell, RefCell},
    collections::VecDeque,
    pin::pin,
    rc::Rc,
};

use stria_base::{CoreId, PgId, hash::hash64};
use stria_engine::{
    Call, Engine, EngineError, Operation, Reply,
    calls::{self, CallKind},
};
use stria_env::{
    Env, Port,
    sync::{Either, Notify, Receiver, Sender, oneshot, race},
};

use crate::{
    cluster::Cluster,
    limits::{Ask, Desk, Told},
    protocol::NodeId,
};

/// A message from one core to another.
#[derive(Debug)]
pub enum Message {
    /// A call that the other core is to run.
    Call {
        /// Number of the call.
        number: u32,
        /// The placement group that the call is for; `None` when it is for the core itself.
        pg: Option<PgId>,
        /// The call.
        call: Box<Call>,
    },
    /// A call that the other core is to run if its node leads in these placement groups.
    Led {
        /// Number of the call.
        number: u32,
        /// The placement groups.
        pgs: Vec<PgId>,
        /// The call.
        call: Box<Call>,
    },
    /// Answers a call.
    Reply {
        /// Number of the call.
        number: u32,
        /// Number of the last frame in the answering core's log.
        last_written_frame: u64,
        /// The answer.
        reply: Box<Reply>,
    },
    /// The call with this number was not run: another core owns the placement group.
    Elsewhere(u32),
    /// It is unknown whether the call with this number took effect.
    Unknown(u32),
    /// A question to the keeper of a limit, and the number of the question.
    Ask(u32, Box<Ask>),
    /// The number of the question that is answered, and the answer.
    Told(u32, Told),
    /// This core's part of an exchange between all cores.
    Part(Box<dyn Any + Send>),
    /// The sender answers no more, and needs no answers.
    Ended,
}

/// Why a call has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Undelivered {
    /// Another core owns the placement group. The call was not run.
    Elsewhere,
    /// The core has ended. It is unknown whether the call took effect.
    Unreachable,
}

impl From<Undelivered> for EngineError {
    fn from(undelivered: Undelivered) -> Self {
        match undelivered {
            Undelivered::Elsewhere => Self::WrongShard,
            Undelivered::Unreachable => Self::Unreachable,
        }
    }
}

struct Inner<E: Env> {
    env: E,
    port: E::Port<Message>,
    /// The engine of this core; unset until the core has opened its store.
    engine: OnceCell<Engine<E>>,
    calling: RefCell<Waiting<Reply>>,
    /// What this core has as the keeper of limits, and who waits for answers of other keepers.
    desk: Desk,
    asking: RefCell<Waiting<Told>>,
    /// How many calls of each kind this core made, in the order of [`CallKind::NAMES`].
    calls: [Cell<u64>; CallKind::NAMES.len()],
    /// What this core knows of each core of the node.
    others: Vec<Other>,
    /// The core's part in a cluster; unset on a node that is alone.
    cluster: OnceCell<Cluster<E>>,
    /// Rings when the engine is there, when a part of an exchange arrives, and when a core ends.
    news: Notify,
}

#[derive(Default)]
struct Other {
    /// Number of the last frame that the core's log had when it last answered.
    last_written_frame: Cell<u64>,
    /// Parts of exchanges that the core has sent and this one has not asked for yet, oldest first.
    parts: RefCell<VecDeque<Box<dyn Any + Send>>>,
    has_ended: Cell<bool>,
}

/// Runs calls on the engines of all cores, this one or others. Cheap to clone; never leaves its core.
pub struct Router<E: Env>(Rc<Inner<E>>);

impl<E: Env> Clone for Router<E> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<E: Env> Router<E> {
    /// Joins this core with the others, and starts to serve their calls: those that come before [`Router::attach`] wait.
    #[must_use]
    pub fn start(env: E, port: E::Port<Message>) -> Self {
        let others = (0..port.cores()).map(|_| Other::default()).collect();
        let router = Self(Rc::new(Inner {
            env: env.clone(),
            port,
            engine: OnceCell::new(),
            calling: RefCell::default(),
            desk: Desk::default(),
            asking: RefCell::default(),
            calls: std::array::from_fn(|_| Cell::default()),
            others,
            cluster: OnceCell::new(),
            news: Notify::default(),
        }));
        env.spawn(router.clone().serve());
        router
    }

    /// Gives the router the engine of this core, once its store is open.
    ///
    /// # Panics
    /// When it has one.
    pub fn attach(&self, engine: Engine<E>) {
        assert!(self.0.engine.set(engine).is_ok(), "a core opens its store once");
        self.0.news.notify_all();
    }

    /// This core's engine.
    ///
    /// # Panics
    /// Before [`Router::attach`].
    #[must_use]
    pub fn engine(&self) -> &Engine<E> {
        self.0.engine.get().expect("the core has opened its store")
    }

    /// The surroundings of this core.
    #[must_use]
    pub fn env(&self) -> &E {
        &self.0.env
    }

    /// Ids of all data cores of the node.
    pub fn cores(&self) -> impl Iterator<Item = CoreId> + use<E> {
        (0..self.core_count()).map(CoreId)
    }

    /// Number of data cores of the node.
    #[must_use]
    pub fn core_count(&self) -> u16 {
        self.0.others.len() as u16
    }

    /// How many calls of each kind this core has made so far, to itself or others, in the order of [`CallKind::NAMES`].
    #[must_use]
    pub fn calls(&self) -> [u64; CallKind::NAMES.len()] {
        std::array::from_fn(|kind| self.0.calls[kind].get())
    }

    /// The core that owns `pg`.
    #[must_use]
    pub fn owner(&self, pg: PgId) -> CoreId {
        pg.owner(self.core_count())
    }

    /// Number of the last frame that the log of `core` is known to have: every write that `core` has answered to this core is
    /// in that frame or an earlier one.
    #[must_use]
    pub fn last_written_frame(&self, core: CoreId) -> u64 {
        if core == self.0.env.core() {
            return self.engine().store().last_written_frame();
        }
        self.other(core).last_written_frame.get()
    }

    /// Joins the core with those of other nodes that store the same placement groups.
    ///
    /// # Panics
    /// When it is joined already.
    pub fn join(&self, cluster: Cluster<E>) {
        assert!(self.0.cluster.set(cluster).is_ok(), "a core joins one cluster");
    }

    /// This core's part in a cluster; `None` on a node that is alone.
    #[must_use]
    pub fn cluster(&self) -> Option<&Cluster<E>> {
        self.0.cluster.get()
    }

    /// Whether this core answers calls for `pg`, and no other core or node does.
    #[must_use]
    pub fn leads(&self, pg: PgId) -> bool {
        self.owner(pg) == self.0.env.core() && self.cluster().is_none_or(|cluster| cluster.leads(pg))
    }

    /// Runs a call on a core of this node, if the node leads in `pgs`.
    pub(crate) async fn deliver(
        &self,
        core: CoreId,
        pgs: Vec<PgId>,
        call: Call,
    ) -> Result<Reply, Undelivered> {
        if core == self.0.env.core() {
            let cluster = self.cluster().expect("only a cluster delivers calls");
            return cluster.run(&pgs, call).await;
        }
        let message = |number| Message::Led { number, pgs, call: Box::new(call) };
        self.send_and_wait(core, &self.0.calling, message).await
    }

    /// Runs a call on the owner core of `pg`: in a cluster at the node that leads in it.
    ///
    /// # Errors
    /// Those of the call; `Elsewhere` and `Unreachable` when it has no answer.
    pub async fn call<T, O>(&self, pg: PgId, operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        if let Some(cluster) = self.cluster() {
            return O::output(cluster.call(self, pg, operation.into()).await?);
        }
        self.run(self.owner(pg), Some(pg), operation).await?
    }

    /// Runs a call on the core `core`.
    ///
    /// # Errors
    /// Those of the call; `Unreachable` when it has no answer.
    pub async fn call_core<T, O>(&self, core: CoreId, operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        self.run(core, None, operation).await?
    }

    /// Runs a call on the core `core` whose answer cannot say that it failed.
    ///
    /// # Errors
    /// Why the call has no answer.
    pub async fn run_on<O: Operation>(&self, core: CoreId, operation: O) -> Result<O::Output, Undelivered> {
        self.run(core, None, operation).await
    }

    async fn run<O: Operation>(
        &self,
        core: CoreId,
        pg: Option<PgId>,
        operation: O,
    ) -> Result<O::Output, Undelivered> {
        let count = &self.0.calls[O::KIND as usize];
        count.set(count.get() + 1);
        if core == self.0.env.core() {
            return Ok(operation.run(self.engine()).await);
        }
        let message = |number| Message::Call { number, pg, call: Box::new(operation.into()) };
        self.send_and_wait(core, &self.0.calling, message).await.map(O::output)
    }

    /// The core that keeps the limit with this name.
    #[must_use]
    pub fn keeper(&self, limit: &str) -> CoreId {
        CoreId((hash64(0, limit.as_bytes()) % u64::from(self.core_count())) as u16)
    }

    /// Asks the core `keeper` about a limit that it keeps.
    ///
    /// # Errors
    /// Why the question has no answer.
    pub async fn ask(&self, keeper: CoreId, ask: Ask) -> Result<Told, Undelivered> {
        if keeper == self.0.env.core() {
            return Ok(self.0.desk.answer(self, ask).await);
        }
        self.send_and_wait(keeper, &self.0.asking, |number| Message::Ask(number, Box::new(ask))).await
    }

    async fn send_and_wait<T>(
        &self,
        core: CoreId,
        waiting: &RefCell<Waiting<T>>,
        message: impl FnOnce(u32) -> Message,
    ) -> Result<T, Undelivered> {
        if self.other(core).has_ended.get() || self.has_ended() {
            return Err(Undelivered::Unreachable);
        }
        let (sender, receiver) = oneshot();
        let number = waiting.borrow_mut().put(core, sender);
        let unsent = Unsent { waiting, number, receiver: &receiver };
        self.send(core, message(number)).await?;
        // From now on the answer gives the number back.
        std::mem::forget(unsent);
        receiver.await.unwrap_or(Err(Undelivered::Unreachable))
    }

    /// Sends a message, unless the core ends before there is room for it.
    async fn send(&self, core: CoreId, message: Message) -> Result<(), Undelivered> {
        let mut sending = pin!(self.0.port.send(core, message));
        loop {
            let news = self.0.news.notified();
            if self.other(core).has_ended.get() {
                return Err(Undelivered::Unreachable);
            }
            if let Either::First(()) = race(sending.as_mut(), news).await {
                return Ok(());
            }
        }
    }

    /// Sends the nth part to the nth core, and returns the parts that this core gets, in the order of the cores. All cores make the
    /// same exchanges in the same order.
    ///
    /// # Errors
    /// When a core has ended before it sent its part, or this one has ended.
    ///
    /// # Panics
    /// When there is not one part for each core.
    pub async fn exchange<T: Send + 'static>(&self, parts: Vec<T>) -> Result<Vec<T>, Undelivered> {
        assert_eq!(parts.len(), self.0.others.len(), "one part for each core");
        for (core, part) in self.cores().zip(parts) {
            // A core that has ended may have sent its part before; if not, that shows below.
            let _ = self.send(core, Message::Part(Box::new(part))).await;
        }
        let mut received = Vec::with_capacity(self.0.others.len());
        for core in self.cores() {
            let part = self.part_of(core).await?;
            received.push(*part.downcast().expect("all cores make the same exchanges"));
        }
        Ok(received)
    }

    async fn part_of(&self, core: CoreId) -> Result<Box<dyn Any + Send>, Undelivered> {
        loop {
            let news = self.0.news.notified();
            let other = self.other(core);
            if let Some(part) = other.parts.borrow_mut().pop_front() {
                return Ok(part);
            }
            if other.has_ended.get() || self.has_ended() {
                return Err(Undelivered::Unreachable);
            }
            news.await;
        }
    }

    /// Tells the other cores that this one answers no more: their calls that wait for it end as `Unreachable`, and so do all calls of
    /// this core to others.
    pub async fn end(&self) {
        self.note_end(self.0.env.core());
        for core in self.cores() {
            // A core that has ended, as this one has, need not be told.
            let _ = self.send(core, Message::Ended).await;
        }
    }

    fn has_ended(&self) -> bool {
        self.other(self.0.env.core()).has_ended.get()
    }

    /// Ends the calls that get no answers because `core` has ended.
    fn note_end(&self, core: CoreId) {
        self.other(core).has_ended.set(true);
        let is_own = core == self.0.env.core();
        self.0.calling.borrow_mut().give_up(|of| is_own || of == core);
        self.0.asking.borrow_mut().give_up(|of| is_own || of == core);
        self.0.news.notify_all();
    }

    /// Makes the guard that gives back the pin of an object of `pg`; `None` when it has none.
    #[must_use]
    pub fn guard(&self, pg: PgId, found: &calls::Found) -> Option<PinGuard<E>> {
        let (owner, lender) = (self.owner(pg), NodeId(found.pin_node));
        found.pin.map(|pin| PinGuard { router: self.clone(), owner, lender, pin })
    }

    /// Makes the guard that gives back a pin of this node for a body of `pg`.
    pub(crate) fn guard_here(&self, pg: PgId, pin: calls::Pin) -> PinGuard<E> {
        PinGuard { router: self.clone(), owner: self.owner(pg), lender: NodeId(0), pin }
    }

    fn other(&self, core: CoreId) -> &Other {
        &self.0.others[usize::from(core.0)]
    }

    async fn serve(self) {
        loop {
            let (from, message) = self.0.port.recv().await;
            // A message that waited for room may come after its sender's last one. Once this core has ended, it has given its calls
            // up, and only the end of others counts.
            let counts = !self.has_ended() || matches!(message, Message::Ended);
            if counts && !self.other(from).has_ended.get() {
                self.take(from, message);
            }
        }
    }

    fn take(&self, from: CoreId, message: Message) {
        match message {
            Message::Call { number, pg, call } => {
                self.0.env.spawn(self.clone().answer(from, number, pg, call))
            }
            Message::Led { number, pgs, call } => {
                self.0.env.spawn(self.clone().answer_led(from, number, pgs, *call));
            }
            Message::Reply { number, last_written_frame, reply } => {
                self.other(from).last_written_frame.set(last_written_frame);
                self.0.calling.borrow_mut().take(number).send(Ok(*reply));
            }
            Message::Elsewhere(number) => {
                self.0.calling.borrow_mut().take(number).send(Err(Undelivered::Elsewhere));
            }
            Message::Unknown(number) => {
                self.0.calling.borrow_mut().take(number).send(Err(Undelivered::Unreachable));
            }
            Message::Ask(number, ask) => {
                let router = self.clone();
                self.0.env.spawn(async move {
                    let told = router.0.desk.answer(&router, *ask).await;
                    router.reply(from, Message::Told(number, told)).await;
                });
            }
            Message::Told(number, told) => self.0.asking.borrow_mut().take(number).send(Ok(told)),
            Message::Part(part) => {
                self.other(from).parts.borrow_mut().push_back(part);
                self.0.news.notify_all();
            }
            Message::Ended => self.note_end(from),
        }
    }

    async fn reply(&self, to: CoreId, answer: Message) {
        // A core that has ended waits for no answer.
        let _ = self.send(to, answer).await;
    }

    async fn answer(self, from: CoreId, number: u32, pg: Option<PgId>, call: Box<Call>) {
        if pg.is_some_and(|pg| self.owner(pg) != self.0.env.core()) {
            return self.reply(from, Message::Elsewhere(number)).await;
        }
        let engine = loop {
            let news = self.0.news.notified();
            match self.0.engine.get() {
                Some(engine) => break engine,
                None => news.await,
            }
        };
        let reply = Box::new(call.run(engine).await);
        let last_written_frame = engine.store().last_written_frame();
        self.reply(from, Message::Reply { number, last_written_frame, reply }).await;
    }
}

impl<E: Env> Router<E> {
    async fn answer_led(self, from: CoreId, number: u32, pgs: Vec<PgId>, call: Call) {
        let outcome = match self.cluster() {
            Some(cluster) => cluster.run(&pgs, call).await,
            // This core has not opened its store yet.
            None => Err(Undelivered::Elsewhere),
        };
        let message = match outcome {
            Ok(reply) => {
                let last_written_frame = self.engine().store().last_written_frame();
                Message::Reply { number, last_written_frame, reply: Box::new(reply) }
            }
            Err(Undelivered::Elsewhere) => Message::Elsewhere(number),
            Err(Undelivered::Unreachable) => Message::Unknown(number),
        };
        self.0.port.send(from, message).await;
    }
}

/// Who waits for an answer, by the number of the call.
struct Waiting<T> {
    slots: Vec<Option<(CoreId, Sender<Result<T, Undelivered>>)>>,
    free: Vec<u32>,
}

impl<T> Default for Waiting<T> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: Vec::new() }
    }
}

impl<T> Waiting<T> {
    fn put(&mut self, core: CoreId, sender: Sender<Result<T, Undelivered>>) -> u32 {
        if let Some(number) = self.free.pop() {
            self.slots[number as usize] = Some((core, sender));
            return number;
        }
        self.slots.push(Some((core, sender)));
        u32::try_from(self.slots.len() - 1).expect("calls in flight are bounded by the connections")
    }

    fn take(&mut self, number: u32) -> Sender<Result<T, Undelivered>> {
        let (_, sender) = self.slots[number as usize].take().expect("one answer per call");
        self.free.push(number);
        sender
    }

    /// Ends the calls that wait for a core which `has_ended`: without their senders they have no answer.
    fn give_up(&mut self, has_ended: impl Fn(CoreId) -> bool) {
        for (number, slot) in self.slots.iter_mut().enumerate() {
            if slot.take_if(|(of, _)| has_ended(*of)).is_some() {
                self.free.push(number as u32);
            }
        }
    }
}

/// A call that is still to be sent. No answer will give its number back, so it does so itself when it is dropped.
struct Unsent<'w, T> {
    waiting: &'w RefCell<Waiting<T>>,
    number: u32,
    receiver: &'w Receiver<Result<T, Undelivered>>,
}

impl<T> Drop for Unsent<'_, T> {
    fn drop(&mut self) {
        // When the core has ended, the number is free already, and may belong to another call.
        if self.receiver.is_expected() {
            drop(self.waiting.borrow_mut().take(self.number));
        }
    }
}

/// Keeps the space of an object pinned until this guard is dropped.
pub struct PinGuard<E: Env> {
    router: Router<E>,
    owner: CoreId,
    /// The node that has the pin; 0 for this one.
    lender: NodeId,
    pin: calls::Pin,
}

impl<E: Env> Drop for PinGuard<E> {
    fn drop(&mut self) {
        let (router, owner, lender, pin) = (self.router.clone(), self.owner, self.lender, self.pin);
        // A core that has ended holds no pins.
        self.router.0.env.spawn(async move {
            match router.cluster().filter(|_| lender != NodeId(0)) {
                Some(cluster) => cluster.unpin(lender, pin).await,
                None => drop(router.run_on(owner, calls::Unpin { pin }).await),
            }
        });
    }
}
