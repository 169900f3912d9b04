//! Handshakes in memory between hosts with certificates from an operator's CA.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    date_time_ymd,
};
use rustls::{ClientConfig, ServerConfig, pki_types::PrivatePkcs8KeyDer, sign::SingleCertAndKey};
use stria_base::Secret;
use stria_placement::HostId;

use super::*;
use crate::identity::{
    Identity, any_peer_server_name, authority_key, join_client_config, tests::handshake_with,
};

type Authority = CertifiedIssuer<'static, KeyPair>;

const NAME: &str = "hosts.example.com";

fn authority(name: &str) -> Authority {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("signed")
}

/// Issues a certificate, and loads it in the year 2001. It is to accept those of `trusted`.
fn issue(
    issuer: &Authority,
    trusted: Option<&Authority>,
    change: impl FnOnce(&mut CertificateParams),
) -> Result<HostCertificate, CertificateProblem> {
    let (mut params, key) =
        (CertificateParams::new([NAME.to_owned()]).expect("a name"), KeyPair::generate().expect("a key"));
    change(&mut params);
    let chain = vec![params.signed_by(&key, issuer).expect("signed").der().clone()];
    let rules =
        trusted.map(|it| CertificateRules::new(vec![it.der().clone()], NAME.try_into().ok()).expect("a CA"));
    let then = UnixTime::since_unix_epoch(Duration::from_secs(1_000_000_000));
    HostCertificate::new(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into(), rules, then)
}

fn shared(issuer: &Authority, trusted: Option<&Authority>) -> SharedCertificate {
    SharedCertificate::new(issue(issuer, trusted, |_| {}).expect("valid"))
}

fn identity(secret: &str, operator: Option<&SharedCertificate>) -> Identity {
    Identity::with_options(HostId(1), &Secret(secret.into()), 0, operator)
}

/// Returns the error of the end that fails first, as operators see it.
fn refusal(client: &Arc<ClientConfig>, server: &Arc<ServerConfig>) -> Option<String> {
    let error = handshake_with(client.clone(), server, any_peer_server_name()).err()?;
    Some(PeerError::from(std::io::Error::other(error)).to_string())
}

#[track_caller]
fn assert_refused(one: &Identity, other: &Identity, reason: &str) {
    for refusal in [refusal(&one.client, &other.server), refusal(&other.client, &one.server)] {
        assert!(refusal.as_ref().is_some_and(|it| it.contains(reason)), "{refusal:?}");
    }
}

#[test]
fn both_ends_require_the_secret_and_a_valid_certificate() {
    let (ours, foreign, namesake) = (authority("ours"), authority("foreign"), authority("ours"));
    let host = identity("secret", Some(&shared(&ours, Some(&ours))));
    let peer = |issuer, change: fn(&mut CertificateParams)| {
        identity("secret", Some(&SharedCertificate::new(issue(issuer, None, change).expect("it loads"))))
    };
    let (good, plain) = (peer(&ours, |_| {}), identity("secret", None));
    for (client, server) in [(&host, &good), (&good, &host), (&good, &plain), (&plain, &good)] {
        assert_eq!(refusal(&client.client, &server.server), None);
    }
    assert_refused(&host, &plain, "is missing");
    assert_refused(&host, &peer(&foreign, |_| {}), "not issued by a CA");
    assert_refused(&host, &peer(&namesake, |_| {}), "not issued by a CA");
    assert_refused(
        &host,
        &peer(&ours, |it| it.not_after = date_time_ymd(2002, 1, 1)),
        "expired at 2002-01-01",
    );
    assert_refused(&host, &peer(&ours, |it| it.subject_alt_names.clear()), "not valid for the name");
    let only_server =
        |it: &mut CertificateParams| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    assert_refused(&host, &peer(&ours, only_server), "clientAuth");
    assert_refused(&host, &identity("other", Some(&shared(&ours, None))), "different cluster secret");
    assert_eq!(issue(&foreign, Some(&ours), |_| {}).err(), Some(CertificateProblem::UnknownAuthority));
}

/// A host that has only the secret sees the endorsements of all hosts that it connects to.
#[test]
fn an_endorsement_is_useless_to_another_process() {
    let ours = authority("ours");
    let (host, thief) = (identity("secret", Some(&shared(&ours, Some(&ours)))), identity("secret", None));
    let key_of = |it: &Identity| it.client.client_auth_cert_resolver.resolve(&[], &[]).expect("a key");
    let (seen, own) = (key_of(&host), key_of(&thief));
    let with_stolen = [&own.cert[..], split_chain(&seen.cert).1].concat();
    for (chain, reason) in [(with_stolen, "does not match"), (seen.cert.clone(), "secret")] {
        let mut client = ClientConfig::clone(&thief.client);
        client.client_auth_cert_resolver =
            Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, own.key.clone())));
        let refusal = refusal(&Arc::new(client), &host.server);
        assert!(refusal.as_ref().is_some_and(|it| it.contains(reason)), "{refusal:?}");
    }
}

/// A resumed session would skip the verification.
#[test]
fn each_handshake_uses_the_current_certificate_and_rules() {
    let (old, new) = (authority("old"), authority("new"));
    let certificates = [shared(&old, Some(&old)), shared(&old, None)];
    let [one, two] = certificates.each_ref().map(|it| identity("secret", Some(it)));
    assert_eq!((refusal(&one.client, &two.server), refusal(&two.client, &one.server)), (None, None));
    certificates[0].replace(issue(&new, Some(&new), |_| {}).expect("valid"));
    assert_refused(&one, &two, "not issued by a CA");
    certificates[1].replace(issue(&new, None, |_| {}).expect("valid"));
    assert_eq!((refusal(&one.client, &two.server), refusal(&two.client, &one.server)), (None, None));
}

#[test]
fn both_ends_of_the_join_channel_need_a_certificate() {
    let (ours, foreign) = (authority("ours"), authority("foreign"));
    let (member, plain) = (identity("secret", Some(&shared(&ours, Some(&ours)))), identity("secret", None));
    let join = |operator: Option<SharedCertificate>, server: &Identity| {
        let client = join_client_config(&authority_key(&Secret("secret".into())), operator.as_ref());
        refusal(&client, &server.join_server)
    };
    assert_eq!(join(Some(shared(&ours, Some(&ours))), &member), None);
    assert!(join(None, &member).is_some());
    assert!(join(Some(shared(&foreign, None)), &member).is_some_and(|it| it.contains("not issued by a CA")));
    assert!(join(Some(shared(&ours, Some(&ours))), &plain).is_some_and(|it| it.contains("is missing")));
}
