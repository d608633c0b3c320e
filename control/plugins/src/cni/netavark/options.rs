//! Podman's description of a network, and the translation of its options into the keys of
//! `[[network]]`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use client::objects::Keys;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::super::attachments;
use super::super::error::{CniError, Code, Result};
use super::super::ipam::Ip;
use super::super::pools::Pool;
use super::super::reference_keys::unsupported;

/// The option that stands for `--disable-dns`. Podman does not keep that flag for a network without
/// its own IPAM.
pub(super) const DISABLE_DNS_OPTION: &str = "disable_dns";

#[derive(Debug, Deserialize)]
pub(super) struct Network {
    #[serde(default)]
    pub(super) id: String,
    pub(super) name: String,
    internal: bool,
    #[serde(default)]
    pub(super) ipv6_enabled: bool,
    pub(super) network_interface: Option<String>,
    pub(super) network_dns_servers: Option<Vec<String>>,
    pub(super) subnets: Option<Vec<Subnet>>,
    pub(super) routes: Option<Vec<StaticRoute>>,
    ipam_options: Option<BTreeMap<String, String>>,
    /// The options of `podman network create -o`.
    pub(super) options: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Subnet {
    pub(super) subnet: IpNet,
    pub(super) gateway: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lease_range: Option<LeaseRange>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct LeaseRange {
    start_ip: Option<IpAddr>,
    end_ip: Option<IpAddr>,
}

#[derive(Debug, Deserialize)]
pub(super) struct StaticRoute {
    pub(super) destination: IpNet,
    pub(super) gateway: Option<IpAddr>,
    pub(super) metric: Option<u32>,
}

/// What a network's flags and options ask for.
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) api: PathBuf,
    /// The keys that an existing network must have too.
    pub(super) keys: Keys,
    pub(super) metric: Option<u32>,
    pub(super) has_default_route: bool,
    pub(super) has_dns: bool,
    /// The VLAN of a network without a parent. Each network is a broadcast domain of its own
    /// already.
    pub(super) local_vlan: Option<u16>,
}

impl Network {
    pub(super) fn subnet_prefixes(&self) -> Vec<IpNet> {
        self.subnets.iter().flatten().map(|subnet| subnet.subnet).collect()
    }

    pub(super) fn subnet(&self, prefix: IpNet) -> Option<&Subnet> {
        self.subnets.iter().flatten().find(|subnet| subnet.subnet == prefix)
    }

    /// Whether heddle assigns the containers' IP addresses. False with `--ipam-driver none` or
    /// `dhcp`.
    pub(super) fn wants_addresses(&self) -> bool {
        let driver = self.ipam_options.as_ref().and_then(|options| options.get("driver"));
        driver.is_none_or(|driver| ["", "host-local"].contains(&driver.as_str()))
    }

    /// The pools of `keys`, narrowed to the ranges of `--ip-range`.
    pub(super) fn pools(&self, keys: &Keys) -> Vec<Pool> {
        let mut pools = Pool::of_keys(keys);
        for pool in &mut pools {
            let Some(subnet) = self.subnet(pool.subnet) else { continue };
            pool.excluded.extend(subnet.gateway);
            if let Some(range) = subnet.lease_range {
                pool.first = range.start_ip.unwrap_or(pool.first);
                pool.last = range.end_ip.unwrap_or(pool.last);
            }
        }
        pools
    }

    /// `api` is the default API socket.
    pub(super) fn settings(&self, api: &Path) -> Result<Settings> {
        let keys =
            Keys::from_iter([("name".to_owned(), config::container::shortened(&self.name).into())]);
        let mut settings = Settings {
            api: api.to_owned(),
            keys,
            metric: None,
            has_default_route: true,
            has_dns: true,
            local_vlan: None,
        };
        if self.internal {
            settings.set("internal", true);
        }
        for (option, text) in self.options.iter().flatten() {
            settings.add_option(self, option, text)?;
        }
        if settings.metric.is_some() || !settings.has_default_route {
            settings.set("manage_devices", false);
        }
        let to_ip = |subnet: &Subnet| Ip { address: subnet.subnet, gateway: subnet.gateway };
        attachments::set_subnets(
            &mut settings.keys,
            &Vec::from_iter(self.subnets.iter().flatten().map(to_ip)),
        );
        Ok(settings)
    }

