//! Operations on identity provider (OpenID Connect), whose tokens roles may trust.

use std::{net::IpAddr, sync::Arc};

use stria_accounts::{Change, Provider};

use crate::{
    ApiCall, Plan,
    error::{ApiError, Code},
    response::{self, Node, Response},
};

/// Most clients of one provider whose tokens are taken.
const CLIENTS_MAX: usize = 100;
/// Most thumbprints of one provider, as in AWS.
const THUMBPRINTS_MAX: usize = 5;
/// Longest address of a provider, in bytes.
const URL_BYTES_MAX: usize = 255;

/// Checks a provider URL. It must use `https`, or `http` to the local host, where it cannot be
/// intercepted.
fn check_url(url: &str, is_operator: bool) -> Result<(), ApiError> {
    // Only the operator may direct requests to services on the local host.
    let plain = || url.strip_prefix("http://").filter(|it| is_operator && is_here(it));
    let rest = url.strip_prefix("https://").or_else(plain);
    // RFC 3986's characters for a host and a path, without user information, query and fragment.
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~:/[]%!$&'()*+,;=".contains(c);
    let is_good = url.len() <= URL_BYTES_MAX
        && rest.is_some_and(|rest| {
            rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[') && rest.chars().all(is_allowed)
        });
    if is_good {
        return Ok(());
    }
    let text = "Invalid Open ID Connect Provider URL: it begins with https:// (for the operator also http://, on the server's own machine) and has no query.";
    Err(ApiError::new(Code::ValidationError, text.to_owned()))
}

/// Whether a URL, without its scheme, refers to the local host.
fn is_here(rest: &str) -> bool {
    let host = rest.split('/').next().unwrap_or_default();
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name).trim_matches(['[', ']']);
    name == "localhost" || name.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

impl ApiCall<'_> {
    /// The provider that the request names, once the caller may do the operation with it.
    pub fn provider(&self) -> Result<&Arc<Provider>, ApiError> {
        let arn = self.form.needed("OpenIDConnectProviderArn")?;
        self.check(&arn)?;
        self.provider_by_arn(&arn).ok_or_else(|| {
            ApiError::new(Code::NoSuchEntity, format!("OpenIDConnect Provider not found for arn {arn}"))
        })
    }

    pub fn provider_by_arn(&self, arn: &str) -> Option<&Arc<Provider>> {
        let provider = self.account.providers.get(arn.split_once(":oidc-provider/")?.1)?;
        (self.account.provider_arn(provider) == arn).then_some(provider)
    }

    fn thumbprints(&self) -> Result<Vec<String>, ApiError> {
        let thumbprints = self.form.members("ThumbprintList")?;
        if thumbprints.len() > THUMBPRINTS_MAX {
            let text = format!("ThumbprintList has more than {THUMBPRINTS_MAX} members.");
            return Err(ApiError::new(Code::InvalidInput, text));
        }
        Ok(thumbprints)
    }

    pub fn create_provider(&self) -> Result<Plan, ApiError> {
        let url = self.form.needed("Url")?;
        check_url(&url, self.request.principal.is_operator)?;
        let provider = Provider {
            url,
            client_ids: self.form.members("ClientIDList")?.into_iter().collect(),
            thumbprints: self.thumbprints()?,
            by_operator: self.request.principal.is_operator,
            tags: self.form.tags()?,
            created_ms: self.request.now_ms,
        };
        let arn = self.account.provider_arn(&provider);
        self.check(&arn)?;
        let response = Response::with(vec![("OpenIDConnectProviderArn", arn.into())]);
        Ok(self.changes(Change::SetProvider { provider, is_new: true }, response))
    }

    pub fn get_provider(&self) -> Result<Plan, ApiError> {
        let provider = self.provider()?;
        let list = |texts: &mut dyn Iterator<Item = &String>| {
            Node::List(texts.map(|text| text.as_str().into()).collect())
        };
        let mut fields = vec![
            ("Url", provider.name().into()),
            ("ClientIDList", list(&mut provider.client_ids.iter())),
            ("ThumbprintList", list(&mut provider.thumbprints.iter())),
            ("CreateDate", Node::Time(provider.created_ms)),
        ];
        fields.extend(response::tags(&provider.tags));
        Ok(self.reads(Response::with(fields)))
    }

    pub fn list_providers(&self) -> Result<Plan, ApiError> {
        self.check("*")?;
        let one = |it: &Arc<Provider>| Node::Fields(vec![("Arn", self.account.provider_arn(it).into())]);
        let all = Node::List(self.account.providers.values().map(one).collect());
        Ok(self.reads(Response::with(vec![("OpenIDConnectProviderList", all)])))
    }

    pub fn delete_provider(&self) -> Result<Plan, ApiError> {
        let name = self.provider()?.name().to_owned();
        Ok(self.changes(Change::DeleteProvider(name), Response::EMPTY))
    }

    /// Takes tokens for one more client of a provider, or for one less.
    pub fn set_client(&self, is_taken: bool) -> Result<Plan, ApiError> {
        let (mut provider, client) = (Provider::clone(self.provider()?), self.form.needed("ClientID")?);
        if !is_taken {
            provider.client_ids.remove(&client);
        } else if provider.client_ids.insert(client) && provider.client_ids.len() > CLIENTS_MAX {
            let text = format!("Cannot exceed quota for ClientIdsPerOpenIdConnectProvider: {CLIENTS_MAX}");
            return Err(ApiError::new(Code::LimitExceeded, text));
        }
        Ok(self.changes(Change::SetProvider { provider, is_new: false }, Response::EMPTY))
    }

    pub fn update_thumbprints(&self) -> Result<Plan, ApiError> {
        self.form.require_list("ThumbprintList")?;
        let thumbprints = self.thumbprints()?;
        let provider = Provider { thumbprints, ..Provider::clone(self.provider()?) };
        Ok(self.changes(Change::SetProvider { provider, is_new: false }, Response::EMPTY))
    }
}

#[cfg(test)]
mod tests {
    use super::check_url;

    #[test]
    fn only_this_machine_is_reached_without_tls() {
        for valid in [
            "https://id.example.com/realms/a",
            "http://127.0.0.1:8080",
            "http://[::1]:80/x",
            "http://localhost/",
        ] {
            assert!(check_url(valid, true).is_ok(), "{valid}");
            assert_eq!(check_url(valid, false).is_ok(), valid.starts_with("https:"), "{valid}");
        }
        for bad in [
            "http://id.example.com",
            "http://127.0.0.1.example.com/",
            "https://",
            "ftp://a",
            "https://a?b",
            "https:///path",
            "https://a/\nINFO forged",
            "https://a\\b",
            "http://localhost@evil.example/",
        ] {
            assert!(check_url(bad, true).is_err(), "{bad}");
        }
    }
}
