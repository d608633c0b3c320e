//! Fuzz entry point for the requests of Docker, CNI runtimes and netavark.

use std::path::{Path, PathBuf};

use crate::cni::{self, netavark};
use crate::docker;

/// The effect that a successful request must have had, for the fuzzer to verify.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// The endpoint with this name now exists.
    Attached(String),
    /// The endpoint with this name no longer exists.
    Detached(String),
    /// The request has no effect on an endpoint that could be verified.
    Other,
}

pub(crate) type Outcome = Result<Effect, Box<dyn std::error::Error>>;

/// The Docker, CNI and netavark plugins, connected to one daemon, for fuzzing.
pub struct FrontEnds {
    api: PathBuf,
    netns: PathBuf,
    docker: docker::FuzzDriver,
}

impl FrontEnds {
    /// Front ends for the daemon at `api`, with their state in a directory and a container at
    /// `netns`.
    ///
    /// # Panics
    /// If the directory cannot be used.
    pub fn open(api: &Path, state: &Path, netns: &Path) -> Self {
        let docker = docker::FuzzDriver::open(api, state).unwrap_or_else(|error| panic!("{error}"));
        Self { api: api.to_owned(), netns: netns.to_owned(), docker }
    }

    /// Handles one request. `target` is a Docker plugin method, `cni` (ADD), `cni COMMAND`,
    /// `netavark` (setup) or `netavark teardown`. An error is the message that the runtime would
    /// get.
    pub fn call(&self, target: &str, request: &str) -> Result<Effect, String> {
        let paths = [&*self.api, &self.netns];
        let outcome = match target.split_once(' ').unwrap_or((target, "")) {
            ("cni", "") => cni::fuzz("ADD", paths, request),
            ("cni", command) => cni::fuzz(command, paths, request),
            ("netavark", command) => netavark::fuzz(command != "teardown", paths, request),
            _ => self.docker.call(target, request),
        };
        outcome.map_err(|error| error.to_string())
    }
}

/// Fuzz target: handles one plugin request without a daemon. The first line of `script` is a Docker
/// plugin method, `cni` or `netavark`; the rest is the request body.
///
/// # Panics
/// If the request fails without a meaningful message.
pub fn knock(script: &str) {
    let (target, request) = script.split_once('\n').unwrap_or((script, ""));
    let result = match target {
        "cni" => cni::dry_run(request),
        "netavark" => netavark::dry_run(request),
        method => docker::dry_run(method, request),
    };
    if let Err(error) = result {
        assert!(error.to_string().len() > 9, "{error}");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    const FUZZ_TARGETS: [&str; 17] = [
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

    /// One JSON object that is a valid request for every fuzz target. The tests mutate it.
    fn valid_request() -> Value {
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

    fn any_json() -> impl Strategy<Value = Value> {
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

    fn replace_at(value: &mut Value, path: &[prop::sample::Index], replacement: Value) {
        let mut children: Vec<&mut Value> = match value {
            Value::Object(members) => members.values_mut().collect(),
            Value::Array(list) => list.iter_mut().collect(),
            _ => Vec::new(),
        };
        match path.split_first() {
            Some((step, rest)) if !children.is_empty() => {
                let index = step.index(children.len());
                replace_at(children.swap_remove(index), rest, replacement);
            }
            _ => *value = replacement,
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_570))]

        #[test]
        fn mutated_request_never_causes_a_panic(
            target in prop::sample::select(FUZZ_TARGETS.to_vec()),
            changes in prop::collection::vec((prop::collection::vec(any::<prop::sample::Index>(), 1..5), any_json()), 0..3),
        ) {
            let mut request = valid_request();
            for (path, replacement) in changes {
                replace_at(&mut request, &path, replacement);
            }
            knock(&format!("{target}\n{request}"));
        }
    }

    #[test]
    fn deeply_nested_json_and_oversized_port_mappings_are_rejected() {
        let nested_json = "[".repeat(100_000);
        let many_ports = json!({ "protocol": "tcp,".repeat(9_999), "range": 65_535 });
        let mut request = valid_request();
        let mapping = request["port_mappings"][0].as_object_mut().unwrap();
        mapping.extend(many_ports.as_object().unwrap().clone());
        for target in FUZZ_TARGETS {
            knock(&format!("{target}\n{nested_json}"));
            knock(&format!("{target}\n{request}"));
        }
        let error = netavark::dry_run(&request.to_string()).unwrap_err().to_string();
        assert!(error.contains("is not a port from 1 to 65535"), "{error}");
        let mapping_json = |port: u16| {
            json!({
                "container_port": 80, "host_port": port, "host_ip": "", "protocol": "tcp", "range": 1,
            })
        };
        request["port_mappings"] = (1..=4_097).map(mapping_json).collect();
        let error = netavark::dry_run(&request.to_string()).unwrap_err().to_string();
        assert!(error.contains("at most 4096 ports"), "{error}");
    }
}
