//! Reads a swarm network's settings as Docker's overlay driver does (moby,
//! `libnetwork/drivers/overlay`), where that differs from the drivers of local networks.

use std::collections::BTreeMap;

use client::objects::{Keys, Network};
use dataplane::ids::Mtu;
use serde_json::Value;

use super::builtin_options::flag;
use super::options::{MTU_KEY, OptionError};

/// The option that asks for a host route to a subnet that the swarm chose.
pub(super) const HOST_ROUTE_OPTION: &str = "host_route";
/// The options of a swarm network that are no keys of `[[network]]`. heddle never hides a client's
/// address, which is the purpose of `dsr`, and the engine itself sends the announcements.
const OTHER_OPTIONS: [&str; 4] = [
    HOST_ROUTE_OPTION,
    "dsr",
    "com.docker.network.advertise_addr_nmsgs",
    "com.docker.network.advertise_addr_ms",
];
const VNI_LIST_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// A swarm network's options, by name.
pub(super) type Options = BTreeMap<String, Value>;

/// What the swarm requires of a network without telling the driver at its allocation.
#[derive(Debug, Clone, Copy)]
pub(super) struct LateSettings {
    pub(super) is_internal: bool,
    /// Whether engines give containers IPv6 addresses, and no option decides on anti-spoofing.
    pub(super) admits_ipv6: bool,
}

impl LateSettings {
    /// The changes that `network` needs.
    pub(super) fn patch(self, network: &Network) -> Keys {
        let mut patch = Keys::new();
        if self.is_internal && !network.internal {
            patch.insert("internal".to_owned(), true.into());
        }
        // Without an IPv6 subnet, each engine uses a prefix of its own. The network cannot have
        // those addresses, and would drop them.
        let has_ipv6_subnet = network.subnets.iter().any(|subnet| subnet.addr().is_ipv6());
        let has_anti_spoof = network.keys.get("anti_spoof") != Some(&Value::Bool(false));
        if self.admits_ipv6 && !has_ipv6_subnet && has_anti_spoof {
            patch.insert("anti_spoof".to_owned(), false.into());
        }
        patch
    }
}

/// Rewrites the overlay driver's options as heddle's own, which the plugins of all versions read
/// alike.
pub(super) fn normalize(options: &mut Options, has_ipv6_underlay: bool) -> Result<(), OptionError> {
    let mut is_encrypted = false;
    if let Some(value) = options.get_mut("encrypted") {
        // The overlay driver ignores the value. Only those that heddle has always read as false
        // stay so.
        is_encrypted = flag("encrypted", &text(value)).unwrap_or(true);
        if is_encrypted {
            *value = "true".into();
        } else {
            tracing::warn!(
                "`encrypted={value}` gives cleartext, although Docker's overlay would encrypt"
            );
        }
    }
    if let Some(list) = options.get_mut(VNI_LIST_OPTION) {
        // The list has a VNI for each subnet, and heddle needs one for all.
        *list = text(list).split(',').next().unwrap_or_default().into();
    }
    if options.contains_key("acl") {
        options.entry("acl_scope".to_owned()).or_insert("task".into());
    }
    let path_mtu = options.remove(MTU_KEY).map(|value| text(&value));
    if let Some(path_mtu) = path_mtu.filter(|mtu| mtu != "0" && !options.contains_key("mtu")) {
        let mtu = path_mtu.parse().ok().and_then(Mtu::new);
        let mtu = mtu.and_then(|mtu| config::overlay_mtu(mtu, has_ipv6_underlay, is_encrypted));
        let invalid = || OptionError::invalid(MTU_KEY, "the MTU between the hosts", &path_mtu);
        options.insert("mtu".to_owned(), mtu.ok_or_else(invalid)?.bytes().to_string().into());
    }
    asks_for_host_route(options).map(drop)
}

pub(super) fn asks_for_host_route(options: &Options) -> Result<bool, OptionError> {
    options.get(HOST_ROUTE_OPTION).map_or(Ok(false), |value| flag(HOST_ROUTE_OPTION, &text(value)))
}

/// The options that [`parse_network`](super::options::parse_network) reads.
pub(super) fn network_options(options: Options) -> Value {
    options.into_iter().filter(|(key, _)| !OTHER_OPTIONS.contains(&key.as_str())).collect()
}

fn text(value: &Value) -> String {
    super::options::value_text(value).into_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn normalized(options: Value) -> Result<Value, OptionError> {
        let mut options = serde_json::from_value(options).unwrap();
        normalize(&mut options, false).map(|()| network_options(options))
    }

    #[test]
    fn every_value_of_encrypted_but_false_encrypts() {
        for value in ["", "yes", "no", "True", "on", "1"] {
            assert_eq!(
                normalized(json!({ "encrypted": value })),
                Ok(json!({ "encrypted": "true" }))
            );
        }
        for value in ["false", "0", "F"] {
            assert_eq!(
                normalized(json!({ "encrypted": value })),
                Ok(json!({ "encrypted": value }))
            );
        }
    }

    #[test]
    fn overlay_options_become_heddles_and_stay_so_when_a_new_leader_repeats_them() {
        for (options, expected) in [
            (json!({ MTU_KEY: "1400" }), json!({ "mtu": "1350" })),
            (
                json!({ MTU_KEY: "1500", "encrypted": "" }),
                json!({ "mtu": "1408", "encrypted": "true" }),
            ),
            (json!({ MTU_KEY: "1400", "mtu": "1300" }), json!({ "mtu": "1300" })),
            (json!({ MTU_KEY: "0", "dsr": "", "host_route": "" }), json!({})),
            (json!({ VNI_LIST_OPTION: "5000,5001" }), json!({ VNI_LIST_OPTION: "5000" })),
        ] {
            assert_eq!(normalized(options.clone()).as_ref(), Ok(&expected));
            let mut repeated = options;
            repeated.as_object_mut().unwrap().extend(expected.as_object().unwrap().clone());
            assert_eq!(normalized(repeated), Ok(expected));
        }
        for options in
            [json!({ MTU_KEY: "90" }), json!({ MTU_KEY: "-1" }), json!({ "host_route": "x" })]
        {
            assert!(matches!(normalized(options), Err(OptionError::Invalid { .. })));
        }
    }
}
