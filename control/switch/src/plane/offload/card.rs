//! The offload programs of parents. These are the host's devices, so what heddle puts on them is
//! recorded beside the pins, for whichever process has to remove it.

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
/// In a device's record while it has the program of a parent.
const PARENT: &str = "parent";
/// In the record of an underlay's device to which commit 713f164 has attached programs.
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

/// Restores every recorded device that is not among `parents`. From the others it removes the programs
/// with which commit 713f164 bypasses the host's IP stack.
pub(in crate::plane) fn release_others(own: &OffloadPrograms, parents: &[u32]) {
    let entries = fs::read_dir(own.cards()).into_iter().flatten().flatten();
    let records =
        entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())));
    for (index, record) in records {
        let release = || {
            if parents.contains(&index) {
                let Ok(()) = fs::remove_dir(record.join(UNDERLAY)) else { return Ok(()) };
                return Netlink::open()?.remove_last_classifiers(index, own.handle());
            }
            if record.join(PROMISCUOUS).exists() {
                Netlink::open()?.set_promiscuous(index, false)?;
            }
            Netlink::open()?.remove_classifiers(index, own.handle())
        };
        // The device or its filter may be gone.
        if let Err(error) = release() {
            tracing::debug!(%error, "cannot remove the offload program of a host device");
        }
        if !parents.contains(&index) {
            let _ = fs::remove_dir_all(record);
        }
    }
}
