//! The keys of the reference plugins `bridge`, `ptp` and `macvlan`, and their translation into
//! those of `[[network]]`.

use client::objects::Keys;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{CniError, Code, Result};

/// The keys in lower case, since Go ignores the case. `bridge`, `mtu` and `vlan` are heddle's keys
/// as well.
const NAMES: [&str; 18] = [
    "isgateway",
    "isdefaultgateway",
    "ipmasq",
    "macspoofchk",
    "portisolation",
    "vlantrunk",
    "enabledad",
    "disablecontainerinterface",
    "master",
    "mode",
    "mac",
    "linkincontainer",
    // These select how the kernel's devices do what heddle always does.
    "forceaddress",
    "hairpinmode",
    "promiscmode",
    "ipmasqbackend",
    "preservedefaultvlan",
    "bcqueuelen",
];

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ReferenceKeys {
    #[serde(rename = "isgateway")]
    is_gateway: Option<bool>,
    #[serde(rename = "isdefaultgateway")]
    pub(super) is_default_gateway: bool,
    /// Releases have accepted any value.
    #[serde(rename = "ipmasq")]
    ip_masq: Value,
    #[serde(rename = "macspoofchk")]
    mac_spoof_check: Option<bool>,
    #[serde(rename = "portisolation")]
    port_isolation: bool,
    #[serde(rename = "vlantrunk")]
    vlan_trunk: Vec<VlanRange>,
    #[serde(rename = "enabledad")]
    enable_dad: bool,
    #[serde(rename = "disablecontainerinterface")]
    pub(super) disable_container_interface: bool,
    master: Option<String>,
    mode: Option<String>,
    pub(super) mac: Option<String>,
    #[serde(rename = "linkincontainer")]
    link_in_container: bool,
    /// Whether the configuration was written for a reference plugin, and so expects that plugin's
    /// defaults. `ipMasq` alone does not show that.
    #[serde(skip)]
    pub(super) are_present: bool,
}

#[derive(Debug, Deserialize)]
struct VlanRange {
    id: Option<u16>,
    #[serde(rename = "minID")]
    first: Option<u16>,
    #[serde(rename = "maxID")]
    last: Option<u16>,
}

pub(super) fn is_reference_key(key: &str) -> bool {
    NAMES.iter().any(|name| name.eq_ignore_ascii_case(key))
}

impl ReferenceKeys {
    pub(super) fn read(config: &Keys) -> Result<Self, serde_json::Error> {
        let entries =
            config.iter().filter(|(key, value)| is_reference_key(key) && !value.is_null());
        let keys: Keys =
            entries.map(|(key, value)| (key.to_ascii_lowercase(), value.clone())).collect();
        let are_present = keys.keys().any(|key| key != "ipmasq");
        Ok(Self { are_present, ..Self::deserialize(&keys)? })
    }

    /// Whether the host has the gateway's address; `None` if the configuration does not say.
    pub(super) fn has_gateway(&self) -> Option<bool> {
        if self.is_default_gateway { Some(true) } else { self.is_gateway }
    }

    /// Whether the configuration is one of `macvlan` that leaves the parent to the default route.
    pub(super) fn needs_default_parent(&self) -> bool {
        self.master.as_ref().map_or(self.mode.is_some(), String::is_empty)
    }

    /// Adds the keys that describe the link. heddle's own keys take precedence.
    pub(super) fn add_link_keys(&self, keys: &mut Keys) -> Result<()> {
        if self.link_in_container {
            return Err(unsupported("linkInContainer", "a parent must be a device of the host"));
        }
        if self.enable_dad {
            return Err(unsupported(
                "enabledad",
                "heddle itself refuses an address that is in use",
            ));
        }
        let is_private = match self.mode.as_deref().unwrap_or_default() {
            "" | "bridge" => false,
            "private" => true,
            mode => {
                return Err(unsupported(
                    &format!("mode: {mode}"),
                    "the modes are bridge and private",
                ));
            }
        };
        keys.retain(|key, value| !(["mtu", "vlan"].contains(&key.as_str()) && *value == 0));
        if let Some(master) = self.master.as_ref().filter(|master| !master.is_empty()) {
            keys.entry("parent").or_insert(json!(master));
        }
        if is_private || self.port_isolation {
            keys.entry("isolated").or_insert(true.into());
        }
        if let Some(is_checked) = self.mac_spoof_check {
            keys.entry("anti_spoof").or_insert(is_checked.into());
        }
        if !self.vlan_trunk.is_empty() {
            keys.entry("trunk")
                .or_insert(self.vlan_trunk.iter().flat_map(VlanRange::entries).collect());
            if let Some(native) = keys.remove("vlan") {
                keys.insert("native".to_owned(), native);
            }
        }
        if self.are_present {
            keys.entry("dns").or_insert(json!({ "loopback": false }));
        }
        Ok(())
    }

    /// Adds the keys of a network that the host routes. The reference plugins filter nothing, and
    /// translate only with `ipMasq`.
    pub(super) fn add_routing_keys(&self, keys: &mut Keys) {
        let has_nat = self.ip_masq.as_bool().unwrap_or(!self.are_present);
        if !has_nat {
            keys.entry("masquerade").or_insert(false.into());
        }
        if self.are_present || !has_nat {
            keys.entry("gateway_mode").or_insert("unfiltered".into());
            keys.entry("gateway_mode6").or_insert("unfiltered".into());
        }
    }

    pub(super) fn disables_nat(&self) -> bool {
        self.ip_masq == false
    }

    pub(super) fn checks_only_mac(&self) -> bool {
        self.mac_spoof_check == Some(true)
    }
}

impl VlanRange {
    /// The entries of `trunk`. The daemon refuses an incomplete range, which has a 0.
    fn entries(&self) -> impl Iterator<Item = Value> {
        let range = self
            .first
            .or(self.last)
            .map(|_| format!("{}-{}", self.first.unwrap_or(0), self.last.unwrap_or(0)));
        self.id.map(Value::from).into_iter().chain(range.map(Value::from))
    }
}

pub(super) fn unsupported(key: &str, reason: &str) -> CniError {
    Code::UnsupportedField.error(format!("heddle does not support `{key}`: {reason}"))
}
