//! Tests of option precedence, validation and error messages.

use stria_datadir::SECRET_FILE;
use stria_peer::token::JoinToken;

use super::*;

pub(super) fn environment(variables: &[(&str, &str)]) -> Environment {
    variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

pub(super) fn from(flags: &[&str], env: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let command = flags_command(clap::Command::new("stria").no_binary_name(true), None);
    let matches = command.try_get_matches_from(flags).expect("the flags parse");
    resolve(&matches, &environment(env))
}

#[test]
fn flags_win_over_environment_and_environment_over_file() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("stria.toml");
    std::fs::write(&file, "region = \"file\"\ncores = 3\nsync-ms = 7\nsync = \"periodic\"\n")
        .expect("writes");
    let file = file.to_str().expect("a UTF-8 path");
    let config =
        from(&["--config", file, "--region", "flag"], &[("STRIA_CORES", "2"), ("STRIA_REGION", "env")]);
    let config = config.expect("resolves");
    assert_eq!((config.region.as_str(), config.cores), ("flag", 2));
    assert_eq!(config.sync, Sync::Periodic { ms: 7 });
}

#[test]
fn a_preset_only_fills_in_for_sync() {
    assert_eq!(from(&[], &[]).expect("resolves").sync, Sync::Always);
    assert_eq!(from(&["--preset", "balanced"], &[]).expect("resolves").sync, Sync::Periodic { ms: 100 });
    assert_eq!(from(&["--preset", "performance"], &[]).expect("resolves").sync, Sync::None);
    assert_eq!(
        from(&["--preset", "performance", "--sync", "always"], &[]).expect("resolves").sync,
        Sync::Always
    );
}

#[test]
fn wrong_values_name_their_source_and_the_remedy() {
    let message = |flags: &[&str], env: &[(&str, &str)]| from(flags, env).expect_err("invalid").to_string();
    assert_eq!(
        message(&[], &[("STRIA_MEMORY", "1M")]),
        "memory = '1M' (from STRIA_MEMORY) is not valid\nhint: use a size from 256 MiB to 1024 TiB"
    );
    assert!(message(&["--listen", "nowhere"], &[]).contains("use host:port"));
    assert!(message(&["--pg-count", "100"], &[]).contains("power of two"));
    assert!(message(&["--sync", "often"], &[]).contains("always, threshold, periodic, none"));
    assert!(message(&["--root-access-key", "x"], &[]).contains("only one of"));
}

#[test]
fn a_misspelt_key_of_the_file_names_the_nearest_option() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("stria.toml");
    std::fs::write(&file, "lisen = \"x\"\n").expect("writes");
    let error = from(&["--config", file.to_str().expect("UTF-8")], &[]).expect_err("invalid");
    assert!(error.to_string().contains("did you mean 'listen'"), "{error}");
}

#[test]
fn keys_of_the_file_may_stand_in_tables() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("stria.toml");
    let read = |text: &str| {
        std::fs::write(&file, text).expect("writes");
        from(&["--config", file.to_str().expect("UTF-8")], &[])
    };
    let config = read(
        "pg_count = 64\n[s3]\nbucket_defaults = \"classic\"\nowner_display_name = false\nregion = \"eu-west-9\"\n\
         ssec_over_http = true\n[lifecycle]\nday_seconds = 10\n",
    )
    .expect("resolves");
    assert!(!config.buckets_closed && !config.owner_display_name && config.ssec_over_http);
    assert_eq!((config.pg_count, &config.region[..], config.lifecycle_day_s), (64, "eu-west-9", 10));
    let error = read("[s3]\nregoin = \"x\"\n").expect_err("invalid");
    assert!(error.to_string().contains("'s3.regoin'") && error.to_string().contains("'region'"), "{error}");
    assert!(read("[identity]\nname = \"x\"\n").expect_err("invalid").to_string().contains("[[identity]]"));
    assert!(read("[lifecycle]\nday_seconds = 0\n").is_err());
}

#[test]
fn sizes_round_trip() {
    assert_eq!(parse_size("64M"), Some(64 << 20));
    assert_eq!(parse_size("1 GiB"), Some(1 << 30));
    assert_eq!((parse_size("x"), parse_size("1Q"), parse_size("99999999T")), (None, None, None));
    assert_eq!(print_size(1536 * 1024), "1.5 MiB");
}

