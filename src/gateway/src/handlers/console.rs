//! Lets the web console, which the admin port serves, call the S3 port from a browser.
//!
//! The console's requests get CORS headers whatever the buckets' own rules say. They are recognized
//! by [`CONSOLE_HEADER`] together with an origin on the S3 port's own host name, or the one in the
//! option `console-url`. Authentication and authorization do not change. Runs on the accepting
//! core.

use stria_bucket::cors::Allowed;
use stria_config::console::{CONSOLE_HEADER, host_name};
use stria_http::{Head, Method};

use crate::{
    conn::reply::{Reply, ReplyTo, field},
    context::CoreState,
};

/// Adds CORS headers to the response if the console has sent the request. Returns the response if
/// the request is its preflight.
pub fn admit(state: &CoreState, head: &Head, to: &ReplyTo<'_>) -> Option<Reply> {
    let console = state.shared.console.as_ref()?;
    let text = |name| str::from_utf8(head.get(name)?).ok();
    let origin = text("origin")?;
    let preflight = text("access-control-request-headers").filter(|_| head.method() == Method::Options);
    let is_marked = match preflight {
        Some(names) => names.split(',').any(|name| name.trim() == CONSOLE_HEADER),
        None => head.contains(CONSOLE_HEADER),
    };
    let is_console = match &console.origin {
        Some(configured) if configured == origin => true,
        _ => host_name(origin.split_once("://")?.1) == host_name(text("host")?),
    };
    if !is_marked || !is_console {
        return None;
    }
    to.set_cors(Some(Allowed {
        origin: origin.to_owned(),
        methods: "GET, HEAD, PUT, POST, DELETE".to_owned(),
        headers: String::new(),
        expose: "*".to_owned(),
        max_age: Some("600".to_owned()),
    }));
    preflight.map(|names| to.empty(204, |out| field(out, "Access-Control-Allow-Headers", names.as_bytes())))
}
