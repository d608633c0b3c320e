//! API operations shared by CNI and netavark: a container's network, endpoint and published ports.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread;

use aws_lc_rs::digest::{SHA256, digest};
use client::objects::{Endpoint, EndpointSpec, HostPort, Keys, Network, Port, PortState};
use client::{AsyncClient, Client};
use config::container::CNI_PREFIX;
use config::service::PortSyntaxError;
use serde_json::json;

use super::error::{Code, Result};
use super::ipam::Ip;
use super::networks::RECORD_TABLE;
use super::placeholder;
use super::sandbox::Sandbox;
use crate::{network, publish, segment};

/// A blocking API client that attaches containers to networks and detaches them.
#[derive(Debug)]
pub(super) struct Attachments {
    client: Client,
    lock_path: PathBuf,
}

/// How many characters of the container ID an endpoint's name includes. It is long because some IDs
/// start with a shared group name.
const ID_PREFIX_LEN: usize = 20;

/// The endpoint name for a container's device: a readable prefix and a unique hash.
pub(super) fn endpoint_name(prefix: &str, container: &str, device: &str) -> String {
    let digest = digest(&SHA256, format!("{container}/{device}").as_bytes());
    let hash: String = digest.as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    let is_allowed = |letter: &char| letter.is_ascii_alphanumeric() || "_.-".contains(*letter);
    let id_prefix: String = container.chars().filter(is_allowed).take(ID_PREFIX_LEN).collect();
    format!("{prefix}-{id_prefix}-{hash}")
}

impl Attachments {
    /// Connects to the daemon at `api`. Failure is temporary: the daemon may be starting.
    pub(super) fn connect(api: &Path) -> Result<Self> {
        let connect_error = |error| {
            let message =
                format!("cannot connect to heddle at {}: {error}; is it running?", api.display());
            Code::TryAgainLater.error(message)
        };
        UnixStream::connect(api).map_err(connect_error)?;
        Ok(Self { client: Client::new(api)?, lock_path: api.with_extension("plugin-lock") })
    }

    /// Waits until no other plugin process changes networks or chooses addresses, and excludes them
    /// until the file is dropped. `None` if the socket's directory is read-only; the daemon then
    /// refuses the later of two conflicting requests.
    pub(super) fn lock(&self) -> Option<File> {
        let file =
            File::options().append(true).create(true).mode(0o600).open(&self.lock_path).ok()?;
        file.lock().ok().map(|()| file)
    }

    /// The network that `keys` name, or else the one that they must [share](segment). Docker
    /// removes its networks whoever uses them.
    pub(super) fn find_network(&self, keys: &Keys) -> Result<Option<Network>> {
        self.call(async |api| {
            if let Some(network) = api.network(keys["name"].as_str().unwrap_or_default()).await? {
                return Ok(Some(network));
            }
            Ok(segment::find(api, keys)
                .await?
                .filter(|network| !network.name.starts_with("docker-")))
        })
    }

    /// Extends another network by the subnets of `keys`.
    pub(super) fn share(&self, network: Network, keys: &Keys) -> Result<Network> {
        segment::check_shareable(&network, keys)
            .map_err(|error| Code::InvalidConfig.error(error))?;
        self.call(async |api| segment::add_subnets(api, network, keys).await)
    }

    /// Returns the network `name`, and creates it from `keys` if it does not exist. Fails if its
    /// settings differ from `required`.
    pub(super) fn network(&self, name: &str, keys: &Keys, required: &Keys) -> Result<Network> {
        let existing = self.call(async |api| {
            if let Some(network) = api.network(name).await? {
                return Ok(network);
            }
            let mut keys = keys.clone();
            network::prefer_offload(api, &mut keys).await?;
            match api.create_network(&keys).await {
                // If creation failed, a concurrent plugin process may have created the network
                // first.
                Err(error) => api.network(name).await.ok().flatten().ok_or(error),
                created => created,
            }
        });
        let existing = existing.map_err(|error| error.with_code(Code::InvalidConfig))?;
        network::check_matches(&existing, required)
            .map_err(|error| Code::InvalidConfig.error(error))?;
        Ok(existing)
    }

