//! An LDAP directory that sends malformed, huge or endless responses. The LDAP library panics on
//! some and buffers the others without limit, which must not harm the server.

use std::{
    io::{self, Read, Write},
    net::{IpAddr, TcpListener, TcpStream},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

use stria_harness::{iam::iam, store::Store, *};

const BIND_REQUEST: u8 = 0x60;
const BIND_RESPONSE: u8 = 0x61;
const SEARCH_REQUEST: u8 = 0x63;
const SEARCH_ENTRY: u8 = 0x64;
const SEARCH_DONE: u8 = 0x65;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const TEXT: u8 = 4;

/// The number of searches that have got no response.
static STALLED_SEARCHES: AtomicUsize = AtomicUsize::new(0);

/// The number of binds with the password `[counted]`.
static COUNTED_BINDS: AtomicUsize = AtomicUsize::new(0);

/// Encodes a BER element.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    [&[tag, 0x84][..], &(content.len() as u32).to_be_bytes(), content].concat()
}

fn result(tag: u8, code: u8, text: &[u8]) -> Vec<u8> {
    element(tag, &[vec![0x0a, 1, code], element(TEXT, b""), element(TEXT, text)].concat())
}

fn entry(name: &str) -> Vec<u8> {
    let attribute = [element(TEXT, b"cn"), element(SET, &element(TEXT, name.as_bytes()))].concat();
    let dn = element(TEXT, format!("cn={name}").as_bytes());
    element(SEARCH_ENTRY, &[dn, element(SEQUENCE, &element(SEQUENCE, &attribute))].concat())
}

fn read_request(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut head = [0; 2];
    stream.read_exact(&mut head)?;
    let mut length = [0, 0, 0, head[1]];
    if let Some(length_bytes) = head[1].checked_sub(0x80) {
        stream.read_exact(&mut length[4 - usize::from(length_bytes)..])?;
    }
    let mut request = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut request).map(|()| request)
}

/// Answers one request. A login name is written as `[NAME]`, and selects the response. Once
/// `has_changed`, the entry of `ann` is malformed, that of `bea` is endless, and `bob` is gone.
fn respond(stream: &mut TcpStream, has_changed: bool) -> io::Result<()> {
    let request = read_request(stream)?;
    let message = |operation: Vec<u8>| element(SEQUENCE, &[&request[..3], &operation].concat());
    let done = message(result(SEARCH_DONE, 0, b""));
    let text = String::from_utf8_lossy(&request);
    let name = text.rsplit_once(']').and_then(|(start, _)| start.rsplit_once('[')).map_or("", |it| it.1);
    let name = match name {
        "ann" if has_changed => "empty",
        "bea" if has_changed => "endless-entries",
        name => name,
    };
    let response = match name {
        _ if request[3] == BIND_REQUEST && request.ends_with(b"locked") => {
            message(result(BIND_RESPONSE, 19, b""))
        }
        _ if request[3] == BIND_REQUEST && request.ends_with(b"busy") => {
            message(result(BIND_RESPONSE, 51, b""))
        }
        "counted" if request[3] == BIND_REQUEST => {
            COUNTED_BINDS.fetch_add(1, SeqCst);
            message(result(BIND_RESPONSE, 49, b""))
        }
        _ if request[3] == BIND_REQUEST => message(result(BIND_RESPONSE, 0, b"")),
        _ if request[3] != SEARCH_REQUEST => vec![SEQUENCE, 0],
        _ if text.contains("ou=groups") => [message(entry("staff")), done].concat(),
        "bob" if has_changed => done,
        "unknown" => done,
        "stalled" => {
            STALLED_SEARCHES.fetch_add(1, SeqCst);
            return io::copy(stream, &mut io::sink()).map(drop);
        }
        "empty" => vec![SEQUENCE, 0],
        "latin-1" => message(result(SEARCH_DONE, 1, b"ung\xfcltig")),
        "bare-entry" => [message(element(SEARCH_ENTRY, b"")), done].concat(),
        "huge-entry" => [message(entry(&"x".repeat(600_000))), done].concat(),
        "nested" => {
            let head = |depth: u32| [&[SEQUENCE, 0x84][..], &(6 * depth).to_be_bytes()].concat();
            (0..200_000).rev().flat_map(head).collect()
        }
        "endless-message" => {
            stream.write_all(&[SEQUENCE, 0x85, 1, 0, 0, 0, 0])?;
            return flood(stream, &[0; 1 << 16]);
        }
        "endless-entries" => return flood(stream, &message(entry(&"x".repeat(1 << 16)))),
        name => [message(entry(name)), done].concat(),
    };
    stream.write_all(&response)
}

/// Repeats `bytes` until the client disconnects, but spares the machine if it never does.
fn flood(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    (0..(512 << 20) / bytes.len()).try_for_each(|_| stream.write_all(bytes))
}

