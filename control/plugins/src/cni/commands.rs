//! The CNI commands: ADD, DEL, CHECK, GC and STATUS.

use client::objects::{EndpointSpec, Keys, Network};
use config::Outside;
use config::container::pod_alias;
use ipnet::IpNet;
use serde_json::Value;

use super::arguments::StaticAddresses;
use super::attachments::{self, Attachments};
use super::error::{Code, Result};
use super::ipam::{self, IpamResult, Route};
use super::pools::{self, Pool};
use super::request::{Bandwidth, NAME_PREFIX, Request, VALID_ATTACHMENTS};
use super::result::{ContainerSettings, Interface, IpConfig, parse_entries};
use super::sandbox::Sandbox;
use super::{dhcp, networks, placeholder, rules};
use crate::network::is_managed;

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
    let result = attach(request, &client, &sandbox, &allocation).or_else(|error| {
        // A container that has ended without DEL may have the address, the namespace or a published
        // port.
        let has_removed_any = client.remove_dead_attachments(&sandbox, &request.endpoint_name()?);
        if has_removed_any == Ok(true) {
            attach(request, &client, &sandbox, &allocation)
        } else {
            Err(error)
        }
    });
    result.inspect_err(|_| {
        _ = ipam::run_plugin(request, "DEL");
        _ = request.endpoint_name().and_then(|name| client.detach(&name));
    })
}

