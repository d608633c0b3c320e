//! The life cycle of the networks that heddle creates for Podman.
//!
//! Podman tells no plugin that it has removed a network. heddle marks the networks that it creates,
//! and deletes one when Podman deletes its file, or when Podman needs its name or subnet again. The
//! daemon refuses that while the network has endpoints or services.

use std::mem::MaybeUninit;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use client::AsyncClient;
use client::objects::{Keys, Network, NetworkSummary};
use config::container::PODMAN_PREFIX;
use ipnet::IpNet;
use netdev::netlink::Netlink;
use rustix::fs::inotify;
use tokio::io::unix::AsyncFd;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::super::attachments::Attachments;
use super::super::error::{Code, Result};

/// Where Podman keeps a file `NAME.json` for each network, unless `network_config_dir` is set.
pub const NETWORK_DIRECTORY: &str = "/etc/containers/networks";
/// The (table, key) of the daemon's record that marks a network as created for Podman. The value is
/// the network's name in Podman.
const OWNER_RECORD: (&str, &str) = ("heddle.podman", "network");
/// The interval between attempts to watch Podman's network directory while it does not exist.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Deletes the networks that Podman removes, through the API at `api`. Never returns, unless
/// inotify fails.
pub async fn watch_removals(api: PathBuf) {
    if let Err(error) = watch_directory(&api).await {
        tracing::warn!(%error, "cannot watch {NETWORK_DIRECTORY} for removed Podman networks");
    }
}

async fn watch_directory(api: &Path) -> io::Result<()> {
    while !Path::new(NETWORK_DIRECTORY).exists() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let flags = inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK;
    #[expect(deprecated, reason = "it is sound for an owned descriptor; its successor is unsafe")]
    let inotify_fd = AsyncFd::new(inotify::init(flags)?)?;
    loop {
        // Add the watch again each time, because the directory may have been deleted or replaced.
        _ = inotify::add_watch(&inotify_fd, NETWORK_DIRECTORY, inotify::WatchFlags::DELETE);
        let Ok(readiness) = timeout(RETRY_INTERVAL, inotify_fd.readable()).await else { continue };
        readiness?.clear_ready();
        let api = api.to_owned();
        let names = deleted_networks(inotify_fd.get_ref());
        let was_deleted = move |name: &str, _: &_| names.iter().any(|deleted| deleted == name);
        if let Err(error) =
            spawn_blocking(move || prune(&Attachments::connect(&api)?, was_deleted)).await?
        {
            tracing::warn!(%error, "cannot delete a network that Podman has removed");
        }
    }
}

fn deleted_networks(events: &OwnedFd) -> Vec<String> {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut names = Vec::new();
    let mut reader = inotify::Reader::new(events, &mut buffer);
    while let Ok(event) = reader.next() {
        let name = event.file_name().and_then(|file| file.to_str().ok()?.strip_suffix(".json"));
        names.extend(name.filter(|name| !has_network_file(name)).map(str::to_owned));
    }
    names
}

/// Deletes leftover networks that Podman has removed and whose name or subnets conflict with a new
/// network. Podman rejects duplicate names, so a network with the same name must be a leftover.
pub(super) fn prune_conflicts(client: &Attachments, name: &str, subnets: &[IpNet]) -> Result<()> {
    prune(client, |other, network| {
        other == name
            || subnets.iter().any(|subnet| network.overlaps(subnet)) && !has_network_file(other)
    })
}

fn prune(client: &Attachments, is_removed: impl Fn(&str, &NetworkSummary) -> bool) -> Result<()> {
    client.remove_stale(PODMAN_PREFIX)?;
    for network in client.call(AsyncClient::networks)? {
        let owner = client.call(async |api| api.record(&network.name, OWNER_RECORD).await)?;
        if owner.is_some_and(|name| is_removed(&name, &network))
            && let Err(error) = client.call(async |api| api.delete_network(&network.name).await)
        {
            tracing::warn!(%error, "keeping a network that Podman has removed");
        }
    }
    Ok(())
}

