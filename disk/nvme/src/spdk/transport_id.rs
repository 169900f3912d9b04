//! Parses SPDK transport ids: `key:value` pairs separated by spaces, or a bare PCI address.

use std::{collections::BTreeMap, net::IpAddr, str::FromStr, time::Duration};

use crate::NvmeError;

/// The keys that select a controller, and three that SPDK's own parser does not handle.
const KEYS: [&str; 8] = ["trtype", "adrfam", "traddr", "trsvcid", "subnqn", "hostnqn", "ns", "fence"];
/// The subsystem that only lists other subsystems.
const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
/// How long a target may still execute commands of a connection whose close it has not seen. It
/// drops the connection within two keep-alive timeouts, which SPDK sets to 10 seconds.
const FENCE_DELAY: Duration = Duration::from_secs(25);
/// The same on loopback, where the target sees the close at once.
const LOOPBACK_FENCE_DELAY: Duration = Duration::from_secs(2);
/// The longest NVMe qualified name, in bytes.
pub(super) const NQN_BYTES_MAX: usize = 223;

/// The address of an NVMe controller, and optionally one of its namespaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TransportId {
    fields: BTreeMap<&'static str, String>,
    nsid: Option<u32>,
    fence_delay: Option<Duration>,
}

impl TransportId {
    fn get(&self, key: &str) -> Option<&str> {
        self.fields.get(key).map(String::as_str)
    }

    pub(crate) fn nsid(&self) -> Option<u32> {
        self.nsid
    }

    pub(crate) fn pci_address(&self) -> Option<&str> {
        self.get("traddr").filter(|_| self.get("trtype") == Some("pcie"))
    }

    pub(super) fn subsystem_nqn(&self) -> Option<&str> {
        self.get("subnqn")
    }

    /// Returns how long to wait after a connection was lost before writing through a new one. A
    /// late write of the old connection would otherwise overwrite newer data.
    pub(super) fn fence_delay(&self) -> Duration {
        let address = self.get("traddr").and_then(|address| address.parse::<IpAddr>().ok());
        self.fence_delay.unwrap_or(match address {
            _ if self.pci_address().is_some() => Duration::ZERO,
            Some(address) if address.is_loopback() => LOOPBACK_FENCE_DELAY,
            _ => FENCE_DELAY,
        })
    }

    pub(super) fn is_tcp(&self) -> bool {
        self.get("trtype") == Some("tcp")
    }

    pub(super) fn host_nqn(&self) -> Option<&str> {
        self.get("hostnqn")
    }

    /// Formats the controller's address for SPDK. Different spellings give the same text.
    pub(super) fn controller_address(&self) -> String {
        let fields = self.fields.iter().filter(|(key, _)| **key != "hostnqn");
        fields.map(|(key, value)| format!("{key}:{value}")).collect::<Vec<_>>().join(" ")
    }
}

impl FromStr for TransportId {
    type Err = NvmeError;

    fn from_str(text: &str) -> Result<Self, NvmeError> {
        let mut fields = match pci_address(text.trim()) {
            Some(address) => BTreeMap::from([("trtype", "pcie".to_owned()), ("traddr", address)]),
            None => parse_fields(text).map_err(NvmeError::TransportId)?,
        };
        let invalid = |reason: &str| NvmeError::TransportId(reason.to_owned());
        let nsid = fields.remove("ns").map(|nsid| nsid.parse().ok().filter(|nsid| *nsid > 0));
        let nsid = nsid.map(|nsid| nsid.ok_or(invalid("ns must be a positive number"))).transpose()?;
        let fence = fields.remove("fence").map(|text| text.parse().ok().filter(|seconds| *seconds <= 50));
        let fence =
            fence.map(|seconds| seconds.ok_or(invalid("fence must be 0 to 50 seconds"))).transpose()?;
        if fields.get("subnqn").is_some_and(|nqn| nqn == DISCOVERY_NQN) {
            return Err(invalid("subnqn names the discovery service, which stores nothing"));
        }
        let address = fields.get("traddr").ok_or(invalid("traddr is missing"))?.clone();
        match fields.get("trtype").map(String::as_str) {
            Some("pcie") => {
                let address = pci_address(&address).ok_or(invalid("traddr is not a PCI address"))?;
                fields = BTreeMap::from([("trtype", "pcie".to_owned()), ("traddr", address)]);
            }
            Some("tcp" | "rdma") if !fields.contains_key("subnqn") => {
                return Err(invalid("subnqn is missing"));
            }
            Some("tcp" | "rdma") => {
                let family = if address.contains(':') { "ipv6" } else { "ipv4" };
                fields.entry("adrfam").or_insert_with(|| family.to_owned());
                fields.entry("trsvcid").or_insert_with(|| "4420".to_owned());
            }
            _ => return Err(invalid("trtype must be PCIe, TCP or RDMA")),
        }
        Ok(Self { fields, nsid, fence_delay: fence.map(Duration::from_secs) })
    }
}

