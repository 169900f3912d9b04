//! Parses the paths of the ledger API.

use stria_http::{
    Head, Method, Query,
    percent::{Plus, decode},
};
use stria_s3::{ErrorCode, Op, S3Error};
use stria_tlog::Tile;

/// The first path elements that name something other than a key.
const RESERVED: [&str; 8] =
    ["checkpoint", "consistency", "health", "manifest", "metrics", "tile", "verify", "vkey"];

/// An operation of the ledger API.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Endpoint {
    Create,
    Resume,
    Put(String),
    Get(String),
    Delete(String),
    Tree(TreeResource),
}

/// Something that is read from a ledger and contains no value.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TreeResource {
    Checkpoint,
    Consistency,
    Health,
    Manifest,
    Metrics,
    HashTile(Tile),
    EntryBundle(Tile),
    Proof(String),
    VerifierKey,
}

impl Endpoint {
    /// The S3 operation whose permissions the request needs.
    pub(super) fn operation(&self) -> Op {
        match self {
            Self::Create => Op::CreateBucket,
            Self::Resume => Op::PutBucketVersioning,
            Self::Put(_) => Op::PutObject,
            Self::Get(_) => Op::GetObject,
            Self::Delete(_) => Op::DeleteObject,
            // Leaves reveal the keys, as a listing does.
            Self::Tree(_) => Op::HeadBucket,
        }
    }

    pub(super) fn object_key(&self) -> Option<&str> {
        match self {
            Self::Put(key) | Self::Get(key) | Self::Delete(key) => Some(key),
            Self::Create | Self::Resume | Self::Tree(_) => None,
        }
    }
}

/// Rejects a key that the API could not address.
pub(super) fn check_key(key: &str) -> Result<(), S3Error> {
    if key.is_empty() || RESERVED.contains(&key.split('/').next().unwrap_or(key)) {
        let message =
            format!("A key of a ledger must not be empty, or start with one of {}.", RESERVED.join(", "));
        return Err(S3Error::new(ErrorCode::InvalidArgument, message));
    }
    stria_s3::route::check_key(Some(key))
}

/// Returns the name of the ledger and the operation.
pub(super) fn parse(head: &Head) -> Result<(String, Endpoint), S3Error> {
    let path =
        decode(&head.path()[super::PREFIX.len()..], Plus::Literal).map_err(|_| ErrorCode::InvalidURI)?;
    let path = str::from_utf8(&path).map_err(|_| ErrorCode::InvalidURI)?;
    let (name, rest) = path.split_once('/').map_or((path, None), |(name, rest)| (name, Some(rest)));
    if !stria_s3::bucket_name::is_valid(name) {
        return Err(ErrorCode::InvalidBucketName.into());
    }
    let key = |key: &str| check_key(key).map(|()| key.to_owned());
    let endpoint = match (head.method(), rest) {
        (Method::Put, None) => Endpoint::Create,
        (Method::Post, None) if Query::new(head.query()).contains("resume") => Endpoint::Resume,
        (Method::Put, Some(rest)) => Endpoint::Put(key(rest)?),
        (Method::Delete, Some(rest)) => Endpoint::Delete(key(rest)?),
        (Method::Get | Method::Head, Some(rest)) => match tree_resource(rest) {
            Some(resource) => Endpoint::Tree(resource),
            None => Endpoint::Get(key(rest)?),
        },
        _ => return Err(ErrorCode::MethodNotAllowed.into()),
    };
    Ok((name.to_owned(), endpoint))
}

fn tree_resource(path: &str) -> Option<TreeResource> {
    Some(match path.split_once('/').unwrap_or((path, "")) {
        ("checkpoint", "") => TreeResource::Checkpoint,
        ("consistency", "") => TreeResource::Consistency,
        ("health", "") => TreeResource::Health,
        ("manifest", "") => TreeResource::Manifest,
        ("metrics", "") => TreeResource::Metrics,
        ("vkey", "") => TreeResource::VerifierKey,
        ("verify", key) if !key.is_empty() && stria_s3::route::check_key(Some(key)).is_ok() => {
            TreeResource::Proof(key.to_owned())
        }
        ("tile", tile) => match tile.split_once('/')? {
            ("entries", index) => TreeResource::EntryBundle(Tile::parse(0, index)?),
            (level, index) => TreeResource::HashTile(Tile::parse(level.parse().ok()?, index)?),
        },
        _ => return None,
    })
}
