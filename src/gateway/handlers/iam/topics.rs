//! SNS topics, as aliases for remotes that receive notifications.
//!
//! `CreateTopic` takes the remote's URL from the attribute `push-endpoint`, as in Ceph.

use stria_api::remotes::RemoteSettings;
use stria_http::Query;
use stria_meta::services::{Remote, ServiceChange};
use stria_remote::RemoteKind;
use stria_s3::{ErrorCode, S3Error, xml::Writer};

use crate::{auth::request::Request, conn::reply::Reply, handlers::remotes};

fn field(form: Query<'_>, name: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&form.get(name).ok()??).into_owned())
}

/// Returns the action of `form` if it is one of the topic operations.
pub(super) fn action_of(form: Query<'_>) -> Option<String> {
    field(form, "Action")
        .filter(|it| matches!(&**it, "CreateTopic" | "ListTopics" | "GetTopicAttributes" | "DeleteTopic"))
}

fn is_topic(remote: &Remote) -> bool {
    RemoteKind::of_url(&remote.url).is_ok_and(RemoteKind::accepts_events)
}

fn push_endpoint(form: Query<'_>) -> Option<String> {
    let is_endpoint =
        |n: &u32| field(form, &format!("Attributes.entry.{n}.key")).as_deref() == Some("push-endpoint");
    let attribute =
        (0..=32).find(is_endpoint).and_then(|n| field(form, &format!("Attributes.entry.{n}.value")));
    attribute.or_else(|| field(form, "push-endpoint"))
}

/// Executes a topic operation of an authenticated caller.
pub(super) async fn answer(request: &Request<'_>, action: &str, form: Query<'_>) -> Result<Reply, S3Error> {
    let (response, result, mut out) = (format!("{action}Response"), format!("{action}Result"), Vec::new());
    let topic_arn = field(form, "TopicArn").unwrap_or_default();
    let named = || remotes::find(request, topic_arn.rsplit(':').next().unwrap_or_default());
    let topics = match action {
        "CreateTopic" => {
            let url = push_endpoint(form)
                .filter(|url| RemoteKind::of_url(url).is_ok_and(RemoteKind::accepts_events));
            let message = "A topic needs the attribute push-endpoint, with the URL of a notification target.";
            let settings = RemoteSettings {
                url: url.ok_or(S3Error::new(ErrorCode::InvalidArgument, message))?,
                ..Default::default()
            };
            vec![remotes::put(request, &field(form, "Name").unwrap_or_default(), settings).await?]
        }
        "ListTopics" => remotes::list(request)?,
        "GetTopicAttributes" => {
            vec![Some(named()?).filter(|it| is_topic(it)).ok_or(ErrorCode::NoSuchRemote)?]
        }
        // Deleting a topic is idempotent, and does not ask whether buckets use it.
        _ => match named() {
            Ok(remote) if is_topic(&remote) => {
                remotes::change(request, ServiceChange::RemoveRemote(remote.id)).await.map(|()| Vec::new())?
            }
            Err(error) if error.code != ErrorCode::NoSuchRemote => return Err(error),
            _ => Vec::new(),
        },
    };
    let mut xml = Writer::document(&mut out);
    xml.open(&response);
    xml.open(&result);
    write_result(&mut xml, request, action, &topics);
    xml.close(&result);
    xml.open("ResponseMetadata");
    xml.text("RequestId", request.to.request_id);
    xml.close("ResponseMetadata");
    xml.close(&response);
    Ok(request.to.bytes(200, Some("text/xml"), out.into(), |_| {}))
}

fn write_result(
    xml: &mut Writer<'_>,
    request: &Request<'_>,
    action: &str,
    topics: &[std::sync::Arc<Remote>],
) {
    let arn = |topic: &Remote| remotes::arn(request, topic, "sns");
    match (action, topics) {
        ("CreateTopic", [topic]) => xml.text("TopicArn", &arn(topic)),
        ("ListTopics", _) => {
            xml.open("Topics");
            for topic in topics.iter().filter(|topic| is_topic(topic)) {
                xml.open("member");
                xml.text("TopicArn", &arn(topic));
                xml.close("member");
            }
            xml.close("Topics");
        }
        ("GetTopicAttributes", [topic]) => {
            let owner = request.identities.account_of(&topic.owner).unwrap_or_default();
            xml.open("Attributes");
            for (key, value) in [
                ("TopicArn", &*arn(topic)),
                ("Name", &topic.name),
                ("Owner", owner),
                ("push-endpoint", &topic.url),
            ] {
                xml.open("entry");
                xml.text("key", key);
                xml.text("value", value);
                xml.close("entry");
            }
            xml.close("Attributes");
        }
        _ => {}
    }
}
