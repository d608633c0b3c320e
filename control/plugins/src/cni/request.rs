//! The input of a CNI command: environment variables and the network configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::net::IpAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};

use client::objects::RateLimit;
use config::units::{BitRate, Size};
use config::{NETWORK, is_device};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::attachments;
use super::error::{CniError, Code, Result};
use super::reference_keys::{ReferenceKeys, is_reference_key};

/// The supported CNI versions, the newest last.
pub(super) const CNI_VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

#[derive(Debug)]
pub(super) struct Request {
    pub(super) api: PathBuf,
    /// The unparsed network configuration, which is passed on to the IPAM plugin.
    pub(super) config_text: String,
    pub(super) config: Config,
    pub(super) reference: ReferenceKeys,
    /// The environment variables that are not empty.
    pub(super) env_vars: BTreeMap<String, String>,
}

/// The network configuration. Keys that CNI does not define are those of `[[network]]`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Config {
    #[serde(default)]
    pub(super) cni_version: String,
    #[serde(default)]
    pub(super) name: String,
    /// The API socket, if it is not the default one.
    api: Option<PathBuf>,
    #[serde(default)]
    ipam: Ipam,
    #[serde(default)]
    pub(super) dns: Map<String, Value>,
    #[serde(default)]
    pub(super) runtime_config: RuntimeConfig,
    /// The result of the previous plugins in the chain. It is passed on with its unknown fields.
    pub(super) prev_result: Option<Map<String, Value>>,
    #[serde(flatten)]
    pub(super) others: Map<String, Value>,
}

#[derive(Debug, Default, Deserialize)]
struct Ipam {
    #[serde(rename = "type", default)]
    plugin: String,
}

/// Capability arguments. containerd capitalizes their inner keys, which plugins in Go accept (`go-
/// cni`, `types.go`).
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RuntimeConfig {
    pub(super) port_mappings: Option<Vec<PortMapping>>,
    pub(super) ips: Option<Vec<String>>,
    pub(super) mac: Option<String>,
    pub(super) aliases: Option<Vec<String>>,
    pub(super) dns: Option<Resolver>,
    pub(super) bandwidth: Option<Bandwidth>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PortMapping {
    #[serde(alias = "HostPort")]
    pub(super) host_port: u16,
    #[serde(alias = "ContainerPort")]
    pub(super) container_port: u16,
    #[serde(alias = "Protocol", default)]
    pub(super) protocol: String,
    #[serde(rename = "hostIP", alias = "HostIP", default)]
    pub(super) host_ip: String,
}

/// Rates in bits per second and bursts in bits; zero means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(super) struct Bandwidth {
    #[serde(alias = "IngressRate")]
    pub(super) ingress_rate: u64,
    #[serde(alias = "IngressBurst")]
    pub(super) ingress_burst: u64,
    #[serde(alias = "EgressRate")]
    pub(super) egress_rate: u64,
    #[serde(alias = "EgressBurst")]
    pub(super) egress_burst: u64,
}

/// Burst sizes in this range, in bits, are honoured. Larger ones are ignored as defaults:
/// Kubernetes specifies only rates, and containerd and CRI-O fill in bursts of half a gigabyte or
/// more.
const EXPLICIT_BURST_BITS: Range<u64> = 1..u32::MAX as u64;

