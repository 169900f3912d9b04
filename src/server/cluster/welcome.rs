//! What the data directories of all nodes of a cluster have in common: a new node gets it before it opens a store, and for a token the secret
//! of the cluster too.
//!
//! Invariant: keys in clear go only to who has proved to know the secret or a token, from a node that has proved to know the secret, and never
//! through Raft, whose log would keep them. A new node asks on its main thread, which waits; others answer on the thread "links".

use std::{collections::BTreeMap, io, time::Duration};

use serde::{Deserialize, Serialize};
use stria_base::{Credentials, Secret, hash::hash64};
use stria_sse::RootKeys;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use zeroize::Zeroizing;

use super::{
    CONTROL, ENTRANCE, JoinError, Me, credentials, discovery, encryption_key,
    frames::{self, HEAD_BYTES, Kind, Message},
    identity::{self, Identity},
    links::{self, Introduction},
    names, run_to_end,
    token::{self, Refusal, SHOWN_BYTES, Token},
};
use crate::{
    admin::signature::now_unix_s,
    config::{ClusterConfig, Discovery},
    datadir::{DataDir, DataDirError, read_credentials, read_file},
    server::ServeError,
};

/// Files of the data directory that are the same on all nodes: root credentials, keys of encryption, ids of owners.
const FILES: [&str; 3] = ["credentials.json", "encryption.keys", "owners.json"];
/// Longest wait for the seeds: a new cluster begins that much later.
const WAIT: Duration = Duration::from_millis(1_500);
/// Longest wait for DNS.
const LOOKUP_WAIT: Duration = Duration::from_secs(10);
/// Longest wait for a node to which a token is shown.
const TOKEN_WAIT: Duration = Duration::from_secs(5);

/// What all nodes of a cluster have in common beside its state.
#[derive(Clone, Serialize, Deserialize)]
pub struct Common {
    /// Number of placement groups.
    pub pg_count: u16,
    /// Ids of the root keys of encryption.
    pub keys: Vec<String>,
    /// Tells the root credentials of this node from others.
    #[serde(skip)]
    pub root_mark: u64,
    files: BTreeMap<String, String>,
}

impl Common {
    /// What a node has to tell a new one.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub fn read(
        directory: &DataDir,
        pg_count: u16,
        keys: Vec<String>,
        root: &Credentials,
    ) -> Result<Self, DataDirError> {
        let mut files = BTreeMap::new();
        for name in FILES {
            if let Some(text) = read_file(&directory.path().join(name))? {
                files.insert(name.to_owned(), text);
            }
        }
        let root_mark = hash64(hash64(0, root.access_key.as_bytes()), root.secret_key.0.as_bytes());
        Ok(Self { pg_count, keys, root_mark, files })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain fields encode")
    }

    /// Writes these files into the data directory of a new node, which has no store yet: what it made itself at an earlier start does not fit.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn keep(&self, directory: &DataDir) -> Result<(), DataDirError> {
        for name in FILES {
            if let Some(text) = self.files.get(name) {
                directory.keep_secret(name, text)?;
            }
        }
        Ok(())
    }
}

/// Tells the files that a node makes from a secret of its cluster from those that somebody put there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Derived {
    access_key: String,
    /// Id of the root key of encryption.
    key_id: String,
}

impl Derived {
    pub(super) fn of(secret: &Secret) -> Self {
        let key_id = only_key_id(&encryption_key(secret)).expect("a derived key is one");
        Self { access_key: credentials(secret).access_key, key_id }
    }

    /// Whether the data directory still has the root credentials that follow from this secret.
    pub(super) fn has_credentials_in(&self, directory: &DataDir) -> Result<bool, DataDirError> {
        Ok(read_credentials(directory.path())?.is_some_and(|kept| kept.access_key == self.access_key))
    }

    /// Removes these files from the data directory of a node that never served, because its secret has been corrected since: with them it would be refused.
    ///
    /// # Errors
    /// When a file cannot be read or removed.
    pub(super) fn forget(&self, directory: &DataDir) -> Result<(), DataDirError> {
        let [credentials, keys, owners] = FILES;
        if self.has_credentials_in(directory)? {
            directory.remove(owners)?;
            directory.remove(credentials)?;
        }
        let text = read_file(&directory.path().join(keys))?.map(Zeroizing::new);
        if text.is_some_and(|text| only_key_id(&text).as_ref() == Some(&self.key_id)) {
            directory.remove(keys)?;
        }
        Ok(())
    }
}

/// The id of the root key in the text of a file of keys; `None` unless it has exactly one.
fn only_key_id(text: &str) -> Option<String> {
    let keys = RootKeys::parse(text).ok().filter(|keys| keys.ids().count() == 1)?;
    keys.current().map(|id| id.to_string())
}

