//! Notification, lifecycle and replication rules as MinIO's users write them.

use serde_json::{Value, json};
use stria_harness::{
    store::{ROOT, Store, document, legal_hold, tagging},
    webhook::Webhook,
    *,
};

use super::replication::{MARKERS, rule};

/// Sends `events` of `docs` to the remote `minio` under a MinIO ARN, and reads and writes to `aws`.
fn notifying(events: &[&str]) -> Request {
    let rule = |arn: &str, events: &[&str]| {
        let events = String::from_iter(events.iter().map(|event| format!("<Event>s3:{event}</Event>")));
        format!("<QueueConfiguration><Queue>{arn}</Queue>{events}</QueueConfiguration>")
    };
    let rules = rule("arn:minio:sqs::minio:webhook", events)
        + &rule("arn:aws:sqs:us-east-1:000000000000:aws", &["ObjectCreated:*", "ObjectAccessed:*"]);
    document("/docs?notification", &format!("<NotificationConfiguration>{rules}</NotificationConfiguration>"))
}

fn transition(content: &str) -> Request {
    let filter = "<Filter><ObjectSizeGreaterThan>1</ObjectSizeGreaterThan></Filter>";
    let rule = format!("<Rule>{filter}<Status>Enabled</Status><Transition>{content}</Transition></Rule>");
    document("/docs?lifecycle", &format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>"))
}

fn start() -> (Store, Webhook, Webhook) {
    let store = Store::start(&["--create-bucket=docs", "--lifecycle-day-seconds=1"]);
    let (minio, aws) = (Webhook::start(), Webhook::start());
    store.run(&format!("remote add minio {}", minio.url));
    store.run(&format!("remote add aws {}", aws.url));
    (store, minio, aws)
}

#[test]
fn only_events_for_a_minio_arn_have_the_content_type_and_metadata() {
    let (store, minio, aws) = start();
    store.ok(notifying(&["ObjectCreated:*", "ObjectAccessed:*", "ObjectRemoved:*"]));
    let metadata_after = |request: Request| {
        store.ok(request);
        let object = minio.next().record()["s3"]["object"].clone();
        assert_eq!(object["contentType"], object["userMetadata"]["content-type"]);
        object["userMetadata"].clone()
    };
    // MinIO sends these names for the same headers.
    let expected = json!({
        "X-Amz-Meta-My-Name_x1a": "Ann",
        "cache-control": "no-cache",
        "content-type": "text/csv",
        "x-amz-storage-class": "REDUCED_REDUNDANCY",
    });
    let described = |request: Request| {
        let headers = expected.as_object().expect("an object").iter();
        headers
            .fold(request, |it, (name, value)| it.with(&name.to_lowercase(), value.as_str().expect("a text")))
    };
    assert_eq!(metadata_after(described(put("/docs/k", "text"))), expected);
    assert_eq!(metadata_after(get("/docs/k")), expected);
    store.upload_in_parts(described(post("/docs/parts?uploads", "")));
    assert_eq!(minio.next().record()["s3"]["object"]["userMetadata"], expected);
    let oversized = put("/docs/bare", "").with("content-disposition", &"x".repeat(5000));
    assert_eq!(metadata_after(oversized), json!({ "content-type": "binary/octet-stream" }));
    assert_eq!(metadata_after(delete("/docs/k")), Value::Null);
    for _ in 0..4 {
        let object = aws.next().record()["s3"]["object"].clone();
        assert!(object.get("userMetadata").or(object.get("contentType")).is_none(), "{object}");
    }
}

#[test]
fn only_a_minio_arn_counts_changes_of_tags_and_locks_as_creations() {
    let (store, minio, aws) = start();
    store.ok(delete("/docs"));
    store.ok(put("/docs", "").with("x-amz-bucket-object-lock-enabled", "true"));
    store.ok(notifying(&["ObjectCreated:*"]));
    let retention = "<Retention><Mode>GOVERNANCE</Mode><RetainUntilDate>2100-01-01T00:00:00Z</RetainUntilDate></Retention>";
    for (request, event) in [
        (put("/docs/k", "text"), "Put"),
        (tagging("/docs/k?tagging", "red"), "PutTagging"),
        (delete("/docs/k?tagging"), "DeleteTagging"),
        (legal_hold("/docs/k?legal-hold", "ON"), "PutLegalHold"),
        (document("/docs/k?retention", retention), "PutRetention"),
        (put("/docs/k", "text"), "Put"),
    ] {
        store.ok(request);
        assert_eq!(minio.next().summary(), format!("s3:ObjectCreated:{event} k"));
    }
    assert_eq!([aws.next().summary(), aws.next().summary()], ["ObjectCreated:Put k"; 2]);
}

#[test]
fn the_transitions_and_lifecycle_events_of_mc_take_effect() {
    let (store, minio, _aws) = start();
    // These are the events of `mc event add --event ilm,replica`.
    store.ok(notifying(&["ObjectRestore:*", "ObjectTransition:*", "Replication:*"]));
    store.ok(put("/docs/k", "text"));
    // `mc ilm rule add --transition-days 0` omits `Days`.
    store.ok(transition("<StorageClass>GLACIER_IR</StorageClass>"));
    let delivery = minio.next();
    assert_eq!(delivery.summary(), "s3:ObjectTransition:Complete k");
    let message: Value = serde_json::from_slice(&delivery.body).expect("JSON");
    assert_eq!(message["EventName"], "s3:ObjectTransition:Complete");
}

#[test]
fn a_refusal_names_its_cause() {
    let (store, _minio, _aws) = start();
    store.create_versioned("source");
    store.run(&format!(
        "remote add other s3+{} --remote-access-key {} --remote-secret-key {}",
        store.url(),
        ROOT.0,
        ROOT.1
    ));
    for (request, status, cause) in [
        (
            transition("<Days>1</Days><StorageClass>WARM</StorageClass>"),
            400,
            "StorageClass must be one of STANDARD_IA",
        ),
        (
            transition("<Days>soon</Days><StorageClass>GLACIER</StorageClass>"),
            400,
            "element Days has invalid",
        ),
        (notifying(&["Unknown"]), 400, "element Event has invalid"),
        (rule("source", "other::docs", "", MARKERS), 400, "must have versioning enabled"),
    ] {
        let text = store.send(request).expect(status).text();
        assert!(text.contains(cause), "{text}");
    }
    let events = "ObjectAccessed:GetRetention ObjectAccessed:GetLegalHold ObjectAccessed:Attributes \
        ObjectRemoved:DeleteAllVersions ObjectRemoved:NoOP Replication:OperationCompletedReplication \
        Scanner:BigPrefix Scanner:LargeVersions LifecycleDelMarkerExpiration:Delete BucketCreated:* BucketRemoved:*";
    for event in events.split(' ') {
        let text = store.send(notifying(&[event])).expect(501).text();
        assert!(text.contains(&format!("event s3:{event} ")), "{text}");
    }
}