/// The requested keys, and those that only a new network gets.
pub(super) fn keys_for_creation(spec: &super::Network, settings: &super::Settings) -> Keys {
    let mut keys = settings.keys.clone();
    if *keys.entry("driver").or_insert("bridge".into()) != "overlay" {
        keys.entry("manage_devices").or_insert(false.into());
    }
    if let Some(name) = spec.network_interface.as_ref().filter(|_| settings.is_host_local()) {
        let name =
            settings.local_vlan.map_or_else(|| name.clone(), |vlan| format!("{name}.{vlan}"));
        if config::is_device(&name)
            && Netlink::open().is_ok_and(|netlink| netlink.index_of(&name).is_none())
        {
            keys.entry("bridge").or_insert(name.into());
        }
    }
    keys
}

/// Podman's own driver refuses such subnets.
pub(super) fn warn_of_overlaps(client: &Attachments, subnets: &[IpNet]) -> Result<()> {
    let is_free = free_subnet_test(client)?;
    for subnet in subnets.iter().filter(|subnet| !is_free(subnet)) {
        tracing::warn!(
            "{subnet} is already used on the host or by another network, so two containers or hosts may have one address"
        );
    }
    Ok(())
}

/// Returns a network, and creates it if necessary. A new network is marked for deletion together
/// with the Podman network `owner`, except if it may be shared: by other hosts (an overlay), or by
/// other Podman networks (selected with `-o name`).
pub(super) fn find_or_create(
    client: &Attachments,
    owner: &str,
    keys: &Keys,
    required: &Keys,
) -> Result<Network> {
    let name = keys["name"].as_str().unwrap_or_default();
    let is_new = match client.find_network(keys)? {
        Some(other) if other.name != name => return client.share(other, keys),
        existing => existing.is_none(),
    };
    let network = client.network(name, keys, required)?;
    if name != config::container::shortened(owner) {
        client.call(async |api| api.delete_record(name, OWNER_RECORD).await)?;
    } else if is_new
        && network.driver != "overlay"
        && let Err(error) = client.call(async |api| api.put_record(name, OWNER_RECORD, owner).await)
    {
        tracing::warn!(%error, "`podman network rm` will not remove heddle's network `{name}`");
    }
    Ok(network)
}

/// Returns a test for subnets that overlap no network of heddle or Podman and no route of the host.
fn free_subnet_test(client: &Attachments) -> Result<impl Fn(&IpNet) -> bool> {
    let networks = client.call(AsyncClient::networks)?;
    let routes = Netlink::open().and_then(|mut netlink| netlink.destinations());
    let routes = routes.map_err(|error| Code::Io.error(error))?.into_iter();
    // Ignore prefixes shorter than /8: they are default routes, or the two /1 routes with which a
    // VPN overrides the default route.
    let routes = routes.filter(|(_, length)| *length >= 8);
    let routes = routes.filter_map(|(address, length)| IpNet::new(address, length).ok());
    let used_subnets: Vec<IpNet> = routes.chain(podman_subnets()).collect();
    Ok(move |subnet: &IpNet| {
        !networks.iter().any(|network| network.overlaps(subnet))
            && !used_subnets.iter().any(|other| other.contains(subnet) || subnet.contains(other))
    })
}

/// The first free /24 of Podman's default pools, or else of 172.16.0.0/16.
pub(super) fn free_subnet(client: &Attachments) -> Result<IpNet> {
    let is_free = free_subnet_test(client)?;
    let first_octets = (89..=255).map(|second| (10, second)).chain([(172, 16)]);
    let addresses =
        first_octets.flat_map(|(a, b)| (0..=255).map(move |c| Ipv4Addr::new(a, b, c, 0)));
    let subnet = addresses.map(|address| IpNet::new_assert(address.into(), 24)).find(is_free);
    subnet.ok_or_else(|| Code::InvalidConfig.error("no subnet is free; name one with --subnet"))
}

/// The subnets in all of Podman's network files. The host's routes are not enough, because a bridge
/// without containers has no route.
fn podman_subnets() -> impl Iterator<Item = IpNet> {
    let files = fs::read_dir(NETWORK_DIRECTORY).into_iter().flatten().flatten();
    let texts = files.filter_map(|file| fs::read_to_string(file.path()).ok());
    let networks = texts.filter_map(|text| super::read::<super::Network>(&text).ok());
    networks.flat_map(|network| network.subnet_prefixes())
}

fn has_network_file(name: &str) -> bool {
    Path::new(&format!("{NETWORK_DIRECTORY}/{name}.json")).exists()
}
