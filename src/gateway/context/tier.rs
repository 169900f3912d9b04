//! Access to the objects of cold tiers, and verified reads of the bodies in them.

use std::{any::Any, collections::VecDeque, ops::Range, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use stria_base::{BucketId, DataId, hash::hash64};
use stria_client::retry;
use stria_engine::{
    EngineError,
    object::StorageClass,
    tier::{FRAME_BYTES, SegmentKey, TierPointer},
};
use stria_env::{
    Env,
    sync::{Receiver, oneshot},
};
use stria_meta::services::Tier;
use stria_remote::{HttpRequest, RemoteError, RemoteErrorKind};
use stria_services::{frames::decode_frames, scrub::FrameBatch};

use super::{
    CoreState,
    remotes::{BufferedResponse, Endpoint, Remotes, local_error},
    transit_memory::MemoryShare,
};

/// The number of frames that one request fetches if memory permits.
pub const READ_AHEAD_FRAMES: usize = 4;
/// The most requests that background work has in flight for one body.
const PREFETCHES_MAX: usize = 8;
/// The largest response without a body's bytes that is read.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// A read fails after this time without progress, so that the client gets its 503 in time.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The time within which a failed request is repeated. A client may be waiting for it.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadKind {
    Demand,
    /// It fails while the remote has few free connections, and is then repeated on demand.
    Prefetch,
}

/// The client of one tier.
pub struct TierClient<'a> {
    state: &'a CoreState,
    /// The settings of the tier.
    pub tier: Arc<Tier>,
    endpoint: Arc<Endpoint>,
}

impl<'a> TierClient<'a> {
    /// Returns the client of `tier`.
    ///
    /// # Errors
    /// If its remote was removed or has invalid settings.
    pub async fn new(state: &'a CoreState, tier: Arc<Tier>) -> Result<Self, RemoteError> {
        Ok(Self { state, endpoint: Remotes(state).remote(tier.remote).await?, tier })
    }

    /// Returns the client of the tier of `class`.
    ///
    /// # Errors
    /// As [`Self::new`], and if the class has no tier.
    pub async fn of_class(state: &'a CoreState, class: StorageClass) -> Result<Self, RemoteError> {
        Self::new(state, state.tier(class).ok_or_else(|| local_error("the storage class has no tier"))?).await
    }

    /// The object key of a segment's data (`seg`) or index (`json`).
    #[must_use]
    pub fn segment_key(&self, segment: SegmentKey, extension: &str) -> String {
        self.tier.key(&format!("{}/{}.{extension}", segment.bucket.0, segment.id))
    }

    /// Returns a request for the object `key`, or for the bucket if that is empty.
    #[must_use]
    pub fn request(&self, method: &'static str, key: &str, query: &[(&str, &str)]) -> HttpRequest {
        let query = query.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        HttpRequest { query, ..HttpRequest::new(method, format!("/{}/{key}", self.tier.bucket)) }
    }

    /// Sends a request that must succeed. A DELETE also succeeds if its object does not exist.
    ///
    /// # Errors
    /// If the tier does not respond, or responds with an error.
    pub async fn send(&self, request: HttpRequest) -> Result<BufferedResponse, RemoteError> {
        let is_deletion = request.method == "DELETE";
        let response = self.fetch(request, RESPONSE_BYTES_MAX).await?;
        match response.status {
            // CompleteMultipartUpload may fail with status 200.
            200..300 if response.element("Code").is_none() => Ok(response),
            404 if is_deletion => Ok(response),
            _ => Err(local_error(&response.describe())),
        }
    }

    /// Sends a request, and repeats it after failures that may pass. A POST is not repeated: it
    /// would create a second upload, or fail on one that is complete.
    ///
    /// # Errors
    /// If no complete response of at most `bytes_max` arrives.
    pub async fn fetch(
        &self,
        mut request: HttpRequest,
        bytes_max: usize,
    ) -> Result<BufferedResponse, RemoteError> {
        let (env, mut pauses) = (&self.state.env, retry::pauses(RETRY_TIMEOUT));
        let until_ns = env.mono_ns() + RETRY_TIMEOUT.as_nanos() as u64;
        loop {
            let copy = request.try_clone().filter(|copy| copy.method != "POST");
            let outcome = Remotes(self.state).fetch(&self.endpoint, request, bytes_max).await;
            let is_transient = match &outcome {
                Ok(BufferedResponse { status: ..400, .. }) => false,
                Ok(response) => {
                    retry::is_transient(response.status, &response.error_code().unwrap_or_default())
                }
                Err(error) => error.kind == RemoteErrorKind::Unreachable,
            };
            match copy.zip(pauses.next()).filter(|_| is_transient && env.mono_ns() < until_ns) {
                Some((copy, pause)) => {
                    env.sleep(pause.as_nanos() as u64).await;
                    request = copy;
                }
                None => return outcome,
            }
        }
    }