#[test]
fn the_secret_is_never_printed() {
    let config =
        from(&["--root-access-key", "a", "--root-secret-key", "hunter2hunter2"], &[]).expect("resolves");
    assert!(!format!("{config:?}").contains("hunter2hunter2"));
}

#[test]
fn keys_that_protect_nothing_are_refused() {
    for (access_key, secret_key, option) in [
        ("root", "", "root-secret-key"),
        ("root", "short", "root-secret-key"),
        ("", "", "root-access-key"),
        ("a/b", "long-enough", "root-access-key"),
    ] {
        let given = [("STRIA_ROOT_ACCESS_KEY", access_key), ("STRIA_ROOT_SECRET_KEY", secret_key)];
        let message = from(&[], &given).expect_err("invalid").to_string();
        assert!(message.starts_with(option) && !message.contains("'short'"), "{message}");
    }
}

#[test]
fn an_address_without_a_host_includes_ipv6_if_the_machine_has_it() {
    let has_ipv6 = std::net::UdpSocket::bind("[::1]:0").is_ok();
    let listen = from(&["--listen", ":9000"], &[]).expect("valid").listen;
    assert_eq!(listen.to_string(), if has_ipv6 { "[::]:9000" } else { "0.0.0.0:9000" });
}

#[test]
fn inconsistent_options_are_rejected() {
    let message = |flags: &[&str]| from(flags, &[]).expect_err("invalid").to_string();
    let same = message(&["--listen", ":9000", "--admin-listen", "127.0.0.1:9000"]);
    assert!(same.contains("choose another port"), "{same}");
    assert!(from(&["--listen", "127.0.0.2:9000", "--admin-listen", "127.0.0.1:9000"], &[]).is_ok());
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("stria.toml");
    let flags = ["--config", file.to_str().expect("UTF-8")];
    std::fs::write(&file, "listen = [\"127.0.0.1:1\", \"127.0.0.1:2\"]\n").expect("writes");
    assert!(message(&flags).contains("use a single value"));
    std::fs::write(&file, "cores = 1\npin = \n").expect("writes");
    assert!(message(&flags).contains("line 2"), "{}", message(&flags));
    std::fs::write(&file, "zebra = 1\n").expect("writes");
    assert!(message(&flags).contains("`stria tools options`"));
}

#[test]
fn ranges_in_paths_are_expanded() {
    let devices = from(&["--device", "/dev/nvme{0...1}n{9...10}"], &[]).expect("resolves").devices;
    assert_eq!(
        devices,
        ["/dev/nvme0n9", "/dev/nvme0n10", "/dev/nvme1n9", "/dev/nvme1n10"].map(PathBuf::from)
    );
    for flags in [
        ["--drive", "/d{1..4}"],
        ["--drive", "/d{4...1}"],
        ["--drive", "/d{1...40}/{1...40}"],
        ["--data", "/d{1...4}"],
    ] {
        assert!(matches!(from(&flags, &[]), Err(ConfigError::Value { .. })), "{flags:?}");
    }
}

#[test]
fn times_have_units_and_bounds() {
    let config = from(&["--scrub-period", "36h"], &[("STRIA_SCRUB_SHALLOW_PERIOD", "90")]).expect("resolves");
    assert_eq!((config.scrub_period_s, config.scrub_shallow_period_s), (36 * 3600, 90));
    let message = from(&["--scrub-period", "0s"], &[]).expect_err("invalid").to_string();
    assert!(message.ends_with("use a duration from 1s to 365d, such as 12h"), "{message}");
    for (seconds, text) in [(0, "0s"), (90, "90s"), (120, "2m"), (7200, "2h"), (14 * 86_400, "14d")] {
        assert_eq!((print_duration(seconds).as_str(), parse_duration(text)), (text, Some(seconds)));
    }
    assert_eq!(
        (parse_duration("2M"), parse_duration(""), parse_duration("99999999999999999d")),
        (None, None, None)
    );
}

