//! The memory of replication under rules with large values and many destinations.

use stria_harness::{
    server::Server,
    store::{document, enable_versioning},
    *,
};
use stria_s3::checksum::{Algorithm, Hasher};

use super::replication::MARKERS;

const DESTINATIONS: usize = 16;
/// The `--memory` of a test server.
const BUDGET_KIB: u64 = 256 << 10;

/// A server with the versioned bucket `docs` and its destinations.
struct Subject {
    server: Server,
    _folder: tempfile::TempDir,
}

impl Subject {
    fn start() -> Self {
        let folder = tempfile::tempdir().expect("a directory");
        let subject = Self { server: Server::start(&folder.path().join("data")), _folder: folder };
        for bucket in (0..DESTINATIONS).map(|nth| format!("copy-{nth}")).chain(["docs".to_owned()]) {
            subject.ok(&put(&format!("/{bucket}"), ""));
            subject.ok(&enable_versioning(&bucket));
        }
        subject
    }

    #[track_caller]
    fn ok(&self, request: &Request) -> Response {
        request.send_to(self.server.ports.s3).expect(200)
    }

    fn put_rules(&self) {
        let enabled = "<Status>Enabled</Status>";
        let key_id = format!("arn:aws:kms:{}:0:alias/e2e", "x".repeat(4000));
        let rule = |nth| {
            format!(
                "<Rule><Priority>{nth}</Priority>{enabled}<Filter/>{MARKERS}<ExistingObjectReplication>{enabled}\
                 </ExistingObjectReplication><SourceSelectionCriteria><SseKmsEncryptedObjects>{enabled}\
                 </SseKmsEncryptedObjects></SourceSelectionCriteria><Destination><Bucket>arn:aws:s3:::copy-{nth}\
                 </Bucket><StorageClass>STANDARD_IA</StorageClass><EncryptionConfiguration><ReplicaKmsKeyID>{key_id}\
                 </ReplicaKmsKeyID></EncryptionConfiguration></Destination></Rule>"
            )
        };
        let rules: String = (0..DESTINATIONS).map(rule).collect();
        let xml = format!(
            "<ReplicationConfiguration><Role>arn:aws:iam::1:role/r</Role>{rules}</ReplicationConfiguration>"
        );
        self.ok(&document("/docs?replication", &xml));
    }

    fn add_markers(&self, keys: impl Iterator<Item = usize>) {
        let objects: String = keys.map(|key| format!("<Object><Key>{key}</Key></Object>")).collect();
        let xml = format!("<Delete>{objects}</Delete>");
        let md5 = Hasher::of(Algorithm::Md5, xml.as_bytes()).to_base64();
        assert_eq!(self.ok(&post("/docs?delete", xml).with("content-md5", &md5)).element("Error"), None);
    }

    /// Waits until every destination has received a marker, and checks the peak of memory.
    fn assert_progress_within_budget(&self) {
        for nth in 0..DESTINATIONS {
            wait_for("a replica", || {
                self.ok(&get(&format!("/copy-{nth}?versions&max-keys=1"))).element("Key")
            });
        }
        let peak_kib = self.server.running.status_kib("VmHWM");
        assert!(peak_kib < BUDGET_KIB, "the server took {peak_kib} KiB");
    }
}

#[test]
#[ignore = "slow: load"]
fn scanning_a_key_with_many_markers_stays_within_the_memory_budget() {
    let subject = Subject::start();
    (0..80).for_each(|_| subject.add_markers(std::iter::repeat_n(0, 50)));
    subject.put_rules();
    subject.assert_progress_within_budget();
}

#[test]
#[ignore = "slow: load"]
fn concurrent_bulk_deletions_stay_within_the_memory_budget() {
    let subject = &Subject::start();
    subject.put_rules();
    std::thread::scope(|scope| {
        for first in [0, 1000] {
            scope.spawn(move || subject.add_markers(first..first + 1000));
        }
    });
    subject.assert_progress_within_budget();
}

#[test]
fn a_replica_gets_the_class_and_key_of_its_rule_without_the_padding() {
    let subject = Subject::start();
    subject.put_rules();
    subject.ok(&put("/docs/k", "text").with("x-amz-server-side-encryption", "aws:kms"));
    let copy = wait_for("the replica", || {
        Some(get("/copy-0/k").send_to(subject.server.ports.s3)).filter(|it| it.status == 200)
    });
    assert_eq!(copy.must("x-amz-storage-class"), "STANDARD_IA");
    assert!(copy.expect_body(b"text").must("x-amz-server-side-encryption-aws-kms-key-id").ends_with("/e2e"));
}
