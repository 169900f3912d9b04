//! Quotas and rates: many clients on all cores at once get all that is permitted, and no more.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread::{scope, sleep},
    time::{Duration, Instant},
};

use stria_harness::{
    form::Form,
    iam::{Key, do_all, iam},
    server::{Server, admin},
    *,
};

const WRITERS: u64 = 64;
const KIB: usize = 1 << 10;

/// The quota of a resource as GetQuota shows it: bytes and objects that count for it.
pub fn used(port: u16, resource: &str) -> (u64, u64) {
    let quota = iam(&format!("Action=GetQuota&Resource={resource}")).send_to(port).expect(200);
    let number = |name| quota.element(name).expect("it is shown").parse().expect("a number");
    (number("UsedBytes"), number("UsedObjects"))
}

/// Sizes of all objects of a bucket.
fn sizes(port: u16, bucket: &str) -> Vec<u64> {
    let (mut all, mut after) = (Vec::new(), String::new());
    loop {
        let page = get(&format!("{bucket}?list-type=2&start-after={after}")).send_to(port).expect(200).text();
        all.extend(elements(&page, "Size").iter().map(|size| size.parse::<u64>().expect("a number")));
        match elements(&page, "Key").pop().filter(|_| page.contains("<IsTruncated>true")) {
            Some(last) => after = last,
            None => return all,
        }
    }
}

/// Sends a request again and again while the server has no memory for it.
pub fn send_with_retries(port: u16, request: &Request) -> Response {
    loop {
        let response = request.send_to(port);
        if response.status != 503 {
            return response;
        }
        sleep(Duration::from_millis(20));
    }
}

struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 16) as usize % end
    }

    /// A size from 1 KiB to 3 MiB, small ones more often.
    fn size(&mut self) -> usize {
        (KIB << self.below(12)) / 2 * 3 + self.below(KIB)
    }
}

/// Whether a write succeeded. The only failure allowed is an exceeded quota.
pub fn is_accepted(response: &Response) -> bool {
    if response.status == 200 {
        return true;
    }
    assert_eq!(
        (response.status, response.element("Code").as_deref()),
        (403, Some("QuotaExceeded")),
        "{}",
        response.text()
    );
    false
}

/// Writes, overwrites, copies, uploads in parts and deletes.
fn do_something(port: u16, writer: u64, random: &mut Random) {
    let target = format!("/filled/{writer}-{}", random.below(12));
    let plain = |target: &str, bytes| put(target, body(bytes, writer)).payload(Payload::Unsigned);
    match random.below(8) {
        0..4 => {
            is_accepted(&send_with_retries(port, &plain(&target, random.size())));
        }
        4 => {
            let source = format!("filled/{writer}-{}", random.below(12));
            let copy = put(&target, "")
                .with("x-amz-copy-source", &source)
                .with("x-amz-metadata-directive", "REPLACE");
            let response = send_with_retries(port, &copy);
            assert!(
                response.status == 404 || is_accepted(&response) || response.status == 403,
                "{}",
                response.text()
            );
        }
        5 => {
            let id = send_with_retries(port, &post(&format!("{target}?uploads"), ""))
                .expect(200)
                .element("UploadId");
            let upload = format!("{target}?uploadId={}", id.expect("an upload id"));
            let part = send_with_retries(port, &plain(&format!("{upload}&partNumber=1"), random.size()));
            if !is_accepted(&part) {
                send_with_retries(port, &delete(&upload)).expect(204);
                return;
            }
            let part = format!("<Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>", part.must("etag"));
            let document = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
            send_with_retries(port, &post(&upload, document)).expect(200);
        }
        _ => drop(send_with_retries(port, &delete(&target)).expect(204)),
    }
}