#[test]
fn mistakes_in_the_file_name_their_line_and_the_right_spelling() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("stria.toml");
    let message = |text: &str| {
        std::fs::write(&file, text).expect("writes");
        let flags = ["--config", file.to_str().expect("UTF-8")];
        from(&flags, &[]).expect_err("invalid").to_string()
    };
    for (text, wanted) in [
        ("cores = 1\nregion = eu-west-1\n", ["line 2", "region = \"eu-west-1\""]),
        ("listen = 127.0.0.1:9000 # here\n", ["line 1", "listen = \"127.0.0.1:9000\""]),
        ("\n[server]\nlisten = \"x\"\n", ["line 3", "write 'listen' at the top of the file"]),
        ("cores = 1\n[[identities]]\nname = \"a\"\n", ["line 2", "[[identity]]"]),
        ("cores = 1\n\n[identity]\nname = \"a\"\n", ["line 3", "[[identity]]"]),
        ("[[identity]]\nname = \"a\"\naccess_key = \"b\"\nsecret = \"c\"\n", ["line 1", "secret_key"]),
        ("cores = 1\n[s3]\nbucket_pgs = 3\n", ["line 3", "power of two"]),
    ] {
        let text = message(text);
        assert!(wanted.iter().all(|part| text.contains(part)), "{wanted:?}: {text}");
    }
}

#[test]
fn options_that_weaken_a_cluster_are_rejected() {
    let secret = ("CLUSTER_SECRET", "0123456789abcdef0123456789abcdef");
    let seeds = ("CLUSTER_SEEDS", "a:7000, b:7000,c:7000");
    let config = from(&["--node-id", "2"], &[secret, seeds]).expect("resolves").cluster.expect("is one");
    assert_eq!((config.id.0, config.seeds), (2, vec!["a:7000".into(), "b:7000".into(), "c:7000".into()]));
    assert!(from(&[], &[("NODE_ID", "x")]).expect("another program's variable").cluster.is_none());
    let refused = |flags: &[&str], env: &[(&str, &str)]| from(flags, env).expect_err("invalid").to_string();
    for (flags, env, wanted) in [
        (&["--node-id", "2"][..], &[secret][..], "--seeds"),
        (&[], &[secret, seeds], "--node-id"),
        (&["--node-id", "0"], &[secret, seeds], "from 1"),
        (&["--node-id", "2"], &[seeds], "--cluster-secret-file"),
        (&["--node-id", "2"], &[seeds, ("CLUSTER_SECRET", "too short")], "openssl rand"),
        (&["--node-id", "2", "--seeds", "a:1,b:1"], &[secret], "3 or more"),
        (&["--node-id", "2", "--seeds", "a:1,b:1,a:1"], &[secret], "3 or more"),
        (&["--node-id", "2", "--seeds", "a,b,c"], &[secret], "host:port"),
        (&["--node-id", "2", "--seeds", "broadcast"], &[secret], "broadcast:3"),
        (&["--node-id", "2", "--seeds", "dns:all"], &[secret], "dns:3:NAME"),
        (&["--node-id", "2", "--seeds", "all:7000"], &[secret], "dns:3:NAME"),
        (&["--node-id", "2", "--seeds", "broadcast:2"], &[secret], "broadcast:3"),
        (&["--node-id", "2", "--seeds", "broadcast:3,a:1"], &[secret], "broadcast:3"),
        (&["--node-id", "2", "--seeds", "broadcast:3"], &[secret], "use :7000"),
        (&["--node-id", "4", "--seeds", "broadcast:3", "--bootstrap", "true"], &[secret], "--node-id 1"),
        (&["--bootstrap", "true"], &[secret], "--bootstrap is set, but no host id"),
        (&["--node-id", "1", "--bootstrap"], &[], "--cluster-secret-file"),
        (&["--node-id", "1", "--bootstrap", "--witness", "true"], &[secret, seeds], "a storage host"),
        (&["--node-id", "alpha", "--seeds", "dns:3:all"], &[secret], "names such as node-1"),
        (&["--node-id", "a b"], &[secret, seeds], "or a name"),
        (&["--node-id", "2", "--pair", "true"], &[secret, seeds], "exactly two hosts"),
        (&["--replicas", "2"], &[], "need a cluster"),
        (&["--node-id", "2", "--sync", "periodic"], &[secret, seeds], "sync = always"),
        (&["--drive", "/d{1...4}", "--preset", "balanced"], &[], "remove --sync and --preset"),
    ] {
        let text = refused(flags, env);
        assert!(text.contains(wanted) && !text.contains("too short"), "{text}");
    }
}

