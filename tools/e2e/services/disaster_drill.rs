//! A site with every service is backed up under load, and then lost together with its tier. The
//! backup and the surviving site must each have every version and lock.

use std::{
    collections::BTreeSet,
    fs,
    sync::{
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
        mpsc,
    },
    thread,
};

use stria_harness::{
    external::ExternalServer,
    server::Topology,
    sites::{link, site_in},
    store::{ROOT, Store},
    webhook::{ALL_WRITES, Webhook, notification},
    *,
};

use super::kms::{add_finance_key, under, with_vault};

/// The sizes of objects: empty, inline, in extents, and erasure coded. Their number is coprime to
/// those of the other properties, so that all combinations occur.
const SIZES: [usize; 7] = [0, 1, 900, 20_000, 40_000, 200_000, (1 << 20) + 5];
const KEYS: u64 = 37;
const WRITERS: usize = 3;
/// The number of writes before the backup starts.
const WRITES: usize = 300;
const RETAINED_UNTIL: &str = "2100-01-01T00:00:00";

/// An acknowledged write. All its properties follow from its number.
#[derive(Clone)]
struct Version {
    number: u64,
    id: String,
}

impl Version {
    fn path(number: u64) -> String {
        format!("/docs/{:02}", number % KEYS)
    }

    fn name(&self) -> (String, String) {
        (Self::path(self.number), self.id.clone())
    }

    fn content(number: u64) -> Vec<u8> {
        body(SIZES[number as usize % SIZES.len()], number)
    }

    fn is_marker(number: u64) -> bool {
        number.is_multiple_of(11)
    }

    /// Returns the headers that a write sends and a read must return.
    fn headers(number: u64) -> Vec<(&'static str, &'static str)> {
        let lock: &[_] = match number % 5 {
            0 => &[("x-amz-object-lock-legal-hold", "ON")],
            1 => &[("x-amz-object-lock-mode", "COMPLIANCE")],
            2 => &[("x-amz-object-lock-mode", "GOVERNANCE")],
            _ => &[],
        };
        let class = number.is_multiple_of(2).then_some(("x-amz-storage-class", "STANDARD_IA"));
        lock.iter().copied().chain(class).collect()
    }

    fn write(store: &Store, number: u64) -> Self {
        let mut request = put(&Self::path(number), Self::content(number)).payload(Payload::Unsigned);
        let md5 = stria_s3::checksum::Hasher::of(stria_s3::checksum::Algorithm::Md5, &Self::content(number));
        request = request.with("content-md5", &md5.to_base64());
        for (name, value) in Self::headers(number) {
            request = request.with(name, value);
            if name.ends_with("lock-mode") {
                request = request.with("x-amz-object-lock-retain-until-date", &format!("{RETAINED_UNTIL}Z"));
            }
        }
        let request = match number {
            _ if Self::is_marker(number) => delete(&Self::path(number)),
            _ if number.is_multiple_of(3) => under("finance", request),
            _ => request,
        };
        Self { number, id: store.version_of(request) }
    }

    fn check(&self, store: &Store) {
        let (number, target) = (self.number, format!("{}?versionId={}", Self::path(self.number), self.id));
        if Self::is_marker(number) {
            assert_eq!(store.send(head(&target)).header("x-amz-delete-marker"), Some("true"), "{number}");
            return;
        }
        let response = store.ok(get(&target)).expect_body(&Self::content(number));
        let expected = Self::headers(number);
        for name in ["x-amz-object-lock-legal-hold", "x-amz-object-lock-mode", "x-amz-storage-class"] {
            let value = expected.iter().find(|(sent, _)| *sent == name).map(|(_, value)| *value);
            assert_eq!(response.header(name), value, "{name} of {number}");
        }
        let until = response.header("x-amz-object-lock-retain-until-date");
        assert_eq!(until.is_some_and(|it| it.starts_with(RETAINED_UNTIL)), matches!(number % 5, 1 | 2));
        let key = response.header("x-amz-server-side-encryption-aws-kms-key-id");
        assert_eq!(key.is_some_and(|it| it.ends_with("finance")), number.is_multiple_of(3), "{number}");
        if number % 5 < 3 {
            store.send(delete(&target)).expect(403);
        }
    }
}

fn site(name: &str, flags: &[&str]) -> Store {
    site_in(Topology::Drives, name, &[&["--pg-count=32"], flags].concat())
}

/// Returns the path and the id of all versions in `docs`. An id is unique only within its key.
fn version_ids(store: &Store) -> BTreeSet<(String, String)> {
    let of_prefix = |key| {
        let page = store.ok(get(&format!("/docs?versions&prefix={key:02}"))).text();
        let ids = elements(&page, "VersionId").into_iter();
        ids.map(move |id| (Version::path(key), id))
    };
    (0..KEYS).flat_map(of_prefix).collect()
}