    fn has_option(&self, name: &str) -> bool {
        self.options.as_ref().is_some_and(|options| options.contains_key(name))
    }
}

impl Settings {
    /// The name of heddle's network, which `-o name=` may override.
    pub(super) fn name(&self) -> &str {
        self.keys["name"].as_str().unwrap_or_default()
    }

    /// Whether the network is a bridge without a parent. Only then can heddle choose its subnets
    /// without regard to a LAN or other hosts.
    pub(super) fn is_host_local(&self) -> bool {
        self.keys.get("driver").is_none_or(|driver| driver == "bridge")
            && !self.keys.contains_key("parent")
    }

    fn set(&mut self, key: &str, value: impl Into<serde_json::Value>) {
        self.keys.insert(key.to_owned(), value.into());
    }

    fn add_option(&mut self, network: &Network, option: &str, text: &str) -> Result<()> {
        // Podman passes numbers and booleans as strings.
        let value = serde_json::from_str(text).unwrap_or_else(|_| json!(text));
        match (option, text) {
            ("api", _) => self.api = text.into(),
            ("metric", _) => {
                self.metric = Some(text.parse().map_err(|_| invalid(option, "a number", text))?)
            }
            ("no_default_route", _) => self.has_default_route = !flag(option, text)?,
            (DISABLE_DNS_OPTION, _) => self.has_dns = !flag(option, text)?,
            ("isolate", "strict")
            | ("mode", "bridge" | "managed")
            | ("mtu" | "vlan" | "com.docker.network.driver.mtu", "0") => {}
            ("isolate", _) => {
                if !flag(option, text)? && !network.internal {
                    self.keys.entry("gateway_mode").or_insert("unfiltered".into());
                    self.keys.entry("gateway_mode6").or_insert("unfiltered".into());
                }
            }
            ("mode", "private") => self.set("isolated", true),
            ("mode", "l2") => self.set("ipvlan", true),
            ("mode", "unmanaged") => {
                return Err(unsupported(
                    "mode=unmanaged",
                    "name an existing bridge with `-o parent`",
                ));
            }
            ("mode", _) => return Err(invalid(option, "managed, bridge, private or l2", text)),
            ("vrf", _) => {
                return Err(unsupported(
                    option,
                    "the host's routes to a network are in the main table",
                ));
            }
            ("vlan", _) if network.has_option("driver") => self.set(option, value),
            ("vlan", _) if network.has_option("parent") => {
                self.set("driver", "vlan");
                self.set(option, value);
            }
            ("vlan", _) => {
                let vlan = text.parse().ok().filter(|vlan| *vlan <= 4094);
                self.local_vlan =
                    Some(vlan.ok_or_else(|| invalid(option, "a number from 0 to 4094", text))?);
            }
            ("com.docker.network.driver.mtu", _) => self.set("mtu", value),
            ("com.docker.network.bridge.name", _) => self.set("bridge", text),
            _ => self.set(option, value),
        }
        Ok(())
    }
}

/// Parses a boolean as Go does. Podman takes an empty one for false.
fn flag(option: &str, text: &str) -> Result<bool> {
    match &*text.to_ascii_lowercase() {
        "1" | "t" | "true" => Ok(true),
        "" | "0" | "f" | "false" => Ok(false),
        _ => Err(invalid(option, "true or false", text)),
    }
}

fn invalid(option: &str, expected: &str, found: &str) -> CniError {
    Code::InvalidConfig.error(format!("option `{option}` must be {expected}, not `{found}`"))
}
