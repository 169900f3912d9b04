//! Kills the hosts of a cluster that notifies a webhook and replicates to a second Stria.

use std::{collections::BTreeMap, io, path::Path};

use serde_json::json;
use stria_bench::Random;
use stria_harness::{cluster::HostAddress, webhook::Webhook};

use super::{
    api::{Api, Version, ensure_identical},
    event::Event,
    eventually, pause, standalone, start,
    writers::{Write, Writer, ensure_arrived, under_load},
};
use crate::{
    client::{ACCESS_KEY, SECRET_KEY},
    cluster::{harness::new_cluster, outages},
    faults::ensure,
    options::Options,
    worker::BUCKET,
};

pub fn run(options: &Options, home: &Path) -> io::Result<String> {
    let mut hosts = new_cluster(options, home, HostAddress::on_loopback(3)?)?;
    hosts.form()?;
    let webhook = Webhook::start();
    let second = standalone(options, home, "destination")?;
    let _second_server = start(&second)?;
    let (mut source, mut destination) = (Api::new(hosts.endpoints()[0]), Api::new(second.listen));
    source.create_versioned_bucket(BUCKET)?;
    destination.create_versioned_bucket(BUCKET)?;
    destination.admit_replicas(BUCKET)?;
    source.notify(BUCKET, &json!({"url": webhook.url}))?;
    let url = format!("s3+http://{}", second.listen);
    source.replicate(BUCKET, &json!({"url": url, "user": ACCESS_KEY, "secret": SECRET_KEY}))?;

    let writers = Vec::from_iter((0..8).map(|id| Writer::new(&hosts.endpoints(), BUCKET, id)));
    let (mut random, mut kills) = (Random::new(options.seed), 0);
    let writes = under_load(&writers, options.seed, || {
        while kills < options.kills {
            pause(3);
            let outage = outages::kill(&mut hosts, &mut random)?;
            kills += outage.count;
            println!("kill {kills:<5} {}", outage.what);
        }
        Ok(())
    })?;
    source.drain()?;

    let versions = eventually(|| source.versions(BUCKET))?;
    let mut events = Vec::new();
    for delivery in webhook.accepted() {
        events.push(Event::of(&serde_json::from_slice(&delivery.body)?));
    }
    let stored = versions.iter().map(|version| (&version.key, &version.id));
    ensure_arrived(&writes, |write| (&write.key, &write.version_id), stored, "at the source")?;
    let duplicates = check_events(&writes, &versions, &events)?;
    ensure_identical(&versions, &destination.versions(BUCKET)?)?;
    for version in versions.iter().filter(|version| !version.etag.is_empty()).step_by(20) {
        for query in ["", "&tagging"] {
            let target = format!("/{BUCKET}/{}?versionId={}{query}", version.key, version.id);
            let replica = destination.send("GET", &target, "")?.body;
            ensure(eventually(|| source.send("GET", &target, ""))?.body == replica, || {
                format!("{target} differs")
            })?;
        }
    }
    hosts.stop()?;
    ensure(hosts.errors().is_empty(), || format!("errors were logged: {:?}", hosts.errors()))?;
    Ok(format!(
        "{kills} kills, {} writes acknowledged, {} versions notified in order and replicated, {duplicates} redeliveries",
        writes.len(),
        versions.len()
    ))
}

/// Checks that the events and the stored versions correspond one to one, and that first deliveries
/// are in the order of each key's writes. Returns the number of redeliveries.
fn check_events(writes: &[Write], versions: &[Version], events: &[Event]) -> io::Result<usize> {
    let (mut first, mut sequencers) = (BTreeMap::new(), BTreeMap::new());
    for (position, event) in events.iter().enumerate() {
        let (known, original) = *first.entry((&event.key, &event.version_id)).or_insert((position, event));
        ensure(original.id == event.id, || format!("{event:?} repeats {original:?} with another id"))?;
        if known == position {
            let previous = sequencers.insert(&event.key, &event.sequencer);
            ensure(previous < Some(&event.sequencer), || {
                format!("{event:?} came after sequencer {previous:?}")
            })?;
        }
    }
    let silent = versions.iter().find(|version| !first.contains_key(&(&version.key, &version.id)));
    ensure(silent.is_none(), || format!("no event for {silent:?}"))?;
    ensure(first.len() == versions.len(), || {
        format!("{} events name no version", first.len() - versions.len())
    })?;
    let mut positions = BTreeMap::new();
    for write in writes {
        let (position, _) = first[&(&write.key, &write.version_id)];
        let is_in_order = positions.insert(&write.key, position) < Some(position);
        ensure(is_in_order, || format!("the event of {write:?} overtook that of an earlier write"))?;
    }
    Ok(events.len() - first.len())
}
