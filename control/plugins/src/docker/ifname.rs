//! The name of a container's device: Docker's `endpoint.ifname`, or `interface_name` in Compose.
//!
//! Engine 28 ignores `DstName` in a plugin's reply to `Join` (moby/moby#52865), and appends the
//! first free number to `DstPrefix`. A name that ends in 0 can be expressed in both ways.

use super::driver::device_name;
use super::message::EndpointRequest;
use super::reply::InterfaceName;

const IFNAME_OPTION: &str = "com.docker.network.endpoint.ifname";

/// The device name in a `CreateEndpoint` request, if any. Logs a warning if Docker may not apply
/// that name.
pub(super) fn requested_name(request: &EndpointRequest) -> Option<String> {
    let name = request.options.as_ref()?.others.get(IFNAME_OPTION)?.as_str()?;
    if !config::is_device(name) {
        tracing::warn!(name, "ignoring {IFNAME_OPTION}: not a valid device name");
        return None;
    }
    if prefix_of(name).is_none() {
        tracing::warn!(
            name,
            "Docker may ignore {IFNAME_OPTION} for a plugin unless the name ends in 0"
        );
    }
    Some(name.to_owned())
}

/// The interface names for the reply to `Join`. `prefix` is the network's prefix for the names of
/// containers' devices.
pub(super) fn reply(endpoint: &str, name: Option<String>, prefix: Option<&str>) -> InterfaceName {
    let dst_prefix = name.as_deref().and_then(prefix_of).or(prefix).unwrap_or("eth").to_owned();
    InterfaceName { src_name: device_name(endpoint), dst_prefix, dst_name: name }
}

fn prefix_of(name: &str) -> Option<&str> {
    name.strip_suffix('0').filter(|prefix| !prefix.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn requested_ifname_sets_dst_name_and_also_dst_prefix_if_it_ends_in_zero() {
        for (name, expected) in [
            ("db0", json!(["db", "db0"])),
            ("uplink", json!(["lan", "uplink"])),
            ("0", json!(["lan", "0"])),
            ("a/0", json!(["lan", null])),
        ] {
            let request =
                json!({ "NetworkID": "", "EndpointID": "", "Options": { IFNAME_OPTION: name } });
            let name = requested_name(&serde_json::from_value(request).unwrap());
            let reply = json!(reply("c0ffee", name, Some("lan")));
            assert_eq!(json!([reply["DstPrefix"], reply["DstName"]]), expected);
        }
    }
}