#[test]
fn common_variables_of_clusters_are_options_or_refused() {
    let host = [
        ("NODE_ID", "2"),
        ("CLUSTER_NODES", "a:1,b:1,c:1"),
        ("CLUSTER_SECRET", "0123456789abcdef0123456789abcdef"),
    ];
    let with = |flags: &[&str], more: &[(&str, &str)]| from(flags, &[&host, more].concat());
    let ports = [
        ("STRIA_LISTEN", "0.0.0.0:9000"),
        ("NODE_API_PORT", "9001"),
        ("NODE_RPC_PORT", "7001"),
        ("NODE_ADMIN_PORT", "8001"),
    ];
    let others = [
        ("STORAGE_PATH", "/srv/s"),
        ("NODE_ROLE", "Witness"),
        ("DEFAULT_READ_CONSISTENCY", "QUORUM"),
        ("CLUSTER_NAME", "x"),
    ];
    let config = with(
        &["--admin-listen", "127.0.0.1:81"],
        &[&ports[..], &others, &[("STRIA_DATA", "/data")]].concat(),
    )
    .expect("resolves");
    let cluster = config.cluster.expect("is one");
    let addresses = [config.listen, cluster.listen, config.admin_listen].map(|address| address.to_string());
    assert_eq!(addresses, ["0.0.0.0:9001", "127.0.0.1:7001", "127.0.0.1:81"]);
    assert_eq!((config.data.to_str(), cluster.is_witness, cluster.seeds.len()), (Some("/srv/s"), true, 3));
    assert_eq!((config.telemetry.cluster_name.as_str(), config.notes.len()), ("x", 0));
    for (name, value, wanted) in [
        ("ENABLE_TLS", "off", "TLS between hosts stays on"),
        ("DISCOVERY_METHOD", "gossip", "has no effect"),
        ("REQUEST_TIMEOUT_MS", "60000", "using 30000"),
        ("MAX_CONNECTIONS_PER_NODE", "8", "needs up to 9"),
        ("METRICS_ENABLED", "true", "--metrics-public takes precedence"),
    ] {
        let flags = ["--cores", "4", "--metrics-public", "false"];
        let notes = with(&flags, &[(name, value)]).expect("resolves").notes;
        assert!(notes.len() == 1 && notes[0].starts_with(name) && notes[0].contains(wanted), "{notes:?}");
    }
    for (name, value) in
        [("REPLICATION_FACTOR", "1"), ("REQUEST_TIMEOUT_MS", "long"), ("METRICS_PORT", "9000")]
    {
        assert!(with(&[], &[(name, value)]).expect_err("invalid").to_string().contains(name));
    }
    for (name, value) in [
        ("MAX_CONNECTIONS_PER_NODE", "many"),
        ("REPLICATION_STRATEGY", "multi-master"),
        ("ENABLE_TLS", "maybe"),
        ("CLUSTER_ENABLED", "false"),
        ("NODE_API_PORT", "http"),
    ] {
        let text = with(&[], &[(name, value)]).expect_err("invalid").to_string();
        assert!(
            text.starts_with(&format!("{name}={value} is not supported")) && text.contains("hint: "),
            "{text}"
        );
        assert!(from(&[], &[(name, value)]).expect("another program's variable").cluster.is_none());
    }
    assert!(
        from(&[], &[("CLUSTER_ENABLED", "true")]).expect_err("invalid").to_string().contains("CLUSTER_SEEDS")
    );
}