    /// Whether the tier has the segment, with a length of at least `bytes`.
    ///
    /// # Errors
    /// If the tier does not respond, or responds with another error.
    pub async fn has_segment(&self, segment: SegmentKey, bytes: u64) -> Result<bool, RemoteError> {
        Ok(self.read(segment, bytes.max(1) - 1..bytes.max(1), ReadKind::Demand).await?.is_some())
    }

    /// Whether the tier has these frames of the segment, and they match their checksums.
    ///
    /// # Errors
    /// As [`Self::has_segment`].
    pub async fn has_frames(&self, segment: SegmentKey, batch: FrameBatch) -> Result<bool, RemoteError> {
        let Some(stored) = self.read(segment, batch.range.clone(), ReadKind::Demand).await? else {
            return Ok(false);
        };
        offload(self.state, move || batch.is_intact(&stored)).await
    }

    /// Fetches a range of a segment. Returns `None` if the tier does not have those bytes.
    async fn read(
        &self,
        segment: SegmentKey,
        range: Range<u64>,
        kind: ReadKind,
    ) -> Result<Option<Bytes>, RemoteError> {
        let mut request = self.request("GET", &self.segment_key(segment, "seg"), &[]);
        request.headers.push(("range".into(), format!("bytes={}-{}", range.start, range.end - 1).into()));
        request.timeout = Some(READ_TIMEOUT);
        request.is_speculative = kind == ReadKind::Prefetch;
        let length = (range.end - range.start) as usize;
        let response = self.fetch(request, length.max(RESPONSE_BYTES_MAX)).await?;
        match response.status {
            200 | 206 => Ok(Some(response.body).filter(|body| body.len() == length)),
            404 | 416 => Ok(None),
            _ => Err(local_error(&response.describe())),
        }
    }
}

impl CoreState {
    /// The tier of a storage class, if it has one.
    #[must_use]
    pub fn tier(&self, class: StorageClass) -> Option<Arc<Tier>> {
        self.snapshot.borrow().services.tiers.get(class.name()).cloned()
    }
}

/// Runs CPU-bound work in the blocking pool of a service thread.
///
/// # Errors
/// If that thread has stopped.
pub async fn offload<T: Send + 'static>(
    state: &CoreState,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, RemoteError> {
    let working =
        async { tokio::task::spawn_blocking(work).await.map_err(|_| local_error("the server is stopping")) };
    Remotes(state).run(working).await
}

/// Frames that a task of its own fetches before they are read.
struct FramePrefetch {
    frames: Range<usize>,
    contents: Receiver<Result<Vec<Bytes>, EngineError>>,
    /// The reservation. It is shared with the task, which continues if the client disconnects.
    memory: Rc<dyn Any>,
}

/// Reads the frames of one tiered body in ascending order. Each is verified before it is returned.
pub struct TierReader {
    state: Rc<CoreState>,
    bucket: BucketId,
    pointer: Arc<TierPointer>,
    /// The frames that were fetched ahead, with their indexes.
    fetched: VecDeque<(usize, Bytes)>,
    /// The memory of `fetched`, if those frames were prefetched.
    fetched_memory: Option<Rc<dyn Any>>,
    /// The requests for the frames after `fetched`, in order and without gaps.
    prefetches: VecDeque<FramePrefetch>,
    uses_cache: bool,
}

impl TierReader {
    /// Starts reading a body of `bucket`.
    #[must_use]
    pub fn new(state: &Rc<CoreState>, bucket: BucketId, pointer: &TierPointer) -> Self {
        Self::of_shared_pointer(state, bucket, Arc::new(pointer.clone()))
    }

    fn of_shared_pointer(state: &Rc<CoreState>, bucket: BucketId, pointer: Arc<TierPointer>) -> Self {
        Self {
            state: state.clone(),
            bucket,
            pointer,
            fetched: VecDeque::new(),
            fetched_memory: None,
            prefetches: VecDeque::new(),
            uses_cache: true,
        }
    }

    /// Bypasses the body cache, so that a successful read proves that the tier has the bytes.
    #[must_use]
    pub fn without_cache(self) -> Self {
        Self { uses_cache: false, ..self }
    }

    /// The location of the body.
    #[must_use]
    pub fn pointer(&self) -> &TierPointer {
        &self.pointer
    }

    /// Frees the frames before `index`.
    pub(crate) fn skip_to(&mut self, index: usize) {
        self.fetched.retain(|(of, _)| *of >= index);
        self.prefetches.retain(|prefetch| prefetch.frames.end > index);
        if self.fetched.is_empty() {
            drop(self.fetched_memory.take());
        }
    }

    /// Returns the index after the last unread frame that has been requested, or else 0.
    pub(crate) fn requested_end(&self) -> usize {
        let fetched_end = self.fetched.back().map_or(0, |(index, _)| index + 1);
        self.prefetches.back().map_or(fetched_end, |prefetch| prefetch.frames.end)
    }

