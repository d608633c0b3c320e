//! Removes the endpoints of containers that ended while heddle was down, so that no service offers
//! them. A CNI runtime or Podman need not report those after a reboot, and may then give the path
//! of a namespace to another container. Docker reports them only once its engine runs again.

use std::collections::BTreeSet;

use config::container::{is_attachment, is_of_docker};
use model::device_location::DeviceLocation;
use model::store::{State, Store};
use model::{Stored, ipam};
use netdev::netlink::Netlink;
use netdev::netns::Netns;

use crate::kind::Kind;

/// Removes them from `stored` and from the store, with their addresses and published ports.
/// `instance` is the prefix of the devices' aliases.
pub(crate) fn remove_dead(
    store: &mut Store,
    stored: &mut State,
    has_rebooted: bool,
    instance: &str,
) {
    let dead_endpoint = |device: &DeviceLocation| {
        let name = device.alias.strip_prefix(instance)?;
        (is_attachment(name) && is_dead(device, has_rebooted)).then(|| name.to_owned())
    };
    let mut names: BTreeSet<_> = stored.sites.iter().filter_map(dead_endpoint).collect();
    // Within one boot, a container's namespace may be hidden in the engine's mount namespace.
    if has_rebooted {
        let dead = stored.objects.iter().filter(|it| is_dead_docker_endpoint(it, instance));
        names.extend(dead.map(|object| object.name().to_owned()));
    }
    if names.is_empty() {
        return;
    }
    let belongs_to_them = |object: &mut Stored| match object {
        Stored::Endpoint(_) => names.contains(object.name()),
        // The service of a published port has its endpoint's name and a number.
        Stored::Service(_) => {
            object.name().rsplit_once('-').is_some_and(|(endpoint, _)| names.contains(endpoint))
        }
        _ => false,
    };
    let objects = stored.objects.extract_if(.., belongs_to_them);
    let edits: Vec<_> =
        objects.map(|object| Kind::of_object(&object).removal_edit(object.name())).collect();
    let leases = stored.leases.extract_if(.., |record| {
        record.lease.as_ref().is_some_and(|lease| names.contains(&lease.owner))
    });
    let releases: Vec<_> = leases.map(|record| ipam::Record { lease: None, ..record }).collect();
    match store.write(&releases, &edits) {
        Ok(()) => {
            tracing::info!(count = names.len(), "removed the endpoints of containers that are gone")
        }
        Err(error) => {
            tracing::warn!(%error, "cannot store the removal of dead containers' endpoints")
        }
    }
}

/// The engine moves the device, so the store has no location for it.
fn is_dead_docker_endpoint(object: &Stored, instance: &str) -> bool {
    let name = object.name();
    let is_missing_in = |netns: &str| {
        let alias = format!("{instance}{name}");
        is_dead(&DeviceLocation { netns: netns.into(), name: String::new(), alias }, true)
    };
    matches!(object, Stored::Endpoint(body)
        if is_of_docker(name) && body["netns"].as_str().is_none_or(is_missing_in))
}

/// Within one boot a missing device proves nothing, since `heddle stop --detach` removes those of
/// running containers.
fn is_dead(device: &DeviceLocation, has_rebooted: bool) -> bool {
    let netns = match Netns::open(&device.netns) {
        Ok(netns) => netns,
        Err(error) => return error.is_gone(),
    };
    if !has_rebooted {
        return false;
    }
    let Ok(Ok(links)) = netns.within(|| Netlink::open()?.links()) else { return false };
    links.iter().all(|link| link.alias.as_ref() != Some(&device.alias))
}