/// Starts a directory, and returns the flags of a server that uses it.
pub(super) fn start_directory(changed: Arc<OnceLock<()>>) -> [&'static str; 5] {
    let listener = must(TcpListener::bind("127.0.0.1:0"));
    let url = format!("--ldap-url=ldap://{}", must(listener.local_addr()));
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let has_changed = changed.get().is_some();
            thread::spawn(move || while respond(&mut stream, has_changed).is_ok() {});
        }
    });
    [
        url.leak(),
        "--ldap-user-base=ou=people",
        "--ldap-group-base=ou=groups",
        "--ldap-sync-period=1s",
        "--create-bucket=docs",
    ]
}

/// Sends the login `name` from `address`, and returns the connection that gets the response.
pub(super) fn begin_login(address: IpAddr, port: u16, name: &str, password: &str) -> Connection {
    let form = format!("Action=AssumeRoleWithLDAPIdentity&LDAPUsername={name}&LDAPPassword={password}");
    let (head, body) = iam(&form).unsigned_parts();
    let mut connection = Connection::open_from(address, port);
    connection.write(&[head, body].concat());
    connection
}

pub(super) fn sign_in_from(address: IpAddr, port: u16, name: &str) -> Response {
    begin_login(address, port, &format!("[{name}]"), "secret").response("POST")
}

fn sign_in(port: u16, name: &str) -> Response {
    sign_in_from([127, 0, 0, 1].into(), port, name)
}

#[test]
fn a_malformed_response_to_starttls_fails_only_the_login() {
    let store = Store::start(&start_directory(Arc::default()));
    assert_eq!(sign_in(store.ports.s3, "ann").element("Code").unwrap(), "IDPCommunicationError");
    store.ok(get("/docs"));
}

/// An unknown name was refused without a bind, so the time of the refusal showed who exists.
#[test]
fn an_unknown_name_causes_a_bind_like_a_wrong_password() {
    let store = Store::start(&[&start_directory(Arc::default())[..], &["--ldap-starttls=false"]].concat());
    for (name, binds) in [("[ann]", 1), ("[unknown]", 2)] {
        begin_login([127, 0, 0, 1].into(), store.ports.s3, name, "[counted]").response("POST").expect(403);
        assert_eq!(COUNTED_BINDS.load(SeqCst), binds, "{name}");
    }
}

#[test]
fn a_bad_response_to_a_search_fails_only_its_login() {
    let folder = must(tempfile::tempdir());
    let flags = [&start_directory(Arc::default())[..], &["--ldap-starttls=false"]].concat();
    let server = server::Server::start_with(folder.path(), &flags);
    let port = server.ports.s3;
    iam("Action=CreateGroup&GroupName=staff").send_to(port).expect(200);
    for name in ["empty", "latin-1", "bare-entry", "huge-entry", "endless-message", "endless-entries"] {
        assert_eq!(sign_in(port, name).element("Code").unwrap(), "IDPCommunicationError", "{name}");
        sign_in(port, "ann").expect(200);
    }
    let too_large = || server.running.log().matches("response is too large").count();
    wait_for("three reports of the limits", || (too_large() == 3).then_some(()));
    assert_eq!(sign_in(port, "nested").element("Code").unwrap(), "IDPCommunicationError");
    sign_in(port, "ann").expect(200);
}

#[test]
fn guesses_are_limited_whatever_the_directory_answers() {
    let store = Store::start(&[&start_directory(Arc::default())[..], &["--ldap-starttls=false"]].concat());
    let guess =
        |password| begin_login([127, 0, 0, 1].into(), store.ports.s3, "[ann]", password).response("POST");
    guess("locked").expect_error(403, "AccessDenied");
    assert!((0..30).any(|_| guess("busy").status == 503));
}

#[test]
fn bad_responses_suspend_their_users_and_keep_no_other_from_being_checked() {
    let changed = Arc::new(OnceLock::new());
    let store = Store::start(&[&start_directory(changed.clone())[..], &["--ldap-starttls=false"]].concat());
    store.run("group add staff --can read:docs");
    let [ann, bea, bob, amy] =
        ["ann", "bea", "bob", "amy"].map(|name| TemporaryKey::of(&sign_in(store.ports.s3, name).expect(200)));
    store.ok(get("/docs").by_session(&bob));
    changed.set(()).unwrap();
    wait_for("the end of the session", || {
        (store.send(get("/docs").by_session(&bob)).status != 200).then_some(())
    });
    for suspended in [ann, bea] {
        wait_for("the suspension", || {
            (store.send(get("/docs").by_session(&suspended)).status != 200).then_some(())
        });
    }
    store.ok(get("/docs").by_session(&amy));
}

#[test]
#[ignore = "slow: starts many processes"]
fn stalled_logins_from_some_addresses_block_no_other() {
    let store = Store::start(&[&start_directory(Arc::default())[..], &["--ldap-starttls=false"]].concat());
    store.run("group add staff --can read:docs");
    let begin = |nth: u8| begin_login([127, 0, 1, 1 + nth % 8].into(), store.ports.s3, "[stalled]", "wrong");
    let _stalled = Vec::from_iter((0..32).map(begin));
    wait_for("the searches", || (STALLED_SEARCHES.load(SeqCst) >= 12).then_some(()));
    sign_in(store.ports.s3, "ann").expect(200);
}
