//! The parts of the client that only a migration needs.

use stria_api::{
    routes::{Call, Hello},
    server::Greeting,
};
pub(crate) use stria_client::{
    Headers, REQUEST_TIMEOUT, Request, RequestError, S3Client, escape, header,
    retry::{Transient, retry},
    sha256_hex,
};
use ureq::http::{Response, response::Parts};

/// Returns the remedy for a failed request.
pub(crate) fn hint(error: &RequestError) -> &'static str {
    match error {
        RequestError::Connection { error, .. } if error.to_string().contains("certificate") => {
            "set SSL_CERT_FILE to the certificate of its issuer, and use a host name that it covers"
        }
        _ if error.is_transient() => "check that the store is up; running the command again resumes it",
        _ if error.is("PermanentRedirect") || error.is("AuthorizationHeaderMalformed") => {
            "set --from and --remote-region to the region of the bucket"
        }
        RequestError::Refused { status: 401 | 403, .. } => "check the credentials for that store",
        _ => "check the bucket names, and that --from and --endpoint are S3 ports",
    }
}

/// The product that a store runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Product {
    Stria,
    Minio,
    Other,
}

/// The product and the identity of a store.
pub(crate) struct StoreIdentity {
    pub product: Product,
    /// The id that all hosts of a Stria store report, under any of their names.
    pub id: Option<String>,
}

/// Returns the status and headers of the response, whatever the status. Fails if the store is down.
pub(crate) fn probe(store: &S3Client, request: &Request) -> Result<Parts, RequestError> {
    retry(|| {
        let response = store.exchange(request)?;
        let (head, body) = response.into_parts();
        match store.check(request, Response::from_parts(head.clone(), body)) {
            Err(error) if error.is_transient() => Err(error),
            Ok(response) => {
                // Reading the body keeps the connection.
                drop(response.into_body().read_to_vec());
                Ok(head)
            }
            Err(_) => Ok(head),
        }
    })
}

/// Returns whether a store has stopped responding.
pub(crate) fn is_down(store: &S3Client) -> bool {
    store.fetch_once(&Request::new("GET", "/").query("max-buckets", "1")).is_err_and(|it| it.is_transient())
}

/// Finds out the product by its behavior, because proxies replace the header `Server` and may
/// block the admin API.
pub(crate) fn identify(store: &S3Client) -> Result<StoreIdentity, RequestError> {
    // The store may be any product, so these requests are signed for S3.
    let get = |path: &str| store.fetch_once(&Request::new("GET", path));
    let missing = probe(store, &Request::new("HEAD", "/stria-migrate-probe/key"))?.headers;
    if let Ok(hello) = get(&Hello::path(&[])).and_then(|response| response.parse::<Greeting>())
        && hello.is_stria()
    {
        return Ok(StoreIdentity { product: Product::Stria, id: hello.store });
    }
    let is_minio = header(&missing, "server").is_some_and(|name| name.starts_with("MinIO"))
        || missing.keys().any(|name| name.as_str().starts_with("x-minio-"))
        || get("/minio/admin/v3/info").is_ok_and(|info| info.json().get("deploymentID").is_some());
    Ok(StoreIdentity { product: if is_minio { Product::Minio } else { Product::Other }, id: None })
}
