//! Attaches flow offload's tc programs to parents and to ports of kind `device`. These devices
//! belong to the host, so heddle records its changes in marker files next to the BPF pins, which lets a later process undo
//! them.

use std::fs;

use dataplane::flows::{DeviceId, Hook};
use dataplane::ids::PortId;
use dataplane::port::af_packet::socket::{Frames, replace_filter};
use netdev::netlink::{Link, Netlink};

use super::{AttachError, OffloadContext};
use crate::plane::OffloadPrograms;

/// The marker file of a parent on which heddle has set `IFF_PROMISC`. A socket's promiscuous
/// membership would end with the process, and the NIC would then drop the frames of offloaded
/// flows.
const PROMISCUOUS_MARKER: &str = "promiscuous";
/// The marker file of a device to which a tc program is attached.
const PARENT_MARKER: &str = "parent";

/// Attaches the tc program to a device, and the filter to its sockets.
pub(super) fn attach(
    context: &OffloadContext<'_>,
    port: PortId,
    link: &Link,
    hook: Hook,
) -> Result<Option<DeviceId>, AttachError> {
    let Some(device) = DeviceId::parent(link.index).filter(|_| link.is_ethernet) else {
        return Ok(None);
    };
    let programs = context.programs;
    let offload = context.resources.offload();
    let mut netlink = Netlink::open()?;
    let marker_dir = offload.record_dir().join(link.index.to_string());
    fs::create_dir_all(marker_dir.join(PARENT_MARKER))?;
    programs.attach_first(&mut netlink, link.index, hook, offload.tc_handle())?;
    let (frames, filter) = match hook {
        Hook::Parent => (Frames::ForOthers, programs.parent_filter()?),
        _ => (Frames::All, programs.device_filter()?),
    };
    if hook == Hook::Parent && !netlink.is_promiscuous(link.index)? {
        fs::create_dir_all(marker_dir.join(PROMISCUOUS_MARKER))?;
        netlink.set_promiscuous(link.index, true)?;
    }
    for worker in &context.workers.handles {
        for socket in worker.ask(move |worker| worker.engine().descriptors(port))?? {
            replace_filter(socket, frames, filter).map_err(std::io::Error::from)?;
        }
    }
    Ok(Some(device))
}

/// Undoes heddle's changes to every recorded device that is not among `parents`.
pub(in crate::plane) fn release_old_parents(offload: &OffloadPrograms, parents: &[u32]) {
    let entries = fs::read_dir(offload.record_dir()).into_iter().flatten().flatten();
    let records =
        entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())));
    for (index, record) in records.filter(|(index, _)| !parents.contains(index)) {
        let release = || {
            if record.join(PROMISCUOUS_MARKER).exists() {
                Netlink::open()?.set_promiscuous(index, false)?;
            }
            Netlink::open()?.remove_classifiers(index, offload.tc_handle())
        };
        // Releasing can fail harmlessly, because the device or its tc filter may no longer exist.
        if let Err(error) = release() {
            tracing::debug!(%error, "cannot remove the offload program of a host device");
        }
        let _ = fs::remove_dir_all(record);
    }
}