#[test]
fn every_variable_of_a_pair_reaches_its_option() {
    let key = "9c1f4e7ab2d8305f6e41c7a90b3d58e2f7146ac9d03b85e17f2a64c8b95d0e3a";
    let env = [
        ("CLUSTER_ENABLED", "true"),
        ("NODE_ID", "node-2"),
        ("NODE_ROLE", "secondary"),
        ("DISCOVERY_METHOD", "docker"),
        ("CLUSTER_SEEDS", "a:7001"),
        ("CLUSTER_NODES", "a,b"),
        ("NODE_RPC_PORT", "7002"),
        ("REPLICATION_FACTOR", "2"),
        ("REPLICATION_STRATEGY", "SimpleStrategy"),
        ("CONNECTION_TIMEOUT_MS", "5000"),
        ("REQUEST_TIMEOUT_MS", "20000"),
        ("SYNC_INTERVAL_MS", "300"),
        ("HEALTH_CHECK_INTERVAL_SECS", "10"),
        ("METRICS_ENABLED", "false"),
        ("METRICS_PORT", "9090"),
        ("ENABLE_ENCRYPTION", "true"),
        ("ENCRYPTION_KEY", key),
    ];
    let with = |more: &[(&str, &str)]| from(&[], &[&env, more].concat());
    let config = with(&[]).expect("resolves");
    let cluster = config.cluster.as_ref().expect("is one");
    assert_eq!((cluster.id.0, cluster.host_name().as_str()), (2, "node-2"));
    assert_eq!(cluster.seeds, ["a:7001", "b:7002"]);
    assert!(cluster.is_pair && cluster.is_secondary && cluster.replicas == Some(2));
    let times = [
        cluster.connect_timeout,
        cluster.request_timeout,
        cluster.async_lag_max,
        cluster.health_check_interval,
    ];
    assert_eq!(times.map(|time| time.as_millis()), [5_000, 20_000, 300, 10_000]);
    let addresses = [config.listen, config.admin_listen, cluster.listen, config.metrics_listen.expect("set")];
    assert_eq!(addresses.map(|address| address.port()), [9000, 8080, 7002, 9090]);
    assert!(
        addresses.iter().all(|address| address.ip().is_unspecified()) && !config.telemetry.metrics_public
    );
    // Existing clusters depend on this derivation.
    assert_eq!(cluster.secret().0, "e6e0ab884b334b426685851b93585f967b3da28cfae791a71da4375f1a914d14");

    let cluster = |more| with(more).expect("resolves").cluster.expect("is one");
    assert!(!cluster(&[("CLUSTER_NODES", "a,b,c")]).is_pair);
    let secret = [("CLUSTER_SECRET", key)];
    assert_eq!(cluster(&secret).secret().0, key);
    let weak = with(&[("ENCRYPTION_KEY", &"0f".repeat(32))]).expect_err("no secret");
    assert!(weak.to_string().contains("needs a secret"), "{weak}");
}

#[test]
fn common_variables_of_encryption_are_options_or_named() {
    let key = "0f".repeat(32);
    let enable = ("ENABLE_ENCRYPTION", "true");
    let config = from(&[], &[enable, ("ENCRYPTION_KEY", &key)]).expect("resolves");
    assert!(config.encrypt_by_default && config.kms_keys.is_empty() && config.notes.is_empty());
    assert_eq!(config.kms_secret_key.expect("given").0, key);

    let foreign = from(&[], &[("ENCRYPTION_KEY", &key)]).expect("resolves");
    assert!(foreign.kms_secret_key.is_none());
    assert_eq!(foreign.notes, ["ENCRYPTION_KEY has no effect: set ENABLE_ENCRYPTION too"]);

    let refused = from(&[], &[enable, ("ENCRYPTION_KEY", "hunter2")]).expect_err("invalid").to_string();
    assert!(refused.contains("ENCRYPTION_KEY") && !refused.contains("hunter2"), "{refused}");
    assert!(from(&[], &[("ENABLE_ENCRYPTION", "maybe")]).is_err());
}

