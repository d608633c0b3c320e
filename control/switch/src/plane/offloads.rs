//! Receive offloads that hide information from AF_XDP: VLAN stripping, which takes the tag out of
//! the frame, and LRO and hardware GRO, which merge frames without reporting the segment size.

use netdev::ethtool::{self, MERGING, TAG_INSERTION, TAG_STRIPPING};
use netdev::netlink::{Link, Netlink};

use super::io_backend::IoBackendError;

/// The offload features that heddle has disabled on a device.
#[derive(Debug)]
pub struct DisabledOffloads {
    ifindex: u32,
    features: Vec<&'static str>,
}

/// The first of the ethtool features `names` that is on and cannot be turned off. The device must
/// be in the current namespace.
pub(super) fn find_fixed_on(link: &Link, names: &[&str]) -> Result<Option<String>, IoBackendError> {
    let mut features = ethtool::features(&link.name)?.into_iter();
    let fixed_feature = features
        .find(|feature| feature.active && !feature.changeable && names.contains(&&*feature.name));
    Ok(fixed_feature.map(|feature| feature.name))
}

impl DisabledOffloads {
    /// Disables VLAN stripping on a device in the current namespace, and fails if it stays on. With
    /// `adopted`, the previous process is assumed to have disabled it, so it is restored later even
    /// if it is already off.
    pub(super) fn disable_vlan_stripping(
        link: &Link,
        adopted: bool,
    ) -> Result<Self, IoBackendError> {
        let mut disabled = Self { ifindex: link.index, features: Vec::new() };
        disabled.disable(link, &TAG_STRIPPING)?;
        if !ethtool::active(&link.name, &TAG_STRIPPING)?.is_empty() {
            disabled.restore();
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
        if adopted {
            disabled.features = TAG_STRIPPING.to_vec();
        }
        Ok(disabled)
    }

    /// Disables LRO and hardware GRO too. Returns whether either was on.
    pub(super) fn disable_merging(&mut self, link: &Link) -> Result<bool, IoBackendError> {
        self.disable(link, &MERGING)
    }

    fn disable(&mut self, link: &Link, names: &[&'static str]) -> Result<bool, IoBackendError> {
        let active_features = ethtool::active(&link.name, names)?;
        if !active_features.is_empty() {
            ethtool::switch(&link.name, &active_features, false)?;
            let off = active_features.join(", ");
            tracing::info!(device = link.name, off, "offloads turned off for AF_XDP");
        }
        self.features.extend(&active_features);
        Ok(!active_features.is_empty())
    }

    /// Enables the features again, if the device still exists. Call it in the device's namespace.
    pub(super) fn restore(&self) {
        let result = Netlink::open().and_then(|mut netlink| netlink.link_at(self.ifindex));
        let Some(link) = result.ok().flatten().filter(|_| !self.features.is_empty()) else {
            return;
        };
        if let Err(error) = ethtool::switch(&link.name, &self.features, true) {
            tracing::warn!(device = link.name, %error, "cannot restore receive offloads");
        }
    }
}
