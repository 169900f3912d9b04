//! Operations on quotas and on the rate limits of access keys. These are extensions that AWS does
//! not have.
//!
//! Invariant: a tenant cannot lift a limit on its own account. Only the operator changes the limits
//! of accounts and their root users.

use std::num::NonZeroU64;

use stria_accounts::{Account, Change, Command, Kind, Quota, Rate};

use crate::{
    ApiCall, Plan,
    error::{ApiError, Code},
    form::Form,
    page::page,
    response::{Node, Response},
};

/// The part of a quota request that the caller must carry out, because this crate has no access to
/// buckets or their usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuotaTask {
    /// Sets the quota of a bucket.
    SetOfBucket {
        /// Name of the bucket.
        bucket: String,
        /// The limit; `None` removes it.
        quota: Option<Quota>,
    },
    /// Shows the quota of a bucket, user or account, by its ARN.
    Show(String),
    /// Shows the quotas of an account, by its id: its own, those of its users and of its buckets.
    List(String),
}

/// A quota and its current usage.
#[derive(Clone, Debug)]
pub struct QuotaUse {
    /// ARN of the bucket, user or account that has the quota.
    pub resource: String,
    /// The limit.
    pub quota: Quota,
    /// Bytes that are stored.
    pub used_bytes: u64,
    /// The number of current objects, plus all of the following.
    pub used_objects: u64,
    /// The number of noncurrent versions.
    pub noncurrent_versions: u64,
    /// The number of delete markers.
    pub delete_markers: u64,
    /// The number of objects that only undelete windows and snapshots have.
    pub history_objects: u64,
    /// The number of incomplete multipart uploads.
    pub uploads: u64,
    /// The number of their parts below 5 MiB.
    pub small_parts: u64,
}

impl QuotaUse {
    fn node(&self) -> Node {
        let mut fields = vec![("Resource", Node::from(self.resource.as_str()))];
        let limits = [("MaxBytes", self.quota.bytes), ("MaxObjects", self.quota.objects)];
        fields.extend(limits.into_iter().filter_map(|(name, limit)| Some((name, Node::from(limit?)))));
        fields.push(("UsedBytes", self.used_bytes.into()));
        fields.push(("UsedObjects", self.used_objects.into()));
        fields.push(("NoncurrentVersions", self.noncurrent_versions.into()));
        fields.push(("DeleteMarkers", self.delete_markers.into()));
        fields.push(("HistoryObjects", self.history_objects.into()));
        fields.push(("Uploads", self.uploads.into()));
        fields.push(("SmallParts", self.small_parts.into()));
        Node::Fields(fields)
    }
}

impl QuotaTask {
    /// The response to a request that changed the quota of a bucket.
    #[must_use]
    pub fn done(quota: Option<Quota>) -> Response {
        Response::EMPTY.of(if quota.is_some() { "PutQuota" } else { "DeleteQuota" })
    }

    /// The response to a request that asks for one quota.
    #[must_use]
    pub fn shown(one: &QuotaUse) -> Response {
        Response::with(vec![("Quota", one.node())]).of("GetQuota")
    }

    /// Returns the ARN after which the requested page begins, and the most quotas on it.
    ///
    /// # Errors
    /// As [`Self::listed`].
    pub fn page_bounds(form: stria_http::Query<'_>) -> Result<(String, usize), ApiError> {
        let form = Form(form);
        Ok((crate::page::marker(&form)?, form.items_max()?))
    }

    /// The response to a request for a list of quotas: a page of `all`, which are in the order of
    /// their ARNs.
    ///
    /// # Errors
    /// `ValidationError` when the request's `MaxItems` is malformed.
    pub fn listed(form: stria_http::Query<'_>, all: &[QuotaUse]) -> Result<Response, ApiError> {
        let items = all.iter().map(|one| (one.resource.clone(), one.node()));
        Ok(Response::with(page(&Form(form), "Quotas", items)?).of("ListQuotas"))
    }
}

