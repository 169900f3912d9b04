//! S3 Select: the event stream, every way of storing the object, and the limits of the workers.

use std::{fs, io::Read};

use stria_harness::{
    multipart,
    select::{messages, outcome, select, select_with},
    server::{Server, Topology, topology},
    store::Store,
    *,
};
use stria_select::{Cell, ColumnType, ParquetWriter};

use super::encryption;

const CSV: &str = "<CSV/>";
const GZIP: &str = "<CompressionType>GZIP</CompressionType><CSV/>";

fn numbered_rows(count: usize) -> String {
    (0..count).map(|n| format!("{n},{n:0>90}\n")).collect()
}

/// Returns 16 GiB of `byte`, compressed as many gzip members.
fn bomb(byte: u8) -> Vec<u8> {
    let mut member = Vec::new();
    let mut encoder =
        flate2::read::GzEncoder::new(std::io::repeat(byte).take(4 << 20), flate2::Compression::best());
    encoder.read_to_end(&mut member).expect("compressed");
    member.repeat(4096)
}

/// Counts the server's workers, including those that it has not reaped.
fn workers(server: &Server) -> usize {
    let is_metadata_process = |pid: &u32| {
        fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains("metadata-process"))
    };
    server.running.child_pids().iter().filter(|pid| !is_metadata_process(pid)).count()
}

#[test]
fn response_is_an_event_stream_on_a_reusable_connection() {
    let target = &(bucket("select-stream") + "/k");
    put(target, "1,a\n2,b\n").expect(200);
    let progress = "<RequestProgress><Enabled>true</Enabled></RequestProgress>";
    let mut connection = Connection::open();
    for _ in 0..2 {
        connection.write(&select_with(target, "SELECT _2 FROM S3Object WHERE _1 = 2", CSV, progress).bytes());
        let messages = messages(&connection.response("POST").expect(200).body);
        let [.., (records, result), (progress, _), (stats, xml), (end, _)] = &messages[..] else {
            panic!("{messages:?}");
        };
        assert_eq!([records, result, progress, stats, end], ["Records", "b\n", "Progress", "Stats", "End"]);
        let counts =
            ["BytesScanned", "BytesProcessed", "BytesReturned"].map(|name| elements(xml, name).concat());
        assert_eq!(counts, ["8", "8", "2"]);
    }
}

#[test]
fn preconditions_are_refused() {
    let target = &(bucket("select-conditions") + "/k");
    put(target, "1,a\n").expect(200);
    let query = select_with(target, "SELECT * FROM S3Object", CSV, "");
    query.with("if-none-match", "*").send().expect_error(501, "NotImplemented");
}

#[test]
fn http_1_0_response_ends_with_the_connection() {
    let target = &(bucket("select-old-http") + "/k");
    put(target, "a\n").expect(200);
    let request = String::from_utf8(select(target, "SELECT * FROM S3Object", CSV).bytes()).unwrap();
    let mut connection = Connection::open();
    connection.write(request.replacen("HTTP/1.1", "HTTP/1.0", 1).as_bytes());
    let response = connection.response("POST");
    assert_eq!((response.header("transfer-encoding"), response.must("connection")), (None, "close"));
    assert_eq!(outcome(&response).as_deref(), Ok("a\n"));
}

#[test]
fn encrypted_multipart_object_is_read_with_its_key() {
    let (target, rows) = (&(bucket("select-parts") + "/k"), numbered_rows(60_000));
    let keyed = encryption::with_key;
    let id = keyed(post(&format!("{target}?uploads"), "")).expect(200).element("UploadId").unwrap();
    let upload = |(number, part): (u32, &[u8])| {
        let sent = keyed(put(&format!("{target}?partNumber={number}&uploadId={id}"), part));
        sent.expect(200).must("etag").to_owned()
    };
    let etags: Vec<_> = (1..).zip(rows.as_bytes().chunks(5 << 20)).map(upload).collect();
    keyed(multipart::complete(target, &id, &[(1, &etags[0]), (2, &etags[1])])).expect(200);
    let all = select(target, "SELECT * FROM S3Object", CSV);
    assert!(outcome(&keyed(all.clone()).send()) == Ok(rows));
    encryption::with_other(all.clone()).expect_error(403, "AccessDenied");
    all.expect_error(400, "InvalidRequest");
}

#[test]
fn late_error_is_a_message_without_end() {
    let target = &(bucket("select-late") + "/k");
    put(target, numbered_rows(2_000) + "x,y\n").expect(200);
    let response = select(target, "SELECT CAST(_1 AS INT), _2 FROM S3Object", CSV).expect(200);
    assert_eq!(outcome(&response), Err("CastFailed".to_owned()));
    assert!(messages(&response.body).iter().any(|(kind, _)| kind == "Records"));
}

#[test]
fn query_keeps_reading_the_version_that_it_started_with() {
    let (target, rows) = (&(bucket("select-pinned") + "/k"), numbered_rows(160_000));
    put(target, rows.clone()).expect(200);
    let mut connection = Connection::open();
    connection.write(&select(target, "SELECT * FROM S3Object", CSV).bytes());
    // The result exceeds the socket buffers, so the query stalls until it is read.
    connection.wait_for_response();
    for _ in 0..2 {
        put(target, vec![b'x'; rows.len()]).payload(Payload::Unsigned).expect(200);
    }
    assert!(outcome(&connection.response("POST")) == Ok(rows));
}

