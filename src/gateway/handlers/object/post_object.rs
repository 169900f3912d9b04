//! POST Object: uploads from browser forms.
//!
//! No form field is used until the form's policy has been verified and allows all fields. The file
//! is stored as it arrives, and a truncated form stores nothing. Runs on the accepting core.

use std::{borrow::Cow, rc::Rc};

use stria_base::limits::PUT_BYTES_MAX;
use stria_engine::{object::ObjectMeta, precondition::WriteCondition};
use stria_http::{
    Head,
    percent::{Keep, encode},
};
use stria_qos::ConnBudget;
use stria_s3::{
    ErrorCode, Route, S3Error,
    checksum::{Algorithm, BodyHasher, RequestChecksums},
    conditions::refuse_preconditions,
    config::tags::{OBJECT_TAGS_MAX, parse_document},
    content::Content,
    encryption::Encryption,
    post::{Form, FormFile, FormReader, PolicyInput, check_policy},
    request::checksum_algorithm,
    response::post_response,
    route::check_key,
};

use super::{
    new_object::NewObject,
    object_meta::put_content,
    store_body::{Destination, Pieces, from_pieces},
};
use crate::{
    auth::{self, request::Request},
    conn::{
        body::Body,
        failure::Failure,
        reply::{Reply, field},
    },
};

/// Names of form fields that mean the same as the request header with that name.
const HEADER_FIELDS: [&str; 10] = [
    "acl",
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
    "content-md5",
    "x-amz-date",
    // Only SigV2 forms have this field. Policy conditions on the signature version depend on it.
    "awsaccesskeyid",
];

/// The file of a form, piece by piece.
struct FilePieces<'b, 'c> {
    body: &'b mut Body<'c>,
    file: FormFile,
    /// Bytes of the file that were received together with the form's fields; `None` once they are
    /// used.
    first: Option<Vec<u8>>,
}

impl Pieces for FilePieces<'_, '_> {
    fn holder(&self) -> &Rc<ConnBudget> {
        self.body.holder()
    }

    async fn next(&mut self, out: &mut Vec<u8>) -> Result<bool, Failure> {
        if let Some(first) = self.first.take() {
            self.file.take(&first, out);
            return Ok(true);
        }
        let mut piece = [0; 8 << 10];
        let got = self.body.read_some(&mut piece).await?;
        self.file.take(&piece[..got], out);
        if got > 0 {
            return Ok(true);
        }
        if self.file.is_over() {
            Ok(false)
        } else {
            Err(S3Error::from(ErrorCode::MalformedPOSTRequest).into())
        }
    }
}

/// Stores the file of a form whose policy allows it.
pub async fn post_object(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    refuse_preconditions(request.head)?;
    let (form, file, first) = read_fields(request, body).await?;
    let key = key_of(&form)?;
    check_key(Some(&key))?;
    // The fields may have been slow to arrive, and the key or its access may have been revoked.
    request.check_not_revoked()?;
    let identities = request.state.identities_with(form.get("x-amz-security-token"));
    let signer = auth::authenticate_form(request.state, &identities, &form)?;
    let signer = auth::admission::admit(request.state, signer, Some(request.to), Some(body)).await?;
    let bounds = bounds(request, &form, &key)?;
    let head = as_head(request.head, &form)?;
    refuse_preconditions(&head)?;
    if form.get("x-amz-tagging").is_some() {
        let message = "The tags of a form belong in the field named 'tagging'.";
        return Err(S3Error::argument(message, "field", b"x-amz-tagging").into());
    }
    let document = form.get("tagging");
    let tags = document.map(|document| parse_document(document, OBJECT_TAGS_MAX)).transpose()?;
    let route = Route { key: Some(Cow::Borrowed(&key)), ..request.route.clone() };
    request.to.note(|subject| {
        subject.names(&route);
        subject.is_v2_form = head.contains("awsaccesskeyid");
    });
    // From here on `request` is the request that the fields of the form describe.
    let request = &Request {
        signer,
        identities: &identities,
        head: &head,
        route: &route,
        tags: tags.as_ref(),
        // Another site can only have seen a signature in the headers, which is not the form's.
        proxied_signature: None,
        ..*request
    };
    let bucket = request.bucket()?;
    auth::check_write(request, bucket)?;
    auth::check_owner_and_payer(request, bucket, "x-amz-expected-bucket-owner")?;
    stria_s3::parameters::check_headers(&head)?;
    let mut meta = ObjectMeta::new(0, [0; 16]);
    put_content(&mut meta, &Content::parse(&head)?)?;
    if let Some(tags) = &tags {
        meta.tags = tags.encode().into();
    }
    let asked = Encryption::parse(&head)?;
    let object = NewObject::begin(request, bucket, asked.as_ref(), meta).await?;
    let locator = object.locator();
    let algorithm = checksum_algorithm(&head)?.unwrap_or(Algorithm::Crc64Nvme);
    let hasher = BodyHasher::new(RequestChecksums::parse(&head, false)?, None, algorithm);
    let bounds = bounds.map_or((0, PUT_BYTES_MAX), |(min, max)| (min, max.min(PUT_BYTES_MAX)));
    let pieces = FilePieces { body, file, first: Some(first) };
    let to = Destination::new(request, &locator, object.encryption_key.as_ref());
    let (stored, bytes) = from_pieces(request.state, &to, pieces, hasher, bounds).await?;
    let made = object.put(locator, stored, bytes, WriteCondition::Always).await?;
    Ok(answer(request, &form, &key, made.etag().text(), |out| {
        made.write_checksum(out);
        made.write(out);
    }))
}

