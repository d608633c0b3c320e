//! Reads a swarm network's settings as Docker's overlay driver does (moby,
//! `libnetwork/drivers/overlay`), where that differs from the drivers of local networks.

use std::collections::BTreeMap;
use std::net::IpAddr;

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

/// The change that makes `network` internal, if the swarm requires that. The swarm does not tell the
/// driver at the network's allocation.
pub(super) fn internal_patch(is_internal: bool, network: &Network) -> Keys {
    Keys::from_iter(
        (is_internal && !network.internal).then(|| ("internal".to_owned(), true.into())),
    )
}

/// The endpoint's key for a container's IPv6 address in a network without an IPv6 subnet. Each
/// engine then assigns addresses from a prefix of its own.
pub(super) fn engine_address_key(address: IpAddr) -> (String, Value) {
    ("engine_address".to_owned(), address.to_string().into())
}

/// Rewrites the overlay driver's options as heddle's own, which the plugins of all versions read
/// alike.
pub(super) fn normalize(options: &mut Options, has_ipv6_underlay: bool) -> Result<(), OptionError> {
    let mut is_encrypted = false;
    if let Some(value) = options.get_mut("encrypted") {
        // The overlay driver ignores the value. heddle honours only a value that means false.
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
            std::assert_matches!(normalized(options), Err(OptionError::Invalid { .. }));
        }
    }
}