#[test]
#[ignore = "slow: load"]
fn many_writers_fill_a_quota_and_never_exceed_it() {
    const LIMIT: u64 = 24 << 20;
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_on_cores(folder.path(), "4");
    let port = server.ports.s3;
    put("/filled", "").send_to(port).expect(200);
    let resource = "arn:aws:s3:::filled";
    do_all(port, &[&format!("Action=PutQuota&Resource={resource}&MaxBytes={LIMIT}")]);
    scope(|threads| {
        for writer in 1..=WRITERS {
            threads.spawn(move || {
                let mut random = Random(writer << 40 | 0x9e37_79b9);
                (0..6).for_each(|_| do_something(port, writer, &mut random));
                // Then it fills what is left, with smaller and smaller objects.
                let (mut bytes, mut nth) = (1 << 20, 0);
                while bytes >= KIB {
                    let target = format!("/filled/last-{writer}-{nth}");
                    let more = put(&target, body(bytes, writer)).payload(Payload::Unsigned);
                    match is_accepted(&send_with_retries(port, &more)) {
                        true => nth += 1,
                        false => bytes /= 4,
                    }
                }
            });
        }
    });
    let sum: u64 = sizes(port, "/filled").iter().sum();
    assert!((LIMIT / 100 * 99..=LIMIT).contains(&sum), "{sum} of {LIMIT}");
    assert_eq!(used(port, resource).0, sum, "nothing else counts");
    let page = admin(server.ports, "/metrics").expect(200).text();
    assert!(page.contains(&format!("stria_quota_bytes{{resource=\"{resource}\"}} {LIMIT}\n")), "{page}");
    assert!(page.contains(&format!("stria_quota_used_bytes{{resource=\"{resource}\"}} {sum}\n")), "{page}");
    assert!(!page.contains("stria_quota_objects{"), "objects are not limited");
}

#[test]
fn object_quota_is_exact_and_allows_overwrites() {
    const LIMIT: usize = 150;
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_on_cores(folder.path(), "4");
    let port = server.ports.s3;
    put("/few", "").send_to(port).expect(200);
    do_all(port, &[&format!("Action=PutQuota&Resource=arn:aws:s3:::few&MaxObjects={LIMIT}")]);
    scope(|threads| {
        for writer in 0..WRITERS {
            // Half of the keys have two writers.
            let key = move |nth: u64| format!("/few/{}-{nth}", writer / 2 * 2 + writer % 2 * (nth % 2));
            threads.spawn(move || {
                for nth in 0..8 {
                    is_accepted(&send_with_retries(port, &put(&key(nth), "x")));
                }
            });
        }
    });
    // Two writers of the same new key reserved two objects, so some quota may be left.
    let more = (0..)
        .take_while(|nth| is_accepted(&send_with_retries(port, &put(&format!("/few/more-{nth}"), "x"))))
        .count();
    assert!(more <= 32, "{more} were left");
    assert_eq!(sizes(port, "/few").len(), LIMIT);
    let page = get("/few?list-type=2&max-keys=1").send_to(port).expect(200);
    let known = format!("/few/{}", page.element("Key").expect("a key"));
    put(&known, "another").send_to(port).expect(200);
    let refused = put("/few/new", "x").send_to(port).expect_error(403, "QuotaExceeded");
    let text = "The quota of arn:aws:s3:::few is 150 objects, of which 150 are used.";
    assert!(refused.element("Message").is_some_and(|it| it.starts_with(text)), "{}", refused.text());
    // A client that waits for permission to send its body gets the refusal instead.
    let (head, _) = put("/few/new", body(500_000, 1)).unsigned("expect", "100-continue").parts();
    let mut connection = Connection::open_to(port);
    connection.write(&head);
    connection.response("PUT").expect_error(403, "QuotaExceeded");
    delete(&known).send_to(port).expect(204);
    put("/few/new", "x").send_to(port).expect(200);
    do_all(port, &["Action=DeleteQuota&Resource=arn:aws:s3:::few"]);
    put("/few/newer", "x").send_to(port).expect(200);
    iam("Action=GetQuota&Resource=arn:aws:s3:::few").send_to(port).expect_error(404, "NoSuchEntity");
}

