//! POST Object: browser forms, their policies, their responses.

use stria_harness::{
    form::{BOUNDARY, Form, send},
    *,
};

#[test]
fn a_form_becomes_an_object() {
    let bucket = bucket("forms");
    // Bodies of up to 32 KiB are stored in the log, larger ones in extents; the largest arrives in
    // many pieces.
    for bytes in [0, 1, 5_000, 32 << 10, (32 << 10) + 1, 300_000, 9 << 20] {
        let content = body(bytes, 3);
        let response =
            Form::signed(&bucket, "up/${filename}", "").file(content.clone()).post(&bucket).expect(204);
        assert_eq!(response.must("etag"), format!("\"{}\"", md5_hex(&content)));
        assert!(response.must("location").ends_with("/up/me.jpg"));
        get(&format!("{bucket}/up/me.jpg")).expect(200).expect_body(&content);
    }
    // Content that looks like the end of the form but is not.
    let tricky = format!("\r\n--{}\r\n--{BOUNDARY}", &BOUNDARY[..BOUNDARY.len() - 1]).into_bytes();
    let tricky = tricky[..tricky.len() - 3].to_vec();
    Form::signed(&bucket, "tricky", "").file(tricky.clone()).post(&bucket).expect(204);
    get(&format!("{bucket}/tricky")).expect(200).expect_body(&tricky);
}

#[test]
fn fields_become_headers_and_tags() {
    let bucket = bucket("form-fields");
    let conditions = r#",["starts-with","$Content-Type","text/"],["starts-with","$x-amz-meta-who",""],["eq","$acl","bucket-owner-full-control"],["starts-with","$tagging",""],{"success_action_status":"201"}"#;
    let form = Form::signed(&bucket, "key", conditions)
        .with("Content-Type", "text/plain")
        .with("x-amz-meta-who", "me")
        .with("acl", "bucket-owner-full-control")
        .with("tagging", "<Tagging><TagSet><Tag><Key>a</Key><Value>1</Value></Tag></TagSet></Tagging>")
        .with("success_action_status", "201")
        .with("x-ignore-this", "whatever");
    let response = form.file("hello").post(&bucket).expect(201);
    assert_eq!(response.element("Key").as_deref(), Some("key"));
    assert_eq!(response.element("Bucket").as_deref(), Some("form-fields"));
    assert_eq!(response.element("ETag").as_deref(), Some("&quot;5d41402abc4b2a76b9719d911017c592&quot;"));
    let object = get(&format!("{bucket}/key")).expect(200).expect_body(b"hello");
    assert_eq!((object.must("content-type"), object.must("x-amz-meta-who")), ("text/plain", "me"));
    assert_eq!(object.must("x-amz-tagging-count"), "1");
}

#[test]
fn form_can_redirect_the_browser() {
    let bucket = bucket("form-redirect");
    let condition = r#",["starts-with","$success_action_redirect","http"]"#;
    let form = Form::signed(&bucket, "a b", condition)
        .with("success_action_redirect", "http://example.org/done?x=1");
    let response = form.file("x").post(&bucket).expect(303);
    let place = response.must("location");
    assert!(
        place.starts_with("http://example.org/done?x=1&bucket=form-redirect&key=a%20b&etag=%22"),
        "{place}"
    );
}

