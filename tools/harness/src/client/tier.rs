//! Sets up cold tiers, and inspects the objects in them.

use serde_json::{Value, json};

use crate::{
    server::{ACCESS_KEY, SECRET_KEY},
    store::json_of,
    *,
};

/// The S3 port of a store or of its tier. Both accept the credentials of the tests.
#[derive(Clone, Copy)]
pub struct Port(pub u16);

impl Port {
    /// Sends a request that must succeed.
    #[track_caller]
    pub fn ok(self, request: Request) -> Response {
        let response = request.send_to(self.0);
        assert!(response.status < 300, "{}: {} {}", request.path, response.status, response.text());
        response
    }

    /// Makes the bucket `cold` at `tier` the tier of these classes.
    pub fn set_tier(self, tier: Port, classes: &[&str]) {
        let url = format!("s3+http://127.0.0.1:{}", tier.0);
        self.ok(put(
            "/-/v1/remotes/far",
            json!({ "url": url, "user": ACCESS_KEY, "secret": SECRET_KEY }).to_string(),
        ));
        for class in classes {
            self.ok(put(
                &format!("/-/v1/tiers/{class}"),
                json!({ "remote": "far", "bucket": "cold", "prefix": class }).to_string(),
            ));
        }
    }

    pub fn run_pass(self, bucket: &str) -> Value {
        json_of(&self.ok(post(&format!("/-/v1/tiering/{bucket}/run"), "")))
    }

    /// The sum of a field over all tiers.
    pub fn tiered(self, field: &str) -> u64 {
        let status = json_of(&self.ok(get("/-/v1/tiers")));
        status["tiers"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|tier| tier[field].as_u64().expect("a number"))
            .sum()
    }

    /// The keys of the segments and unfinished uploads in the bucket `cold`.
    pub fn cold_keys(self) -> Vec<String> {
        let list = |query| elements(&self.ok(get(&format!("/cold?{query}"))).text(), "Key");
        let mut keys = ["list-type=2", "uploads"].map(list).concat();
        keys.retain(|key| !key.ends_with(".owner"));
        keys
    }

    pub fn is_restored(self, target: &str) -> bool {
        self.ok(head(target))
            .header("x-amz-restore")
            .is_some_and(|it| it.starts_with(r#"ongoing-request="false", expiry-date="#))
    }

    /// Checks the whole object, and a range that crosses frames if it is long enough.
    #[track_caller]
    pub fn expect_content(self, target: &str, content: &[u8]) {
        self.ok(get(target)).expect_body(content);
        let (first, last) = (content.len() / 3, content.len() - 2);
        self.ok(get(target).with("range", &format!("bytes={first}-{last}")))
            .expect_body(&content[first..=last]);
    }
}

pub fn in_class(class: &str, request: Request) -> Request {
    request.with("x-amz-storage-class", class).payload(Payload::Unsigned)
}

pub fn restore(target: &str, days: u32) -> Request {
    post(&format!("{target}?restore"), format!("<RestoreRequest><Days>{days}</Days></RestoreRequest>"))
}