#[test]
fn quota_is_reserved_during_upload_and_released_on_disconnect() {
    let bucket = bucket("held");
    iam("Action=PutQuota&Resource=arn:aws:s3:::held&MaxBytes=100000").expect(200);
    let (head, whole) =
        put(&format!("{bucket}/a"), body(90_000, 1)).unsigned("expect", "100-continue").parts();
    let mut connection = Connection::open();
    connection.write(&head);
    assert_eq!(connection.response("PUT").status, 100);
    connection.write(&whole[..40_000]);
    let other = put(&format!("{bucket}/b"), body(20_000, 1));
    other.expect_error(403, "QuotaExceeded");
    drop(connection);
    wait_for("room", || (other.send().status == 200).then_some(()));
    // The length of a form's file is known only at its end, so quota is reserved as it arrives.
    let form = |bytes| Form::by(&signer(), "2099-01-01T00:00:00Z", &bucket, "form", "").file(body(bytes, 1));
    form(300_000).post(&bucket).expect_error(403, "QuotaExceeded");
    form(80_000).post(&bucket).expect(204);
    put(&format!("{bucket}/c"), "x").expect_error(403, "QuotaExceeded");
}

#[test]
fn quotas_of_users_and_accounts_count_their_buckets_also_after_a_restart() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    do_all(
        port,
        &[
            "Action=CreateUser&UserName=ann",
            "Action=AttachUserPolicy&UserName=ann&PolicyArn=arn:aws:iam::aws:policy/readwrite",
        ],
    );
    let ann = Key::of(port, "ann");
    for bucket in ["/alices", "/alices-too"] {
        ann.send(port, put(bucket, "")).expect(200);
    }
    put("/other", "").send_to(port).expect(200);
    let account = iam("Action=GetCallerIdentity").send_to(port).expect(200).element("Account");
    let account = format!("arn:aws:iam::{}", account.expect("twelve digits"));
    let (user, root) = (format!("{account}:user/ann"), format!("{account}:root"));
    do_all(
        port,
        &[
            &format!("Action=PutQuota&Resource={user}&MaxBytes=100000&MaxObjects=50"),
            &format!("Action=PutQuota&Resource={root}&MaxBytes=150000"),
        ],
    );
    put("/alices/a", body(60_000, 1)).send_to(port).expect(200);
    put("/alices-too/a", body(39_000, 1)).send_to(port).expect(200);
    put("/alices-too/b", body(1_001, 1)).send_to(port).expect_error(403, "QuotaExceeded");
    put("/other/a", body(50_000, 1)).send_to(port).expect(200);
    put("/other/b", body(1_001, 1)).send_to(port).expect_error(403, "QuotaExceeded");
    server.stop();
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    assert_eq!((used(port, &user), used(port, &root)), ((99_000, 2), (149_000, 3)));
    put("/alices/b", body(1_001, 1)).send_to(port).expect_error(403, "QuotaExceeded");
    put("/alices/b", body(1_000, 1)).send_to(port).expect(200);
    delete("/other/a").send_to(port).expect(204);
    put("/other/b", body(50_000, 1)).send_to(port).expect(200);
    let listed = iam("Action=ListQuotas").send_to(port).expect(200);
    assert_eq!(elements(&listed.text(), "Resource"), [&root, &user].map(String::as_str));
    // Her policies allow none of this, and the buckets of other accounts are hidden from her.
    ann.send(port, iam(&format!("Action=DeleteQuota&Resource={user}"))).expect_error(403, "AccessDenied");
}

