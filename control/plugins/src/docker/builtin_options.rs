//! Translates the options of Docker's bridge, macvlan, ipvlan and overlay drivers into heddle's
//! network options.

use super::options::OptionError;

/// Docker's option for the default host address of published ports.
pub(super) const HOST_IP_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";
pub(super) const PREFIX_OPTION: &str = "com.docker.network.container_iface_prefix";
pub(super) const INHIBIT_OPTION: &str = "com.docker.network.bridge.inhibit_ipv4";
/// The options that the engine itself applies, with any driver.
pub(super) const ENGINE_OPTIONS: [&str; 2] =
    ["com.docker.network.advertise_addr_nmsgs", "com.docker.network.advertise_addr_ms"];
/// Docker's options that enable IPv4 and IPv6. Recent engines handle them by allocating subnets;
/// older ones pass them to the driver.
pub(super) const IP_VERSION_OPTIONS: [&str; 2] =
    ["com.docker.network.enable_ipv4", "com.docker.network.enable_ipv6"];

/// Translates an option of Docker's built-in drivers into heddle's option and value. Other options
/// are returned unchanged. `None` if the option selects heddle's default behaviour.
pub(super) fn translate_option<'o>(
    key: &'o str,
    text: &'o str,
) -> Result<Option<(&'o str, &'o str)>, OptionError> {
    let accept_if = |is_supported: bool, reason| {
        let key = key.to_owned();
        let value = text.to_owned();
        if is_supported { Ok(None) } else { Err(OptionError::Unsupported { key, value, reason }) }
    };
    let isolated_option = ("isolated", "true");
    match key.strip_prefix("com.docker.network.").unwrap_or(key) {
        "driver.mtu" => Ok((text != "0").then_some(("mtu", text))),
        "driver.overlay.vxlanid_list" if !text.contains(',') => Ok(Some(("vni", text))),
        "driver.overlay.vxlanid_list" => {
            accept_if(false, "a network has one VNI for all its subnets")
        }
        "bridge.enable_icc" => Ok((!flag(key, text)?).then_some(isolated_option)),
        "macvlan_mode" if text == "private" => Ok(Some(isolated_option)),
        "macvlan_mode" => accept_if(text == "bridge", "the modes are bridge and private"),
        "ipvlan_mode" if text == "l2" => Ok(Some(("ipvlan", "true"))),
        "ipvlan_mode" => accept_if(false, "the only mode is l2"),
        "ipvlan_flag" if text == "private" => Ok(Some(isolated_option)),
        "ipvlan_flag" => accept_if(text == "bridge", "the flags are bridge and private"),
        "bridge.name" => Ok(Some(("bridge", text))),
        "bridge.trusted_host_interfaces" => {
            Ok((!text.is_empty()).then_some(("trusted_devices", text)))
        }
        "bridge.default_bridge" => accept_if(!flag(key, text)?, "the default network is Docker's"),
        // `parse_network` applies it.
        "bridge.inhibit_ipv4" => flag(key, text).map(|_| None),
        "bridge.enable_ip_masquerade" => Ok((!flag(key, text)?).then_some(("masquerade", "false"))),
        "bridge.gateway_mode_ipv4" => Ok((text != "nat").then_some(("gateway_mode", text))),
        "bridge.gateway_mode_ipv6" => Ok((text != "nat").then_some(("gateway_mode6", text))),
        "host_ipv4" | "host_ipv6" => Ok(Some(("snat", text))),
        _ if key.contains('.')
            && !key.starts_with("com.docker.network.")
            && !key.starts_with("heddle.") =>
        {
            crate::acl::check_spelling(key, &text.into())?;
            tracing::warn!(option = key, "ignoring a network option of another program");
            Ok(None)
        }
        _ => Ok(Some((key, text))),
    }
}

/// Parses a boolean as Docker does, except that an option without a value is true.
pub(super) fn flag(key: &str, text: &str) -> Result<bool, OptionError> {
    match &*text.to_ascii_lowercase() {
        "" | "1" | "t" | "true" => Ok(true),
        "0" | "f" | "false" => Ok(false),
        _ => Err(OptionError::invalid(key, "true or false", text)),
    }
}
