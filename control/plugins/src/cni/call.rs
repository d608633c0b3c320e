//! What a runtime says: variables of the environment, and a configuration.

use std::collections::BTreeSet;
use std::env;
use std::net::IpAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};

use config::units::{BitRate, Size};
use config::{NETWORK, is_device};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::attachments;
use super::refusal::Refusal;

/// Those of the specification that are spoken here, the newest last.
pub(super) const VERSIONS: [&str; 3] = ["0.4.0", "1.0.0", "1.1.0"];

/// What is asked for.
#[derive(Debug)]
pub(super) struct Call {
    /// Where heddle is asked.
    pub(super) api: PathBuf,
    /// The configuration as it came, for other plug-ins.
    pub(super) text: String,
    pub(super) config: Config,
}

/// The configuration's keys that CNI knows; the others are those of `[[network]]`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Config {
    #[serde(default)]
    pub(super) cni_version: String,
    /// The network's name.
    #[serde(default)]
    pub(super) name: String,
    /// Where heddle's API is.
    api: Option<PathBuf>,
    #[serde(default)]
    ipam: Ipam,
    #[serde(default)]
    pub(super) dns: Map<String, Value>,
    #[serde(default)]
    pub(super) runtime_config: Wishes,
    /// What plug-ins before this one have done.
    pub(super) prev_result: Option<Map<String, Value>>,
    #[serde(flatten)]
    pub(super) others: Map<String, Value>,
}

#[derive(Debug, Default, Deserialize)]
struct Ipam {
    #[serde(rename = "type", default)]
    plugin: String,
}

/// What is wanted for one container. containerd begins the keys inside of each with a capital, which is all the same to
/// plug-ins in Go (`go-cni`, `types.go`).
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Wishes {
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

/// Bits, and bits a second; zero is no limit.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(super) struct Bandwidth {
    #[serde(alias = "IngressRate")]
    ingress_rate: u64,
    #[serde(alias = "IngressBurst")]
    ingress_burst: u64,
    #[serde(alias = "EgressRate")]
    egress_rate: u64,
    #[serde(alias = "EgressBurst")]
    egress_burst: u64,
}

/// Bursts that somebody has wanted. Kubernetes knows rates alone, and containerd and CRI-O put half a gigabyte or more
/// beside them.
const BURSTS: Range<u64> = 1..u32::MAX as u64;