    pub(crate) fn is_cached(&self, index: usize) -> bool {
        self.state.cache.borrow().contains_page(self.cache_id(index))
    }

    /// Starts a request for `frames`, which must follow those that are read or requested.
    pub(crate) fn prefetch(&mut self, frames: Range<usize>, memory: impl Any) {
        let memory: Rc<dyn Any> = Rc::new(memory);
        let (sender, contents) = oneshot();
        self.prefetches.push_back(FramePrefetch { frames: frames.clone(), contents, memory: memory.clone() });
        let reader = Self::of_shared_pointer(&self.state, self.bucket, self.pointer.clone());
        self.state.env.spawn(async move {
            sender.send(reader.fetch(frames, ReadKind::Prefetch).await);
            drop(memory);
        });
    }

    /// Requests the frames from `index` on, as far as `shares` have spare memory. The caller must
    /// have reserved the memory for one request, and must read that frame next.
    pub fn read_ahead(&mut self, index: usize, shares: &[MemoryShare]) {
        self.skip_to(index);
        while self.prefetches.len() < PREFETCHES_MAX {
            let is_idle = self.requested_end() <= index;
            let start = if is_idle { index + READ_AHEAD_FRAMES } else { self.requested_end() };
            let frames = start..self.pointer.frames.len().min(start + READ_AHEAD_FRAMES);
            if frames.is_empty() {
                return;
            }
            // A frame exists twice while it is decoded.
            let bytes = 2 * FRAME_BYTES * frames.len() as u64;
            let Some(memory) = self.state.transit_memory.try_reserve(shares, bytes) else { return };
            if is_idle {
                self.prefetch(index..start, ());
            }
            self.prefetch(frames, memory);
        }
    }

    /// Returns the content of the first of `frames`. If that takes a request, it fetches the others
    /// too.
    ///
    /// # Errors
    /// `TierUnavailable` or `TierCorrupt`.
    pub async fn read(&mut self, frames: Range<usize>) -> Result<Bytes, EngineError> {
        let index = frames.start;
        self.skip_to(index);
        let cache = &self.state.cache;
        let id = self.cache_id(index);
        if self.uses_cache
            && let Some(content) = cache.borrow_mut().page(id)
        {
            return Ok(content);
        }
        if self.fetched.is_empty()
            && let Some(prefetch) = self.prefetches.pop_front()
        {
            let contents = match prefetch.contents.await {
                Some(Ok(contents)) => contents,
                // The cause of an error may be gone by now.
                _ => self.fetch(prefetch.frames.clone(), ReadKind::Demand).await?,
            };
            self.fetched = prefetch.frames.zip(contents).filter(|(of, _)| *of >= index).collect();
            self.fetched_memory = Some(prefetch.memory);
        }
        if self.fetched.front().is_none_or(|(of, _)| *of != index) {
            let frames = index..frames.end.min(self.pointer.frames.len());
            self.fetched = frames.clone().zip(self.fetch(frames, ReadKind::Demand).await?).collect();
        }
        let (_, content) = self.fetched.pop_front().ok_or(EngineError::UnreadableRow)?;
        let mut cache = cache.borrow_mut();
        if self.uses_cache && cache.admits_page(id, content.len(), content.len()) {
            // This reader does not pin the page, but has reserved memory for its frame.
            cache.put_page(id, content.clone());
        }
        Ok(content)
    }

    /// The id of a frame in the body cache.
    fn cache_id(&self, index: usize) -> DataId {
        let hash = u128::from(hash64(self.pointer.offset, &index.to_le_bytes()));
        DataId(self.pointer.segment.0 ^ (hash << 64 | hash))
    }

    async fn fetch(&self, frames: Range<usize>, kind: ReadKind) -> Result<Vec<Bytes>, EngineError> {
        let (pointer, segment) =
            (self.pointer.clone(), SegmentKey { bucket: self.bucket, id: self.pointer.segment });
        let fetching = async {
            let client = TierClient::of_class(&self.state, pointer.class).await?;
            let Some(stored) = client.read(segment, pointer.range_of(frames.clone()), kind).await? else {
                return Ok(None);
            };
            offload(&self.state, move || decode_frames(&pointer, frames, &stored)).await
        };
        let class = self.pointer.class.name();
        match fetching.await {
            Ok(Some(contents)) => Ok(contents),
            Ok(None) => {
                tracing::error!(class, bucket_id = self.bucket.0, segment = %segment.id, "a segment of a cold tier is missing or corrupt");
                Err(EngineError::TierCorrupt)
            }
            // `stria remote list` and the metrics show the outage, without a line for each read.
            Err(error) => {
                tracing::debug!(class, %error, "cannot read from a cold tier");
                Err(EngineError::TierUnavailable)
            }
        }
    }
}