    pub(super) fn call<T>(
        &self,
        request: impl AsyncFnOnce(&AsyncClient) -> Result<T, client::Error>,
    ) -> Result<T> {
        Ok(self.client.block_on(request(self.client.heddle()))?)
    }

    /// Creates an endpoint, and fails unless the switch could open its device. On failure, the
    /// endpoint is removed again.
    pub(super) fn attach(&self, spec: &EndpointSpec<'_>, rules: &Keys) -> Result<Endpoint> {
        // First remove old published ports: their services remain if an administrator has deleted
        // the endpoint.
        self.call(async |api| publish::unpublish(api, spec.name).await)?;
        let result = self.call(async |api| match api.create_endpoint_with(spec, rules).await {
            // A stale endpoint may have this name, for example from before a reboot.
            Err(client::Error::Rejected { status, .. }) if status.is_client_error() => {
                remove_endpoint(api, spec.name).await?;
                api.create_endpoint_with(spec, rules).await
            }
            result => result,
        });
        let result = result.and_then(|status| match status.waiting {
            Some(reason) => Err(Code::Heddle.error(reason)),
            None => Ok(status.endpoint),
        });
        result.inspect_err(|_| _ = self.detach(spec.name))
    }

    pub(super) fn publish(&self, network: &str, name: &str, ports: Vec<HostPort>) -> Result<()> {
        self.call(async |api| {
            if ports.is_empty() || publish::warn_if_ignored(api.network(network).await?, name) {
                return Ok(());
            }
            for (index, port) in ports.into_iter().enumerate() {
                api.create_service(&publish::service(network, name, index, port)).await?;
            }
            Ok(())
        })
    }

    /// Removes an endpoint and its services, if they exist.
    pub(super) fn detach(&self, name: &str) -> Result<()> {
        thread::scope(|scope| {
            // Each removal of a device waits for the kernel, so they overlap.
            let placeholder = scope.spawn(|| placeholder::remove(name));
            self.call(async |api| remove_endpoint(api, name).await)?;
            if let Ok(Err(error)) = placeholder.join() {
                tracing::warn!(%error, "cannot remove the placeholder of `{name}`");
            }
            Ok(())
        })
    }

    /// Removes the CNI endpoints but `own_name` whose namespaces have ended. Returns whether there
    /// were any. Only those beside the namespace of `sandbox` are examined, since this process may
    /// not see other directories.
    pub(super) fn remove_dead_attachments(
        &self,
        sandbox: &Sandbox,
        own_name: &str,
    ) -> Result<bool> {
        let top_directory =
            |path: &str| Path::new(path.trim_end_matches("/ns/net")).parent().map(Path::to_owned);
        let is_candidate = |port: &Port| port.name.starts_with(CNI_PREFIX) && port.name != own_name;
        let mut has_removed_any = false;
        for port in self.call(AsyncClient::ports)?.into_iter().filter(is_candidate) {
            let endpoint = self.call(async |api| api.endpoint_details(&port.name).await)?;
            let Some(netns) = endpoint.and_then(|endpoint| endpoint.netns) else { continue };
            if top_directory(&netns) == top_directory(&sandbox.netns)
                && Sandbox::lacks_endpoint(&netns, &port.name)
            {
                self.detach(&port.name)?;
                has_removed_any = true;
            }
        }
        Ok(has_removed_any)
    }

    /// Removes the endpoints with this name prefix whose namespaces are gone: runtimes send no
    /// teardown for containers lost in a reboot.
    pub(super) fn remove_stale(&self, prefix: &str) -> Result<()> {
        let ports = self.call(AsyncClient::ports)?;
        let is_netns_gone = |netns: &str| netns.starts_with('/') && !Path::new(netns).exists();
        let ports = ports.iter().filter(|port| port.netns.as_deref().is_some_and(is_netns_gone));
        let mut stale_ports = ports.filter(|port| port.name.starts_with(prefix));
        stale_ports.try_for_each(|port| self.detach(&port.name))
    }