fn parse_fields(text: &str) -> Result<BTreeMap<&'static str, String>, String> {
    let mut fields = BTreeMap::new();
    for pair in text.split_whitespace() {
        let (name, value) = pair.split_once([':', '=']).ok_or(format!("{pair:?} is not key:value"))?;
        let key = KEYS.into_iter().find(|key| key.eq_ignore_ascii_case(name));
        let key = key.ok_or_else(|| format!("unknown key {name:?}; expected one of {}", KEYS.join(", ")))?;
        if !(1..=NQN_BYTES_MAX).contains(&value.len()) || value.contains('\0') {
            return Err(format!("{key} must have 1 to {NQN_BYTES_MAX} characters"));
        }
        let value = if matches!(key, "trtype" | "adrfam") { value.to_lowercase() } else { value.to_owned() };
        if fields.insert(key, value).is_some() {
            return Err(format!("{key} is given twice"));
        }
    }
    Ok(fields)
}

/// Normalizes `[domain:]bus:device.function` to the form that sysfs uses.
fn pci_address(text: &str) -> Option<String> {
    let (prefix, function) = text.rsplit_once('.')?;
    let hex = |part| u32::from_str_radix(part, 16).ok();
    let (domain, bus, device) = match prefix.split(':').map(hex).collect::<Option<Vec<_>>>()?[..] {
        [bus, device] => (0, bus, device),
        [domain, bus, device] => (domain, bus, device),
        _ => return None,
    };
    Some(format!("{domain:04x}:{bus:02x}:{device:02x}.{:x}", hex(function)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<TransportId, String> {
        text.parse().map_err(|error: NvmeError| error.to_string())
    }

    #[test]
    fn spellings_of_one_controller_are_equal() {
        assert_eq!(parse("5E:00.0"), parse("trtype:PCIe traddr:0000:5e:00.0"));
        assert_eq!(parse("5E:00.0").unwrap().pci_address(), Some("0000:5e:00.0"));
        let short = parse("trtype=tcp traddr=10.0.0.1 subnqn=nqn.2026-01.example:a ns=2").unwrap();
        let long = "adrfam:ipv4 subnqn:nqn.2026-01.example:a traddr:10.0.0.1 trsvcid:4420 trtype:tcp";
        assert_eq!((short.controller_address().as_str(), short.nsid()), (long, Some(2)));
    }

    #[test]
    fn a_remote_target_is_fenced_for_longer_than_two_keep_alive_timeouts() {
        let delay = |rest| parse(&format!("trtype:tcp subnqn:n {rest}")).unwrap().fence_delay().as_secs();
        let ids = ["traddr:10.0.0.1", "traddr:target.example", "traddr:127.0.0.1", "traddr:::1 fence:30"];
        assert_eq!(ids.map(delay), [25, 25, 2, 30]);
    }

    #[test]
    fn invalid_ids_are_rejected_with_the_reason() {
        for (text, reason) in [
            ("", "traddr is missing"),
            ("nvme0", "is not key:value"),
            ("trtype:tcp traddr:10.0.0.1", "subnqn is missing"),
            ("trtype:fc traddr:x", "trtype must be"),
            ("trtype:pcie traddr:../x", "not a PCI address"),
            ("trtype:pcie traddr:1:0.0 ns:0", "positive number"),
            ("trtype:pcie trtype:tcp", "given twice"),
            ("trtype:tcp traddr:x subnqn:nqn.2014-08.org.nvmexpress.discovery", "discovery service"),
            ("trtype:pcie port:1", "unknown key"),
        ] {
            assert!(parse(text).unwrap_err().contains(reason), "{text}: {:?}", parse(text));
        }
    }
}