impl Bandwidth {
    pub(super) fn limits(&self) -> BTreeMap<&'static str, RateLimit> {
        let directions = [
            ("ingress", self.ingress_rate, self.ingress_burst),
            ("egress", self.egress_rate, self.egress_burst),
        ];
        let limited_directions = directions.into_iter().filter(|(_, rate, _)| *rate > 0);
        let limits = limited_directions.map(|(direction, rate, burst)| {
            let burst =
                EXPLICIT_BURST_BITS.contains(&burst).then(|| Size(burst.div_ceil(8)).to_string());
            (direction, RateLimit { rate: BitRate(rate).to_string(), burst })
        });
        limits.collect()
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Resolver {
    #[serde(alias = "Servers")]
    pub(super) servers: Option<Vec<IpAddr>>,
    #[serde(alias = "Searches")]
    pub(super) searches: Option<Vec<String>>,
    #[serde(alias = "Options")]
    pub(super) options: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
struct Attachment {
    #[serde(rename = "containerID")]
    container: String,
    #[serde(rename = "ifname")]
    device: String,
}

/// CNI configuration keys that are not passed to heddle's network.
const IGNORED_KEYS: [&str; 3] = ["type", "args", "capabilities"];
/// The keys of the CNI `dns` object that configure heddle's network. All other keys are returned to
/// the runtime.
pub(super) const NETWORK_DNS_KEYS: [&str; 2] = ["loopback", "upstreams"];
const RUNTIME_KEY_PREFIX: &str = "cni.dev/";
pub(super) const VALID_ATTACHMENTS: &str = "cni.dev/valid-attachments";

impl Request {
    /// Parses a configuration. `api` is the default API socket.
    pub(super) fn read(api: &Path, text: &str) -> Result<Self> {
        let decode_error =
            |error| Code::Decode.error(format!("invalid configuration on standard input: {error}"));
        let config: Config = serde_json::from_str(text).map_err(decode_error)?;
        if !CNI_VERSIONS.contains(&&*config.cni_version) {
            let version = &config.cni_version;
            let supported = CNI_VERSIONS.join(", ");
            let message = format!("unsupported cniVersion `{version}`; supported: {supported}");
            return Err(Code::IncompatibleVersion.error(message));
        }
        if !is_identifier(&config.name) {
            let message = format!("invalid network name `{}`", config.name);
            return Err(Code::InvalidConfig.error(message));
        }
        let api = config.api.clone().unwrap_or_else(|| api.to_owned());
        let variables = env::vars_os().filter(|(_, value)| !value.is_empty());
        let variables = variables.filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let reference = ReferenceKeys::read(&config.others).map_err(decode_error)?;
        Ok(Self {
            api,
            config_text: text.to_owned(),
            config,
            reference,
            env_vars: variables.collect(),
        })
    }

    pub(super) fn env_var(&self, name: &str) -> Result<String> {
        self.env_vars.get(name).cloned().ok_or_else(|| missing_variable_error(name))
    }

    pub(super) fn endpoint_name(&self) -> Result<String> {
        let container = self.env_var("CNI_CONTAINERID")?;
        let device = self.env_var("CNI_IFNAME")?;
        Ok(attachments::endpoint_name(NAME_PREFIX, &container, &device))
    }

    pub(super) fn reject_unknown_keys(&self) -> Result<()> {
        let keys = self.network_keys();
        for (key, value) in keys.iter().filter(|(key, _)| !NETWORK.has(key)) {
            crate::acl::check_spelling(key, value)?;
            if self.reference.are_present && NETWORK.nearest(key).is_none() {
                tracing::warn!(key, "ignoring an unknown key, as the reference plugins do");
                continue;
            }
            let suggestion = NETWORK.nearest(key).map(|known| format!("; did you mean `{known}`?"));
            let suggestion = suggestion.unwrap_or_default();
            let message = format!("unknown key `{key}`, which is {value}{suggestion}");
            return Err(Code::UnsupportedField.error(message));
        }
        // `ipRanges` is accepted if there is an IPAM plugin to handle it.
        let is_delegated = |key: &str| key == "ipRanges" && self.ipam_plugin().is_some();
        let mut other_args = self.config.runtime_config.others.iter();
        let unknown_arg = other_args.find(|(key, value)| !value.is_null() && !is_delegated(key));
        let Some((key, value)) = unknown_arg else { return Ok(()) };
        let supported_caps = "portMappings, ips, mac, aliases, dns and bandwidth";
        let message = format!(
            "unsupported capability `{key}` with value {value}; supported: {supported_caps}"
        );
        Err(Code::UnsupportedField.error(message))
    }

    pub(super) fn ipam_plugin(&self) -> Option<&str> {
        Some(&*self.config.ipam.plugin).filter(|plugin| !plugin.is_empty())
    }

    /// Whether the IPAM plugin is `dhcp`, which needs the container's device to exist before it
    /// runs.
    pub(super) fn uses_dhcp(&self) -> bool {
        self.ipam_plugin() == Some("dhcp")
    }

    /// The endpoint names for the attachments that the runtime lists as still valid in a GC
    /// request; `None` if it sent no list.
    pub(super) fn valid_endpoints(&self) -> Result<Option<BTreeSet<String>>> {
        let Some(list) = self.config.others.get(VALID_ATTACHMENTS) else { return Ok(None) };
        let config_error =
            |error| Code::InvalidConfig.error(format!("{VALID_ATTACHMENTS}: {error}"));
        let list: Option<Vec<Attachment>> =
            serde_json::from_value(list.clone()).map_err(config_error)?;
        let name_of = |entry: Attachment| {
            attachments::endpoint_name(NAME_PREFIX, &entry.container, &entry.device)
        };
        Ok(Some(list.into_iter().flatten().map(name_of).collect()))
    }

    /// The name of the network that heddle creates for this configuration.
    pub(super) fn network_name(&self) -> String {
        config::container::shortened(&self.config.name)
    }

    /// The configuration's keys that neither CNI nor a reference plugin defines, and the network's
    /// name.
    pub(super) fn network_keys(&self) -> Map<String, Value> {
        let mut keys = self.config.others.clone();
        keys.retain(|key, _| {
            !IGNORED_KEYS.contains(&&**key)
                && !key.starts_with(RUNTIME_KEY_PREFIX)
                && !is_reference_key(key)
        });
        keys.insert("name".to_owned(), self.network_name().into());
        let mut dns = self.config.dns.clone();
        dns.retain(|key, _| NETWORK_DNS_KEYS.contains(&key.as_str()));
        if !dns.is_empty() {
            keys.insert("dns".to_owned(), dns.into());
        }
        keys
    }
}

/// Checks the variables that a command requires, and reports all that are missing or invalid.
pub(super) fn check_variables(command: &str) -> Result<()> {
    let required_names: &[&str] = match command {
        "ADD" | "CHECK" => &["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"],
        "DEL" => &["CNI_CONTAINERID", "CNI_IFNAME"],
        _ => &[],
    };
    let errors = required_names.iter().filter_map(|name| {
        let value = env::var(name).unwrap_or_default();
        let is_valid = match *name {
            "CNI_CONTAINERID" => is_identifier(&value),
            "CNI_IFNAME" => is_device(&value),
            _ => !value.is_empty(),
        };
        (!is_valid).then(|| format!("{name} is `{value}`"))
    });
    let errors: Vec<_> = errors.collect();
    if errors.is_empty() { Ok(()) } else { Err(Code::InvalidEnvironment.error(errors.join(", "))) }
}

fn is_identifier(text: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    text.starts_with(|first: char| first.is_ascii_alphanumeric()) && text.bytes().all(is_valid)
}

pub(super) const NAME_PREFIX: &str = "cni";

pub(super) fn missing_variable_error(name: &str) -> CniError {
    Code::InvalidEnvironment.error(format!("{name} is not set"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn test_request(overrides: Value) -> Result<Request> {
        let mut config = json!({
            "cniVersion": "1.1.0",
            "name": "pods",
            "type": "heddle",
            "args": { "labels": {} },
            "capabilities": { "ips": true },
            "ipMasq": true,
            "cni.dev/valid-attachments": null,
            "vni": 67,
        });
        config.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
        Request::read(Path::new("/heddle.sock"), &config.to_string())
    }

    #[test]
    fn config_keys_unknown_to_cni_become_heddle_network_settings() {
        let request = test_request(json!({ "api": "/other.sock", "driver": "overlay" })).unwrap();
        assert_eq!(request.api, Path::new("/other.sock"));
        let network = json!({ "name": "pods", "driver": "overlay", "vni": 67 });
        assert_eq!(Value::Object(request.network_keys()), network);
        let endpoints = request.valid_endpoints();
        assert_eq!(endpoints, Ok(Some(BTreeSet::new())), "null differs from a missing key");
        assert_eq!(request.reject_unknown_keys(), Ok(()));
    }

    #[test]
    fn invalid_config_error_names_the_key_and_value() {
        let error =
            test_request(json!({ "subnet": "10.66.0.0/24" })).unwrap().reject_unknown_keys();
        let message = "unknown key `subnet`, which is \"10.66.0.0/24\"; did you mean `subnets`?";
        assert_eq!(error, Err(Code::UnsupportedField.error(message)));
        let error = test_request(json!({ "name": "../pods" })).unwrap_err();
        assert!(error.to_string().contains("`../pods`"), "{error:?}");
    }

    #[test]
    fn capitalized_capability_keys_of_containerd_are_accepted() {
        let options = json!({
            "portMappings": [{ "HostPort": 8080, "ContainerPort": 80, "Protocol": "udp", "HostIP": "::" }],
            "bandwidth": { "IngressRate": 1_000_000, "IngressBurst": u32::MAX, "EgressRate": 0, "EgressBurst": 0 },
            "dns": { "Servers": ["10.96.0.10"], "Searches": null, "Options": ["ndots:5"] },
        });
        let options =
            test_request(json!({ "runtimeConfig": options })).unwrap().config.runtime_config;
        let port = &options.port_mappings.unwrap()[0];
        let port = (port.host_port, port.container_port, &*port.protocol, &*port.host_ip);
        assert_eq!(port, (8080, 80, "udp", "::"));
        let limits = options.bandwidth.unwrap().limits();
        assert_eq!(json!(limits), json!({ "ingress": { "rate": "1Mbps" } }));
        let Resolver { servers, options, .. } = options.dns.unwrap();
        assert_eq!(json!([servers, options]), json!([["10.96.0.10"], ["ndots:5"]]));
    }

    #[test]
    fn unsupported_capabilities_are_rejected() {
        let runtime_config = json!({ "ipRanges": [], "bandwidth": null });
        let request = test_request(json!({ "runtimeConfig": runtime_config })).unwrap();
        let error = request.reject_unknown_keys().unwrap_err();
        assert!(error.to_string().contains("`ipRanges`"), "{error:?}");
        let with_ipam =
            json!({ "runtimeConfig": runtime_config, "ipam": { "type": "host-local" } });
        let with_ipam = test_request(with_ipam).unwrap();
        assert_eq!(with_ipam.ipam_plugin(), Some("host-local"));
        assert_eq!(with_ipam.reject_unknown_keys(), Ok(()));
    }
}
