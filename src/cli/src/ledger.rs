//! `stria ledger` and `stria verify`.
//!
//! `verify` and `ledger audit` trust only the verifier key that they are given, not the server.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    time::Duration,
};

use aws_lc_rs::digest::{Context, SHA256};
use clap::{Arg, ArgMatches, Command, arg};
use serde_json::Value;
use stria_client::Request;
use stria_config::{parse_duration, parse_size};
use stria_tlog::{
    Checkpoint, Frontier, InclusionProof, Leaf, TILE_WIDTH, Tile, VerifierKey, VerifyError, decode_bundle,
    leaf_hash,
};

use super::{
    iam::{IamError, client::Client, confirm, given, required},
    switch,
    table::Table,
    target,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A ledger command failed.
#[derive(Debug, thiserror::Error)]
pub enum LedgerCommandError {
    /// The server refused to create or resume the ledger.
    #[error(transparent)]
    Api(#[from] IamError),
    /// A key, a checkpoint or a proof is invalid.
    #[error(transparent)]
    Verify(#[from] VerifyError),
    /// A file cannot be read or written.
    #[error("cannot access {0}: {1}")]
    File(String, #[source] io::Error),
    /// A URL cannot be fetched.
    #[error("cannot fetch {0}: {1}")]
    Fetch(String, #[source] ureq::Error),
    /// The server answered a request for this URL with an error.
    #[error("cannot fetch {0}: status {1}{hint}", hint = status_hint(*.1))]
    Status(String, u16),
    /// The evidence contradicts what was claimed; the text says how.
    #[error("{0}")]
    Contradiction(&'static str),
}

fn status_hint(status: u16) -> &'static str {
    match status {
        401 | 403 => "\nhint: pass a token that may list the ledger's bucket, with --token or LEDGER_TOKEN",
        503 => "\nhint: the ledger may be frozen; its `metrics` route shows that",
        _ => "",
    }
}

type Result<T> = std::result::Result<T, LedgerCommandError>;

fn vkey_flag() -> Arg {
    arg!(--vkey <VKEY> "The ledger's verifier key, as printed when it was created").required(true)
}

pub(super) fn commands() -> [Command; 2] {
    let on_server = |name, about| {
        let flags = target::flags().map(|flag| flag.help_heading("Server"));
        Command::new(name).about(about).arg(arg!(<NAME> "Name of the ledger and of its bucket")).args(flags)
    };
    let create = on_server("create", "Create a ledger, and print its URL and verifier key")
        .arg(switch("public", "Let anyone read checkpoints, proofs and leaves, but not values"))
        .arg(switch("allow-delete", "Accept deletions, which add an entry and keep the history"))
        .arg(
            Arg::new("segment-size")
                .long("segment-size")
                .value_name("SIZE")
                .help("Close a segment at this size [default: 64M]"),
        )
        .arg(arg!(--archive <CLASS> "Move values to the cold tier of this storage class"))
        .arg(arg!(--after <TIME> "Age at which values are archived [default: 30d]").requires("archive"));
    let resume = on_server("resume", "Continue a frozen ledger under a new origin and verifier key")
        .arg(switch("yes", "Do not ask for confirmation"));
    let delete = on_server("delete", "Destroy a ledger with all its entries (operator only)")
        .arg(switch("yes", "Do not ask for confirmation"));
    let audit = Command::new("audit")
        .about("Replay all entries, and check that the ledger has only grown since the last audit")
        .arg(arg!(<URL> "URL of the ledger"))
        .arg(vkey_flag())
        .arg(arg!(--state <FILE> "File that keeps the last audited checkpoint").required(true))
        .arg(arg!(--token <TOKEN> "Bearer token, unless the ledger is public [env: LEDGER_TOKEN]"));
    let list = target::with_flags(Command::new("list").about("List the ledgers of the account"));
    let ledger = Command::new("ledger")
        .about("Manage and audit verifiable, append-only ledgers")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommands([create, list, resume, delete, audit]);
    let verify = Command::new("verify")
        .about("Verify a ledger's proof of inclusion offline. Exit codes: 0 valid; 1 invalid")
        .arg(vkey_flag())
        .arg(arg!(--proof <FILE> "The proof, in the format tlog-proof").required(true))
        .arg(arg!(--value <FILE> "Also check that this file is the entry's value"));
    [ledger, verify]
}

/// Runs a subcommand of `stria ledger`, and returns its output.
///
/// # Errors
/// If the server refuses, or the audit fails.
pub fn run(matches: &ArgMatches) -> Result<String> {
    let (verb, flags) = matches.subcommand().expect("clap demands a verb");
    if verb == "audit" {
        return audit(flags);
    }
    if verb == "list" {
        let table = list(&Client::new(flags)?)?;
        let text = if flags.get_flag("json") { format!("{:#}", table.to_json()) } else { table.to_text() };
        return Ok(text.trim_end().to_owned());
    }
    let (name, client) = (required(flags, "NAME"), Client::new(flags)?);
    if !stria_s3::bucket_name::is_valid(name) {
        return Err(IamError::Usage(format!("'{name}' is not a valid bucket name")).into());
    }
    if verb == "delete" {
        let metrics: Value = client.json(Request::encoded("GET", &format!("/-/ledger/{name}/metrics")))?;
        confirm(
            flags,
            &format!("This destroys {name} with all its entries ({}), and cannot be undone", metrics["size"]),
        )?;
        client.send(Request::encoded("DELETE", &format!("/{name}?x-stria-delete-ledger")), Duration::ZERO)?;
        return Ok(format!("Deleted ledger {name}."));
    }
    let (method, query) = if verb == "resume" {
        confirm(
            flags,
            &format!("The present key of {name} will sign nothing more, and its verifiers need the new one"),
        )?;
        ("POST", "resume".to_owned())
    } else {
        ("PUT", creation_query(flags)?)
    };
    Ok(format!("{:#}", client.json::<Value>(Request::encoded(method, &format!("/-/ledger/{name}?{query}")))?))
}

/// No API lists ledgers, so each bucket is asked whether it is one.
fn list(client: &Client) -> std::result::Result<Table, IamError> {
    let mut table = Table::new("ledgers", &["name", "entries", "bytes", "frozen"]);
    let buckets = client.send(Request::new("GET", "/"), Duration::ZERO)?.xml();
    let buckets = buckets.map_err(|error| format!("cannot read the list of buckets: {error}"))?;
    for name in buckets.all("Buckets").flat_map(|it| it.all("Bucket")).filter_map(|it| it.text_of("Name")) {
        match client.json::<Value>(Request::encoded("GET", &format!("/-/ledger/{name}/metrics"))) {
            Ok(metrics) => {
                let values = ["size", "bytes", "frozen"].map(|field| metrics[field].clone());
                table.push([name.into()].into_iter().chain(values).collect());
            }
            Err(error) if error.is("NoSuchBucket") => {}
            Err(error) => return Err(error),
        }
    }
    Ok(table)
}

fn creation_query(flags: &ArgMatches) -> Result<String> {
    let mut query =
        format!("public={}&allow-delete={}", flags.get_flag("public"), flags.get_flag("allow-delete"));
    if let Some(text) = given(flags, "segment-size") {
        let invalid = || {
            IamError::Usage(format!(
                "invalid value '{text}' for --segment-size\nhint: use a size such as 64M"
            ))
        };
        query += &format!("&segment-size={}", parse_size(text).ok_or_else(invalid)?);
    }
    if let Some(class) = given(flags, "archive") {
        query += &format!("&archive={}", stria_client::escape(class, stria_http::percent::Keep::Unreserved));
    }
    if let Some(text) = given(flags, "after") {
        let invalid =
            || IamError::Usage(format!("invalid value '{text}' for --after\nhint: use a time such as 30d"));
        query += &format!("&after={}", parse_duration(text).ok_or_else(invalid)?);
    }
    Ok(query)
}

fn in_file(path: &str) -> impl Fn(io::Error) -> LedgerCommandError + '_ {
    |error| LedgerCommandError::File(path.to_owned(), error)
}

/// Runs `stria verify`, and returns what the proof shows.
///
/// # Errors
/// If the proof is invalid, or is for another value.
pub fn verify(flags: &ArgMatches) -> Result<String> {
    let (key, path) = (VerifierKey::parse(required(flags, "vkey"))?, required(flags, "proof"));
    let proof = InclusionProof::parse(&fs::read(path).map_err(in_file(path))?)?;
    let checkpoint = proof.verify(&key)?;
    let leaf = Leaf::parse(&proof.leaf)?;
    if let Some(path) = given(flags, "value") {
        let (size, sha256) = digest_of(path).map_err(in_file(path))?;
        if leaf.is_delete || size != leaf.size || sha256.as_ref() != leaf.sha256 {
            return Err(LedgerCommandError::Contradiction(
                "the file is not the value of the entry in the proof",
            ));
        }
    }
    Ok(format!("verified entry {} of {} in {}\n{leaf}", proof.index, checkpoint.size, key.origin()))
}

fn digest_of(path: &str) -> io::Result<(u64, aws_lc_rs::digest::Digest)> {
    let (mut file, mut context, mut size) = (File::open(path)?, Context::new(&SHA256), 0);
    let mut buffer = vec![0; 1 << 16];
    while let bytes @ 1.. = file.read(&mut buffer)? {
        context.update(&buffer[..bytes]);
        size += bytes as u64;
    }
    Ok((size, context.finish()))
}

/// Reads the public resources of a ledger.
struct LedgerReader {
    agent: ureq::Agent,
    url: String,
    token: Option<String>,
}

impl LedgerReader {
    fn fetch(&self, path: &str) -> Result<Vec<u8>> {
        let url = format!("{}/{path}", self.url);
        let mut request = self.agent.get(&url);
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        match request.call().and_then(|mut it| Ok((it.status().as_u16(), it.body_mut().read_to_vec()?))) {
            Ok((200, body)) => Ok(body),
            Ok((status, _)) => Err(LedgerCommandError::Status(url, status)),
            Err(error) => Err(LedgerCommandError::Fetch(url, error)),
        }
    }

    /// Recomputes the tree of `new` from its entries, and checks that it passes through `old`.
    fn replay(&self, old: Option<Checkpoint>, new: Checkpoint) -> Result<()> {
        use LedgerCommandError::Contradiction;
        if old.is_some_and(|old| old.size > new.size) {
            return Err(Contradiction("the ledger has fewer entries than at the last audit"));
        }
        let mut tree = Frontier::default();
        for index in 0..new.size.div_ceil(TILE_WIDTH) {
            let tile = Tile::in_tree(0, index, new.size);
            let bundle = self.fetch(&format!("tile/entries/{}", tile.path()))?;
            let leaves = decode_bundle(&bundle).filter(|leaves| leaves.len() as u64 == tile.width);
            for leaf in leaves.ok_or(VerifyError::Malformed("entry bundle"))? {
                Leaf::parse(leaf)?;
                tree.push(leaf_hash(leaf));
                if old.is_some_and(|old| old.size == tree.size() && old.root != tree.root()) {
                    return Err(Contradiction("entries have changed since the last audit"));
                }
            }
        }
        match tree.root() == new.root {
            true => Ok(()),
            false => Err(Contradiction("the entries do not match the signed checkpoint")),
        }
    }
}

fn audit(flags: &ArgMatches) -> Result<String> {
    let (key, path) = (VerifierKey::parse(required(flags, "vkey"))?, required(flags, "state"));
    let reader = LedgerReader {
        agent: stria_client::agent::agent(REQUEST_TIMEOUT, 1),
        url: target::normalize_url(required(flags, "URL")),
        token: given(flags, "token").map(str::to_owned).or_else(|| std::env::var("LEDGER_TOKEN").ok()),
    };
    let old = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        note => {
            let foreign = LedgerCommandError::Contradiction(
                "the state file is not a checkpoint that this key has signed",
            );
            Some(key.open(&note.map_err(in_file(path))?).map_err(|_| foreign)?)
        }
    };
    let note = String::from_utf8_lossy(&reader.fetch("checkpoint")?).into_owned();
    let new = key.open(&note)?;
    reader.replay(old, new)?;
    replace_file(path, &note).map_err(in_file(path))?;
    let added = new.size - old.map_or(0, |old| old.size);
    Ok(format!("audited {} entries of {}; {added} are new", new.size, key.origin()))
}

/// Replaces a file, so that a crash leaves either its old or its new content.
fn replace_file(path: &str, text: &str) -> io::Result<()> {
    let temporary = format!("{path}.new");
    let mut file = File::create(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, path)
}