/// Checks the form against its policy, and returns the bounds that the policy sets for the file's
/// length. A form without a policy is anonymous: only the access rules of the bucket limit it.
fn bounds(request: &Request<'_>, form: &Form, key: &str) -> Result<Option<(u64, u64)>, S3Error> {
    let Some(policy) = form.get("policy") else { return Ok(None) };
    let now_unix_s = request.state.now_ms() / 1000;
    check_policy(policy, &PolicyInput { form, bucket: request.route.bucket(), key, now_unix_s })
}

async fn read_fields(
    request: &Request<'_>,
    body: &mut Body<'_>,
) -> Result<(Form, FormFile, Vec<u8>), Failure> {
    let mut reader = FormReader::new(request.head)?;
    let mut piece = [0; 4096];
    loop {
        let got = body.read_some(&mut piece).await?;
        if got == 0 {
            return Err(S3Error::from(ErrorCode::MalformedPOSTRequest).into());
        }
        if let Some(found) = reader.feed(&piece[..got])? {
            return Ok(found);
        }
    }
}

/// The key of the new object, with the browser's file name where the form's key has `${filename}`.
fn key_of(form: &Form) -> Result<String, S3Error> {
    let message = "Bucket POST must contain a field named 'key'.  If it is specified, please check the order of the fields.";
    let key = form.text("key").filter(|key| !key.is_empty());
    let key = key.ok_or_else(|| S3Error::argument(message, "key", b""))?;
    // Some browsers send the whole local path as the file's name.
    let name = form.file_name.rsplit(['/', '\\']).next().unwrap_or_default();
    Ok(key.replace("${filename}", name))
}

/// Makes the form's fields the head of a request, so that they are parsed like headers. Headers
/// about the request itself are copied from its head `own`.
fn as_head(own: &Head, form: &Form) -> Result<Head, S3Error> {
    let mut text = [b"POST / HTTP/1.1\r\nHost: ", own.host(), b"\r\n"].concat();
    for name in ["user-agent", "referer", "x-amz-expected-bucket-owner", "x-amz-request-payer"] {
        if let Some(value) = own.get(name) {
            text.extend_from_slice(&[name.as_bytes(), b": ", value, b"\r\n"].concat());
        }
    }
    for (name, value) in &form.fields {
        let is_header = HEADER_FIELDS.contains(&name.as_str())
            || name.starts_with("if-")
            || name.starts_with("x-amz-meta-")
            || name.starts_with("x-amz-checksum-")
            || name.starts_with("x-amz-grant-")
            || name.starts_with("x-amz-server-side-encryption")
            || name.starts_with("x-amz-object-lock-")
            || ["x-amz-storage-class", "x-amz-website-redirect-location"].contains(&name.as_str());
        if !is_header {
            continue;
        }
        let bad = || S3Error::argument("The value is not valid in a header", "field", name.as_bytes());
        let legal = value.iter().all(|&byte| byte >= b' ' && byte != 0x7f)
            && name.bytes().all(|b| b.is_ascii_graphic() && b != b':');
        if !legal {
            return Err(bad());
        }
        text.extend_from_slice(if name == "acl" { b"x-amz-acl" } else { name.as_bytes() });
        text.extend_from_slice(b": ");
        text.extend_from_slice(value.trim_ascii());
        text.extend_from_slice(b"\r\n");
    }
    text.extend_from_slice(b"\r\n");
    match stria_http::head::parse(&text) {
        Ok(Some((head, _))) => Ok(head),
        _ => Err(ErrorCode::MalformedPOSTRequest.into()),
    }
}

/// The response to a form whose file is stored: a redirect, or the status the form asks for, 204
/// unless that is 200 or 201.
fn answer(
    request: &Request<'_>,
    form: &Form,
    key: &str,
    etag: &str,
    more: impl FnOnce(&mut stria_http::response::Head<'_>),
) -> Reply {
    let to = request.to;
    let bucket = request.route.bucket();
    let location = request.location_of(key);
    let quoted = format!("\"{etag}\"");
    let redirect = form.text("success_action_redirect").or_else(|| form.text("redirect"));
    let is_url = |url: &&str| {
        (url.starts_with("http://") || url.starts_with("https://"))
            && url.bytes().all(|b| b.is_ascii_graphic())
    };
    if let Some(url) = redirect.filter(is_url) {
        let mut query = Vec::new();
        for (name, value) in [("bucket", bucket), ("key", key), ("etag", &quoted)] {
            query.extend_from_slice(if query.is_empty() { b"" } else { b"&" });
            query.extend_from_slice(name.as_bytes());
            query.push(b'=');
            encode(value.as_bytes(), Keep::Unreserved, &mut query);
        }
        let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
        let mark = if url.contains('?') { '&' } else { '?' };
        let target = format!("{url}{mark}{}{fragment}", String::from_utf8_lossy(&query));
        return to.empty(303, |out| {
            field(out, "Location", target.as_bytes());
            field(out, "ETag", quoted.as_bytes());
            more(out);
        });
    }
    match form.text("success_action_status") {
        Some("201") => {
            let mut xml = Vec::with_capacity(512);
            post_response(&mut xml, &location, bucket, key, etag);
            to.bytes(201, Some("application/xml"), xml.into(), |out| {
                field(out, "Location", location.as_bytes());
                field(out, "ETag", quoted.as_bytes());
                more(out);
            })
        }
        status => to.empty(if status == Some("200") { 200 } else { 204 }, |out| {
            field(out, "Location", location.as_bytes());
            field(out, "ETag", quoted.as_bytes());
            more(out);
        }),
    }
}