/// CNI DEL: removes the container's endpoint, if it still exists, and releases its addresses.
pub(super) fn delete(request: &Request) -> Result<()> {
    let client = Attachments::connect(&request.api)?;
    let name = request.endpoint_name()?;
    let release_ips = || ipam::run_plugin(request, "DEL").map(drop);
    if request.uses_dhcp() {
        // The DHCP release is sent through the container's device, so it must precede the device's
        // removal.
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
    // Only destinations are compared: other plugins may have changed the next hops.
    let routes = sandbox.with_device(|netlink, _| netlink.destinations())?.unwrap_or_default();
    let has_route = |dst: &IpNet| routes.contains(&(dst.network(), dst.prefix_len()));
    let expected_routes = parse_entries::<Route>(prev_result, "routes").into_iter().flatten();
    if let Some(lost) = expected_routes.map(|route| route.dst).find(|dst| !has_route(dst)) {
        return Err(Code::Heddle.error(format!("the container has lost its route to {lost}")));
    }
    ipam::run_plugin(request, "CHECK").map(drop)
}

/// CNI GC: removes the endpoints that the runtime does not list as valid attachments. An error does
/// not stop the other removals.
pub(super) fn garbage_collect(request: &Request) -> Result<()> {
    let client = Attachments::connect(&request.api)?;
    let mut stale_names = endpoints_of(request, &client)?;
    match request.valid_endpoints()? {
        Some(valid) => stale_names.retain(|name| !valid.contains(name)),
        // `cnitool gc` sends no list of valid attachments, because it has already deleted all
        // attachments that it knows.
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

/// The endpoints of the configuration's containers. Other configurations may share their network.
fn endpoints_of(request: &Request, client: &Attachments) -> Result<Vec<String>> {
    let network = networks::find(request, client)?.unwrap_or_default();
    let mut names = Vec::new();
    for name in network.endpoints.iter().filter(|name| name.starts_with(&format!("{NAME_PREFIX}-")))
    {
        let owner = client
            .call(async |api| api.record(&network.name, (networks::RECORD_TABLE, name)).await)?;
        if *owner.as_ref().unwrap_or(&network.name) == request.network_name() {
            names.push(name.clone());
        }
    }
    Ok(names)
}

/// STATUS: fails if ADD cannot currently succeed.
pub(super) fn status(request: &Request) -> Result<()> {
    let check_daemon = || {
        let client = Attachments::connect(&request.api)?;
        let name = &request.network_name();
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
    allocation: &IpamResult,
) -> Result<Value> {
    let runtime = &request.config.runtime_config;
    let mappings = runtime.port_mappings.iter().flatten();
    let ports =
        attachments::ports_to_publish(mappings.map(|port| {
            (&*port.protocol, &*port.host_ip, (port.host_port, port.container_port), 1)
        }))?;
    let cni_args = request.env_var("CNI_ARGS").unwrap_or_default();
    let rule_keys = rules::endpoint_keys(&request.config, &cni_args)?;
    let lock = client.lock();
    let network = networks::prepare(request, client, allocation)?;
    // No other plugin process changes an overlay, and its addresses may take a while.
    let lock = lock.filter(|_| network.driver != "overlay");
    let network_name = network.name.clone();
    let is_shared = network_name != request.network_name();
    // Other configurations may add subnets to the network later.
    let has_all_addresses = is_shared
        || !is_managed(&network)
            && !request.network_keys().contains_key("subnets")
            && !allocation.ips.is_empty();
    let has_ipam = request.ipam_plugin().is_some();
    let static_addresses =
        StaticAddresses::of(&request.config, &cni_args, &network.subnets, has_ipam)?;
    let addresses: Vec<String> = match request.ipam_plugin() {
        Some(_) => allocation.ips.iter().map(|ip| ip.address.to_string()).collect(),
        None if is_shared && static_addresses.ips.is_empty() => {
            let pools = Pool::of_keys(&request.network_keys());
            pools::choose(client, &network, &pools, &[])?.iter().map(ToString::to_string).collect()
        }
        None => static_addresses.ips,
    };
    let cni_arg = |key| cni_args.split(';').find_map(|pair| pair.strip_prefix(key));
    let pod = cni_arg("K8S_POD_NAMESPACE=").zip(cni_arg("K8S_POD_NAME="));
    let pod = pod.and_then(|(namespace, name)| pod_alias(namespace, name));
    let name = request.endpoint_name()?;
    let derived_mac = config::derive_mac([], &name, 0).to_string();
    let spec = EndpointSpec {
        name: &name,
        network: &network_name,
        allocate: has_all_addresses.then_some(false),
        kind: network.endpoint_kind(),
        netns: Some(&sandbox.netns),
        device: Some(&sandbox.device),
        address: Some(addresses),
        mac: static_addresses.mac.as_deref().or(request.reference.mac.as_deref()),
        aliases: Some(
            pod.iter().chain(runtime.aliases.iter().flatten()).map(String::as_str).collect(),
        ),
        limits: runtime.bandwidth.as_ref().map(Bandwidth::limits).unwrap_or_default(),
        reuse: true,
        ..EndpointSpec::default()
    };
    let spec = if request.uses_dhcp() { dhcp::without_addresses(spec, &derived_mac) } else { spec };
    let endpoint = client.attach(&spec, &rule_keys)?;
    if is_shared {
        let record = (networks::RECORD_TABLE, name.as_str());
        client.call(async |api| {
            api.put_record(&network_name, record, &request.network_name()).await
        })?;
    }
    drop(lock);
    let settings = if request.uses_dhcp() {
        dhcp::lease(request, client, &network, &name)?
    } else {
        ContainerSettings::new(request, &endpoint, &network, allocation)
    };
    client.publish(&network_name, &name, ports)?;
    networks::warn_of_missing_routes(client, &network_name)?;
    configure_sandbox(request, client, sandbox, &network, settings)
}

/// Completes the container's device, and returns the result of ADD.
fn configure_sandbox(
    request: &Request,
    client: &Attachments,
    sandbox: &Sandbox,
    network: &Network,
    settings: ContainerSettings,
) -> Result<Value> {
    let mtu = sandbox.add_routes(&settings.routes_to_add)?;
    if request.reference.disable_container_interface {
        sandbox.with_device(|netlink, link| netlink.set_down(link.index))?;
    }
    let mut host_devices = Vec::from_iter(host_device(client, network)?);
    let attachment = placeholder::Attachment {
        network: request.config.name.clone(),
        container: request.env_var("CNI_CONTAINERID")?,
        device: sandbox.device.clone(),
    };
    let peer_index = sandbox.with_device(|netlink, link| netlink.peer_index(link.index))?.flatten();
    match attachment.create_placeholder(peer_index.unwrap_or(0)) {
        Ok(name) => host_devices.push(name),
        Err(error) => tracing::warn!(%error, "the plugins `bandwidth` and `tuning` cannot follow"),
    }
    let device = Interface {
        name: sandbox.device.clone(),
        sandbox: sandbox.netns.clone(),
        mac: None,
        mtu: mtu.map(u64::from),
    };
    Ok(settings.into_result(request, host_devices, device))
}

/// The network's device on the host, if it has one.
fn host_device(client: &Attachments, network: &Network) -> Result<Option<String>> {
    if let Some(bridge) = network.keys.get("bridge").and_then(Value::as_str) {
        return Ok(Some(bridge.to_owned()));
    }
    let port = client
        .call(async |api| api.endpoint_details(&Outside::host_port_name(&network.name)).await)?;
    Ok(port.and_then(|port| port.device))
}
