//! Names of regions that clients may ask for.
//!
//! Invariant: a location that passes is short and harmless in a header. Runs on any core. Source:
//! AWS General Reference, "Amazon Simple Storage Service endpoints and quotas".

/// Names of the regions of AWS, and the old name of eu-west-1.
const KNOWN: [&str; 40] = [
    "EU",
    "af-south-1",
    "ap-east-1",
    "ap-east-2",
    "ap-northeast-1",
    "ap-northeast-2",
    "ap-northeast-3",
    "ap-south-1",
    "ap-south-2",
    "ap-southeast-1",
    "ap-southeast-2",
    "ap-southeast-3",
    "ap-southeast-4",
    "ap-southeast-5",
    "ap-southeast-6",
    "ap-southeast-7",
    "ca-central-1",
    "ca-west-1",
    "cn-north-1",
    "cn-northwest-1",
    "eu-central-1",
    "eu-central-2",
    "eu-north-1",
    "eu-south-1",
    "eu-south-2",
    "eu-west-1",
    "eu-west-2",
    "eu-west-3",
    "il-central-1",
    "me-central-1",
    "me-south-1",
    "mx-central-1",
    "sa-east-1",
    "us-east-1",
    "us-east-2",
    "us-gov-east-1",
    "us-gov-west-1",
    "us-west-1",
    "us-west-2",
    "eusc-de-east-1",
];

/// The name of a region in responses about buckets: only GetBucketLocation knows `EU`.
#[must_use]
pub fn full_name(name: &str) -> &str {
    if name == "EU" { "eu-west-1" } else { name }
}

/// Whether AWS has a region of this name.
#[must_use]
pub fn is_known(name: &str) -> bool {
    KNOWN.contains(&name)
}
