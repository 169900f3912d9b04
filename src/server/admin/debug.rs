//! The admin routes that profile the running server: `/debug/latency` and `/debug/flame`.
//!
//! Both record for a requested time and then respond. If the client disconnects, its handler is
//! dropped, which ends the recording. Files are read and results are encoded on blocking threads.

use std::time::{Duration, SystemTime};

use axum::{
    http::{StatusCode, Uri, header},
    response::{IntoResponse, Response},
};
use stria_api::{PROFILE_SECONDS_MAX, latency::LatencyReport, routes::RecordLatencies};
use stria_config::BuildInfo;
use stria_gateway::telemetry::{latency, latency::Latencies};
use stria_profiler::{ProfileError, Profiler};
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::{AdminState, TEXT, cluster::Client, reply, text};

const DEFAULT_SECONDS: u64 = 10;
/// The name under which profiling connections are exempt from eviction.
const EXEMPTION_ACCOUNT: &str = "profiling";

/// Held from the start of a CPU profile until it is encoded, which bounds the memory of profiles.
static CPU_PROFILE: Semaphore = Semaphore::const_new(1);

/// A profiling request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DebugError {
    #[error("invalid parameter '{given}'\nhint: {hint}")]
    Parameter { given: String, hint: String },
    #[error("too many latency recordings are in progress\nhint: wait until one of them ends")]
    TooManyRecordings,
    #[error(transparent)]
    Profile(#[from] ProfileError),
    #[error("the server is stopping")]
    Stopping(#[from] tokio::task::JoinError),
}

impl IntoResponse for DebugError {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Parameter { .. } => StatusCode::BAD_REQUEST,
            Self::TooManyRecordings | Self::Profile(ProfileError::Busy) => StatusCode::CONFLICT,
            Self::Profile(ProfileError::Empty) => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Profile(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Stopping(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        text(status, &self.to_string())
    }
}

/// The values of the parameter `core`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CoreSelection {
    /// All cores together.
    All,
    /// All cores, each reported separately.
    Each,
    One(u16),
}

/// The query parameters of both routes.
#[derive(Clone, Copy, Debug)]
struct Parameters {
    duration: Duration,
    cores: CoreSelection,
    format: &'static str,
}

impl Parameters {
    /// Parses the query of a server with `cores` cores. The first of `formats` is the default.
    fn parse(uri: &Uri, cores: u16, formats: [&'static str; 3]) -> Result<Self, DebugError> {
        let duration = Duration::from_secs(DEFAULT_SECONDS);
        let mut parameters = Self { duration, cores: CoreSelection::All, format: formats[0] };
        for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let invalid = |hint: String| DebugError::Parameter { given: pair.to_owned(), hint };
            match pair.split_once('=').unwrap_or((pair, "")) {
                ("secs", value) => {
                    let seconds = value.parse().ok().filter(|it| (1..=PROFILE_SECONDS_MAX).contains(it));
                    let hint = || invalid(format!("record for 1 to {PROFILE_SECONDS_MAX} seconds"));
                    parameters.duration = Duration::from_secs(seconds.ok_or_else(hint)?);
                }
                ("core", "all") => parameters.cores = CoreSelection::All,
                ("core", "each") => parameters.cores = CoreSelection::Each,
                ("core", value) => {
                    let core = value.parse().ok().filter(|core| *core < cores);
                    let hint = || invalid(format!("use a core from 0 to {}, `all` or `each`", cores - 1));
                    parameters.cores = CoreSelection::One(core.ok_or_else(hint)?);
                }
                ("format", value) => {
                    let format = formats.into_iter().find(|format| *format == value);
                    parameters.format =
                        format.ok_or_else(|| invalid(format!("use one of {}", formats.join(", "))))?;
                }
                _ => return Err(invalid("the parameters are secs, core and format".to_owned())),
            }
        }
        Ok(parameters)
    }
}

fn download(content_type: &'static str, body: Vec<u8>) -> Response {
    ([(header::CONTENT_TYPE, content_type)], body).into_response()
}

/// `GET /debug/latency`: latency percentiles by operation and phase, of the requests that finish
/// during the window.
pub(super) async fn latency(state: &AdminState, client: &Client, uri: &Uri) -> Result<Response, DebugError> {
    let Parameters { duration, cores, format } =
        Parameters::parse(uri, state.info.cores, ["text", "json", "hlog"])?;
    let selected = match cores {
        CoreSelection::One(core) => core..core + 1,
        CoreSelection::All | CoreSelection::Each => 0..state.info.cores,
    };
    client.exemption.acquire(EXEMPTION_ACCOUNT);
    let started = SystemTime::now();
    let recorded = state.queries.cores.record_latencies(selected, duration).await;
    let recorded = recorded.ok_or(DebugError::TooManyRecordings)?;
    let encode = move || {
        let (mut latencies, mut hung) = (Latencies::default(), Vec::new());
        for (core, of_core) in recorded {
            match of_core {
                Some(of_core) => latencies.add((cores != CoreSelection::All).then_some(core), &of_core),
                None => hung.push(core),
            }
        }
        let seconds = duration.as_secs();
        match format {
            "hlog" => download(TEXT, latencies.interval_log(started, duration)),
            "json" => reply::<RecordLatencies>(
                StatusCode::OK,
                &LatencyReport { seconds, cores_not_responding: hung, latencies: latencies.rows() },
            ),
            _ => {
                let mut page = match latencies.rows().as_slice() {
                    [] => format!("no request finished within {seconds} s\n"),
                    rows => latency::table(rows),
                };
                if !hung.is_empty() {
                    page += &format!("\ncores that did not respond: {hung:?}");
                }
                text(StatusCode::OK, &page)
            }
        }
    };
    Ok(spawn_blocking(encode).await?)
}

/// `GET /debug/flame`: a CPU profile of one core, or of all threads.
pub(super) async fn flame(state: &AdminState, client: &Client, uri: &Uri) -> Result<Response, DebugError> {
    let Parameters { duration, cores, format } =
        Parameters::parse(uri, state.info.cores, ["svg", "pprof", "folded"])?;
    let permit = CPU_PROFILE.try_acquire().map_err(|_| ProfileError::Busy)?;
    client.exemption.acquire(EXEMPTION_ACCOUNT);
    let start = move || Ok::<_, ProfileError>((Profiler::start(threads(cores)?, duration)?, permit));
    let (profiler, permit) = spawn_blocking(start).await??;
    tracing::info!(client = %client.address, seconds = duration.as_secs(), "recording a CPU profile");
    tokio::time::sleep(duration).await;
    let encode = move || {
        let (profile, _permit) = (profiler.finish(), permit);
        Ok(match format {
            "pprof" => download("application/octet-stream", profile.pprof()),
            "folded" => download(TEXT, profile.folded().into_bytes()),
            _ => {
                let title = format!("CPU profile of Stria {}", BuildInfo::current().version);
                download(
                    "image/svg+xml",
                    stria_profiler::flame_graph(&profile.folded(), &title, &profile.summary())?,
                )
            }
        })
    };
    spawn_blocking(encode).await?
}

/// The threads to sample. Threads with the same name share a root in the profile.
fn threads(cores: CoreSelection) -> Result<Vec<stria_profiler::Thread>, ProfileError> {
    let mut threads = stria_profiler::threads()?;
    match cores {
        CoreSelection::All => {
            let data_cores = threads.iter_mut().filter(|thread| thread.name.starts_with("core-"));
            data_cores.for_each(|thread| thread.name = "cores".to_owned());
        }
        CoreSelection::Each => {}
        CoreSelection::One(core) => threads.retain(|thread| thread.name == format!("core-{core}")),
    }
    Ok(threads)
}
