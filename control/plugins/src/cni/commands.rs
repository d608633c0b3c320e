//! The CNI commands: ADD, DEL, CHECK, GC and STATUS.

use client::objects::{EndpointSpec, Keys};
use config::container::pod_alias;
use ipnet::IpNet;
use serde_json::Value;

use super::arguments::StaticAddresses;
use super::attachments::{self, Attachments};
use super::dhcp;
use super::error::{Code, Result};
use super::ipam::{self, IpamResult, Route};
use super::request::{Bandwidth, NAME_PREFIX, Request, VALID_ATTACHMENTS};
use super::result::{ContainerSettings, Interface, IpConfig, parse_entries};
use super::sandbox::Sandbox;
use crate::network::security_keys;

pub(super) fn add(request: &Request) -> Result<Value> {
    request.reject_unknown_keys()?;
    let sandbox = sandbox_of(request)?;
    if sandbox.addresses()?.is_some() {
        let message =
            format!("CNI_IFNAME is `{}`, which already exists in the container", sandbox.device);
        return Err(Code::InvalidEnvironment.error(message));
    }
    let client = Attachments::connect(&request.api)?;
    let allocation =
        if request.uses_dhcp() { IpamResult::default() } else { ipam::allocate(request)? };
    attach(request, &client, &sandbox, allocation).inspect_err(|_| {
        _ = ipam::run_plugin(request, "DEL");
        _ = request.endpoint_name().and_then(|name| client.detach(&name));
    })
}

/// CNI DEL: removes the container's endpoint, if it still exists, and releases its addresses.
pub(super) fn delete(request: &Request) -> Result<()> {
    let (client, name) = (Attachments::connect(&request.api)?, request.endpoint_name()?);
    let release_ips = || ipam::run_plugin(request, "DEL").map(drop);
    if request.uses_dhcp() {
        // The DHCP release is sent through the container's device, so it must precede the device's removal.
        return release_ips().and(client.detach(&name));
    }
    client.detach(&name).and_then(|()| release_ips())
}

/// CHECK: verifies that the container still has what [`add`] configured.
pub(super) fn check(request: &Request) -> Result<()> {
    let sandbox = sandbox_of(request)?;
    let prev_result = request.config.prev_result.as_ref();
    let prev_result =
        prev_result.ok_or_else(|| Code::InvalidConfig.error("prevResult is missing"))?;
    Attachments::connect(&request.api)?.check_endpoint(&request.endpoint_name()?)?;
    let device = &sandbox.device;
    let no_device_error = || Code::Heddle.error(format!("the container has no device `{device}`"));
    let addresses = sandbox.addresses()?.ok_or_else(no_device_error)?;
    if let Some(lost) =
        expected_addresses(&sandbox, prev_result).find(|address| !addresses.contains(address))
    {
        return Err(Code::Heddle.error(format!("`{device}` has lost {lost}")));
    }
    // Only destinations are compared: other plug-ins may have changed the next hops.
    let routes = sandbox.with_device(|netlink, _| netlink.destinations())?.unwrap_or_default();
    let has_route = |dst: &IpNet| routes.contains(&(dst.network(), dst.prefix_len()));
    let expected_routes = parse_entries::<Route>(prev_result, "routes").into_iter().flatten();
    if let Some(lost) = expected_routes.map(|route| route.dst).find(|dst| !has_route(dst)) {
        return Err(Code::Heddle.error(format!("the container has lost its route to {lost}")));
    }
    ipam::run_plugin(request, "CHECK").map(drop)
}

/// CNI GC: removes the endpoints that the runtime does not list as valid attachments. An error does not stop the other removals.
pub(super) fn garbage_collect(request: &Request) -> Result<()> {
    let client = Attachments::connect(&request.api)?;
    let network = client.call(async |api| api.network(&request.config.name).await)?;
    let mut stale_names = network.unwrap_or_default().endpoints;
    stale_names.retain(|name| name.starts_with(&format!("{NAME_PREFIX}-")));
    match request.valid_endpoints()? {
        Some(valid) => stale_names.retain(|name| !valid.contains(name)),
        // `cnitool gc` sends no list of valid attachments, because it has already deleted all attachments that it knows.
        None if stale_names.is_empty() => {}
        None => {
            let message = format!(
                "{VALID_ATTACHMENTS} is missing, but network `{}` has containers",
                request.config.name
            );
            return Err(Code::InvalidConfig.error(message));
        }
    }
    let results = stale_names.iter().map(|name| client.detach(name));
    let results = results.chain([ipam::run_plugin(request, "GC").map(drop)]);
    let errors: Vec<_> = results.filter_map(|result| Some(result.err()?.to_string())).collect();
    if errors.is_empty() { Ok(()) } else { Err(Code::Heddle.error(errors.join("; "))) }
}