impl Bandwidth {
    /// As the API takes it; `None` without a limit.
    pub(super) fn limits(&self) -> Option<Value> {
        let ways = [
            ("ingress", self.ingress_rate, self.ingress_burst),
            ("egress", self.egress_rate, self.egress_burst),
        ];
        let limited = ways.into_iter().filter(|(_, rate, _)| *rate > 0);
        let limits = limited.map(|(way, rate, burst)| {
            let mut limit = json!({ "rate": BitRate(rate).to_string() });
            if BURSTS.contains(&burst) {
                limit["burst"] = Size(burst.div_ceil(8)).to_string().into();
            }
            (way.to_owned(), limit)
        });
        let limits: Map<_, _> = limits.collect();
        (!limits.is_empty()).then_some(Value::Object(limits))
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

/// A container's device.
#[derive(Debug, Deserialize)]
struct Attachment {
    #[serde(rename = "containerID")]
    container: String,
    #[serde(rename = "ifname")]
    device: String,
}

/// Keys of CNI that say nothing to heddle: it masquerades by `[outside]`.
const IGNORED: [&str; 4] = ["type", "args", "capabilities", "ipMasq"];
/// Begins the keys that runtimes put beside those of the configuration.
const OF_RUNTIMES: &str = "cni.dev/";
pub(super) const VALID: &str = "cni.dev/valid-attachments";

impl Call {
    /// Reads a configuration; heddle's API is at `api` unless that says otherwise.
    pub(super) fn read(api: &Path, text: &str) -> Result<Self, Refusal> {
        let decode = |error| {
            Refusal::new(Refusal::DECODE, format!("the configuration on standard input: {error}"))
        };
        let config: Config = serde_json::from_str(text).map_err(decode)?;
        if !VERSIONS.contains(&&*config.cni_version) {
            let (found, known) = (&config.cni_version, VERSIONS.join(", "));
            let why = format!("cniVersion is `{found}`, and heddle speaks {known}");
            return Err(Refusal::new(Refusal::VERSION, why));
        }
        if !is_identifier(&config.name) {
            let why = format!("name is `{}`, which no network can be called", config.name);
            return Err(Refusal::new(Refusal::CONFIG, why));
        }
        let api = config.api.clone().unwrap_or_else(|| api.to_owned());
        Ok(Self { api, text: text.to_owned(), config })
    }

    /// What heddle does not do it does not pass over in silence.
    pub(super) fn refuse_unknown(&self) -> Result<(), Refusal> {
        let network = self.network();
        if let Some((key, value)) = network.iter().find(|(key, _)| !NETWORK.has(key)) {
            let nearest = NETWORK.nearest(key).map(|known| format!("; did you mean `{known}`?"));
            let nearest = nearest.unwrap_or_default();
            let why = format!("heddle has no key `{key}`, which is {value}{nearest}");
            return Err(Refusal::new(Refusal::FIELD, why));
        }
        self.refuse_unknown_wishes()
    }

    /// Some of what is wanted for a container is another plug-in's to do.
    fn refuse_unknown_wishes(&self) -> Result<(), Refusal> {
        let is_anothers = |key: &str| key == "ipRanges" && self.ipam().is_some();
        let mut others = self.config.runtime_config.others.iter();
        let Some((key, value)) =
            others.find(|(key, value)| !value.is_null() && !is_anothers(key.as_str()))
        else {
            return Ok(());
        };
        let known = "portMappings, ips, mac, aliases, dns and bandwidth";
        let why =
            format!("heddle has no capability `{key}`, which is to be {value}; it has {known}");
        Err(Refusal::new(Refusal::FIELD, why))
    }

    /// The plug-in that gives out addresses, unless heddle does.
    pub(super) fn ipam(&self) -> Option<&str> {
        Some(&*self.config.ipam.plugin).filter(|plugin| !plugin.is_empty())
    }

    /// The endpoints of all containers that the runtime knows on this network; `None` if it says nothing of them.
    pub(super) fn known(&self) -> Result<Option<BTreeSet<String>>, Refusal> {
        let Some(valid) = self.config.others.get(VALID) else { return Ok(None) };
        let wrong = |error| Refusal::new(Refusal::CONFIG, format!("{VALID}: {error}"));
        let valid: Option<Vec<Attachment>> =
            serde_json::from_value(valid.clone()).map_err(wrong)?;
        let name = |one: Attachment| attachments::name(OWN, &one.container, &one.device);
        Ok(Some(valid.into_iter().flatten().map(name).collect()))
    }

    /// The network as a body that heddle's API takes.
    pub(super) fn network(&self) -> Map<String, Value> {
        let mut network = self.config.others.clone();
        network.retain(|key, _| !IGNORED.contains(&&**key) && !key.starts_with(OF_RUNTIMES));
        network.insert("name".to_owned(), self.config.name.clone().into());
        network.entry("driver").or_insert_with(|| "bridge".into());
        network
    }
}

/// Refuses a command without the variables that it needs, or with one that can't be what it says: all of them at once.
pub(super) fn check_variables(command: &str) -> Result<(), Refusal> {
    let needed: &[&str] = match command {
        "ADD" | "CHECK" => &["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"],
        "DEL" => &["CNI_CONTAINERID", "CNI_IFNAME"],
        _ => &[],
    };
    let wrong = needed.iter().filter_map(|name| {
        let value = env::var(name).unwrap_or_default();
        let is_good = match *name {
            "CNI_CONTAINERID" => is_identifier(&value),
            "CNI_IFNAME" => is_device(&value),
            _ => !value.is_empty(),
        };
        (!is_good).then(|| format!("{name} is `{value}`"))
    });
    let wrong: Vec<_> = wrong.collect();
    if wrong.is_empty() {
        return Ok(());
    }
    Err(Refusal::new(Refusal::ENVIRONMENT, wrong.join(", ")))
}

/// What containers and networks may be called.
fn is_identifier(text: &str) -> bool {
    let is_good = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    text.starts_with(|first: char| first.is_ascii_alphanumeric()) && text.bytes().all(is_good)
}

/// What the container's endpoint is called.
pub(super) fn endpoint() -> Result<String, Refusal> {
    let (container, device) = (variable("CNI_CONTAINERID")?, variable("CNI_IFNAME")?);
    Ok(attachments::name(OWN, &container, &device))
}

/// Begins the names of endpoints that were made for runtimes.
pub(super) const OWN: &str = "cni";

/// A variable that has to be there.
pub(super) fn variable(name: &str) -> Result<String, Refusal> {
    let value = env::var(name).ok().filter(|value| !value.is_empty());
    value.ok_or_else(|| Refusal::new(Refusal::ENVIRONMENT, format!("{name} is not set")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(more: Value) -> Result<Call, Refusal> {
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
        config.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        Call::read(Path::new("/heddle.sock"), &config.to_string())
    }

    #[test]
    fn what_is_not_of_cni_is_the_networks() {
        let call = read(json!({ "api": "/other.sock", "driver": "overlay" })).unwrap();
        assert_eq!(call.api, Path::new("/other.sock"));
        let network = json!({ "name": "pods", "driver": "overlay", "vni": 67 });
        assert_eq!(Value::Object(call.network()), network);
        assert_eq!(call.known(), Ok(Some(BTreeSet::new())), "not the same as no word of them");
        assert_eq!(call.refuse_unknown(), Ok(()));
    }

    #[test]
    fn a_key_that_is_not_known_is_named_with_what_it_says() {
        let refusal = read(json!({ "subnet": "10.66.0.0/24" })).unwrap().refuse_unknown();
        let why = "heddle has no key `subnet`, which is \"10.66.0.0/24\"; did you mean `subnets`?";
        assert_eq!(refusal, Err(Refusal::new(Refusal::FIELD, why)));
        let refusal = read(json!({ "name": "../pods" })).unwrap_err();
        assert!(refusal.message().contains("`../pods`"), "{refusal:?}");
    }

    #[test]
    fn containerd_is_understood() {
        let wishes = json!({
            "portMappings": [{ "HostPort": 8080, "ContainerPort": 80, "Protocol": "udp", "HostIP": "::" }],
            "bandwidth": { "IngressRate": 1_000_000, "IngressBurst": u32::MAX, "EgressRate": 0, "EgressBurst": 0 },
            "dns": { "Servers": ["10.96.0.10"], "Searches": null, "Options": ["ndots:5"] },
        });
        let wishes = read(json!({ "runtimeConfig": wishes })).unwrap().config.runtime_config;
        let port = &wishes.port_mappings.unwrap()[0];
        let port = (port.host_port, port.container_port, &*port.protocol, &*port.host_ip);
        assert_eq!(port, (8080, 80, "udp", "::"));
        let limits = wishes.bandwidth.unwrap().limits();
        assert_eq!(limits, Some(json!({ "ingress": { "rate": "1Mbps" } })));
        let Resolver { servers, options, .. } = wishes.dns.unwrap();
        assert_eq!(json!([servers, options]), json!([["10.96.0.10"], ["ndots:5"]]));
    }

    #[test]
    fn wishes_that_are_not_heard_are_refused() {
        let ranges = json!({ "ipRanges": [], "bandwidth": null });
        let own = read(json!({ "runtimeConfig": ranges })).unwrap();
        let refusal = own.refuse_unknown().unwrap_err();
        assert!(refusal.message().contains("`ipRanges`"), "{refusal:?}");
        let delegated = json!({ "runtimeConfig": ranges, "ipam": { "type": "host-local" } });
        let delegated = read(delegated).unwrap();
        assert_eq!(delegated.ipam(), Some("host-local"));
        assert_eq!(delegated.refuse_unknown(), Ok(()));
    }
}