/// Checks that `store` has all `required` versions, and only such of `written` as are intact.
fn check(store: &Store, required: &[Version], written: &[Version]) {
    let mut found = version_ids(store);
    for version in required {
        assert!(found.contains(&version.name()), "write {} is lost", version.number);
    }
    written.iter().filter(|version| found.remove(&version.name())).for_each(|version| version.check(store));
    assert!(found.is_empty(), "no client has written {found:?}");
}

/// Writes to `east` while its bodies move to packs and to the tier, and a backup runs. Returns all
/// writes, and the number of those that were acknowledged before the backup began.
fn back_up_under_load(east: &Store, repository: &str) -> (Vec<Version>, usize) {
    let ((sender, written), next, is_over) = (mpsc::channel(), AtomicU64::new(1), AtomicBool::new(false));
    let (mut versions, before_backup) = thread::scope(|scope| {
        for sender in vec![sender; WRITERS] {
            let (next, is_over) = (&next, &is_over);
            scope.spawn(move || {
                while !is_over.load(SeqCst) && next.load(SeqCst) < 20 * WRITES as u64 {
                    sender.send(Version::write(east, next.fetch_add(1, SeqCst))).expect("the receiver lives");
                }
            });
        }
        let mut versions = Vec::from_iter(written.iter().take(WRITES));
        east.run("bucket compact docs");
        wait_for("packs", || {
            (east.json("cluster status")["erasure"]["packed_bytes"].as_u64() > Some(0)).then_some(())
        });
        east.run("tier run docs");
        versions.extend(written.try_iter());
        let before_backup = versions.len();
        east.run(&format!("backup add {repository}"));
        versions.extend(written.try_iter());
        versions.extend(written.iter().take(WRITES / 3));
        is_over.store(true, SeqCst);
        (versions, before_backup)
    });
    versions.extend(written);
    (versions, before_backup)
}

#[test]
#[ignore = "nightly: needs the programs minio and vault"]
fn every_version_and_lock_survives_the_loss_of_a_site_and_its_tier() {
    let (folder, hook) = (tempfile::tempdir().expect("a directory"), Webhook::start());
    let path = |name: &str| folder.path().join(name).display().to_string();
    fs::write(path("keys"), "7c".repeat(32)).expect("written");
    let with_saved_keys = format!("--encryption-keys={}", path("keys"));
    let minio = ExternalServer::minio(&folder.path().join("minio"));
    let ((vault, east), west) = (with_vault(site("east", &[&with_saved_keys])), site("west", &[]));
    link(&east, "west", &west);
    add_finance_key(&west, &vault);
    let (user, secret) = (ROOT.0, ROOT.1);
    east.run(&format!(
        "remote add cold s3+http://127.0.0.1:{} --remote-access-key {user} --remote-secret-key {secret}",
        minio.port
    ));
    east.run("tier add STANDARD_IA --remote cold --bucket cold");
    east.run(&format!("remote add hook {}", hook.url));
    east.ok(put("/docs", "").with("x-amz-bucket-object-lock-enabled", "true"));
    east.ok(notification("docs", &[("hook", ALL_WRITES)]));

    let (written, before_backup) = back_up_under_load(&east, &path("repository"));
    assert!(east.json("tier list")["tiers"][0]["objects"].as_u64() > Some(0), "the tier is in use");
    east.drain();
    let announced = BTreeSet::from_iter(hook.accepted().iter().map(|it| {
        (format!("/docs/{}", it.field("/s3/object/key")), it.field("/s3/object/versionId").to_owned())
    }));
    assert!(written.iter().all(|version| announced.contains(&version.name())), "an event is missing");
    drop((east, minio));

    let restored = Store::start_in(Topology::Drives, &["--pg-count=32", &with_saved_keys]);
    restored.run(&format!("backup verify {} {with_saved_keys}", path("repository")));
    restored.run(&format!("restore {}", path("repository")));
    restored.run("remote resume vault");
    check(&restored, &written[..before_backup], &written);
    drop(restored);

    west.run("site promote --force --yes");
    west.run("site remove east --force --yes");
    check(&west, &written, &written);
    let north = site("north", &[]);
    link(&west, "north", &north);
    add_finance_key(&north, &vault);
    let mut arrived = 0;
    while arrived < written.len() {
        arrived =
            wait_for(&format!("more than {arrived} of {} versions at the new site", written.len()), || {
                // Versions under the external key have failed if they were sent before it was
                // added.
                west.run("queue retry docs --remote north");
                (north.send(head("/docs")).status == 200)
                    .then(|| version_ids(&north).len())
                    .filter(|now| *now > arrived)
            });
    }
    drop(west);
    check(&north, &written, &written);
}
