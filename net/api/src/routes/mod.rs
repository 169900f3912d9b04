//! The route table of the management API.
//!
//! A row has everything that admission needs: the port, the method, the paths, the required access
//! and the audit class. The server finds a request's row, admits the request by it, and only then
//! matches on its endpoint. So a handler without a row is never reached.
//!
//! Each row also defines a type of its name, which implements [`Call`] and ties the route to the
//! types of its request and response.

use std::any::TypeId;

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use stria_client::{Request, escape};
use stria_http::percent::Keep;

pub use self::{access::*, table::*};

/// The port that serves a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The admin port, which the control thread serves even without a quorum. Its requests have no
    /// bodies, and its errors are text.
    Admin,
    /// The S3 port, which the data cores serve. Its paths begin with `/-/v1/`, and its errors are
    /// JSON.
    S3,
}

impl Port {
    /// Returns whether the distinct `endpoints` include all that this port serves.
    #[must_use]
    pub const fn is_covered_by(self, endpoints: &[Endpoint]) -> bool {
        let mut missing = 0;
        let mut index = 0;
        while index < ROUTES.len() {
            missing += (ROUTES[index].port as u8 == self as u8) as isize;
            if index < endpoints.len() {
                missing -= (ROUTES[endpoints[index] as usize].port as u8 == self as u8) as isize;
            }
            index += 1;
        }
        missing == 0
    }
}

/// The requests of a route that the audit log records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audit {
    /// All of them: the route changes something, or discloses secrets or data.
    Always,
    /// Those that are denied.
    Denials,
}

/// One row of the route table.
#[derive(Debug)]
pub struct Route {
    /// The operation.
    pub endpoint: Endpoint,
    /// The only port that serves it.
    pub port: Port,
    /// The method.
    pub method: &'static str,
    /// The path, followed by its aliases. `{name}` stands for one segment, and `{name+}` for the
    /// rest of the path.
    pub paths: &'static [&'static str],
    /// The names of its query parameters.
    pub query: &'static [&'static str],
    /// The permission that a caller needs.
    pub access: Access,
    /// The audit class.
    pub audit: Audit,
}

/// The values of the parameters in a path.
#[derive(Debug, Default)]
pub struct PathParameters<'a>(Vec<(&'static str, &'a str)>);

impl<'a> PathParameters<'a> {
    fn of(pattern: &'static str, path: &'a str) -> Option<Self> {
        let (mut values, mut rest) = (Vec::new(), Some(path));
        for wanted in pattern.split('/') {
            let name = wanted.strip_prefix('{').and_then(|name| name.strip_suffix('}'));
            if let Some(name) = name.and_then(|name| name.strip_suffix('+')) {
                values.push((name, rest.take()?));
                continue;
            }
            let segment;
            (segment, rest) =
                rest?.split_once('/').map_or((rest?, None), |(first, more)| (first, Some(more)));
            match name {
                Some(name) if !segment.is_empty() => values.push((name, segment)),
                None if segment == wanted => {}
                _ => return None,
            }
        }
        rest.is_none().then_some(Self(values))
    }

    /// Returns the value of `name`, if the path that has matched has this parameter.
    #[must_use]
    pub fn optional(&self, name: &str) -> Option<&'a str> {
        self.0.iter().find(|(known, _)| *known == name).map(|(_, value)| *value)
    }

    /// Returns the value of `name`.
    ///
    /// # Panics
    /// If the path has no such parameter.
    #[must_use]
    pub fn get(&self, name: &str) -> &'a str {
        self.optional(name).expect("the route has this parameter")
    }
}

/// The reason why a request has no route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoRoute {
    /// No route has its path.
    Path,
    /// Only routes of other methods have its path.
    Method,
}

/// Returns the first route of `port` that matches a request. HEAD counts as GET.
///
/// # Errors
/// If none does.
pub fn find<'a>(
    port: Port,
    method: &str,
    path: &'a str,
) -> Result<(&'static Route, PathParameters<'a>), NoRoute> {
    let (method, mut mismatch) = (if method == "HEAD" { "GET" } else { method }, NoRoute::Path);
    for route in ROUTES.iter().filter(|route| route.port == port) {
        match route.paths.iter().find_map(|pattern| PathParameters::of(pattern, path)) {
            Some(parameters) if route.method == method => return Ok((route, parameters)),
            Some(_) => mismatch = NoRoute::Method,
            None => {}
        }
    }
    Err(mismatch)
}