/// The target of a request's `Resource` parameter.
enum Resource<'a> {
    Bucket(String),
    Account(&'a Account),
    User(&'a Account, String),
}

fn invalid(text: String) -> ApiError {
    ApiError::new(Code::ValidationError, text)
}

impl ApiCall<'_> {
    /// The resource whose quota the request is about, and its ARN, once the caller may do the
    /// operation with it.
    fn resource(&self) -> Result<(Resource<'_>, String), ApiError> {
        let arn = self.form.needed("Resource")?;
        self.check(&arn)?;
        if let Some(bucket) = arn.strip_prefix("arn:aws:s3:::").filter(|name| !name.contains(['/', '*'])) {
            return Ok((Resource::Bucket(bucket.to_owned()), arn));
        }
        let parts = arn.strip_prefix("arn:aws:iam::").and_then(|rest| rest.split_once(':'));
        let (id, entity) = parts.ok_or_else(|| {
            invalid(format!(
                "{arn} has no quota: arn:aws:s3:::BUCKET, arn:aws:iam::ACCOUNT:user/NAME or arn:aws:iam::ACCOUNT:root is wanted."
            ))
        })?;
        let missing = || ApiError::new(Code::NoSuchEntity, format!("{arn} cannot be found."));
        let principal = self.request.principal;
        let account: &Account = match id == self.account.record.id {
            true => self.account,
            // The operator sees to all accounts.
            false => {
                let other = self.request.accounts.account(id).filter(|_| principal.is_operator);
                other.ok_or_else(missing)?
            }
        };
        if entity == "root" {
            return Ok((Resource::Account(account), arn));
        }
        let name = entity.rsplit('/').next().unwrap_or_default();
        let user = account.entity(Kind::User, name).filter(|user| account.arn(Kind::User, user) == arn);
        let name = user.ok_or_else(missing)?.name.clone();
        Ok((Resource::User(account, name), arn))
    }

    pub fn put_quota(&self) -> Result<Plan, ApiError> {
        let quota = Quota { bytes: self.number("MaxBytes")?, objects: self.number("MaxObjects")? };
        if quota == Quota::default() {
            return Err(invalid("The request must contain MaxBytes or MaxObjects.".to_owned()));
        }
        self.set_quota(Some(quota))
    }

    pub fn delete_quota(&self) -> Result<Plan, ApiError> {
        self.set_quota(None)
    }

    fn set_quota(&self, quota: Option<Quota>) -> Result<Plan, ApiError> {
        let (account, user) = match self.resource()?.0 {
            Resource::Bucket(bucket) => return Ok(self.leaves(QuotaTask::SetOfBucket { bucket, quota })),
            Resource::User(account, name) => (account, Some(name)),
            Resource::Account(account) => {
                self.check_operator()?;
                (account, None)
            }
        };
        let command =
            Command { account: account.record.id.clone(), change: Change::SetQuota { user, quota } };
        Ok(Plan { command: Some(command), response: Response::EMPTY.of(self.action), quota: None })
    }

    pub fn get_quota(&self) -> Result<Plan, ApiError> {
        Ok(self.leaves(QuotaTask::Show(self.resource()?.1)))
    }

    pub fn list_quotas(&self) -> Result<Plan, ApiError> {
        self.check("*")?;
        Ok(self.leaves(QuotaTask::List(self.account.record.id.clone())))
    }

    pub fn put_key_limit(&self) -> Result<Plan, ApiError> {
        let id = self.form.needed("AccessKeyId")?;
        let key = self.account.keys.get(&id);
        let user = key.and_then(|key| self.account.entity(Kind::User, key.user.as_deref()?));
        // Do not reveal to an unauthorized caller whether the key exists.
        let root = || format!("arn:aws:iam::{}:root", self.account.record.id);
        self.check_on(&user.map_or_else(root, |user| self.account.arn(Kind::User, user)), user)?;
        if key.is_none() {
            let text = format!("The Access Key with id {id} cannot be found.");
            return Err(ApiError::new(Code::NoSuchEntity, text));
        }
        if user.is_none() {
            self.check_operator()?;
        }
        let limit = |name: &str| Ok::<_, ApiError>(self.number(name)?.and_then(NonZeroU64::new));
        let rate = Rate { requests: limit("RequestsPerSecond")?, bytes: limit("BytesPerSecond")? };
        let rate = Some(rate).filter(|rate| *rate != Rate::default());
        Ok(self.changes(Change::SetRate { key: id, rate }, Response::EMPTY))
    }

    fn leaves(&self, task: QuotaTask) -> Plan {
        Plan { command: None, response: Response::EMPTY.of(self.action), quota: Some(task) }
    }

    /// The number in a parameter; `None` when the request has no such parameter.
    fn number(&self, parameter: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.form.get(parameter)? else { return Ok(None) };
        let number = text.parse::<u64>().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()));
        // The largest number stands for no limit.
        let number = number.filter(|number| *number < u64::MAX);
        number.map(Some).ok_or_else(|| invalid(format!("{parameter} is {text}; expected an integer.")))
    }
}
