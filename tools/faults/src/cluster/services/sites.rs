//! Three sites write the same keys through partitions and clock skew, and then fail over.

use std::{io, net::Ipv4Addr, path::Path};

use serde_json::{Value, json};
use stria_harness::relay::Relay;

use super::{
    api::{Api, ensure_identical},
    eventually, pause, standalone, start,
    writers::{Write, Writer, ensure_arrived, under_load},
};
use crate::{
    client::{ACCESS_KEY, SECRET_KEY},
    faults::ensure,
    options::Options,
    server::{Server, Setup},
};

/// Each site's name and clock offset in milliseconds. The first is the primary.
const SITES: [(&str, &str); 3] = [("east", "0"), ("north", "400"), ("west", "200")];
const ONE_WAY_US: u64 = 5_000;

struct Site {
    setup: Setup,
    server: Option<Server>,
    api: Api,
    /// Carries the requests of the other sites.
    relay: Relay,
    url: String,
}

impl Site {
    fn start(options: &Options, home: &Path, (name, offset_ms): (&str, &str)) -> io::Result<Self> {
        let (mut setup, relay) = (standalone(options, home, name)?, Relay::default());
        relay.delay(ONE_WAY_US);
        let url = format!("http://{}", relay.open(Ipv4Addr::LOCALHOST, setup.listen)?);
        setup
            .flags
            .extend(["--site", name, "--site-url", &url, "--clock-offset-ms", offset_ms].map(str::to_owned));
        Ok(Self { server: Some(start(&setup)?), api: Api::new(setup.listen), setup, relay, url })
    }
}

pub fn run(options: &Options, home: &Path) -> io::Result<String> {
    let mut sites =
        SITES.into_iter().map(|site| Site::start(options, home, site)).collect::<io::Result<Vec<_>>>()?;
    for (index, (name, _)) in SITES.iter().enumerate().skip(1) {
        let settings = json!({"url": sites[index].url, "user": ACCESS_KEY, "secret": SECRET_KEY});
        sites[0].api.manage("PUT", &format!("sites/{name}"), &settings)?;
    }
    for bucket in ["active", "home"] {
        sites[0].api.send("PUT", &format!("/{bucket}"), "")?;
        sites[0].api.manage("PUT", &format!("site/buckets/{bucket}"), &json!({"mode": bucket}))?;
    }
    sites[0].api.send("PUT", "/last", "")?;
    for site in &mut sites {
        eventually(|| site.api.send("HEAD", "/last", ""))?;
    }
    let partitioned = partition(&mut sites, options.seed)?;
    let conflicts = sites[0].api.manage("GET", "conflicts/active", &Value::Null)?;
    let conflicts = conflicts["conflicts"].as_array().map_or(0, Vec::len);
    ensure(conflicts > 0, || "no conflict was logged".to_owned())?;
    let moved = fail_over(&mut sites, options.seed)?;
    Ok(format!(
        "{partitioned} writes acknowledged across partitions, {conflicts} conflicts listed, \
         {moved} writes acknowledged across a failover and a failback"
    ))
}

/// Returns one writer for each site. All write the same keys.
fn writers(sites: &[Site], bucket: &str) -> Vec<Writer> {
    sites.iter().map(|site| Writer::new(&[site.setup.listen], bucket, "key")).collect()
}

/// Makes one site unreachable, then all, and kills one meanwhile. Returns the number of writes.
fn partition(sites: &mut [Site], seed: u64) -> io::Result<usize> {
    let writes = under_load(&writers(sites, "active"), seed, || {
        pause(3);
        sites[1].relay.cut(true);
        pause(3);
        sites.iter().for_each(|site| site.relay.cut(true));
        pause(2);
        sites[2].server.take().expect("it runs").kill()?;
        sites[2].server = Some(start(&sites[2].setup)?);
        pause(2);
        sites.iter().for_each(|site| site.relay.cut(false));
        pause(3);
        Ok(())
    })?;
    converge(sites, "active", &writes)
}

/// Moves the primary role and back while all sites write a bucket in `home` mode. Returns the
/// number of writes.
fn fail_over(sites: &mut [Site], seed: u64) -> io::Result<usize> {
    let writes = under_load(&writers(sites, "home"), seed, || {
        for next in [1, 0] {
            pause(2);
            let earlier = sites[1 - next].api.versions("home")?;
            sites[next].api.manage("POST", "site/promote", &Value::Null)?;
            let present = sites[next].api.versions("home")?;
            let missing = earlier
                .iter()
                .find(|old| !present.iter().any(|new| (&new.key, &new.id) == (&old.key, &old.id)));
            ensure(missing.is_none(), || format!("the new primary lacks {missing:?}"))?;
            for site in &mut *sites {
                eventually(|| {
                    let status = site.api.manage("GET", "sites", &Value::Null)?;
                    ensure(status["primary"] == SITES[next].0, || {
                        format!("the primary has not moved: {status}")
                    })
                })?;
            }
        }
        pause(2);
        Ok(())
    })?;
    converge(sites, "home", &writes)
}

/// Waits until all sites list the same versions, among them all `writes`. Returns their number.
fn converge(sites: &mut [Site], bucket: &str, writes: &[Write]) -> io::Result<usize> {
    eventually(|| {
        let listings =
            sites.iter_mut().map(|site| site.api.versions(bucket)).collect::<io::Result<Vec<_>>>()?;
        listings.windows(2).try_for_each(|pair| ensure_identical(&pair[0], &pair[1]))?;
        let stored = listings[0].iter().map(|version| (&version.key, &version.id, &version.etag));
        ensure_arrived(writes, |write| (&write.key, &write.version_id, &write.etag), stored, "at the sites")
    })?;
    Ok(writes.len())
}
