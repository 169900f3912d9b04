//! URLs, settings and the egress rules.

use stria_remote::{Client, Egress, RemoteConfig, RemoteErrorKind, RemoteKind};

fn config(url: &str) -> RemoteConfig {
    let user = (!url.starts_with("http")).then(|| "key".to_owned());
    RemoteConfig { url: url.into(), user, secret: Some("hunter2".to_owned().into()), ..Default::default() }
}

fn refusal(config: RemoteConfig) -> Option<RemoteErrorKind> {
    let error = Client::new(config).err()?;
    assert!(!error.to_string().contains("hunter2"), "{error}");
    Some(error.kind)
}

fn tenant() -> Egress {
    let own = ["10.1.0.7", "::ffff:8.8.4.4"].map(|text| text.parse().expect("an address"));
    Egress::Restricted { allowed: vec!["10.1.0.0/16".parse().expect("a network")], own: own.into() }
}

#[test]
fn every_kind_of_url_is_accepted() {
    let urls = "webhook=https://example.com/a?token=1 webhook=http://[::1]:8080 s3=s3+https://example.com/ \
        sqs=sqs+http://h:1/123/q.fifo sns=sns+https://h/arn:aws:sns:eu-west-1:123:t nats=nats://h/a.b?jetstream \
        kafka=kafka://a:1,[::1],c/t?sasl=scram-sha-512 amqp=amqp://h/%2f?routing_key=q mqtt=mqtt://h/a/b \
        redis=redis://h?stream=s postgres=postgres://h/db?table=public.events";
    for (name, url) in urls.split(' ').filter_map(|pair| pair.split_once('=')) {
        let client = Client::new(config(url)).unwrap_or_else(|error| panic!("{url}: {error}"));
        assert_eq!((client.kind().name(), client.is_encrypted()), (name, url.contains("https")));
        assert_eq!(RemoteKind::of_url(url).unwrap(), client.kind());
    }
}

#[test]
fn invalid_settings_are_refused_without_showing_secrets() {
    let urls = "example.com ftp://h http:// http://h:0 http://h:65536 http://u:hunter2@h/ http://h/#f http://a,b/ \
        http://h\\@i/ s3+http://h/bucket s3+http://h?x sqs+http://h/q sns+http://h/topic nats://h nats://h/a.* \
        nats://h/a?jetstream=no kafka://h/a%20b kafka://h,/t amqp://h/v mqtt://h/a/+ mqtt://h/%ff redis://h/0 \
        redis://h/x?stream=s postgres://h/db?table=a%22b postgres://h/db?table=t&password=hunter2";
    let header = |name: &str, value: &str| RemoteConfig {
        headers: vec![(name.into(), value.into())],
        ..config("https://h")
    };
    let others = [
        header("Host", "internal"),
        header("Transfer-Encoding", "chunked"),
        header("a b", "c"),
        header("a", "hunter2\r\nb: c"),
        RemoteConfig { ca_pem: Some("hunter2".into()), ..config("https://h") },
        RemoteConfig { tls: true, ..config("http://h") },
        RemoteConfig { secret: None, ..config("s3+http://h") },
    ];
    for config in urls.split(' ').map(config).chain(others) {
        assert_eq!(refusal(config.clone()), Some(RemoteErrorKind::InvalidConfig), "{config:?}");
    }
    assert!(!format!("{:?}", header("authorization", "hunter2")).contains("hunter2"));
}

#[test]
fn tenants_reach_only_public_and_allowed_addresses() {
    let refusal =
        |host: &str| refusal(RemoteConfig { egress: tenant(), ..config(&format!("http://{host}/")) });
    for host in "1.1.1.1 172.32.0.1 10.1.2.3 [2606:4700::1] [64:ff9b::101:101] [::ffff:10.1.2.3]".split(' ') {
        assert_eq!(refusal(host), None, "{host}");
    }
    let refused = "0.0.0.0 0 127.8.0.1 127.1 0x7f.1 2130706433 017700000001 %31%32%37.0.0.1 10.2.0.1 172.31.0.1 \
        192.168.0.1 169.254.169.254 100.64.0.1 224.0.0.1 255.255.255.255 [::] [::1] [::ffff:127.0.0.1] \
        [::127.0.0.1] [64:ff9b::a00:1] [64:ff9b:1::1] [fd00::1] [fe80::1] [ff02::1] [2002:7f00:1::] \
        10.1.0.7:81 [::ffff:10.1.0.7] 8.8.4.4";
    for host in refused.split(' ') {
        assert_eq!(refusal(host), Some(RemoteErrorKind::AddressNotAllowed), "{host}");
    }
}

#[test]
fn tenants_cannot_add_brokers() {
    let broker = RemoteConfig { egress: tenant(), ..config("kafka://1.1.1.1/topic") };
    assert_eq!(refusal(broker), Some(RemoteErrorKind::AddressNotAllowed));
}
