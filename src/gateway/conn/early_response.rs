//! Keeps the connection of a slow copy or completion alive, as S3 does.
//!
//! The status 200 and the XML declaration are sent early, and then spaces. The handler returns its
//! result or error as usual, and `finish` sends that document as the rest of the body. An
//! HTTP/1.0 client waits instead, because it could not tell a broken response from a complete one.
//! Runs on the accepting core.

use std::pin::{Pin, pin};

use bytes::Bytes;
use stria_env::sync::{Either, oneshot, race};
use stria_http::{Head, response};
use stria_s3::{response::after_early_status, xml::DECLARATION};

use super::{
    Next, Outcome,
    body::Body,
    body_stream::{LAST_CHUNK, StreamedResponse, chunk},
    error_reply,
    failure::Failure,
    input::Input,
    reply::{ReplyBody, ReplyTo},
    send_piece,
};
use crate::telemetry::metrics::STATUS_CLIENT_CLOSED;

/// The time between two spaces, in nanoseconds.
const SPACE_INTERVAL_NS: u64 = 1_000_000_000;

/// Awaits `work`, and begins the response if that takes more than `delay_ns`. `fields` adds the
/// header lines that are already known. The work runs to its end even if the client disconnects.
pub async fn keep_alive<F: Future>(
    to: &ReplyTo<'_>,
    body: &mut Body<'_>,
    delay_ns: u64,
    fields: impl FnOnce(&mut response::Head<'_>),
    mut work: Pin<&mut F>,
) -> F::Output {
    let runtime = to.state.env.runtime();
    if !body.accepts_chunked_response() {
        return work.await;
    }
    if let Ok(output) = runtime.timeout(delay_ns, work.as_mut()).await {
        return output;
    }
    let (working, ended) = oneshot::<()>();
    let mut padding = Box::pin(async {
        let mut ended = pin!(ended);
        let sending = to.stream(body, 200, |out| fields(out.constant("Content-Type", "application/xml")));
        let mut stream = sending.await?;
        stream.write(chunk(DECLARATION).into()).await?;
        while runtime.timeout(SPACE_INTERVAL_NS, ended.as_mut()).await.is_err() {
            stream.write(chunk(b" ").into()).await?;
        }
        Ok::<Next, Failure>(stream.completed.next)
    });
    // Neither future is cancelled: the work would leak space, and a send would break the framing.
    let first = race(work.as_mut(), padding.as_mut()).await;
    drop(working);
    let (output, padded) = match first {
        Either::First(output) => (output, padding.as_mut().await),
        Either::Second(padded) => (work.await, padded),
    };
    drop(padding);
    if let Some(streamed) = &mut body.input().streamed {
        streamed.next = padded.unwrap_or(Next::Close);
        streamed.is_early = true;
    }
    output
}

/// Ends an early response with the document of `outcome`. The result has the status that the
/// request would have had otherwise, for metrics and logs.
pub(super) async fn finish(
    to: &ReplyTo<'_>,
    input: &mut Input,
    head: &Head,
    outcome: &Outcome,
    early: StreamedResponse,
) -> StreamedResponse {
    let failed = outcome.error().map(|error| error_reply(to, error, Some(head), None));
    let reply = match (&failed, outcome) {
        (Some(reply), _) | (None, Outcome::Reply(reply, _)) => reply,
        (None, _) => return StreamedResponse { status: STATUS_CLIENT_CLOSED, next: Next::Close, ..early },
    };
    let ReplyBody::Bytes(document) = &reply.body else { unreachable!("these operations return XML") };
    let mut rest = chunk(&after_early_status(&reply.head, document));
    rest.extend_from_slice(LAST_CHUNK);
    let is_sent = send_piece(to.state, input, Bytes::new(), rest.into(), false).await;
    StreamedResponse { status: reply.status, next: if is_sent { early.next } else { Next::Close }, ..early }
}
