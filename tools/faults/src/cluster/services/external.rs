//! The parts whose remote is a third-party server: the brokers and MinIO.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use serde_json::Value;

use super::{
    api::{Api, Version},
    event::Event,
    eventually, pause, standalone, start,
    writers::{Writer, ensure_arrived, under_load},
};
use crate::{client::elements, faults::ensure, options::Options, worker::BUCKET};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/servers.py");

/// A server that `servers.py` runs until this value is dropped.
struct ExternalServer {
    script: Child,
    responses: BufReader<ChildStdout>,
}

impl ExternalServer {
    /// Starts the server. Also returns the settings of the remotes that lead to it.
    fn start(options: &Options, home: &Path, kind: &str) -> io::Result<(Self, Vec<Value>)> {
        let mut command = Command::new("python3");
        command.args([SCRIPT, kind]).arg(home.join(kind)).arg(options.data.join("servers"));
        let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut server = Self { responses: BufReader::new(script.stdout.take().expect("piped")), script };
        let remotes = server.response()?;
        Ok((server, remotes))
    }

    fn command(&mut self, name: &str) -> io::Result<Vec<Value>> {
        writeln!(self.script.stdin.as_ref().expect("piped"), "{name}")?;
        self.response()
    }

    fn response(&mut self) -> io::Result<Vec<Value>> {
        let mut line = String::new();
        ensure(self.responses.read_line(&mut line)? > 0, || format!("{SCRIPT} has failed"))?;
        Ok(serde_json::from_str::<Option<_>>(&line)?.unwrap_or_default())
    }
}

impl Drop for ExternalServer {
    fn drop(&mut self) {
        // Waiting closes the script's input first.
        let _ = self.script.wait();
    }
}

/// Interrupts a broker under load. Each of its remotes receives the events of a bucket of its own.
pub fn interrupt_broker(options: &Options, home: &Path, kind: &str) -> io::Result<String> {
    let (mut broker, remotes) = ExternalServer::start(options, home, kind)?;
    let setup = standalone(options, home, "source")?;
    let (server, mut api, mut writers) = (start(&setup)?, Api::new(setup.listen), Vec::new());
    // The emulator of SQS and SNS slows down as its queues grow.
    let pace = Duration::from_millis(if kind == "aws" { 500 } else { 20 });
    for (index, remote) in remotes.iter().enumerate() {
        let bucket = format!("events-{index}");
        api.create_versioned_bucket(&bucket)?;
        api.notify(&bucket, remote)?;
        let tested = api.manage("POST", &format!("remotes/{bucket}/test"), &Value::Null)?;
        ensure(tested["ok"] == true, || format!("the test of {} failed: {tested}", remote["url"]))?;
        writers.extend((0..2).map(|id| Writer { pause: pace, ..Writer::new(&[setup.listen], &bucket, id) }));
    }
    let writes = under_load(&writers, options.seed, || {
        pause(3);
        broker.command("interrupt").map(|_| pause(3))
    })?;
    api.drain()?;
    let events =
        Vec::from_iter(broker.command("read")?.iter().map(Event::of).filter(|event| !event.key.is_empty()));
    let arrived = events.iter().map(|event| (&event.bucket, &event.key, &event.version_id));
    ensure_arrived(
        &writes,
        |write| (&write.bucket, &write.key, &write.version_id),
        arrived,
        "at the broker",
    )?;
    server.stop()?;
    Ok(format!(
        "{} remotes, {} writes acknowledged, {} events received",
        remotes.len(),
        writes.len(),
        events.len()
    ))
}

/// Replicates to MinIO while both servers are killed. Version ids differ there, so versions are
/// identified by their ETags.
pub fn replicate_to_minio(options: &Options, home: &Path) -> io::Result<String> {
    let (mut minio, remotes) = ExternalServer::start(options, home, "minio")?;
    let address = remotes[0]["url"].as_str().and_then(|url| url.strip_prefix("s3+http://")?.parse().ok());
    let mut destination = Api::new(address.ok_or(io::ErrorKind::InvalidData)?);
    eventually(|| destination.send("GET", "/", ""))?;
    destination.create_versioned_bucket(BUCKET)?;
    let setup = standalone(options, home, "source")?;
    let (mut server, mut source) = (Some(start(&setup)?), Api::new(setup.listen));
    source.create_versioned_bucket(BUCKET)?;
    source.replicate(BUCKET, &remotes[0])?;

    let writers = Vec::from_iter((0..4).map(|id| Writer::new(&[setup.listen], BUCKET, id)));
    let writes = under_load(&writers, options.seed, || {
        for round in 0..5 {
            pause(2);
            if round == 2 {
                minio.command("interrupt")?;
            } else {
                server.take().expect("it runs").kill()?;
                server = Some(start(&setup)?);
            }
        }
        pause(2);
        Ok(())
    })?;
    source.drain()?;

    let current = |versions: &[Version]| -> BTreeMap<String, String> {
        let present = versions.iter().filter(|version| version.is_latest && !version.etag.is_empty());
        present.map(|version| (version.key.clone(), version.etag.clone())).collect()
    };
    let versions = source.versions(BUCKET)?;
    // A request of a killed process can land late. The source repairs that within minutes.
    let replicas = eventually(|| {
        let replicas = destination.versions(BUCKET)?;
        let is_same = current(&versions) == current(&replicas);
        ensure(is_same, || "the current versions differ".to_owned()).map(|()| replicas)
    })?;
    let puts = writes.iter().filter(|write| !write.etag.is_empty());
    let arrived = replicas.iter().map(|replica| (&replica.key, &replica.etag));
    ensure_arrived(puts, |write| (&write.key, &write.etag), arrived, "at MinIO")?;
    for key in current(&versions).keys() {
        let target = format!("/{BUCKET}/{key}?tagging");
        let tag = |api: &mut Api| {
            let tags = api.send("GET", &target, "")?.body;
            io::Result::Ok(elements(&String::from_utf8_lossy(&tags), "Value").collect::<String>())
        };
        ensure(tag(&mut source)? == tag(&mut destination)?, || format!("the tags of {key} differ"))?;
    }
    Ok(format!(
        "{} writes acknowledged, {} versions here, {} at MinIO",
        writes.len(),
        versions.len(),
        replicas.len()
    ))
}
