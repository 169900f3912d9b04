//! The largest policies that the limits allow keep the server within its memory budget of 256 MiB,
//! and a request within its evaluation budget.

use serde_json::{Value, json};
use stria_harness::{
    iam::{create_ann, do_all, document, encoded, iam, statement},
    minio_admin::call,
    server::Server,
    *,
};
use stria_s3::checksum::{Algorithm, Hasher};

use crate::iam::authorization::start;

const EXHAUSTED: &str = "exceeds the work limit of one request";

/// Fails if the server's resident memory has ever exceeded its budget.
fn assert_within_memory_budget(server: &Server) {
    let peak_mib = server.running.status_kib("VmHWM") >> 10;
    println!("peak resident memory: {peak_mib} MiB");
    assert!(peak_mib < 256, "{peak_mib} MiB");
}

fn delete_batch(keys: impl Iterator<Item = String>) -> Request {
    let objects: String = keys.map(|key| format!("<Object><Key>{key}</Key></Object>")).collect();
    let xml = format!("<Delete>{objects}</Delete>");
    let md5 = Hasher::of(Algorithm::Md5, xml.as_bytes()).to_base64();
    post("/docs?delete", xml).with("content-md5", &md5)
}

fn put_bucket_policy(port: u16, bucket: &str, mut statement: Value) -> Response {
    statement["Principal"] = "*".into();
    put(&format!("/{bucket}?policy"), document(statement)).send_to(port)
}

#[test]
fn variables_allocate_nothing_in_proportion_to_their_values() {
    let (_folder, server) = start();
    let resource = format!("arn:aws:s3:::docs/*?{}*", "${aws:Referer}".repeat(150));
    put_bucket_policy(server.ports.s3, "docs", statement("Deny", "s3:GetObject", &resource)).expect(204);
    let referer: String = ('\u{4e00}'..).take(5_000).collect();
    get("/docs/k").unsigned("referer", &referer).send_to(server.ports.s3).expect(404);
    assert_within_memory_budget(&server);
}

#[test]
fn the_keys_of_a_batch_share_one_budget() {
    let (_folder, server) = start();
    let port = server.ports.s3;
    let patterns: Vec<String> = (0..700).map(|nth| format!("arn:aws:s3:::docs/*?{nth}A*")).collect();
    put_bucket_policy(port, "docs", json!({ "Effect": "Deny", "Action": "s3:*", "Resource": patterns }))
        .expect(204);
    let response =
        delete_batch((0..1_000).map(|nth| format!("{}{nth}", "z".repeat(100)))).send_to(port).expect(200);
    let refused = response.text().matches(EXHAUSTED).count();
    assert!((900..1_000).contains(&refused), "{refused}");

    let prefixes: Vec<String> = (0..700).map(|nth| format!("arn:aws:s3:::docs/{nth}/*")).collect();
    put_bucket_policy(port, "docs", json!({ "Effect": "Deny", "Action": "s3:*", "Resource": prefixes }))
        .expect(204);
    let response = delete_batch((0..1_000).map(|nth| format!("{nth}/key"))).send_to(port).expect(200);
    assert_eq!(response.text().matches("<Deleted>").count(), 300);
}

#[test]
fn a_user_with_many_ordinary_policies_deletes_a_full_batch() {
    let (_folder, server) = start();
    let (port, ann) = (server.ports.s3, create_ann(server.ports.s3));
    let names: Vec<String> = (0..150).map(|nth| format!("team{nth}")).collect();
    for name in &names {
        let policy = document(statement("Allow", "s3:*", &format!("arn:aws:s3:::docs/{name}/*")));
        call("PUT", &format!("add-canned-policy?name={name}"), &policy).send_to(port).expect(200);
    }
    call("PUT", &format!("set-user-or-group-policy?userOrGroup=ann&policyName={}", names.join(",")), "")
        .send_to(port)
        .expect(200);
    let response = ann.send(port, delete_batch((0..1_000).map(|nth| format!("team7/{nth}")))).expect(200);
    assert_eq!(response.text().matches("<Deleted>").count(), 1_000);
}

