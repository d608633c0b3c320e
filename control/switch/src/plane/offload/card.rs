//! The offload programs of parents and of the underlay's device. These are the host's, so what heddle
//! puts on them is recorded beside the pins, for whichever process has to remove it.

use std::fs;

use dataplane::device::netlink::{Link, Netlink};
use dataplane::flows::{DeviceId, Programs};
use dataplane::ids::PortId;
use dataplane::sockopt;

use super::AttachError;
use crate::plane::{OffloadPrograms, Plane};

/// In a parent's record if heddle has set `IFF_PROMISC`. The sockets' own membership would end with
/// the process, and the card would then drop the frames of offloaded flows.
const PROMISCUOUS: &str = "promiscuous";
/// In a device's record while it has the programs of this role. One card can have both.
const PARENT: &str = "parent";
const UNDERLAY: &str = "underlay";

/// Attaches the tc program to a parent, and the filter to its sockets.
pub(super) fn attach_parent(
    plane: &Plane,
    programs: &Programs,
    (port, link): (PortId, &Link),
) -> Result<Option<DeviceId>, AttachError> {
    let Some(device) = DeviceId::parent(link.index).filter(|_| link.is_ethernet) else {
        return Ok(None);
    };
    let (own, mut netlink) = (plane.backstage.offload(), Netlink::open()?);
    let record = own.cards().join(link.index.to_string());
    fs::create_dir_all(record.join(PARENT))?;
    programs.attach_parent(&mut netlink, link.index, own.handle())?;
    if !netlink.is_promiscuous(link.index)? {
        fs::create_dir_all(record.join(PROMISCUOUS))?;
        netlink.set_promiscuous(link.index, true)?;
    }
    for worker in &plane.workers {
        for socket in worker.ask(move |worker| worker.engine().descriptors(port))?? {
            sockopt::attach_program(socket, programs.parent_filter()?)
                .map_err(std::io::Error::from)?;
        }
    }
    Ok(Some(device))
}

/// Attaches the programs of the path cache to the underlay's device.
pub(super) fn attach_underlay(
    own: &OffloadPrograms,
    programs: &Programs,
    index: u32,
) -> Result<(), AttachError> {
    fs::create_dir_all(own.cards().join(index.to_string()).join(UNDERLAY))?;
    Ok(programs.attach_underlay(&mut Netlink::open()?, index, own.handle())?)
}

/// Removes the programs from every recorded device, except those that `parents` and `underlay` need.
pub(in crate::plane) fn release_others(
    own: &OffloadPrograms,
    parents: &[u32],
    underlay: Option<u32>,
) {
    for record in fs::read_dir(own.cards()).into_iter().flatten().flatten() {
        let index = record.file_name().to_str().and_then(|name| name.parse().ok());
        let Some(index) = index else { continue };
        let (is_parent, is_underlay) = (parents.contains(&index), underlay == Some(index));
        let is_unused = !is_parent && !is_underlay;
        let take = |entry| fs::remove_dir(record.path().join(entry)).is_ok();
        let restore = || {
            if !is_parent && take(PROMISCUOUS) {
                Netlink::open()?.set_promiscuous(index, false)?;
            }
            if is_unused {
                Netlink::open()?.remove_classifiers(index, own.handle())
            } else if !is_parent && take(PARENT) {
                Netlink::open()?.remove_first_classifier(index, own.handle())
            } else if !is_underlay && take(UNDERLAY) {
                Netlink::open()?.remove_last_classifiers(index, own.handle())
            } else {
                Ok(())
            }
        };
        // The device or its filter may be gone.
        if let Err(error) = restore() {
            tracing::debug!(%error, "cannot remove the offload program of a host device");
        }
        if is_unused {
            let _ = fs::remove_dir_all(record.path());
        }
    }
}
