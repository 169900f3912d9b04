//! The route tables of the management APIs.
//!
//! A row has everything that admission needs: the method, the paths, the required access and the
//! audit class. The server finds a request's row, admits the request by it, and only then matches
//! exhaustively on its endpoint. So a handler without a row is never reached, and a row without an
//! access or a handler does not compile.
//!
//! Each row also defines a type of its name, which implements [`Call`] and ties the route to the
//! types of its request and response.

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use stria_client::escape;
use stria_http::percent::Keep;

/// The requests of a route that the audit log records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audit {
    /// All of them: the route changes something, or discloses secrets or data.
    Always,
    /// Those that are denied.
    Denials,
}

/// One row of a route table.
#[derive(Debug)]
pub struct Route<Endpoint, Access> {
    /// The operation.
    pub endpoint: Endpoint,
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

/// Returns the first of `routes` that matches a request. HEAD counts as GET.
///
/// # Errors
/// If none does.
pub fn find<'a, E, A>(
    routes: &'static [Route<E, A>],
    method: &str,
    path: &'a str,
) -> Result<(&'static Route<E, A>, PathParameters<'a>), NoRoute> {
    let (method, mut mismatch) = (if method == "HEAD" { "GET" } else { method }, NoRoute::Path);
    for route in routes {
        match route.paths.iter().find_map(|pattern| PathParameters::of(pattern, path)) {
            Some(parameters) if route.method == method => return Ok((route, parameters)),
            Some(_) => mismatch = NoRoute::Method,
            None => {}
        }
    }
    Err(mismatch)
}

/// A route with the types of its messages. `()` is no body, and `String` is plain text.
pub trait Call {
    /// The body of a request.
    type Request: Serialize + DeserializeOwned;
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
        let mut values = values.iter().map(|value| escape(value, Keep::Unreserved));
        let fill = |segment: &str| {
            segment.starts_with('{').then(|| values.next()).flatten().unwrap_or(segment.into())
        };
        Vec::from_iter(pattern.expect("a value for each parameter").split('/').map(fill)).join("/")
    }
}

/// A response without content.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Done {}

/// A body that is internal to a release, or is not JSON.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum Opaque {}

/// Defines `Endpoint`, `ROUTES`, and a [`Call`] for each row.
macro_rules! routes {
    ($(
        $(#[doc = $doc:literal])+
        $name:ident: $method:ident $($path:literal)|+ $(? $($query:literal)&+)?,
            $access:expr, $audit:ident, $request:ty => $response:ty;
    )+) => {
        /// The operations of this API.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Endpoint {
            $($(#[doc = $doc])+ $name,)+
        }

        /// The routes of this API.
        pub static ROUTES: &[$crate::routes::Route<Endpoint, Access>] = &[$($crate::routes::Route {
            endpoint: Endpoint::$name,
            method: stringify!($method),
            paths: &[$($path),+],
            query: &[$($($query),+)?],
            access: $access,
            audit: $crate::routes::Audit::$audit,
        }),+];

        $(
            $(#[doc = $doc])+
            pub struct $name;

            impl $crate::routes::Call for $name {
                type Request = $request;
                type Response = $response;
                const METHOD: &'static str = stringify!($method);
                const PATHS: &'static [&'static str] = &[$($path),+];
            }
        )+

        /// Returns the description and the schemas of each route.
        #[cfg(test)]
        pub(crate) fn describe(generator: &mut schemars::SchemaGenerator) -> Vec<(&'static str, [schemars::Schema; 2])> {
            vec![$((concat!($($doc),+), [generator.subschema_for::<$request>(), generator.subschema_for::<$response>()])),+]
        }
    };
}

pub mod admin;
pub mod services;

#[cfg(test)]
mod tests {
    use super::{admin::Endpoint, services::PutRemote, *};

    fn example(pattern: &str) -> String {
        Vec::from_iter(pattern.split('/').map(|part| if part.starts_with('{') { "x" } else { part }))
            .join("/")
    }

    fn check_reachable<E: PartialEq + std::fmt::Debug, A>(routes: &'static [Route<E, A>]) {
        for (route, path) in routes.iter().flat_map(|route| route.paths.iter().map(move |path| (route, path)))
        {
            let found = find(routes, route.method, &example(path)).map(|(found, _)| &found.endpoint);
            assert_eq!(found, Ok(&route.endpoint), "{path}");
        }
    }

    #[test]
    fn no_route_hides_another() {
        check_reachable(admin::ROUTES);
        check_reachable(services::ROUTES);
    }

    #[test]
    fn paths_match_whole_segments() {
        let endpoint = |method, path| find(admin::ROUTES, method, path).map(|(route, _)| route.endpoint);
        assert_eq!(endpoint("HEAD", "/health"), Ok(Endpoint::GetHealth));
        assert_eq!(endpoint("GET", "/scrub/deep"), Err(NoRoute::Method));
        for path in ["/health/", "/healthy", "//health", "/cluster/pgs/", "/cluster/pgs/1/2", ""] {
            assert_eq!(endpoint("GET", path), Err(NoRoute::Path), "{path}");
        }
        let (_, parameters) = find(services::ROUTES, "PUT", "/-/v1/replica/b/a//c/").expect("a route");
        assert_eq!([parameters.get("bucket"), parameters.get("key")], ["b", "a//c/"]);
        assert_eq!(PutRemote::path(&["a/b"]), "/-/v1/remotes/a%2Fb");
    }
}
