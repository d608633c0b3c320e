//! Container engines and runtimes that say anything.

use crate::cni::{self, netavark};
use crate::docker;

/// Asks for something at a door of a host without a heddle. The first line says at which one: a method of Docker's plug-ins,
/// `cni`, or `netavark`. Makes sure that whoever is refused hears why.
///
/// # Panics
/// If he does not.
pub fn knock(script: &str) {
    let (door, request) = script.split_once('\n').unwrap_or((script, ""));
    let answer = match door {
        "cni" => cni::rehearse(request),
        "netavark" => netavark::rehearse(request),
        method => docker::answer_alone(method, request),
    };
    if let Err(why) = answer {
        assert!(why.len() > 9, "{why}");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    /// Every method of Docker's plug-ins, and the other doors.
    const DOORS: [&str; 17] = [
        "IpamDriver.RequestPool",
        "IpamDriver.ReleasePool",
        "IpamDriver.RequestAddress",
        "IpamDriver.ReleaseAddress",
        "NetworkDriver.CreateNetwork",
        "NetworkDriver.DeleteNetwork",
        "NetworkDriver.CreateEndpoint",
        "NetworkDriver.EndpointOperInfo",
        "NetworkDriver.DeleteEndpoint",
        "NetworkDriver.Join",
        "NetworkDriver.Leave",
        "NetworkDriver.ProgramExternalConnectivity",
        "NetworkDriver.RevokeExternalConnectivity",
        "NetworkDriver.DiscoverNew",
        "Plugin.Deactivate",
        "cni",
        "netavark",
    ];

    /// Requests as they are meant, of which parts are replaced.
    fn request() -> Value {
        let network = json!({ "name": "web", "internal": false, "subnets": [{ "subnet": "10.0.9.0/24" }], "options": {} });
        json!({
            "NetworkID": "c0ffee0123456789", "EndpointID": "c0ffee0123456789", "SandboxKey": "/ns",
            "Options": {
                "com.docker.network.generic": { "mtu": "1400" },
                "com.docker.network.portmap": [{ "Proto": 6, "Port": 80, "HostPort": 8080 }],
                "aliases": "db",
            },
            "IPv4Data": [{ "AddressSpace": "heddle", "Pool": "10.0.9.0/24", "AuxAddresses": {} }],
            "IPv6Data": null,
            "Interface": { "Address": "10.0.9.7/24", "MacAddress": "" },
            "PoolID": "web 10.0.9.0/24", "Pool": "10.0.9.0/24", "Address": "10.0.9.7",
            "cniVersion": "1.1.0", "name": "web", "ipam": { "type": "" },
            "prevResult": { "interfaces": [], "ips": [], "routes": [], "dns": {} },
            "runtimeConfig": { "portMappings": [{ "hostPort": 8080, "containerPort": 80 }] },
            "container_id": "c0ffee", "container_name": "db", "network": network,
            "port_mappings": [{ "container_port": 80, "host_port": 8080, "host_ip": "", "protocol": "tcp", "range": 1 }],
            "network_options": { "interface_name": "eth0" },
        })
    }

    /// What may stand in the place of anything.
    fn other() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<f64>().prop_map(Value::from),
            ".{0,67}".prop_map(Value::from),
            prop::sample::select(vec!["", ",", "0.0.0.0/0", "10.0.9.0/33", "::1", "65536"])
                .prop_map(Value::from),
        ];
        leaf.prop_recursive(3, 17, 5, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..5).prop_map(Value::from),
                prop::collection::hash_map(".{0,9}", inner, 0..5)
                    .prop_map(|members| members.into_iter().collect()),
            ]
        })
    }

    /// Puts `other` in the place of what `way` leads to.
    fn replace(value: &mut Value, way: &[prop::sample::Index], other: Value) {
        let parts: Vec<&mut Value> = match value {
            Value::Object(members) => members.values_mut().collect(),
            Value::Array(list) => list.iter_mut().collect(),
            _ => Vec::new(),
        };
        match way.split_first() {
            Some((step, rest)) if !parts.is_empty() => {
                let step = step.index(parts.len());
                parts
                    .into_iter()
                    .nth(step)
                    .into_iter()
                    .for_each(|part| replace(part, rest, other.clone()));
            }
            _ => *value = other,
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_570))]

        #[test]
        fn nothing_that_is_said_makes_a_door_fall(
            door in prop::sample::select(DOORS.to_vec()),
            changes in prop::collection::vec((prop::collection::vec(any::<prop::sample::Index>(), 1..5), other()), 0..3),
        ) {
            let mut request = request();
            for (way, other) in changes {
                replace(&mut request, &way, other);
            }
            knock(&format!("{door}\n{request}"));
        }
    }

    #[test]
    fn what_is_deep_or_long_is_refused() {
        let deep = "[".repeat(100_000);
        let many = json!({ "protocol": "tcp,".repeat(9_999), "range": 65_535 });
        let mut request = request();
        request["port_mappings"][0]
            .as_object_mut()
            .unwrap()
            .extend(many.as_object().unwrap().clone());
        for door in DOORS {
            knock(&format!("{door}\n{deep}"));
            knock(&format!("{door}\n{request}"));
        }
        let why = netavark::rehearse(&request.to_string()).unwrap_err();
        assert!(why.contains("at most 4096 ports"), "{why}");
    }
}
