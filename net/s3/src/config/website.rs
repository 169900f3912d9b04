//! Compiles the website configuration of a bucket.
//!
//! Every element of a validated document is compiled. Runs on any core. `stria_bucket::website`
//! applies it to requests.

use stria_bucket::website::{Host, ReplacedKey, RoutingRule, Website};

use super::tree::Element;

/// Compiles a `WebsiteConfiguration`.
pub(super) fn compile(document: &Element) -> Website {
    if let Some(to) = document.child("RedirectAllRequestsTo") {
        return Website::RedirectAll(host_of(to));
    }
    let text = |element: &str, name: &str| {
        document.child(element).and_then(|element| element.text_of(name)).map(str::to_owned)
    };
    let rules = document.child("RoutingRules").into_iter().flat_map(|rules| rules.all("RoutingRule"));
    Website::Pages {
        index: text("IndexDocument", "Suffix").unwrap_or_default(),
        error_document: text("ErrorDocument", "Key"),
        rules: rules.map(rule_of).collect(),
    }
}

fn host_of(to: &Element) -> Host {
    let text = |name: &str| to.text_of(name).map(str::to_owned);
    Host { protocol: text("Protocol"), name: text("HostName") }
}

fn rule_of(rule: &Element) -> RoutingRule {
    let condition = |name: &str| rule.child("Condition").and_then(|condition| condition.text_of(name));
    let nothing = Element::default();
    let to = rule.child("Redirect").unwrap_or(&nothing);
    let key = match (to.text_of("ReplaceKeyWith"), to.text_of("ReplaceKeyPrefixWith")) {
        (Some(key), _) => ReplacedKey::With(key.to_owned()),
        (None, Some(prefix)) => ReplacedKey::Prefix(prefix.to_owned()),
        (None, None) => ReplacedKey::Same,
    };
    RoutingRule {
        prefix: condition("KeyPrefixEquals").unwrap_or_default().to_owned(),
        error_status: condition("HttpErrorCodeReturnedEquals").and_then(|status| status.parse().ok()),
        host: host_of(to),
        key,
        status: to.text_of("HttpRedirectCode").and_then(|status| status.parse().ok()),
    }
}

#[cfg(test)]
mod tests {
    use stria_bucket::website::WebsiteRequest;

    use super::*;

    const RULES: &str = "<IndexDocument><Suffix>index.html</Suffix></IndexDocument><RoutingRules>\
        <RoutingRule><Condition><KeyPrefixEquals>old/</KeyPrefixEquals></Condition>\
        <Redirect><ReplaceKeyPrefixWith>new/</ReplaceKeyPrefixWith></Redirect></RoutingRule>\
        <RoutingRule><Condition><KeyPrefixEquals>x</KeyPrefixEquals>\
        <HttpErrorCodeReturnedEquals>404</HttpErrorCodeReturnedEquals></Condition>\
        <Redirect><HostName>h.example</HostName><Protocol>https</Protocol><HttpRedirectCode>307</HttpRedirectCode>\
        <ReplaceKeyWith>a b?c=\u{e9}</ReplaceKeyWith></Redirect></RoutingRule>\
        <RoutingRule><Condition><HttpErrorCodeReturnedEquals>403</HttpErrorCodeReturnedEquals></Condition>\
        <Redirect><ReplaceKeyPrefixWith>#!/</ReplaceKeyPrefixWith></Redirect></RoutingRule>\
        </RoutingRules>";

    fn website(content: &str) -> Website {
        let kind = crate::config::named("website").expect("known");
        compile(&kind.load(content).expect("well-formed"))
    }

    fn visit(key: &str) -> WebsiteRequest<'_> {
        WebsiteRequest { scheme: "http", host: b"b.web:90", key }
    }

    #[test]
    fn rules_apply_at_their_turn() {
        let website = website(RULES);
        let to = |key: &str, status| {
            let found = website.redirect(&visit(key), status)?;
            Some((found.status, String::from_utf8(found.location).expect("ASCII")))
        };
        assert_eq!(to("old/a b", None), Some((301, "http://b.web:90/new/a%20b".into())));
        assert_eq!(to("old/a?b", None), Some((301, "http://b.web:90/new/a%3Fb".into())));
        assert_eq!(to("old/", Some(404)), None);
        assert_eq!(to("x", None), None);
        assert_eq!(to("x", Some(404)), Some((307, "https://h.example/a%20b?c=%C3%A9".into())));
        assert_eq!(to("y", Some(404)), None);
        assert_eq!(to("y/\r\n", Some(403)), Some((301, "http://b.web:90/#!/y/%0D%0A".into())));
    }

    #[test]
    fn everything_moves() {
        let website =
            website("<RedirectAllRequestsTo><HostName>www.example</HostName></RedirectAllRequestsTo>");
        let found = website.redirect(&visit("a/\u{e9}"), None).expect("a redirect");
        assert_eq!((found.status, &found.location[..]), (301, &b"http://www.example/a/%C3%A9"[..]));
    }
}