#[test]
fn encryption_is_configured_by_a_nested_table_or_its_variables() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("stria.toml");
    let flags = ["--config", file.to_str().expect("UTF-8")];
    let key = "0f".repeat(32);
    std::fs::write(&file, format!("[storage.encryption]\nenabled = true\nmaster_key = '{key}'\n"))
        .expect("written");
    let variables = [
        ("STRIA__STORAGE__ENCRYPTION__ENABLED", "true"),
        ("STRIA__STORAGE__ENCRYPTION__MASTER_KEY", key.as_str()),
    ];
    for config in [from(&flags, &[]), from(&[], &variables)] {
        let config = config.expect("resolves");
        assert!(config.encrypt_by_default && config.notes.is_empty(), "{:?}", config.notes);
        assert_eq!(config.kms_secret_key.expect("given").0, key);
    }
    assert!(!from(&flags, &[(variables[0].0, "false")]).expect("resolves").encrypt_by_default);
    assert!(from(&[], &[(variables[1].0, "0f")]).is_err());
    for name in ["OTHER__STORAGE__ENCRYPTION__ENABLED", "STRIA__STORAGE__ENCRYPTION__KEY"] {
        let notes = from(&[], &[(name, "true")]).expect("resolves").notes;
        assert!(notes.concat().starts_with(&format!("{name} has no effect")), "{notes:?}");
    }
}

#[test]
fn every_log_level_is_accepted() {
    for name in ["error", "warn", "info", "debug", "trace"] {
        let levels = from(&["--log-level", name], &[]).expect("resolves").telemetry.log_levels;
        assert_eq!(levels.default.to_string(), name);
    }
}

#[test]
fn rust_log_sets_levels_per_module_unless_the_option_is_given() {
    let levels = |flags: &[&str], env: &[(&str, &str)]| {
        let LogLevels { default, modules } = from(flags, env).expect("resolves").telemetry.log_levels;
        let modules = modules.iter().map(|(module, level)| format!(" {module}={level}"));
        default.to_string() + &String::from_iter(modules)
    };
    let rust_log = ("RUST_LOG", "stria-pg::recovery=DEBUG, stria_meta,openraft=off,");
    assert_eq!(levels(&[], &[rust_log]), "info stria_pg::recovery=debug stria_meta=trace openraft=off");
    assert_eq!(levels(&[], &[rust_log, ("STRIA_LOG_LEVEL", "warn")]), "warn");
    assert_eq!(levels(&["--log-level", "stria=debug,error"], &[rust_log]), "error stria=debug");
    for bad in ["inof", "stria_pg=loud", "=info", "stria[span]=info", "info/regex", "a=b=info"] {
        let text = format!("warn,{bad}");
        let error = from(&[], &[("STRIA_LOG_LEVEL", &text)]).expect_err(bad).to_string();
        assert!(error.contains(&format!("hint: '{bad}' is")), "{error}");
        assert_eq!(levels(&[], &[("RUST_LOG", &text)]), "warn");
        assert!(from(&[], &[("RUST_LOG", &text)]).expect(bad).notes[0].contains(bad));
    }
}

#[test]
fn log_file_options_that_cannot_work_are_refused() {
    for flags in [&["--log-keep", "1"][..], &["--log-file", "a", "--audit-log", "a"]] {
        assert!(matches!(from(flags, &[]), Err(ConfigError::Value { .. })), "{flags:?}");
    }
}

#[test]
fn raft_and_broadcasts_are_tuned_by_flags() {
    let with = |flags: &[&str]| {
        let host = [
            ("NODE_ID", "1"),
            ("CLUSTER_SEEDS", "a:1,b:1,c:1"),
            ("CLUSTER_SECRET", "0123456789abcdef0123456789abcdef"),
            ("STRIA_NODE_LISTEN", "0.0.0.0:7000"),
        ];
        from(flags, &host).map(|config| config.cluster.expect("is one"))
    };
    let flags = ["--raft-heartbeat-ms=100", "--raft-election-ms=400", "--raft-batch=2"];
    let raft = with(&flags).expect("resolves").raft;
    assert_eq!((raft.heartbeat_ms, raft.election_ms, raft.batch_entries), (100, 400, 2));
    assert!(with(&["--raft-heartbeat-ms=300"]).is_err(), "one late heartbeat would cause an election");

    let search = with(&["--seeds=broadcast:3:10.0.0.255:7100"]).expect("resolves").search;
    let target = "10.0.0.255:7100".parse().expect("an address");
    assert_eq!(search.expect("given").method, stria_peer::Discovery::Broadcast(Some(target)));
    for seeds in ["broadcast:3:10.0.0.255", "broadcast:3:10.0.0.255:0"] {
        assert!(with(&["--seeds", seeds]).is_err(), "{seeds}");
    }
}

