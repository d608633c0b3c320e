//! Receive offloads that hide information from AF_XDP: VLAN stripping, which takes the tag out of
//! the frame, and LRO and hardware GRO, which merge frames without reporting the segment size.

use netdev::ethtool::{self, Feature, MERGING, TAG_INSERTION, TAG_STRIPPING};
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

/// Whether the device has zero-copy once heddle has turned its offloads off; `None` if the kernel
/// does not report that. The device must be in the current namespace, and is not changed.
pub(super) fn zero_copy_without_merging(link: &Link) -> Result<Option<bool>, IoBackendError> {
    let reported = netdev::netlink::netdev::zero_copy(link.index)?;
    if reported != Some(false) {
        return Ok(reported);
    }
    // A driver need not report its name.
    let driver = ethtool::driver(&link.name).unwrap_or_default();
    Ok(Some(merging_hides_zero_copy(&driver, &ethtool::features(&link.name)?)))
}

/// mlx5 reports no XDP features while LRO or hardware GRO is on (`mlx5e_set_xdp_feature`). The
/// driver is recognised by name, because turning those off for a trial resets some other cards.
fn merging_hides_zero_copy(driver: &str, features: &[Feature]) -> bool {
    let merging = || features.iter().filter(|it| it.active && MERGING.contains(&&*it.name));
    driver == "mlx5_core" && merging().next().is_some() && merging().all(|it| it.changeable)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mlx5_gains_zero_copy_when_merging_is_turned_off() {
        let feature =
            |name: &str, active, changeable| Feature { name: name.to_owned(), active, changeable };
        let [on, off, fixed_on, fixed_off] =
            [(true, true), (false, true), (true, false), (false, false)];
        for (driver, lro, hardware_gro, expected) in [
            ("mlx5_core", on, fixed_off, true),
            ("mlx5_core", off, on, true),
            ("mlx5_core", off, off, false),
            ("mlx5_core", on, fixed_on, false),
            ("mlx5e_rep", on, off, false),
            ("virtio_net", fixed_off, on, false),
        ] {
            let features = [
                feature("rx-gro", true, true),
                feature("rx-lro", lro.0, lro.1),
                feature("rx-gro-hw", hardware_gro.0, hardware_gro.1),
            ];
            assert_eq!(
                merging_hides_zero_copy(driver, &features),
                expected,
                "{driver} {features:?}"
            );
        }
    }
}
