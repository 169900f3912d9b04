//! `stria ledger`: manages ledgers, and checks their proofs.
//!
//! `verify` and `ledger audit` trust only the verifier key that they are given, not the server.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    process::ExitCode,
    time::Duration,
};

use aws_lc_rs::digest::{Context, SHA256};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use stria_api::client::ApiClient;
use stria_base::counted;
use stria_client::Request;
use stria_config::{parse_duration, parse_size};
use stria_tlog::{
    Checkpoint, Frontier, InclusionProof, Leaf, TILE_WIDTH, Tile, VerifierKey, VerifyError, decode_bundle,
    leaf_hash,
};

use crate::{
    flags::{Confirmation, OnS3, invalid_value},
    output::{Format, Outcome, Report},
    table::Table,
    target::{self, Target},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A verification or an audit failed.
#[derive(Debug, thiserror::Error)]
pub enum LedgerCommandError {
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

#[derive(Subcommand)]
pub enum LedgerVerb {
    /// Create a ledger, and print its URL and verifier key
    Add(OnS3<AddArgs>),
    /// List the ledgers of the account
    List(OnS3<()>),
    /// Continue a frozen ledger under a new origin and verifier key
    Resume(OnS3<ConfirmedArgs>),
    /// Destroy a ledger with all its entries (operator only)
    Remove(OnS3<ConfirmedArgs>),
    /// Replay all entries, and check that the ledger has only grown since the last audit
    Audit(AuditArgs),
    /// Verify a ledger's proof of inclusion offline. Exit codes: 0 valid; 1 invalid
    Verify(VerifyArgs),
}

#[derive(Args)]
pub struct AddArgs {
    /// Name of the ledger and of its bucket
    name: String,
    /// Let anyone read checkpoints, proofs and leaves, but not values
    #[arg(long)]
    public: bool,
    /// Accept deletions, which add an entry and keep the history
    #[arg(long)]
    allow_delete: bool,
    /// Close a segment at this size [default: 64M]
    #[arg(long, value_name = "SIZE")]
    segment_size: Option<String>,
    /// Move values to the cold tier of this storage class
    #[arg(long, value_name = "CLASS")]
    archive: Option<String>,
    /// Age at which values are archived [default: 30d]
    #[arg(long, value_name = "TIME", requires = "archive")]
    after: Option<String>,
}

#[derive(Args)]
pub struct ConfirmedArgs {
    /// Name of the ledger and of its bucket
    name: String,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Args)]
pub struct AuditArgs {
    /// URL of the ledger
    url: String,
    /// The ledger's verifier key, as printed when it was created
    #[arg(long)]
    vkey: String,
    /// File that keeps the last audited checkpoint
    #[arg(long, value_name = "FILE")]
    state: String,
    /// Bearer token, unless the ledger is public [env: LEDGER_TOKEN]
    #[arg(long)]
    token: Option<String>,
    #[command(flatten)]
    format: Format,
}

#[derive(Args)]
pub struct VerifyArgs {
    /// The ledger's verifier key, as printed when it was created
    #[arg(long)]
    vkey: String,
    /// The proof, in the format tlog-proof
    #[arg(long, value_name = "FILE")]
    proof: String,
    /// Also check that this file is the entry's value
    #[arg(long, value_name = "FILE")]
    value: Option<String>,
    #[command(flatten)]
    format: Format,
}

impl LedgerVerb {
    pub fn run(self) -> Outcome<ExitCode> {
        match self {
            Self::Add(it) => it.run(add),
            Self::List(it) => it.run(|(), target| list(&target.client(1)?)),
            Self::Resume(it) => it.run(resume),
            Self::Remove(it) => it.run(remove),
            Self::Audit(args) => Ok(args.format.print(audit(&args)?)),
            Self::Verify(args) => verify(args),
        }
    }
}

/// Returns the path of a ledger.
fn route(name: &str) -> Outcome<String> {
    match stria_s3::bucket_name::is_valid(name) {
        true => Ok(format!("/-/ledger/{name}")),
        false => Err(format!("'{name}' is not a valid bucket name").into()),
    }
}

/// Reports the URL and the verifier key that a request returns. Their text is JSON too.
fn describe(client: &ApiClient, request: &Request) -> Outcome {
    let description: Value = client.send(request)?.parse()?;
    Ok(Report::new(format!("{description:#}"), &description))
}

fn add(args: AddArgs, target: &Target) -> Outcome {
    let mut path =
        format!("{}?public={}&allow-delete={}", route(&args.name)?, args.public, args.allow_delete);
    if let Some(text) = &args.segment_size {
        let bytes =
            parse_size(text).ok_or_else(|| invalid_value("segment-size", text, "a size such as 64M"))?;
        path += &format!("&segment-size={bytes}");
    }
    if let Some(text) = &args.after {
        let seconds =
            parse_duration(text).ok_or_else(|| invalid_value("after", text, "a time such as 30d"))?;
        path += &format!("&after={seconds}");
    }
    describe(&target.client(1)?, &Request::encoded("PUT", &path).query_if("archive", args.archive.as_deref()))
}

fn resume(ConfirmedArgs { name, confirmation }: ConfirmedArgs, target: &Target) -> Outcome {
    let (client, route) = (target.client(1)?, route(&name)?);
    confirmation.ask(&format!(
        "The present key of {name} will sign nothing more, and its verifiers need the new one"
    ))?;
    describe(&client, &Request::encoded("POST", &format!("{route}?resume")))
}

fn remove(ConfirmedArgs { name, confirmation }: ConfirmedArgs, target: &Target) -> Outcome {
    let client = target.client(1)?;
    let metrics: Value =
        client.send(&Request::encoded("GET", &format!("{}/metrics", route(&name)?)))?.parse()?;
    let size = &metrics["size"];
    confirmation.ask(&format!("This destroys {name} with all its entries ({size}), and cannot be undone"))?;
    client.send(&Request::encoded("DELETE", &format!("/{name}?x-stria-delete-ledger")))?;
    Ok(Report::new(format!("Removed ledger {name}."), json!({ "removed": name })))
}

/// No API lists ledgers, so each bucket is asked whether it is one.
fn list(client: &ApiClient) -> Outcome {
    let mut table = Table::new("ledgers", &["name", "entries", "bytes", "frozen"]);
    let buckets = client.send(&Request::new("GET", "/"))?.xml();
    let buckets = buckets.map_err(|error| format!("cannot read the list of buckets: {error}"))?;
    for name in buckets.all("Buckets").flat_map(|it| it.all("Bucket")).filter_map(|it| it.text_of("Name")) {
        match client.send(&Request::encoded("GET", &format!("/-/ledger/{name}/metrics"))) {
            Ok(response) => {
                let metrics: Value = response.parse()?;
                let values = ["size", "bytes", "frozen"].map(|field| metrics[field].clone());
                table.push([name.into()].into_iter().chain(values).collect());
            }
            Err(error) if error.cause.is("NoSuchBucket") => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Report::table(&table))
}

fn in_file(path: &str) -> impl Fn(io::Error) -> LedgerCommandError + '_ {
    |error| LedgerCommandError::File(path.to_owned(), error)
}

/// Runs `stria ledger verify`, and prints what the proof shows.
///
/// # Errors
/// If the proof is invalid, or is for another value.
fn verify(args: VerifyArgs) -> Outcome<ExitCode> {
    let key = VerifierKey::parse(&args.vkey)?;
    let proof = InclusionProof::parse(&fs::read(&args.proof).map_err(in_file(&args.proof))?)?;
    let checkpoint = proof.verify(&key)?;
    let leaf = Leaf::parse(&proof.leaf)?;
    if let Some(path) = &args.value {
        let (size, sha256) = digest_of(path).map_err(in_file(path))?;
        if leaf.is_delete || size != leaf.size || sha256.as_ref() != leaf.sha256 {
            return Err("the file is not the value of the entry in the proof".into());
        }
    }
    let (index, size, origin) = (proof.index, checkpoint.size, key.origin());
    let json = json!({"index": index, "entries": size, "origin": origin, "leaf": leaf.to_string()});
    Ok(args.format.print(Report::new(format!("verified entry {index} of {size} in {origin}\n{leaf}"), json)))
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
    fn fetch(&self, path: &str) -> Result<Vec<u8>, LedgerCommandError> {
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
    fn replay(&self, old: Option<Checkpoint>, new: Checkpoint) -> Result<(), LedgerCommandError> {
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

fn audit(args: &AuditArgs) -> Result<Report, LedgerCommandError> {
    let (key, path) = (VerifierKey::parse(&args.vkey)?, args.state.as_str());
    let reader = LedgerReader {
        agent: stria_client::agent::agent(REQUEST_TIMEOUT, 1),
        url: target::normalize_url(&args.url),
        token: args.token.clone().or_else(|| std::env::var("LEDGER_TOKEN").ok()),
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
    let text = format!(
        "audited {} of {}; {} new",
        counted(new.size, "entry", "entries"),
        key.origin(),
        counted(added, "is", "are")
    );
    Ok(Report::new(text, json!({"origin": key.origin(), "entries": new.size, "new_entries": added})))
}

/// Replaces a file, so that a crash leaves either its old or its new content.
fn replace_file(path: &str, text: &str) -> io::Result<()> {
    let temporary = format!("{path}.new");
    let mut file = File::create(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, path)
}
