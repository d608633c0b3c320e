//! Detects and describes a device whose MTU is too small for its networks.

use std::fmt;

use dataplane::ids::Mtu;

/// A device whose MTU is smaller than that of a network on it. heddle does not change the MTU,
/// since the device belongs to the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MtuMismatch {
    /// The device's MTU, in bytes.
    pub device: u32,
    /// The largest MTU that a network needs, including the outer headers of overlays.
    pub networks: Mtu,
    /// The names of the overlay networks that need this MTU. Their senders get ICMP errors for
    /// oversized packets.
    pub overlays: Option<String>,
}

impl MtuMismatch {
    pub(super) fn check(device: u32, networks: Mtu) -> Option<Self> {
        (device < u32::from(networks.bytes())).then_some(Self { device, networks, overlays: None })
    }
}

impl fmt::Display for MtuMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { device, networks, overlays } = self;
        match overlays {
            None => write!(
                f,
                "its MTU is {device}, its network's is {networks}: larger packets are dropped"
            ),
            Some(names) => write!(
                f,
                "its MTU is {device}, and packets of the networks {names} need {networks}: larger \
                 ones are refused"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_has_the_device_mtu_and_the_required_mtu() {
        assert_eq!(MtuMismatch::check(1500, Mtu::ETHERNET), None);
        assert_eq!(MtuMismatch::check(9000, Mtu::ETHERNET), None);
        let overlays = Some("web db".to_owned());
        let underlay = MtuMismatch { overlays, ..MtuMismatch::check(1400, Mtu::ETHERNET).unwrap() };
        assert_eq!(
            underlay.to_string(),
            "its MTU is 1400, and packets of the networks web db need 1500: larger ones are refused"
        );
        let message = MtuMismatch::check(1499, Mtu::ETHERNET).unwrap().to_string();
        assert_eq!(message, "its MTU is 1499, its network's is 1500: larger packets are dropped");
    }
}
