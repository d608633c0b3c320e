//! Receive offloads that hide information from AF_XDP: VLAN stripping, which takes the tag out of
//! the frame, and LRO and hardware GRO, which merge frames without reporting the segment size.

use dataplane::device::ethtool::{self, MERGING, TAG_INSERTION, TAG_STRIPPING};
use dataplane::device::netlink::{Link, Netlink};

use super::io_backend::IoBackendError;

/// What was turned off at a device.
#[derive(Debug)]
pub struct TurnedOff {
    index: u32,
    features: Vec<&'static str>,
}

/// Those of `names` that a device in this namespace has on, and does not allow to change.
///
/// # Errors
///
/// [`IoBackendError::Ethtool`] when the kernel refuses.
pub(super) fn fixed_on(link: &Link, names: &[&str]) -> Result<Option<String>, IoBackendError> {
    let mut features = ethtool::features(&link.name)?.into_iter();
    let fixed = features.find(|one| one.active && !one.changeable && names.contains(&&*one.name));
    Ok(fixed.map(|feature| feature.name))
}

impl TurnedOff {
    /// Turns VLAN stripping off at a device in this namespace. If the device was `adopted` from an
    /// earlier process, that has turned it off, and it is restored as well.
    ///
    /// # Errors
    ///
    /// [`IoBackendError::Tags`] if it stays on; [`IoBackendError::Ethtool`] when the kernel refuses.
    pub(super) fn vlan_stripping(link: &Link, adopted: bool) -> Result<Self, IoBackendError> {
        let mut off = Self { index: link.index, features: Vec::new() };
        off.add(link, &TAG_STRIPPING)?;
        if !ethtool::active(&link.name, &TAG_STRIPPING)?.is_empty() {
            off.put_back();
            return Err(IoBackendError::Tags(link.name.clone()));
        }
        if link.kind.as_deref() == Some("veth") {
            let (device, off) = (&link.name, TAG_INSERTION.join(", "));
            tracing::info!(
                device,
                off,
                "turn these offloads off at the veth's peer, or its VLAN tags are lost"
            );
        }
        if adopted {
            off.features = TAG_STRIPPING.to_vec();
        }
        Ok(off)
    }

    /// Turns LRO and hardware GRO off as well. Returns whether any of them was on.
    ///
    /// # Errors
    ///
    /// [`IoBackendError::Ethtool`] when the kernel refuses.
    pub(super) fn merging(&mut self, link: &Link) -> Result<bool, IoBackendError> {
        self.add(link, &MERGING)
    }

    fn add(&mut self, link: &Link, names: &[&'static str]) -> Result<bool, IoBackendError> {
        let on = ethtool::active(&link.name, names)?;
        if !on.is_empty() {
            ethtool::switch(&link.name, &on, false)?;
            tracing::info!(
                device = link.name,
                off = on.join(", "),
                "offloads turned off for AF_XDP"
            );
        }
        self.features.extend(&on);
        Ok(!on.is_empty())
    }

    /// Turns it on again, if the device is still there. It is called in the device's namespace.
    pub(super) fn put_back(&self) {
        let found = Netlink::open().and_then(|mut netlink| netlink.link_at(self.index));
        let Some(link) = found.ok().flatten().filter(|_| !self.features.is_empty()) else {
            return;
        };
        if let Err(error) = ethtool::switch(&link.name, &self.features, true) {
            tracing::warn!(device = link.name, %error, "cannot restore receive offloads");
        }
    }
}
