//! Builds the messages of notifications, and publishes them to their remote.

use serde_json::{Value, json};
use stria_bucket::outbox::Destination;
use stria_engine::outbox::{JobResult, Task};
use stria_gateway::{
    context::{CoreState, remotes::Remotes},
    handlers::events::{RecordContext, event_id},
};
use stria_remote::{Message, RemoteError, RemoteErrorKind};
use stria_services::outbox::Delivery;

use super::courier::JobError;

/// The event that stands for the events which a full queue has dropped.
const EVENTS_LOST: &str = "stria:EventsLost";

/// Delivers an event, or the gap of a notification queue.
pub(super) async fn send(state: &CoreState, delivery: &Delivery) -> Result<JobResult, JobError> {
    let Delivery { pg, queue, order, job, .. } = delivery;
    let Destination::Remote(remote) = job.destination else { return Ok(JobResult::Done) };
    let id = event_id(queue.bucket.0, pg.0, (order.pg_seq, order.index), job.created_ms);
    let context = RecordContext {
        bucket: &job.bucket,
        owner: "",
        region: &state.shared.region,
        rule: "",
        is_minio: false,
        event_id: &id,
        host_id: &state.shared.host_id,
    };
    let (name, key, record) = match &job.task {
        Task::Event { event, owner, region, rule, is_minio } => {
            let context = RecordContext { owner, region, rule, is_minio: *is_minio, ..context };
            let key = format!("{}/{}", job.bucket, String::from_utf8_lossy(&event.key));
            (context.event_name(event.name), key, context.record(event))
        }
        _ => (EVENTS_LOST, job.bucket.clone(), context.bucket_record(EVENTS_LOST, job.created_ms)),
    };
    let body = json!({ "EventName": name, "Key": key, "Records": [record] });
    publish(state, remote, (id, key), &body).await?;
    Ok(JobResult::Done)
}

/// Publishes one message with this deduplication id and partition key.
pub(super) async fn publish(
    state: &CoreState,
    remote: u64,
    (id, key): (String, String),
    body: &Value,
) -> Result<(), RemoteError> {
    let (endpoint, message) =
        (Remotes(state).remote(remote).await?, Message { id, key, body: body.to_string().into() });
    let publishing = async move {
        let result = endpoint.client.publish(&message).await;
        // A remote that refuses one message is up.
        let is_down = |error: &&RemoteError| error.kind != RemoteErrorKind::Refused;
        endpoint.record(result.as_ref().err().filter(is_down).map_or(Ok(()), |error| Err(error.to_string())));
        result
    };
    Remotes(state).run(publishing).await
}