#[test]
fn join_token_is_replaced_by_the_stored_secret() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let data = folder.path().to_str().expect("UTF-8");
    let (ours, theirs) =
        ("0123456789abcdef0123456789abcdef", "another secret of a good length.".replace(' ', "-"));
    let token = |secret: &str, host: &str| {
        JoinToken::new(&Secret(secret.into()), &Default::default(), 1, vec![host.into()], &[])
            .to_text()
            .to_string()
    };
    let (near, far) = (token(ours, "127.0.0.1:7001"), token(ours, "10.0.0.1:7000"));
    let with = |flags: &[&str], token: &str| {
        let flags = [&["--data", data, "--node-id", "4"], flags].concat();
        from(&flags, &[("CLUSTER_TOKEN", token)]).map(|config| config.cluster)
    };
    let config = with(&[], &near).expect("resolves").expect("is one");
    assert_eq!((config.seeds, config.secret), (vec!["127.0.0.1:7001".to_owned()], None));
    let refused = |flags: &[&str], token: &str| with(flags, token).expect_err("invalid").to_string();
    let listen = ["--node-listen", "0.0.0.0:7000"];
    assert!(refused(&[], &far).contains("use :7000") && with(&listen, &far).is_ok());
    assert!(refused(&["--bootstrap", "true"], &near).contains("remove it"));
    let cut = refused(&[], &near[..near.len() - 3]);
    assert!(cut.contains("copy the whole output") && !cut.contains(&near[..20]), "{cut}");
    assert!(from(&[], &[("CLUSTER_TOKEN", &near)]).expect_err("invalid").to_string().contains("--node-id"));

    std::fs::write(folder.path().join(SECRET_FILE), ours).expect("written");
    for token in ["", &near] {
        let config = with(&[], token).expect("resolves").expect("is one");
        assert_eq!(config.secret().0, ours, "it needs no token, and bears one");
        assert_eq!(config.secret_file, Some(folder.path().join(SECRET_FILE)));
    }
    assert!(with(&["--cluster-secret", ours], "").is_ok());
    assert!(refused(&["--cluster-secret", &theirs], "").contains("delete cluster.secret"));
    assert!(refused(&[], &token(&theirs, "127.0.0.1:7001")).contains("belongs to another cluster"));
    assert!(from(&["--data", data], &[]).expect("a command beside the server").cluster.is_none());
}

#[test]
fn replication_strategy_sets_the_consistency_levels_that_are_not_given() {
    let levels = |more: &[(&str, &str)]| {
        let host = [
            ("CLUSTER_NODES", "a:1,b:1,c:1"),
            ("NODE_ID", "1"),
            ("CLUSTER_SECRET", "0123456789abcdef0123456789abcdef"),
        ];
        let cluster = from(&[], &[&host, more].concat()).map(|config| config.cluster.expect("is one"));
        cluster.map(|cluster| format!("{:?} {:?}", cluster.consistency.write, cluster.consistency.read))
    };
    let chain = ("REPLICATION_STRATEGY", "chain");
    for (variables, expected) in [
        (&[][..], "Quorum Quorum"),
        (&[chain], "All One"),
        (&[chain, ("DEFAULT_READ_CONSISTENCY", "STRONG")], "All Quorum"),
        (&[("REPLICATION_STRATEGY", "async")], "Replicated Quorum"),
        (&[("DEFAULT_WRITE_CONSISTENCY", "ONE"), ("DEFAULT_READ_CONSISTENCY", "eventual")], "Local One"),
    ] {
        assert_eq!(levels(variables).expect("resolves"), expected);
    }
    let refused = levels(&[("DEFAULT_WRITE_CONSISTENCY", "two")]).expect_err("invalid").to_string();
    assert!(refused.contains("local, replicated, quorum or all"), "{refused}");
}

#[test]
fn a_file_that_only_refers_to_a_secret_contains_none() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [file, token] = ["stria.toml", "token"].map(|name| directory.path().join(name));
    std::fs::write(&token, "secret-token").expect("written");
    std::fs::write(&file, format!("metrics-token-file = '{}'", token.display())).expect("written");
    let config = from(&["--config", file.to_str().expect("UTF-8")], &[]).expect("resolves");
    assert_eq!(config.file_with_secrets, None);
}