    /// Fails, with the daemon's reason, unless the switch is forwarding the endpoint's frames.
    pub(super) fn check_endpoint(&self, name: &str) -> Result<()> {
        let ports = self.call(AsyncClient::ports)?;
        let message = match ports.into_iter().find(|port| port.name == name) {
            Some(port) if port.state == PortState::Serving => return Ok(()),
            Some(port) => port.reason.unwrap_or_else(|| format!("endpoint `{name}` is not served")),
            None => format!("heddle has no endpoint `{name}`"),
        };
        Err(Code::Heddle.error(message))
    }
}

async fn remove_endpoint(api: &AsyncClient, endpoint: &str) -> Result<(), client::Error> {
    publish::unpublish(api, endpoint).await?;
    let Some(details) = api.endpoint_details(endpoint).await? else {
        return api.delete_endpoint(endpoint).await;
    };
    api.delete_endpoint(endpoint).await?;
    api.delete_record(&details.network, (RECORD_TABLE, endpoint)).await
}

/// Sets a network's subnets and gateways from IPAM addresses, unless they are configured. If `ips`
/// is empty, the cluster allocates a subnet.
pub(super) fn set_subnets(network: &mut Keys, ips: &[Ip]) {
    if ips.is_empty() {
        return;
    }
    let is_first_of_subnet = |(index, ip): &(usize, &Ip)| {
        ips[..*index].iter().all(|earlier| earlier.address.trunc() != ip.address.trunc())
    };
    let ips: Vec<_> = ips.iter().enumerate().filter(is_first_of_subnet).map(|(_, ip)| ip).collect();
    let subnets = ips.iter().map(|ip| json!(ip.address.trunc())).collect();
    network.entry("subnets").or_insert(subnets);
    network::set_gateways(network, &ips.iter().filter_map(|ip| ip.gateway).collect::<Vec<_>>());
}

/// A port mapping from the container runtime: (protocol, host address, (first host port, first
/// container port), number of ports).
pub(super) type RuntimeMapping<'m> = (&'m str, &'m str, (u16, u16), u16);

/// Merges the container runtime's port mappings into the port ranges to publish.
pub(super) fn ports_to_publish<'m>(
    runtime_mappings: impl Iterator<Item = RuntimeMapping<'m>>,
) -> Result<Vec<HostPort>> {
    let syntax_error =
        |message: PortSyntaxError| Code::UnsupportedField.error(format!("port mapping: {message}"));
    let mut mappings = publish::Mappings::default();
    for (protocol, address, ports, count) in runtime_mappings {
        let protocol = if protocol.is_empty() { "tcp" } else { protocol };
        let address = publish::parse_host_ip(address).map_err(syntax_error)?;
        mappings.add(&protocol.to_ascii_lowercase(), address, ports, count);
    }
    mappings.coalesce().map_err(syntax_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_and_gateways_are_derived_from_ipam_addresses() {
        let ip = |address: &str, gateway: &str| Ip {
            address: address.parse().unwrap(),
            gateway: gateway.parse().ok(),
        };
        let mut network = Keys::new();
        set_subnets(&mut network, &[]);
        assert_eq!(json!(network), json!({}));
        set_subnets(&mut network, &[ip("10.66.0.7/24", "10.66.0.254"), ip("fd00:66::7/64", "")]);
        let expected = json!({
            "subnets": ["10.66.0.0/24", "fd00:66::/64"],
            "gateway": ["10.66.0.254"],
        });
        assert_eq!(json!(network), expected);
        // With a parent device, the gateway is the LAN's router.
        let mut network = Keys::from_iter([("parent".to_owned(), json!("eth1"))]);
        set_subnets(&mut network, &[ip("10.66.0.7/24", "10.66.0.254")]);
        let expected = json!({
            "parent": "eth1", "subnets": ["10.66.0.0/24"], "reserved": { "router": "10.66.0.254" },
        });
        assert_eq!(json!(network), expected);
    }

    #[test]
    fn endpoint_names_are_short_and_unique() {
        let id = "c0ffee0123456789".repeat(4);
        let name_of = |device| endpoint_name("cni", &id, device);
        assert!(name_of("eth0").starts_with("cni-c0ffee0123456789c0ff-"));
        assert_eq!(name_of("eth0").len(), 41);
        assert_ne!(name_of("eth0"), name_of("eth1"));
        assert_ne!(name_of("eth0"), endpoint_name("cni", &format!("{id}0"), "eth0"));
    }
}
