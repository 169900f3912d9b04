//! Which cross-origin requests a bucket permits.
//!
//! Invariant: the first rule that matches decides, and an origin that no rule matches gets no CORS
//! headers. Source: S3 user guide, "How does Amazon S3 evaluate the CORS configuration on a
//! bucket"; the Fetch standard for the header names.

/// The largest number of comparisons of a header name with a pattern for one preflight request: a
/// fraction of a millisecond.
const COMPARISONS_MAX: usize = 20_000;

/// The parts of a browser's request that CORS rules test.
#[derive(Clone, Copy, Debug)]
pub struct CorsRequest<'a> {
    /// The value of the header `Origin`.
    pub origin: &'a str,
    /// The method of the request, or the one a preflight asks about.
    pub method: &'a str,
    /// The header names that a preflight asks about, comma-separated.
    pub headers: &'a str,
}

/// The CORS headers of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allowed {
    /// `Access-Control-Allow-Origin`: the origin, or `*`.
    pub origin: String,
    /// The value of `Access-Control-Allow-Methods`.
    pub methods: String,
    /// The value of `Access-Control-Allow-Headers`: the names that the browser asked about.
    pub headers: String,
    /// The value of `Access-Control-Expose-Headers`.
    pub expose: String,
    /// The value of `Access-Control-Max-Age`, in seconds; `None` leaves the header out.
    pub max_age: Option<String>,
}

/// A text with at most one `*`, which stands for any characters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Glob {
    start: Box<str>,
    end: Option<Box<str>>,
}

impl Glob {
    /// Parses a text of the CORS configuration, in which `*` stands for any characters.
    #[must_use]
    pub fn of(text: &str) -> Self {
        match text.split_once('*') {
            Some((start, end)) => Self { start: start.into(), end: Some(end.into()) },
            None => Self { start: text.into(), end: None },
        }
    }

    fn is_any(&self) -> bool {
        self.start.is_empty() && self.end.as_deref() == Some("")
    }

    fn matches(&self, text: &str) -> bool {
        match &self.end {
            None => *self.start == *text,
            Some(end) => {
                text.len() >= self.start.len() + end.len()
                    && text.starts_with(&*self.start)
                    && text.ends_with(&**end)
            }
        }
    }
}

/// One CORS rule of a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Origins to which the rule applies.
    pub origins: Vec<Glob>,
    /// Methods that the rule permits.
    pub methods: Vec<String>,
    /// Request headers that the rule permits, in lower case.
    pub headers: Vec<Glob>,
    /// Headers of the response that scripts of the page may read.
    pub expose: Vec<String>,
    /// How long a browser may remember the response to a preflight, in seconds; `None` when the
    /// rule does not say.
    pub max_age: Option<String>,
}

/// The CORS rules of a bucket, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cors(pub Vec<Rule>);

/// The methods that rules may name.
pub const METHODS: [&str; 5] = ["GET", "PUT", "HEAD", "POST", "DELETE"];
/// The response headers that applications read, apart from those that browsers always show.
pub const USEFUL_HEADERS: [&str; 6] =
    ["ETag", "Accept-Ranges", "Content-Range", "Content-Disposition", "Content-Encoding", "x-amz-version-id"];

impl Cors {
    /// Returns a rule that lets these origins send any request; `None` if there are none.
    #[must_use]
    pub fn for_origins(origins: &[String]) -> Option<Self> {
        let rule = Rule {
            origins: origins.iter().map(|origin| Glob::of(origin)).collect(),
            methods: METHODS.map(str::to_owned).into(),
            headers: vec![Glob::of("*")],
            expose: USEFUL_HEADERS.map(str::to_owned).into(),
            max_age: None,
        };
        (!origins.is_empty()).then(|| Self(vec![rule]))
    }

    /// Returns the same rule as a document for PutBucketCors. The origins must be escaped for XML.
    #[must_use]
    pub fn document_for(origins: &[&str]) -> String {
        let elements = [
            ("AllowedOrigin", origins),
            ("AllowedMethod", &METHODS),
            ("AllowedHeader", &["*"]),
            ("ExposeHeader", &USEFUL_HEADERS),
        ];
        let elements = elements.map(|(name, texts)| {
            String::from_iter(texts.iter().map(|text| format!("<{name}>{text}</{name}>")))
        });
        format!("<CORSConfiguration><CORSRule>{}</CORSRule></CORSConfiguration>", elements.concat())
    }

    /// The CORS headers that the first rule permitting the request gives; `None` when no rule does,
    /// or when it would take too many comparisons.
    #[must_use]
    pub fn allowed(&self, asked: &CorsRequest<'_>) -> Option<Allowed> {
        let names = asked.headers.split(',').map(|name| name.trim().to_ascii_lowercase());
        let names: Vec<String> = names.filter(|name| !name.is_empty()).collect();
        let patterns: usize = self.0.iter().map(|rule| rule.headers.len()).sum();
        if names.len().saturating_mul(patterns) > COMPARISONS_MAX {
            return None;
        }
        self.0.iter().find_map(|rule| rule.allowed(asked, &names))
    }
}

impl Rule {
    fn allowed(&self, asked: &CorsRequest<'_>, names: &[String]) -> Option<Allowed> {
        let origin = self.origins.iter().find(|pattern| pattern.matches(asked.origin))?;
        let has_method = self.methods.iter().any(|method| method == asked.method);
        let is_known = |name: &String| self.headers.iter().any(|pattern| pattern.matches(name));
        if !has_method || !names.iter().all(is_known) {
            return None;
        }
        Some(Allowed {
            origin: if origin.is_any() { "*".into() } else { asked.origin.to_owned() },
            methods: self.methods.join(", "),
            headers: names.join(", "),
            expose: self.expose.join(", "),
            max_age: self.max_age.clone(),
        })
    }
}
