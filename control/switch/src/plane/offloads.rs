//! Receive offloads that hide information from AF_XDP: VLAN stripping, which takes the tag out of
//! the frame, and LRO and hardware GRO, which merge frames without reporting the segment size.

use netdev::ethtool::{self, MERGING, TAG_INSERTION, TAG_STRIPPING};
use netdev::netlink::Link;

use super::device_settings::{DeviceKey, DeviceSettings, Located, turn_off};
use super::io_backend::IoBackendError;

/// A device whose receive offloads [`DeviceSettings`] leaves off while an I/O backend holds this.
#[derive(Debug)]
pub struct DisabledOffloads(pub(super) DeviceKey);

/// The first of the ethtool features `names` that is on and cannot be turned off. The device must
/// be in the current namespace.
pub(super) fn find_fixed_on(link: &Link, names: &[&str]) -> Result<Option<String>, IoBackendError> {
    let mut features = ethtool::features(&link.name)?.into_iter();
    let fixed_feature = features
        .find(|feature| feature.active && !feature.changeable && names.contains(&&*feature.name));
    Ok(fixed_feature.map(|feature| feature.name))
}

impl DisabledOffloads {
    /// Disables VLAN stripping, and fails if it stays on.
    pub(super) fn disable_vlan_stripping(
        settings: &DeviceSettings,
        device: Located<'_>,
    ) -> Result<Self, IoBackendError> {
        let link = device.link;
        settings.remember_features(device, &TAG_STRIPPING)?;
        // The kernel and some drivers turn these off when a program is attached, and leave them so.
        settings.remember_features(device, &MERGING)?;
        turn_off(link, &TAG_STRIPPING)?;
        if !ethtool::active(&link.name, &TAG_STRIPPING)?.is_empty() {
            return Err(IoBackendError::Tags(link.name.clone()));
        }
        if link.kind.as_deref() == Some("veth") {
            let device = &link.name;
            let off = TAG_INSERTION.join(", ");
            tracing::info!(
                device,
                off,
                "turn these offloads off at the veth's peer, or its VLAN tags are lost"
            );
        }
        Ok(Self(device.id))
    }
}
