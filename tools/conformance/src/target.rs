//! The endpoint under test: its address and the credentials to use.
//!
//! Invariant: nothing here changes during a run.

use crate::{date, sign::Signer};

/// Where requests go and in whose name.
#[derive(Clone, Debug)]
pub struct Target {
    /// Addresses of the endpoint, as `host:port`: one, or those of all hosts of a cluster.
    pub addresses: Vec<String>,
    pub access_key: String,
    pub secret: String,
    pub region: String,
    /// Access key and secret of a second account.
    pub alt: Option<(String, String)>,
    /// Access key and secret of a user who may do everything in IAM and S3, in an account with
    /// users.
    pub administrator: Option<(String, String)>,
    /// E-mail address of the second account.
    pub alt_email: Option<String>,
    /// Domain below which the endpoint takes buckets from the host name (virtual-host style).
    pub domain: Option<String>,
}

impl Target {
    /// A signer for the first account, with the present time.
    pub fn signer(&self) -> Signer {
        Signer {
            access_key: self.access_key.clone(),
            secret: self.secret.clone(),
            region: self.region.clone(),
            service: "s3".into(),
            unix_s: date::now(),
        }
    }

    /// Returns the target for a case with these needs. IAM cases use the administrator's
    /// credentials.
    pub fn for_case(&self, needs: &[String]) -> Self {
        match &self.administrator {
            Some((access_key, secret)) if needs.iter().any(|need| need == "iam") => {
                Self { access_key: access_key.clone(), secret: secret.clone(), ..self.clone() }
            }
            _ => self.clone(),
        }
    }

    /// Whether the endpoint offers what a case needs; see `Case::needs`.
    pub fn offers(&self, need: &str) -> bool {
        match need {
            "alt" => self.alt.is_some(),
            "iam" => self.administrator.is_some(),
            "alt-email" => self.alt_email.is_some(),
            "domain" => self.domain.is_some(),
            _ => false,
        }
    }
}