#[test]
fn typical_guardrail_policies_allow_a_full_batch() {
    let (_folder, server) = start();
    let port = server.ports.s3;
    let deny = |resource: Value, condition: Value| json!({ "Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": resource, "Condition": condition });
    let on_all = |condition| deny(json!("arn:aws:s3:::docs/*"), condition);
    let mut statements: Vec<Value> = (0..10)
        .map(|nth| {
            on_all(json!({ "ArnLike": { "aws:PrincipalArn": format!("arn:aws:iam::*:user/guest{nth}") } }))
        })
        .collect();
    let suffixes: Vec<String> = (0..10).map(|nth| format!("arn:aws:s3:::docs/*.ext{nth}")).collect();
    statements.push(deny(json!(suffixes), json!({ "Bool": { "aws:SecureTransport": "false" } })));
    put("/docs?policy", document(json!(statements))).send_to(port).expect(204);
    let key = |nth| format!("{}/{nth}.{}", "folder".repeat(20), if nth == 500 { "ext3" } else { "parquet" });
    let (ann, attach) = (
        create_ann(port),
        "Action=AttachUserPolicy&UserName=ann&PolicyArn=arn:aws:iam::aws:policy/readwrite",
    );
    do_all(port, &[attach]);
    let response = ann.send(port, delete_batch((0..1_000).map(key))).expect(200).text();
    assert_eq!((response.matches("<Deleted>").count(), response.matches("<Error>").count()), (999, 1));
}

#[test]
#[ignore = "slow: load"]
fn an_account_full_of_the_largest_policies_stays_within_the_budgets() {
    let (folder, server) = start();
    let (port, ann) = (server.ports.s3, create_ann(server.ports.s3));
    // These values have the largest compiled form for their length, and are slow to compare.
    let condition = json!({ "ArnLike": { "aws:Referer": vec![":::::*A"; 2_000] } });
    let deny = |resource: &str| json!({ "Effect": "Deny", "Action": "s3:*", "Resource": resource, "Condition": condition });
    let create = |nth: &usize| {
        call("PUT", &format!("add-canned-policy?name=p{nth}"), &document(deny("*"))).send_to(port)
    };
    let names: Vec<String> =
        (0..100).take_while(|nth| create(nth).status == 200).map(|nth| format!("p{nth}")).collect();
    assert!((20..100).contains(&names.len()), "{} policies", names.len());
    call("DELETE", "remove-canned-policy?name=p0", "").send_to(port).expect(200);
    let attach =
        format!("set-user-or-group-policy?userOrGroup=ann&policyName=readwrite,{}", names[1..].join(","));
    call("PUT", &attach, "").send_to(port).expect(200);
    let is_accepted = |nth: &usize| {
        put(&format!("/bucket{nth}"), "").send_to(port).status == 200
            && put_bucket_policy(port, &format!("bucket{nth}"), deny("arn:aws:s3:::*")).status == 204
    };
    assert!(!(0..100).all(|nth| is_accepted(&nth)), "bucket policies have a quota too");

    ann.send(port, get("/docs/k")).expect(404);
    let slow = get("/docs/k").with("referer", &format!(":::::{}", "z".repeat(1_000)));
    assert!(ann.send(port, slow).expect(403).text().contains(EXHAUSTED));
    assert_within_memory_budget(&server);
    server.stop();
    assert_within_memory_budget(&Server::start(folder.path()));
}

#[test]
#[ignore = "slow: load"]
fn a_simulation_has_pages_of_bounded_size() {
    let (_folder, server) = start();
    let policy = encoded(&document(json!(vec![statement("Allow", "*", "*"); 400])));
    let actions: String = (1..=100).map(|nth| format!("&ActionNames.member.{nth}=s3:GetObject")).collect();
    let (mut results, mut marker) = (0, "0".to_owned());
    for _ in 0..100 {
        let form =
            format!("Action=SimulateCustomPolicy&PolicyInputList.member.1={policy}&Marker={marker}{actions}");
        let page = iam(&form).send_to(server.ports.s3).expect(200);
        assert!(page.body.len() < 512 << 10, "{} bytes", page.body.len());
        results += page.text().matches("<EvalDecision>allowed<").count();
        let Some(next) = page.element("Marker") else { break };
        marker = next;
    }
    assert_eq!(results, 100);
}

#[test]
fn iam_lets_a_user_join_ten_groups_and_have_twenty_policies() {
    let (_folder, server) = start();
    let port = server.ports.s3;
    create_ann(port);
    let policy = encoded(&document(statement("Allow", "s3:*", "*")));
    for nth in 0..=20 {
        do_all(port, &[&format!("Action=CreateGroup&GroupName=g{nth}")]);
        let joined = iam(&format!("Action=AddUserToGroup&GroupName=g{nth}&UserName=ann")).send_to(port);
        joined.expect(if nth < 10 { 200 } else { 409 });
        let made =
            iam(&format!("Action=CreatePolicy&PolicyName=p{nth}&PolicyDocument={policy}")).send_to(port);
        let arn = made.expect(200).element("Arn").expect("an ARN");
        let attached = iam(&format!("Action=AttachUserPolicy&UserName=ann&PolicyArn={arn}")).send_to(port);
        attached.expect(if nth < 20 { 200 } else { 409 });
    }
}