#[test]
fn quota_change_applies_immediately_under_writes() {
    /// Most bytes of an object.
    const BYTES: usize = 60_000;
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_on_cores(folder.path(), "4");
    let port = server.ports.s3;
    put("/moved", "").send_to(port).expect(200);
    let resource = "arn:aws:s3:::moved";
    let set = |limit: u64| do_all(port, &[&format!("Action=PutQuota&Resource={resource}&MaxBytes={limit}")]);
    set(1 << 30);
    let (is_over, begun) = (AtomicBool::new(false), Instant::now());
    scope(|threads| {
        for writer in 0..16 {
            let is_over = &is_over;
            threads.spawn(move || {
                let mut random = Random(writer + 1);
                for nth in 0.. {
                    let object = put(&format!("/moved/{writer}-{nth}"), body(random.below(BYTES), 1));
                    is_accepted(&send_with_retries(port, &object.payload(Payload::Unsigned)));
                    // The time ends the test also when it has failed.
                    if is_over.load(Relaxed) || begun.elapsed() > Duration::from_secs(60) {
                        break;
                    }
                }
            });
        }
        sleep(Duration::from_millis(300));
        for more in [1_000_000, 500_000, 2_000_000] {
            let limit = used(port, resource).0 + more;
            set(limit);
            // Writes that reserved quota before the change may still complete.
            let most = limit.max(used(port, resource).0 + 16 * BYTES as u64);
            wait_for("use of what is left", || (used(port, resource).0 >= limit / 100 * 98).then_some(()));
            sleep(Duration::from_millis(100));
            let now = used(port, resource).0;
            assert!(now <= most, "{now} of {limit}");
        }
        is_over.store(true, Relaxed);
    });
}

/// Repeats `request` from many connections until it has succeeded `count` times. Returns how many
/// seconds that took, which a busy machine can only increase.
fn seconds_for(port: u16, key: Key, count: u64, request: &(impl Fn() -> Request + Sync)) -> f64 {
    let (begun, succeeded) = (Instant::now(), AtomicU64::new(0));
    scope(|threads| {
        for _ in 0..12 {
            threads.spawn(|| {
                while succeeded.load(Relaxed) < count {
                    assert!(begun.elapsed() < Duration::from_secs(60), "the key gets far less than its rate");
                    let response = key.send(port, request());
                    if response.status == 200 {
                        succeeded.fetch_add(1, Relaxed);
                        continue;
                    }
                    response
                        .expect_error(503, "SlowDown")
                        .must("retry-after")
                        .parse::<u64>()
                        .expect("seconds");
                    sleep(Duration::from_millis(2));
                }
            });
        }
    });
    begun.elapsed().as_secs_f64()
}

#[test]
fn access_key_rate_limits_hold_across_cores() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_on_cores(folder.path(), "4");
    let port = server.ports.s3;
    put("/rated", "").send_to(port).expect(200);
    put("/rated/a", body(100_000, 1)).send_to(port).expect(200);
    do_all(
        port,
        &[
            "Action=CreateUser&UserName=ann",
            "Action=AttachUserPolicy&UserName=ann&PolicyArn=arn:aws:iam::aws:policy/readwrite",
        ],
    );
    let ann = Key::of(port, "ann");
    let listed = iam("Action=ListAccessKeys&UserName=ann").send_to(port).expect(200);
    let id = listed.element("AccessKeyId").expect("her key");
    let limit = |limits: &str| do_all(port, &[&format!("Action=PutAccessKeyLimit&AccessKeyId={id}{limits}")]);
    limit("&RequestsPerSecond=80");
    // Four seconds' worth, of which one is available at once. Four cores must not multiply the
    // rate.
    let seconds = seconds_for(port, ann, 320, &|| get("/rated?location"));
    assert!(seconds > 2.4, "{seconds}");
    limit("&BytesPerSecond=3000000");
    let seconds = seconds_for(port, ann, 120, &|| get("/rated/a"));
    assert!(seconds > 2.4, "{seconds}");
    limit("");
    for _ in 0..100 {
        ann.send(port, get("/rated?location")).expect(200);
    }
}
