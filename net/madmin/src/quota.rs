//! Quotas of buckets, as `mc quota` sets them.

use serde::Deserialize;
use serde_json::json;

use crate::{
    ApiCall, ApiError, Code, Plan,
    authorize::Target,
    response::{BucketQuota, Response},
};

const SET: &str = "admin:SetBucketQuota";

/// The body of `set-bucket-quota`. Older clients write the size as `quota`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Quota {
    quota: u64,
    size: u64,
    rate: u64,
    requests: u64,
}

impl ApiCall<'_> {
    /// Most bytes that a bucket of the caller's account may have; `None` when there is no limit.
    fn bucket_quota(&self, bucket: &str) -> Result<Option<u64>, ApiError> {
        let missing = || ApiError::new(Code::NoSuchBucket, "The specified bucket does not exist");
        (self.request.quota_of)(bucket).ok_or_else(missing)
    }

    fn check_quota(&self, admin_action: &str, iam_action: &str) -> Result<(), ApiError> {
        self.check(admin_action, iam_action, Target::Arn(&format!("arn:aws:s3:::{}", self.needed("bucket")?)))
    }

    pub fn precheck_quota(&self) -> Result<(), ApiError> {
        self.check_quota(SET, "iam:DeleteQuota").or_else(|_| self.check_quota(SET, "iam:PutQuota"))
    }

    pub fn get_quota(&self) -> Result<Plan, ApiError> {
        self.check_quota("admin:GetBucketQuota", "iam:GetQuota")?;
        let bytes_max = self.bucket_quota(&self.needed("bucket")?)?.unwrap_or_default();
        let kind = if bytes_max > 0 { "hard" } else { "" };
        let shown =
            json!({ "quota": bytes_max, "size": bytes_max, "rate": 0, "requests": 0, "quotatype": kind });
        Ok(Response::Json(shown).into())
    }

    pub fn set_quota(&self) -> Result<Plan, ApiError> {
        let (bucket, asked): (String, Quota) = (self.needed("bucket")?, self.fields()?);
        if asked.rate > 0 || asked.requests > 0 {
            let text = "A quota of a bucket limits its size, not the rate of requests.";
            return Err(ApiError::new(Code::NotImplemented, text));
        }
        let bytes_max = Some(asked.size.max(asked.quota)).filter(|bytes| *bytes > 0);
        self.check_quota(SET, if bytes_max.is_some() { "iam:PutQuota" } else { "iam:DeleteQuota" })?;
        self.bucket_quota(&bucket)?;
        Ok(Plan { quota: Some(BucketQuota { bucket, bytes_max }), ..Response::Done.into() })
    }
}