#[test]
fn corrupt_parquet_ends_only_the_worker() {
    let target = &(bucket("select-corrupt") + "/k");
    let mut writer = ParquetWriter::new(&[("a", ColumnType::Text)]).unwrap();
    (0..20).for_each(|n| writer.push(vec![Cell::Text((n % 3).to_string())]));
    let (file, mut failures) = (writer.finish().unwrap(), 0);
    for at in (0..file.len()).step_by(3) {
        let mut corrupt = file.clone();
        corrupt[at] ^= 0x0d;
        put(target, corrupt).expect(200);
        // Other tests share the server, and may keep all its workers busy for a while.
        let query = select(target, "SELECT * FROM S3Object", "<Parquet/>");
        let response = wait_for("free worker", || Some(query.send()).filter(|it| it.status != 503));
        failures += usize::from(outcome(&response).is_err());
    }
    assert!(failures > 10, "{failures} failures");
    still_serves();
}

fn assert_exceeds(server: &Server, query: Request, limit: &str) {
    let response = query.send_to(server.ports.s3);
    assert_eq!(outcome(&response), Err("InvalidRequest".to_owned()));
    assert!(response.text().contains(limit), "{}", response.text());
}

#[test]
fn the_limit_of_memory_ends_only_the_worker() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start_in(topology(), folder.path(), &["--select-memory=64M"]);
    let send = |request: Request| request.send_to(server.ports.s3);
    send(put("/bkt", "")).expect(200);
    send(put("/bkt/wide", vec![b'a'; 1 << 20])).expect(200);
    let repeated = |times| format!("SELECT CHAR_LENGTH(''{}) FROM S3Object", " || _1".repeat(times));
    assert_exceeds(&server, select("/bkt/wide", &repeated(100), CSV), "limit of memory");
    let response = send(select("/bkt/wide", &repeated(4), CSV));
    assert_eq!(outcome(&response).as_deref(), Ok("4194304\n"), "{}", response.text());
    wait_for("reaping of the workers", || (workers(&server) == 0).then_some(()));
}

#[test]
fn the_limit_of_cpu_time_ends_only_the_worker() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start_in(topology(), folder.path(), &["--select-cpu=1s"]);
    let send = |request: Request| request.send_to(server.ports.s3);
    send(put("/bkt", "")).expect(200);
    send(put("/bkt/bomb", bomb(b'\n')).payload(Payload::Unsigned)).expect(200);
    send(put("/bkt/small", "a\n")).expect(200);
    assert_exceeds(&server, select("/bkt/bomb", "SELECT * FROM S3Object", GZIP), "limit of CPU time");
    assert_eq!(outcome(&send(select("/bkt/small", "SELECT * FROM S3Object", CSV))).as_deref(), Ok("a\n"));
    wait_for("reaping of the workers", || (workers(&server) == 0).then_some(()));
}

#[test]
fn worker_is_confined_and_is_killed_when_its_client_leaves() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start_in(topology(), folder.path(), &["--select-workers=1", "--select-cpu=1h"]);
    let port = server.ports.s3;
    put("/bkt", "").send_to(port).expect(200);
    put("/bkt/bomb", bomb(b'\n')).payload(Payload::Unsigned).send_to(port).expect(200);
    put("/bkt/small", "a\n").send_to(port).expect(200);
    let (mut leaving, mut waiting) = (Connection::open_to(port), Connection::open_to(port));
    leaving.write(&select("/bkt/bomb", "SELECT * FROM S3Object", GZIP).bytes());
    wait_for("worker", || (workers(&server) == 1).then_some(()));
    let is_confined = |pid: &u32| {
        let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        read("cmdline").contains("select-worker") && read("status").contains("NoNewPrivs:\t1\nSeccomp:\t2")
    };
    wait_for("seccomp filter", || server.running.child_pids().iter().any(is_confined).then_some(()));
    waiting.write(&select("/bkt/small", "SELECT * FROM S3Object", CSV).bytes());
    get("/bkt/small").send_to(port).expect(200);
    drop(leaving);
    // The waiting query would get 503 if the only worker stayed busy.
    assert_eq!(outcome(&waiting.response("POST")).as_deref(), Ok("a\n"));
}

#[test]
fn an_account_that_does_not_read_its_results_cannot_keep_all_workers() {
    let store = Store::start_in(Topology::Drive, &["--select-workers=2"]);
    let tenant = store.new_key("account add tenant");
    store.ok(put("/theirs", "").by(tenant.0, tenant.1));
    store.ok(put("/theirs/small", "a\n").by(tenant.0, tenant.1));
    store.ok(put("/bkt", ""));
    store.ok(put("/bkt/rows", numbered_rows(10_000)));
    let sql = format!("SELECT _1{} FROM S3Object", ", _2".repeat(100));
    let _stalled = [(); 2].map(|()| {
        let mut connection = Connection::open_to(store.ports.s3);
        connection.write(&select("/bkt/rows", &sql, CSV).bytes());
        connection.wait_for_response();
        connection
    });
    let response = store.send(select("/theirs/small", "SELECT * FROM S3Object", CSV).by(tenant.0, tenant.1));
    assert_eq!(outcome(&response).as_deref(), Ok("a\n"));
}

/// Regression: LMDB opens the metadata without `O_CLOEXEC`, so workers inherited it.
#[test]
fn workers_inherit_no_file_of_the_store() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start_in(topology(), folder.path(), &[]);
    let (data, mut checked) = (folder.path().canonicalize().unwrap(), 0);
    let pid = server.pid();
    for entry in fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten() {
        let Some(file) = entry.path().read_link().ok().filter(|file| file.starts_with(&data)) else {
            continue;
        };
        let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{}", entry.file_name().display()));
        // The server may have closed the file meanwhile.
        let Ok(info) = info else { continue };
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:")).unwrap();
        assert_ne!(i32::from_str_radix(flags.trim(), 8).unwrap() & libc::O_CLOEXEC, 0, "{}", file.display());
        checked += 1;
    }
    assert!(checked > 2);
}