#[test]
fn form_policies_are_enforced() {
    let bucket = bucket("form-policies");
    let denied = |form: Form| form.file("hello").post(&bucket).expect_error(403, "AccessDenied");
    denied(Form::until("2020-01-01T00:00:00Z", &bucket, "key", ""));
    denied(Form::signed(&bucket, "key", "").with("x-amz-meta-a", "not in the policy"));
    denied(Form::signed(&bucket, "key", r#",["eq","$key","other"]"#));
    denied(Form::signed(&bucket, "key", r#",{"x-amz-meta-a":"wanted"}"#));
    denied(Form::signed("another-bucket", "key", ""));
    denied(Form::unsigned("key"));
    let range = |range: &str| {
        Form::signed(&bucket, "key", &format!(r#",["content-length-range",{range}]"#)).file("hello")
    };
    range("5,5").post(&bucket).expect(204);
    range("6,10").post(&bucket).expect_error(400, "EntityTooSmall");
    range("0,4").post(&bucket).expect_error(400, "EntityTooLarge");
    let large =
        Form::signed(&bucket, "large", r#",["content-length-range",0,100000]"#).file(body(200_000, 1));
    large.post(&bucket).expect_error(400, "EntityTooLarge");
    get(&format!("{bucket}/large")).expect_error(404, "NoSuchKey");
    range("7,1").post(&bucket).expect_error(400, "InvalidPolicyDocument");
    let mut forged = Form::signed(&bucket, "key", "");
    forged.fields.iter_mut().find(|(name, _)| name == "Policy").expect("signed").1.insert_str(0, "AAAA");
    forged.file("x").post(&bucket).expect_error(403, "SignatureDoesNotMatch");
    let mut stranger = Form::signed(&bucket, "key", "");
    stranger.fields[2].1 = "UNKNOWN/20260101/us-east-1/s3/aws4_request".into();
    stranger.file("x").post(&bucket).expect_error(403, "InvalidAccessKeyId");
    Form::signed("/no-such-form-bucket", "key", "")
        .file("x")
        .post("/no-such-form-bucket")
        .expect_error(404, "NoSuchBucket");
}

#[test]
fn malformed_forms_store_nothing() {
    let bucket = bucket("form-bad");
    Form::signed(&bucket, "key", "").post(&bucket).expect_error(400, "InvalidArgument");
    Form { fields: Vec::new(), file: Some(b"x".to_vec()) }.post(&bucket).expect_error(400, "InvalidArgument");
    send(&bucket, b"nonsense").expect_error(400, "MalformedPOSTRequest");
    let long = Form::signed(&bucket, "key", "").with("x-ignore-long", &"x".repeat(30 << 10)).file("x");
    long.post(&bucket).expect_error(400, "MaxPostPreDataLengthExceededError");
    Form::signed(&bucket, &"k".repeat(1_025), "")
        .file("x")
        .post(&bucket)
        .expect_error(400, "KeyTooLongError");
    let whole = Form::signed(&bucket, "cut", "").file(body(100_000, 1)).bytes();
    send(&bucket, &whole[..whole.len() - 20]).expect_error(400, "MalformedPOSTRequest");
    for key in ["key", "cut"] {
        get(&format!("{bucket}/{key}")).expect_error(404, "NoSuchKey");
    }
    still_serves();
}

/// Regression: when a field came twice, the policy was compared with the first value only, and both
/// were used.
#[test]
fn duplicate_field_is_rejected() {
    let bucket = bucket("form-twice");
    let conditions = r#",{"x-amz-meta-owner":"a"}"#;
    let form = || Form::signed(&bucket, "k", conditions).with("x-amz-meta-owner", "a");
    form().with("x-amz-meta-owner", "b").file("x").post(&bucket).expect_error(400, "InvalidArgument");
    form().file("x").post(&bucket).expect(204);
}

/// Regression: a form could lock an object against the bucket policy, because the policy was
/// evaluated without the object's key.
#[test]
fn object_lock_in_a_form_is_authorized_for_its_key() {
    let bucket = "/form-locks".to_owned();
    put(&bucket, "").with("x-amz-bucket-object-lock-enabled", "true").expect(200);
    let until = "2099-01-01T00:00:00Z";
    let conditions = format!(
        r#",{{"x-amz-object-lock-mode":"GOVERNANCE"}},{{"x-amz-object-lock-retain-until-date":"{until}"}}"#
    );
    let form = || {
        Form::signed(&bucket, "k", &conditions)
            .with("x-amz-object-lock-mode", "GOVERNANCE")
            .with("x-amz-object-lock-retain-until-date", until)
            .file("x")
    };
    form().post(&bucket).expect(204);
    let deny = r#"{"Version": "2012-10-17", "Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObjectRetention", "Resource": "arn:aws:s3:::form-locks/*"}}"#;
    put(&format!("{bucket}?policy"), deny).expect(204);
    form().post(&bucket).expect_error(403, "AccessDenied");
}

/// Regression: for conditions on `s3:signatureAge`, the age of a form's signature was taken from
/// the query of the request, into which the sender can write any date.
#[test]
fn form_age_is_the_age_of_its_signature() {
    let bucket = "/form-age";
    put(bucket, "").expect(200);
    let form = Form::signed(bucket, "k", "").file("x");
    form.post(bucket).expect(204);
    let deny = r#"{"Version": "2012-10-17", "Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::form-age/*", "Condition": {"NumericGreaterThan": {"s3:signatureAge": "60000"}}}}"#;
    put("/form-age?policy", deny).expect(204);
    form.post(bucket).expect_error(403, "AccessDenied");
    form.post("/form-age?X-Amz-Date=20990101T000000Z").expect_error(501, "NotImplemented");
}
