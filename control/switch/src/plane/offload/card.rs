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
    fs::create_dir_all(&record)?;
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
    fs::create_dir_all(own.cards().join(index.to_string()))?;
    Ok(programs.attach_underlay(&mut Netlink::open()?, index, own.handle())?)
}

/// Restores every recorded device but those with these indices.
pub(in crate::plane) fn release_others(own: &OffloadPrograms, kept: &[u32]) {
    for record in fs::read_dir(own.cards()).into_iter().flatten().flatten() {
        let index = record.file_name().to_str().and_then(|name| name.parse().ok());
        let Some(index) = index.filter(|index| !kept.contains(index)) else { continue };
        let restore = || {
            let mut netlink = Netlink::open()?;
            if record.path().join(PROMISCUOUS).exists() {
                netlink.set_promiscuous(index, false)?;
            }
            netlink.remove_classifiers(index, own.handle())
        };
        // The device or its filter may be gone.
        if let Err(error) = restore() {
            tracing::debug!(%error, "cannot remove the offload program of a host device");
        }
        let _ = fs::remove_dir_all(record.path());
    }
}
