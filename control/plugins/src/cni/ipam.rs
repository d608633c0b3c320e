//! Delegation to a CNI IPAM plugin, which runs with heddle's own environment and configuration.

use std::env;
use std::io::{Read, Write};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::error::{CniError, Code, Result};
use super::request::Request;
use super::{COMMAND, MAX_INPUT_BYTES};

/// The result of an IPAM plugin; empty if heddle allocates the addresses.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct IpamResult {
    pub(super) ips: Vec<Ip>,
    pub(super) routes: Vec<Route>,
    pub(super) dns: Map<String, Value>,
}

impl IpamResult {
    /// Whether an address has a gateway, or a route of its IP version needs one.
    pub(super) fn implies_gateway(&self, ip: &Ip) -> bool {
        let needs_gateway = |route: &Route| {
            route.gw.is_none() && route.dst.addr().is_ipv4() == ip.address.addr().is_ipv4()
        };
        ip.gateway.is_some() || self.routes.iter().any(needs_gateway)
    }
}

#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct Ip {
    pub(super) address: IpNet,
    pub(super) gateway: Option<IpAddr>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Route {
    pub(super) dst: IpNet,
    /// The route's next hop; `None` means the network's default gateway.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) gw: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) priority: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) table: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) scope: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) mtu: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) advmss: Option<u32>,
}

impl Route {
    /// The default route of each IP version, through the first gateway that `ips` have in it.
    pub(super) fn defaults(ips: &[Ip]) -> Vec<Self> {
        let with_gateway =
            |dst| Some(Self { dst, gw: Some(gateway_for(ips, dst)?), ..Self::default() });
        [Ipv4Net::default().into(), Ipv6Net::default().into()]
            .into_iter()
            .filter_map(with_gateway)
            .collect()
    }

    pub(super) fn is_default(&self) -> bool {
        self.dst.prefix_len() == 0 && self.table.is_none()
    }
}

pub(super) fn gateway_for(ips: &[Ip], destination: IpNet) -> Option<IpAddr> {
    ips.iter()
        .filter_map(|ip| ip.gateway)
        .find(|gateway| gateway.is_ipv4() == destination.addr().is_ipv4())
}

#[derive(Debug, Default, Deserialize)]
struct Failure {
    code: Option<u64>,
    msg: Option<String>,
}

/// Runs the IPAM plugin's ADD to allocate addresses. If that fails, runs its DEL to release any
/// partial allocation.
pub(super) fn allocate(request: &Request) -> Result<IpamResult> {
    let output = run_plugin(request, "ADD").inspect_err(|_| _ = run_plugin(request, "DEL"))?;
    if output.is_null() {
        return Ok(IpamResult::default());
    }
    let decode_error = |error| Code::Decode.error(format!("invalid IPAM result: {error}"));
    serde_json::from_value(output).map_err(decode_error)
}

/// Runs the configured IPAM plugin, if there is one, and returns its output.
pub(super) fn run_plugin(request: &Request, command: &str) -> Result<Value> {
    let Some(plugin) = request.ipam_plugin() else { return Ok(Value::Null) };
    let io_error = |error| Code::Io.error(format!("cannot run IPAM plugin `{plugin}`: {error}"));
    let mut process = Command::new(find_plugin(plugin, &request.env_var("CNI_PATH")?)?);
    process.env(COMMAND, command).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut process = process.spawn().map_err(io_error)?;
    // Ignore write errors: an IPAM plugin that does not read its configuration may have exited
    // already.
    _ = process.stdin.take().map(|mut input| input.write_all(request.config_text.as_bytes()));
    let mut stdout = Vec::new();
    let output =
        process.stdout.take().map(|output| output.take(MAX_INPUT_BYTES).read_to_end(&mut stdout));
    output.transpose().map_err(io_error)?;
    let status = process.wait().map_err(io_error)?;
    let stdout: Value = serde_json::from_slice(&stdout).unwrap_or_default();
    if status.success() {
        return Ok(stdout);
    }
    let Failure { code, msg } = Failure::deserialize(stdout).unwrap_or_default();
    let reason = msg.as_deref().unwrap_or("no error message");
    let message = format!("IPAM plugin `{plugin}` failed on {command}: {reason}");
    Err(CniError::from_ipam(code, message))
}

fn find_plugin(plugin: &str, path: &str) -> Result<PathBuf> {
    // The configuration's `ipam.type` must be a file name, not a path.
    let mut directories = env::split_paths(path).filter(|_| !plugin.contains('/'));
    let executable = directories
        .find_map(|directory| Some(directory.join(plugin)).filter(|file| file.is_file()));
    let not_found = || format!("IPAM plugin `{plugin}` not found in CNI_PATH ({path})");
    executable.ok_or_else(|| Code::InvalidConfig.error(not_found()))
}