/// Asks all seeds, and whoever is found by broadcast or DNS; `None` when none of them belongs to a cluster yet.
///
/// # Errors
/// When the system gives no event loop, or another program uses the port for broadcasts.
pub fn ask(config: &ClusterConfig) -> Result<Option<Common>, ServeError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    run_to_end(runtime.map_err(ServeError::Reactor)?, async {
        let identity = Identity::new(config.node, config.secret());
        let mut asking = JoinSet::new();
        let mut seeds = config.seeds.clone();
        match config.search.as_ref().map(|search| &search.by) {
            // A name may get its addresses only when the nodes run.
            Some(Discovery::Name(name)) => {
                let found = timeout(LOOKUP_WAIT, names::find(name, config.listen)).await;
                seeds.extend(found.into_iter().flatten().flatten());
            }
            Some(Discovery::Broadcast) => {
                let found = discovery::find(config.listen, config.secret()).await;
                let (option, address) = ("node-listen", config.listen);
                seeds.extend(found.map_err(|error| ServeError::Bind {
                    option,
                    address,
                    error,
                    holder: None,
                })?);
            }
            None => {}
        }
        for seed in seeds {
            let identity = identity.clone();
            asking.spawn(async move { ask_one(&seed, &identity).await });
        }
        let first = async {
            while let Some(asked) = asking.join_next().await {
                if let Ok(Ok(Some(common))) = asked {
                    return Some(common);
                }
            }
            None
        };
        // Who does not answer now may be a node that starts at the same time.
        Ok(timeout(WAIT, first).await.unwrap_or(None))
    })
}

async fn ask_one(seed: &str, identity: &Identity) -> io::Result<Option<Common>> {
    let mut link = links::connect(seed, CONTROL, identity.client.clone()).await?;
    for (kind, body) in
        [(Kind::Introduce, Introduction::of_stranger(identity.node).encode()), (Kind::Welcome, Vec::new())]
    {
        frames::write(&mut link, &Message { number: 0, kind, body }).await?;
        let answer = frames::read(&mut link).await?;
        if kind == Kind::Welcome && !answer.body.is_empty() {
            return Ok(Some(serde_json::from_slice(&answer.body)?));
        }
    }
    Ok(None)
}

/// The answer to a token.
#[derive(Serialize, Deserialize)]
enum Admission {
    Granted { secret: String, common: Common },
    Refused(Refusal),
}

/// Answers a new node that shows a token, and nobody else; then the connection is over. Anybody may open one, so no more is read than a token
/// takes.
pub(super) async fn admit(stream: TcpStream, me: &Me) -> io::Result<()> {
    let peer = stream.peer_addr()?.ip();
    let mut link = TlsAcceptor::from(me.identity.entrance.clone()).accept(stream).await?;
    let question = frames::read(&mut (&mut link).take((HEAD_BYTES + SHOWN_BYTES) as u64)).await?;
    // A node that is new itself may not have yet what all have in common.
    if question.kind != Kind::Welcome || !me.introduction().has_cluster {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let admission = match token::judge(&me.secret, &question.body, now_unix_s()) {
        Ok(()) => {
            tracing::info!("a new node at {peer} gets the secret of the cluster for its token");
            Admission::Granted { secret: me.secret.0.clone(), common: me.common.clone() }
        }
        Err(why) => Admission::Refused(why),
    };
    let body = serde_json::to_vec(&admission).expect("plain fields encode");
    frames::write(&mut link, &Message { body, ..question }).await?;
    link.shutdown().await
}

/// Gets the secret of the cluster and what its nodes have in common for a token, from the first node that takes it; `None` when this node
/// knows the secret already.
///
/// # Errors
/// When the cluster refuses the token, or no node answers.
pub fn redeem(config: &ClusterConfig) -> Result<Option<(Secret, Common)>, ServeError> {
    let (None, Some(token)) = (&config.secret, &config.token) else { return Ok(None) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    run_to_end(runtime.map_err(ServeError::Reactor)?, async {
        let mut asking = JoinSet::new();
        for node in config.seeds.clone() {
            let token = token.clone();
            asking.spawn(async move {
                let asked = timeout(TOKEN_WAIT, show(&token, &node)).await;
                let asked = asked.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
                asked.map_err(|error| format!("{node} ({})", trouble(&error)))
            });
        }
        let (mut refusal, mut troubles) = (None, Vec::new());
        while let Some(asked) = asking.join_next().await {
            match asked.expect("to ask does not panic") {
                Ok(Admission::Granted { secret, common }) => return Ok(Some((Secret(secret), common))),
                Ok(Admission::Refused(why)) => refusal = Some(why),
                Err(trouble) => troubles.push(trouble),
            }
        }
        let no_answer = || JoinError::NoAnswer(troubles.join(", "));
        Err(refusal.map_or_else(no_answer, JoinError::Token).into())
    })
}

/// Why a node did not answer to a token, for people.
fn trouble(error: &io::Error) -> String {
    let of_tls = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    match of_tls {
        Some(rustls::Error::InvalidCertificate(_)) => {
            "it belongs to another cluster than the token".to_owned()
        }
        _ => error.to_string(),
    }
}

async fn show(token: &Token, node: &str) -> io::Result<Admission> {
    let mut link = links::connect(node, ENTRANCE, identity::of_newcomer(&token.authority)).await?;
    let question = Message { number: 0, kind: Kind::Welcome, body: token.shown().to_vec() };
    frames::write(&mut link, &question).await?;
    Ok(serde_json::from_slice(&frames::read(&mut link).await?.body)?)
}
