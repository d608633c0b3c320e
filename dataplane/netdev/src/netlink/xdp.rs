//! Queries the XDP program that is attached to a device, whichever process attached it.

use derive_more::Display;
use netlink_packet_route::link::{LinkAttribute, LinkMessage, LinkXdp};

use super::{Error, Netlink};

/// Where in a device's receive path a program runs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Display)]
#[display(rename_all = "lowercase")]
pub enum Mode {
    /// In the driver (native XDP), before an skb is allocated.
    Driver,
    /// In the network stack (generic XDP), for drivers without XDP support.
    Skb,
    /// Offloaded to the NIC.
    Hardware,
}

/// The XDP program on a device. If several are attached in different modes, only one is reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AttachedProgram {
    /// The program ID, which is unique until the next boot.
    pub program: u32,
    /// The attach mode.
    pub mode: Mode,
}

impl Netlink {
    /// The XDP program on the device with this index, or `None` if it has none.
    ///
    /// # Errors
    /// `ENODEV` if there is no such device.
    pub fn xdp(&mut self, index: u32) -> Result<Option<AttachedProgram>, Error> {
        self.query_link_message(index, None).map(parse_attached)
    }
}

fn parse_attached(message: LinkMessage) -> Option<AttachedProgram> {
    let xdp_attrs = message.attributes.into_iter().find_map(|attribute| match attribute {
        LinkAttribute::Xdp(nested) => Some(nested),
        _ => None,
    })?;
    xdp_attrs.into_iter().find_map(|attribute| match attribute {
        LinkXdp::DrvProgId(program) => Some(AttachedProgram { program, mode: Mode::Driver }),
        LinkXdp::SkbProgId(program) => Some(AttachedProgram { program, mode: Mode::Skb }),
        LinkXdp::HwProgId(program) => Some(AttachedProgram { program, mode: Mode::Hardware }),
        _ => None,
    })
}
