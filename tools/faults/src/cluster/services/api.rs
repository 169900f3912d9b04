//! The requests with which the parts configure and inspect a server.

use std::{io, net::SocketAddr};

use aws_lc_rs::digest;
use serde_json::Value;
use stria_http::{
    base64,
    percent::{Keep, encode},
};

use super::eventually;
use crate::{
    client::{Client, Response, elements},
    faults::ensure,
};

/// An entry of ListObjectVersions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub key: String,
    pub id: String,
    /// The ETag without quotes; empty for a delete marker.
    pub etag: String,
    pub modified: String,
    pub is_latest: bool,
}

/// The S3 port of a server. Every request must succeed, and has a connection of its own.
pub struct Api(SocketAddr);

impl Api {
    pub fn new(address: SocketAddr) -> Self {
        Self(address)
    }

    pub fn send(&mut self, method: &str, target: &str, body: &str) -> io::Result<Response> {
        let sum = base64::encode(digest::digest(&digest::SHA256, body.as_bytes()).as_ref());
        let header = body.starts_with('<').then_some(("x-amz-checksum-sha256", sum.as_str()));
        let response = Client::new(self.0).request_with(header, method, target, body.as_bytes())?;
        ensure(response.is_success(), || {
            format!("{method} {target}: {} {}", response.status, String::from_utf8_lossy(&response.body))
        })?;
        Ok(response)
    }

    /// Calls a route below `/-/v1/`. A null `body` is not sent.
    pub fn manage(&mut self, method: &str, route: &str, body: &Value) -> io::Result<Value> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = self.send(method, &format!("/-/v1/{route}"), &body)?;
        Ok(serde_json::from_slice(&response.body).unwrap_or_default())
    }

    pub fn create_versioned_bucket(&mut self, bucket: &str) -> io::Result<()> {
        self.send("PUT", &format!("/{bucket}"), "")?;
        let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        self.send("PUT", &format!("/{bucket}?versioning"), enabled).map(drop)
    }

    /// Adds a remote with the name of `bucket`, and sends all events of the bucket there.
    pub fn notify(&mut self, bucket: &str, remote: &Value) -> io::Result<()> {
        let added = self.manage("PUT", &format!("remotes/{bucket}"), remote)?;
        let rules = format!(
            "<NotificationConfiguration><QueueConfiguration><Queue>{}</Queue><Event>s3:ObjectCreated:*</Event>\
             <Event>s3:ObjectRemoved:*</Event></QueueConfiguration></NotificationConfiguration>",
            added["arn"].as_str().unwrap_or_default()
        );
        self.send("PUT", &format!("/{bucket}?notification"), &rules).map(drop)
    }

    /// Makes `bucket` accept replicas from the root credentials.
    pub fn admit_replicas(&mut self, bucket: &str) -> io::Result<()> {
        let acl = self.send("GET", &format!("/{bucket}?acl"), "")?;
        let acl = String::from_utf8_lossy(&acl.body);
        let owner = acl.split(['<', '>']).skip_while(|word| *word != "ID").nth(1);
        let statement = serde_json::json!({
            "Effect": "Allow",
            "Principal": {"CanonicalUser": owner},
            "Action": "s3:ReplicateObject",
            "Resource": format!("arn:aws:s3:::{bucket}/*"),
        });
        self.send("PUT", &format!("/{bucket}?policy"), &format!(r#"{{"Statement":[{statement}]}}"#)).map(drop)
    }

    /// Replicates `bucket`, with its delete markers, to the bucket of the same name at `remote`.
    pub fn replicate(&mut self, bucket: &str, remote: &Value) -> io::Result<()> {
        self.manage("PUT", "remotes/replica", remote)?;
        let rules = format!(
            "<ReplicationConfiguration><Role>arn:aws:iam::000000000000:role/unused</Role><Rule><Priority>1</Priority>\
             <Status>Enabled</Status><Filter><Prefix></Prefix></Filter>\
             <DeleteMarkerReplication><Status>Enabled</Status></DeleteMarkerReplication>\
             <Destination><Bucket>arn:aws:s3:replica::{bucket}</Bucket></Destination></Rule></ReplicationConfiguration>"
        );
        self.send("PUT", &format!("/{bucket}?replication"), &rules).map(drop)
    }

    /// Waits until no queue has pending work, and checks that none has failed entries or gaps.
    pub fn drain(&mut self) -> io::Result<()> {
        let all_zero = |queues: &Value, field: &str| {
            let is_zero =
                queues["queues"].as_array().is_some_and(|all| all.iter().all(|queue| queue[field] == 0));
            ensure(is_zero, || format!("a queue has {field} entries: {queues}"))
        };
        let queues = eventually(|| {
            let queues = self.manage("GET", "queues", &Value::Null)?;
            all_zero(&queues, "pending").map(|()| queues)
        })?;
        all_zero(&queues, "failed").and(all_zero(&queues, "gaps"))
    }

    /// Lists all versions and delete markers of `bucket`. Keys must need no escaping.
    pub fn versions(&mut self, bucket: &str) -> io::Result<Vec<Version>> {
        let (mut versions, mut markers) = (Vec::new(), String::new());
        loop {
            let page = self.send("GET", &format!("/{bucket}?versions{markers}"), "")?.body;
            let page = String::from_utf8_lossy(&page).replace("DeleteMarker>", "Version>");
            let field = |xml: &str, name: &str| elements(xml, name).next().unwrap_or_default().to_owned();
            versions.extend(elements(&page, "Version").map(|entry| Version {
                key: field(entry, "Key"),
                id: field(entry, "VersionId"),
                etag: field(entry, "ETag").replace("&quot;", "").replace("&#34;", "").replace('"', ""),
                modified: field(entry, "LastModified"),
                is_latest: field(entry, "IsLatest") == "true",
            }));
            if field(&page, "IsTruncated") != "true" {
                return Ok(versions);
            }
            let mut key = Vec::new();
            // MinIO appends the state of its listing to the marker.
            encode(field(&page, "NextKeyMarker").as_bytes(), Keep::Unreserved, &mut key);
            let (key, id) = (String::from_utf8_lossy(&key), field(&page, "NextVersionIdMarker"));
            markers = format!("&key-marker={key}&version-id-marker={id}");
        }
    }
}

/// Checks that two version listings are identical.
pub fn ensure_identical(one: &[Version], other: &[Version]) -> io::Result<()> {
    ensure(one == other, || {
        let difference = one.iter().zip(other).find(|(one, other)| one != other);
        format!("listings of {} and {} versions differ, first at {difference:?}", one.len(), other.len())
    })
}
