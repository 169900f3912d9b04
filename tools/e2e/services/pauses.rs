//! The services of a store under a hold, and after its recovery from copies.

use std::{sync::atomic::Ordering::SeqCst, thread, time::Duration};

use stria_harness::{
    server::Topology,
    sites::{link, set_mode, site_in, until},
    store::{ROOT, Store, document},
    tier::{Port, in_class},
    tripwire::Tripwire,
    webhook::{ALL_WRITES, Webhook, notification},
    *,
};

use super::{
    replica_access::admit_own_account,
    replication::{MARKERS, rule},
};
use crate::cluster::copies::recover;

/// A lifecycle day, which is also the interval of tier passes and the grace period of segments.
const DAY: Duration = Duration::from_secs(1);
const EXPIRY: &str = "<LifecycleConfiguration><Rule><Filter><Prefix>old</Prefix></Filter>\
    <Status>Enabled</Status><Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule>\
    </LifecycleConfiguration>";

/// The site `west`, whose bucket `hot` uses every service, and the systems that it acts on.
struct Surroundings {
    west: Store,
    /// The primary site, which is the home of the bucket `docs`.
    east: Store,
    /// This store has the tier in its bucket `cold`, and the replicas in `docs`.
    far: Store,
    /// The way to the tier.
    wire: Tripwire,
    hook: Webhook,
}

impl Surroundings {
    fn start() -> Self {
        let flags = ["--pg-count=8", "--bucket-pgs=1", "--lifecycle-day-seconds=1", "--tier-grace=1s"];
        let west = site_in(Topology::Drives, "west", &flags);
        let east = site_in(Topology::Drive, "east", &[]);
        let far = Store::start_in(Topology::Drive, &[]);
        link(&east, "west", &west);
        east.ok(put("/docs", ""));
        set_mode(&east, &west, "docs", "home");
        far.ok(put("/cold", ""));
        far.create_versioned("docs");
        admit_own_account(&far);

        let (wire, hook) = (Tripwire::start(far.ports.s3), Webhook::start());
        Port(west.ports.s3).set_tier(Port(wire.port), &["GLACIER_IR"]);
        let keys = format!("--remote-access-key {} --remote-secret-key {}", ROOT.0, ROOT.1);
        west.run(&format!("remote add peer s3+{} {keys}", far.url()));
        west.run(&format!("remote add hook {}", hook.url));
        west.ok(put("/hot", ""));
        west.ok(rule("hot", "peer::docs", "new", MARKERS));
        west.ok(notification("hot", &[("hook", ALL_WRITES)]));
        west.ok(document("/hot?lifecycle", EXPIRY));
        Self { west, east, far, wire, hook }
    }

    /// Writes an object that belongs in the tier, and returns its version id.
    fn put_cold(&self, key: &str) -> String {
        self.west.version_of(in_class("GLACIER_IR", put(&format!("/hot/{key}"), key)))
    }

    fn segments(&self) -> Vec<String> {
        Port(self.far.ports.s3).cold_keys().into_iter().filter(|key| key.ends_with(".seg")).collect()
    }

    /// Whether the tier gets no request for some days. Each pass would probe its segments.
    fn is_tier_left_alone(&self) -> bool {
        let before = self.wire.budget.load(SeqCst);
        thread::sleep(3 * DAY);
        self.wire.budget.load(SeqCst) == before
    }

    /// Begins a hold while a pass uploads a segment. That pass commits nothing, and no other runs.
    fn hold_during_an_upload(&self) {
        let Self { west, wire, .. } = self;
        wire.stalls_uploads.store(true, SeqCst);
        self.put_cold("held");
        wait_for("the upload", || wire.has_stalled.load(SeqCst).then_some(()));
        must(west.setup.run(&["cluster", "hold", "--for=10m"]));
        wire.stalls_uploads.store(false, SeqCst);
        wait_for("the end of the pass", || self.is_tier_left_alone().then_some(()));
        assert_eq!(self.segments().len(), 2);
        wire.budget.store(0, SeqCst);
        west.ok(get("/hot/held")).expect_body(b"held");
        assert_eq!(wire.budget.swap(i64::MAX, SeqCst), 0, "the body must still be on the drives");

        must(west.setup.run(&["cluster", "release"]));
        let port = Port(west.ports.s3);
        let is_moved = || (port.tiered("objects"), port.tiered("segments")) == (2, 2);
        wait_for("the move, and the collection of the interrupted upload", || is_moved().then_some(()));
    }

    /// Checks that clients and operators cannot make the copy act on the tier or on the other site.
    fn expect_refusals(&self) {
        let requests = [
            put("/docs/proxied", "text"),
            put("/forwarded", ""),
            post("/-/v1/tiering/hot/run", ""),
            put("/-/v1/tiers/GLACIER", r#"{"remote": "far", "bucket": "cold"}"#),
            delete("/-/v1/tiers/GLACIER_IR"),
            post("/-/v1/tiers/GLACIER_IR/take-over", ""),
        ];
        for request in requests {
            let response = request.send_to(self.west.ports.s3);
            let text = response.text();
            assert!(text.contains("recover --resume"), "{}: {} {text}", request.path, response.status);
        }
        self.east.send(head("/docs/proxied")).expect(404);
        self.east.send(head("/forwarded")).expect(404);
    }
}

/// A rehearsal passed writes and new buckets on to the original's sites, and could remove its tier.
#[test]
#[ignore = "slow: three stores, a hold and a recovery"]
fn services_leave_other_systems_alone_under_a_hold_and_until_a_copy_is_resumed() {
    let mut all = Surroundings::start();
    let garbage = all.put_cold("garbage");
    wait_for("the first move", || (Port(all.west.ports.s3).tiered("objects") == 1).then_some(()));
    let garbage_segment = all.segments().remove(0);
    all.hold_during_an_upload();
    all.west.drain();
    all.west.stop();
    all.hook.accepted();
    let segments = all.segments();

    let (_hosts, _) = recover(std::slice::from_ref(&all.west.setup), &[]);
    let Surroundings { west, east, far, hook, .. } = &all;
    until(west, put("/hot/new", "text"), 200);
    until(west, put("/hot/old", "text"), 200);
    until(west, delete(&format!("/hot/garbage?versionId={garbage}")), 204);
    all.put_cold("later");
    assert!(all.is_tier_left_alone());
    assert_eq!(all.segments(), segments);
    assert!(hook.accepted().is_empty());
    far.send(head("/docs/new")).expect(404);
    east.send(head("/hot/new")).expect(404);
    west.ok(head("/hot/old"));
    west.ok(get("/hot/held")).expect_body(b"held");
    all.expect_refusals();

    must(west.setup.run(&["cluster", "recover", "--resume"]));
    until(far, get("/docs/new"), 200).expect_body(b"text");
    until(east, get("/hot/new"), 200).expect_body(b"text");
    until(west, head("/hot/old"), 404);
    wait_for("the event", || hook.accepted().iter().any(|it| it.summary().ends_with("new")).then_some(()));
    let is_replaced = |now: Vec<String>| now.len() == 2 && !now.contains(&garbage_segment);
    wait_for("a new segment, and the deletion of the old one", || is_replaced(all.segments()).then_some(()));
    until(west, put("/docs/proxied", "text"), 200);
    west.ok(put("/forwarded", ""));
    west.ok(get("/hot/later")).expect_body(b"later");
}