/// STATUS: fails if ADD cannot currently succeed.
pub(super) fn status(request: &Request) -> Result<()> {
    let check_daemon = || {
        let client = Attachments::connect(&request.api)?;
        let name = &request.config.name;
        match request.ipam_plugin() {
            Some(_) => client.call(async |api| api.network(name).await.map(drop)),
            None => client.call(async |api| api.check_addresses(name).await),
        }
    };
    check_daemon().map_err(|error| error.with_code(Code::NotAvailable))?;
    ipam::run_plugin(request, "STATUS").map(drop)
}

fn sandbox_of(request: &Request) -> Result<Sandbox> {
    Ok(Sandbox::new(request.env_var("CNI_NETNS")?, request.env_var("CNI_IFNAME")?))
}

/// The addresses that a CNI result lists for the container's device.
fn expected_addresses(sandbox: &Sandbox, result: &Keys) -> impl Iterator<Item = IpNet> {
    let interfaces = parse_entries::<Interface>(result, "interfaces");
    let is_on_device = move |ip: &IpConfig| {
        let interface = interfaces.get(ip.interface).and_then(Option::as_ref);
        interface
            .is_some_and(|entry| entry.name == sandbox.device && entry.sandbox == sandbox.netns)
    };
    parse_entries(result, "ips").into_iter().flatten().filter(is_on_device).map(|ip| ip.address)
}

fn attach(
    request: &Request,
    client: &Attachments,
    sandbox: &Sandbox,
    allocation: IpamResult,
) -> Result<Value> {
    let runtime = &request.config.runtime_config;
    let mappings = runtime.port_mappings.iter().flatten();
    let ports =
        attachments::ports_to_publish(mappings.map(|port| {
            (&*port.protocol, &*port.host_ip, (port.host_port, port.container_port), 1)
        }))?;
    let (keys, required) =
        (network_keys(request, &allocation), security_keys(request.network_keys()));
    let network = client.network(&request.config.name, &keys, &required)?;
    let cni_args = request.env_var("CNI_ARGS").unwrap_or_default();
    let static_addresses = StaticAddresses::of(&request.config, &cni_args, &network.subnets);
    let addresses: Vec<String> = match request.ipam_plugin() {
        Some(_) => allocation.ips.iter().map(|ip| ip.address.to_string()).collect(),
        None => static_addresses.ips,
    };
    let cni_arg = |key| cni_args.split(';').find_map(|pair| pair.strip_prefix(key));
    let pod = cni_arg("K8S_POD_NAMESPACE=").zip(cni_arg("K8S_POD_NAME="));
    let pod = pod.and_then(|(namespace, name)| pod_alias(namespace, name));
    let name = request.endpoint_name()?;
    let spec = EndpointSpec {
        name: &name,
        network: &request.config.name,
        kind: network.endpoint_kind(),
        netns: Some(&sandbox.netns),
        device: Some(&sandbox.device),
        address: Some(addresses),
        mac: static_addresses.mac.as_deref(),
        aliases: Some(
            pod.iter().chain(runtime.aliases.iter().flatten()).map(String::as_str).collect(),
        ),
        limits: runtime.bandwidth.as_ref().map(Bandwidth::limits).unwrap_or_default(),
        reuse: true,
        ..EndpointSpec::default()
    };
    let (network, endpoint, allocation) = if request.uses_dhcp() {
        dhcp::attach(request, client, network, spec)?
    } else {
        (network, client.attach(&spec)?, allocation)
    };
    client.publish(&network.name, &name, ports)?;
    let settings = ContainerSettings::new(&endpoint, &network, &allocation);
    // The daemon installs only default routes in the container, so the plug-in adds the others.
    let extra_routes = settings.routes.iter().filter(|route| route.dst.prefix_len() > 0);
    let mtu = sandbox.add_routes(&extra_routes.copied().collect::<Vec<_>>())?;
    let (name, netns) = (sandbox.device.clone(), sandbox.netns.clone());
    Ok(settings.into_result(
        request,
        Interface { name, sandbox: netns, mac: None, mtu: mtu.map(u64::from) },
    ))
}

/// The settings for creating the network. Subnets and gateways default to those of the IPAM result.
pub(super) fn network_keys(request: &Request, allocation: &IpamResult) -> Keys {
    let mut network = request.network_keys();
    attachments::set_subnets(&mut network, &allocation.ips);
    network
}
