//! A container's static addresses, which a runtime passes in `runtimeConfig`, `args.cni` or
//! `CNI_ARGS`.

use std::net::IpAddr;

use dataplane::ids::MacAddr;
use ipnet::IpNet;
use serde::Deserialize;

use super::error::{Code, Result};
use super::request::Config;

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct StaticAddresses {
    pub(super) ips: Vec<String>,
    pub(super) mac: Option<String>,
}

impl StaticAddresses {
    /// Collects the static addresses that the runtime requests. For each IP version and for the MAC
    /// address, the order of precedence is `runtimeConfig`, `args.cni`, and the environment
    /// variable `CNI_ARGS`.
    pub(super) fn of(
        config: &Config,
        cni_args: &str,
        subnets: &[IpNet],
        has_ipam: bool,
    ) -> Result<Self> {
        let runtime = &config.runtime_config;
        let from_runtime =
            Self { ips: runtime.ips.clone().unwrap_or_default(), mac: runtime.mac.clone() };
        let args = config.others.get("args").and_then(|args| args.get("cni"));
        let args = args.map(Option::<Self>::deserialize).transpose();
        let args = args.map_err(|error| Code::InvalidConfig.error(format!("args.cni: {error}")))?;
        let fallbacks =
            args.flatten().unwrap_or_default().with_fallback(Self::parse_cni_args(cni_args));
        let chosen = from_runtime.with_fallback(fallbacks);
        // An IPAM plugin reads the IP addresses itself.
        chosen.check((!has_ipam).then_some(subnets))?;
        Ok(chosen)
    }

    /// Fails for an IP address outside `subnets`, and for a MAC address that is not unicast.
    fn check(&self, subnets: Option<&[IpNet]>) -> Result<()> {
        let is_in = |subnets: &[IpNet], text: &str| {
            let address =
                text.parse::<IpAddr>().or_else(|_| text.parse().map(|net: IpNet| net.addr()));
            address.is_ok_and(|address| {
                (subnets.is_empty() && text.contains('/'))
                    || subnets.iter().any(|net| net.contains(&address))
            })
        };
        let is_unicast = |mac: MacAddr| !mac.is_group() && !mac.is_zero();
        let bad_ip =
            self.ips.iter().find(|text| subnets.is_some_and(|subnets| !is_in(subnets, text)));
        let message = match (bad_ip, &self.mac) {
            (Some(ip), _) => {
                format!("the requested address {ip:?} is not in this network's subnets")
            }
            (_, Some(mac)) if !mac.parse().is_ok_and(is_unicast) => {
                format!("the requested MAC address {mac:?} is not a unicast address")
            }
            _ => return Ok(()),
        };
        Err(Code::InvalidConfig.error(message))
    }

    /// Reads the keys `IP` and `MAC` from the text of `CNI_ARGS`. Other keys are meant for other
    /// plugins.
    fn parse_cni_args(cni_args: &str) -> Self {
        let values_of = |key| {
            let pairs = cni_args.split(';').filter_map(|pair| pair.split_once('='));
            let matching_pairs = pairs.filter(move |(name, _)| *name == key);
            let values = matching_pairs.flat_map(|(_, list)| list.split(','));
            values.filter(|value| !value.is_empty()).map(str::to_owned)
        };
        Self { ips: values_of("IP").collect(), mac: values_of("MAC").next() }
    }

    fn with_fallback(mut self, mut other: Self) -> Self {
        let is_v6 = |address: &String| address.contains(':');
        other.ips.retain(|address| self.ips.iter().all(|chosen| is_v6(chosen) != is_v6(address)));
        self.ips.append(&mut other.ips);
        Self { ips: self.ips, mac: self.mac.or(other.mac) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn static_address_comes_from_the_source_with_highest_precedence() {
        let cni_args =
            "IgnoreUnknown=1;IP=10.66.0.3,fd00::3;MAC=02:00:00:00:00:03;K8S_POD_NAME=a=b";
        let subnets = ["10.66.0.0/24", "fd00::/64"].map(|net| net.parse().unwrap());
        let resolve = |config: Value| {
            let addresses = StaticAddresses::of(
                &serde_json::from_value(config).unwrap(),
                cni_args,
                &subnets,
                false,
            )
            .ok()?;
            Some(format!("{} {}", addresses.ips.join(" "), addresses.mac.unwrap()))
        };
        assert_eq!(resolve(json!({ "args": 7 })).unwrap(), "10.66.0.3 fd00::3 02:00:00:00:00:03");
        let args =
            json!({ "cni": { "ips": ["10.66.0.2/24"], "mac": "02:00:00:00:00:02", "labels": [] } });
        let config = json!({ "args": args, "runtimeConfig": { "ips": ["fd00::1"] } });
        assert_eq!(resolve(config).unwrap(), "fd00::1 10.66.0.2/24 02:00:00:00:00:02");
        for unusable in [
            json!({ "ips": "10.66.0.2" }),
            json!({ "ips": ["10.67.0.2"] }),
            json!({ "ips": ["nonsense"] }),
            json!({ "mac": "ff:ff:ff:ff:ff:ff" }),
        ] {
            assert_eq!(resolve(json!({ "args": { "cni": unusable } })), None);
        }
    }
}
