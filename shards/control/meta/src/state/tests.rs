//! Tests of the state machine's bucket commands.

use super::*;

/// Compiles only the settings on which these tests depend: versioning and object lock.
fn compile(settings: &mut Settings, _: &str, name: &str, stored: Option<&str>) {
    use stria_base::Versioning::{Enabled, Off};
    match name {
        "versioning" => settings.versioning = if stored.is_some() { Enabled } else { Off },
        "lock" => settings.lock = stored.map(|_| Default::default()),
        _ => {}
    }
}

/// A PG counted as copied although its rows were lost at their destination, so they were deleted.
#[test]
fn a_recovery_makes_a_resharding_copy_all_pgs_again() {
    let apply = |state: &Snapshot, command| state.apply(&command, compile).expect("accepted");
    let cluster = Arc::new(ClusterMap { pgs: vec![Arc::default(); 8], ..ClusterMap::default() });
    let mut state = apply(&Snapshot { cluster, ..Snapshot::default() }, Command::create("a", "root"));
    let id = state.buckets["a"].bucket_id();
    let step = |change| Command::Reshard { bucket: "a".into(), id, change };
    let done = |index| step(ReshardChange::Done { attempt: 1, phase: ReshardPhase::Copying, index });
    let recovery = Command::Cluster(MapChange::RecoverFromCopies(Default::default()));
    for command in [step(ReshardChange::Begin(8)), done(0), recovery, done(1)] {
        state = apply(&state, command);
    }
    assert_eq!(state.buckets["a"].reshard.as_ref().expect("it continues").pending, [0, 1, 2, 3].into());
}

#[test]
fn configurations_belong_to_one_bucket_id() {
    let one = Snapshot::default().apply(&Command::create("a", "root"), compile).expect("the name is free");
    let set = |id, config: &str, value: Option<&str>| Command::SetConfig {
        author: None,
        expected: None,
        bucket: "a".into(),
        id,
        config: config.into(),
        value: value.map(str::to_owned),
    };
    let id = one.buckets["a"].bucket_id();
    let two = one.apply(&set(id, "cors", Some("x")), compile).expect("set");
    assert_eq!(two.buckets["a"].configs.get("cors").map(String::as_str), Some("x"));
    assert!(one.buckets["a"].configs.is_empty(), "a snapshot never changes");
    assert_eq!(two.apply(&set(BucketId(99), "cors", None), compile), Err(MetaError::NoSuchBucket));
    let three = two.apply(&set(id, "cors", None), compile).expect("removed");
    assert!(three.buckets["a"].configs.is_empty());
    let mut full = three;
    for n in 0..CONFIGS_MAX {
        full = full.apply(&set(id, &format!("metrics/{n}"), Some("")), compile).expect("room");
    }
    assert_eq!(full.apply(&set(id, "cors", Some("")), compile), Err(MetaError::TooManyConfigs));
}

/// A configuration is compiled once, when it is stored. The bucket's other configurations are not
/// recompiled.
#[test]
fn a_change_compiles_one_document() {
    thread_local! { static COMPILED: std::cell::RefCell<Vec<String>> = const { std::cell::RefCell::new(Vec::new()) }; }
    fn counting(settings: &mut Settings, bucket: &str, name: &str, stored: Option<&str>) {
        COMPILED.with_borrow_mut(|all| all.push(format!("{bucket}: {name}")));
        compile(settings, bucket, name, stored);
    }
    let mut state = Snapshot::default();
    for name in ["a", "b"] {
        state = state.apply(&Command::create(name, "root"), counting).expect("the name is free");
    }
    let id = state.buckets["a"].bucket_id();
    for config in ["versioning", "lock", "cors"] {
        let (bucket, config) = ("a".to_owned(), config.to_owned());
        let set =
            Command::SetConfig { author: None, expected: None, bucket, id, config, value: Some("x".into()) };
        state = state.apply(&set, counting).expect("set");
    }
    assert_eq!(COMPILED.take(), ["a: versioning", "a: lock", "a: cors"]);
    let changed = &state.buckets["a"];
    assert!(changed.settings.lock.is_some());
    assert_eq!(**changed, Bucket::new(changed.record.clone(), compile), "as after a restart");
}

#[test]
fn quotas_belong_to_an_account() {
    let mut full = Snapshot::default();
    let mut make = |name: String, owner: &str, text: &str| {
        let mut create = Command::create(&name, owner);
        if let Command::CreateBucket { configs, .. } = &mut create {
            configs.insert("cors".into(), text.into());
        }
        full.apply(&create, compile).map(|next| full = next).map_err(|error| error.to_string())
    };
    let text = "x".repeat(BUCKET_CONFIG_BYTES_MAX - 4);
    assert!(make("big".into(), "bob", &format!("{text}x")).is_err(), "too much for one bucket");
    let room = ACCOUNT_CONFIG_BYTES_MAX / BUCKET_CONFIG_BYTES_MAX;
    for n in 0..room {
        make(format!("bob-{n}"), "bob", &text).expect("room");
    }
    assert!(make("bob-more".into(), "bob", "x").is_err(), "too much for one account");
    make("alice".into(), "alice", &text).expect("each account has its own limit");
}

#[test]
fn conflicting_settings_are_rejected() {
    let set = |config: &str, value: Option<&str>| Command::SetConfig {
        author: None,
        expected: None,
        bucket: "a".into(),
        id: BucketId(0),
        config: config.into(),
        value: value.map(str::to_owned),
    };
    let one = Snapshot::default().apply(&Command::create("a", "root"), compile).expect("the name is free");
    let refused = one.apply(&set("lock", Some("")), compile);
    assert_eq!(refused, Err(MetaError::Conflict(Conflict::LockWithoutVersions)));
    let two = one.apply(&set("versioning", Some("")), compile).expect("set");
    let three = two.apply(&set("lock", Some("")), compile).expect("set");
    let refused = three.apply(&set("versioning", None), compile);
    assert_eq!(refused, Err(MetaError::Conflict(Conflict::LockWithVersionsSuspended)));
}

/// Creating a bucket must not copy what is derived from all the other buckets.
#[test]
fn a_new_bucket_shares_the_derived_state() {
    let before = Snapshot::default().apply(&Command::create("a", "o"), compile).expect("the name is free");
    let after = before.apply(&Command::create("b", "o"), compile).expect("the name is free");
    assert!(Arc::ptr_eq(&before.states, &after.states) && Arc::ptr_eq(&before.quotas, &after.quotas));
    assert_eq!(after.usage_of("o").buckets, 2);
}