/// A route with the types of its messages. `()` is no body, and a `String` response is plain text.
pub trait Call {
    /// The body of a request.
    type Request: Serialize + DeserializeOwned + 'static;
    /// The body of a successful response.
    type Response: Serialize + DeserializeOwned;
    /// The method.
    const METHOD: &'static str;
    /// The path and its aliases.
    const PATHS: &'static [&'static str];

    /// Returns the first path that has as many parameters as there are `values`, percent-encoded.
    ///
    /// # Panics
    /// If there is none.
    #[must_use]
    fn path(values: &[&str]) -> String {
        let pattern = Self::PATHS.iter().find(|path| path.matches('{').count() == values.len());
        let mut values = values.iter();
        let fill = |segment: &str| match segment.starts_with('{').then(|| values.next()).flatten() {
            Some(value) if segment.ends_with("+}") => escape(value, Keep::Slash),
            Some(value) => escape(value, Keep::Unreserved),
            None => segment.to_owned(),
        };
        Vec::from_iter(pattern.expect("a value for each parameter").split('/').map(fill)).join("/")
    }

    /// Returns the JSON of a request, or `None` if the route takes no body.
    #[must_use]
    fn encode(body: &Self::Request) -> Option<Vec<u8>> {
        let has_body = TypeId::of::<Self::Request>() != TypeId::of::<()>();
        has_body.then(|| serde_json::to_vec(body).expect("messages have text keys"))
    }

    /// Returns a request without a body for the [path](Self::path) with these `values`.
    fn request(values: &[&str]) -> Request {
        let mut request = Request::encoded(Self::METHOD, &Self::path(values));
        request.service = crate::SERVICE;
        request
    }

    /// Like [`Self::request`], with the route's message.
    fn request_with(values: &[&str], body: &Self::Request) -> Request {
        match Self::encode(body) {
            Some(body) => Self::request(values).header("content-type", "application/json").body(body),
            None => Self::request(values),
        }
    }
}

/// A message without content.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Done {}

/// The body of an error on the S3 port.
#[derive(Debug, Serialize, Deserialize)]
pub struct ErrorBody {
    /// The S3 error code.
    pub code: String,
    /// The explanation.
    pub message: String,
}

/// A byte stream, which is not JSON.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum Opaque {}

/// Returns the schemas of a row's messages.
#[cfg(test)]
macro_rules! schemas {
    ($generator:ident, $request:ty, $response:ty) => {
        [$generator.subschema_for::<$request>(), $generator.subschema_for::<$response>()]
    };
    ($generator:ident, $request:ty, $response:ty, internal) => {
        [stringify!($request), stringify!($response)].map(|name| match name {
            "()" => $generator.subschema_for::<()>(),
            "Opaque" => $generator.subschema_for::<Opaque>(),
            _ => schemars::json_schema!({ "title": name, "x-internal": true }),
        })
    };
}

/// Defines `Endpoint`, `ROUTES`, and a [`Call`] for each row.
macro_rules! routes {
    ($(
        $(#[doc = $doc:literal])+
        $name:ident: $port:ident $method:ident $($path:literal)|+ $(? $($query:literal)&+)?,
            $access:expr, $audit:ident, $request:ty => $response:ty $(, $internal:ident)?;
    )+) => {
        /// The operations of the management API.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Endpoint {
            $($(#[doc = $doc])+ $name,)+
        }

        /// The routes of the management API.
        pub static ROUTES: &[Route] = &[$(Route {
            endpoint: Endpoint::$name,
            port: Port::$port,
            method: stringify!($method),
            paths: &[$($path),+],
            query: &[$($($query),+)?],
            access: $access,
            audit: Audit::$audit,
        }),+];

        $(
            $(#[doc = $doc])+
            pub struct $name;

            const _: () = assert!($access.is_checked_on(Port::$port));

            impl Call for $name {
                type Request = $request;
                type Response = $response;
                const METHOD: &'static str = stringify!($method);
                const PATHS: &'static [&'static str] = &[$($path),+];
            }
        )+

        /// Returns the description and the schemas of each route.
        #[cfg(test)]
        pub(crate) fn describe(generator: &mut schemars::SchemaGenerator) -> Vec<(&'static str, [schemars::Schema; 2])> {
            vec![$((concat!($($doc),+), schemas!(generator, $request, $response $(, $internal)?))),+]
        }
    };
}

mod access;
mod table;

#[cfg(test)]
mod tests {
    use super::*;

    fn example(pattern: &str) -> String {
        Vec::from_iter(pattern.split('/').map(|part| if part.starts_with('{') { "x" } else { part }))
            .join("/")
    }

    /// Both ports accept the same signatures, so a shared path would let a request be replayed.
    #[test]
    fn each_path_leads_to_its_own_route_on_one_port() {
        for route in ROUTES {
            for path in route.paths {
                let endpoint =
                    |port| find(port, route.method, &example(path)).map(|(found, _)| found.endpoint);
                let other_port = if route.port == Port::S3 { Port::Admin } else { Port::S3 };
                assert_eq!(endpoint(route.port), Ok(route.endpoint), "{path}");
                assert_eq!(endpoint(other_port), Err(NoRoute::Path), "{path}");
                assert_eq!(path.starts_with("/-/v1/"), route.port == Port::S3, "{path}");
            }
        }
    }

    #[test]
    fn paths_match_whole_segments() {
        let endpoint = |method, path| find(Port::Admin, method, path).map(|(route, _)| route.endpoint);
        assert_eq!(endpoint("HEAD", "/health"), Ok(Endpoint::GetHealth));
        assert_eq!(endpoint("GET", "/scrub/deep"), Err(NoRoute::Method));
        for path in ["/health/", "/healthy", "//health", "/cluster/pgs/", "/cluster/pgs/1/2", ""] {
            assert_eq!(endpoint("GET", path), Err(NoRoute::Path), "{path}");
        }
        let (_, parameters) = find(Port::S3, "PUT", "/-/v1/replica/b/a//c/").expect("a route");
        assert_eq!([parameters.get("bucket"), parameters.get("key")], ["b", "a//c/"]);
        assert_eq!(PutRemote::path(&["a/b"]), "/-/v1/remotes/a%2Fb");
    }
}
