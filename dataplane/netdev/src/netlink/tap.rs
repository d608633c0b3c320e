//! Reads who may open a TAP device, and how.

use netlink_packet_core::Nla;
use netlink_packet_route::link::{InfoData, LinkAttribute, LinkInfo};

use super::{Error, Netlink};

/// Attributes of `linux/if_link.h`.
const IFLA_TUN_OWNER: u16 = 1;
const IFLA_TUN_GROUP: u16 = 2;
const IFLA_TUN_MULTI_QUEUE: u16 = 7;

/// The conditions for opening a TAP. A process without `CAP_NET_ADMIN` must match the user and the
/// group, where they are set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TapAccess {
    /// The user's ID.
    pub user: Option<u32>,
    /// The group's ID.
    pub group: Option<u32>,
    /// Whether it must be opened with `IFF_MULTI_QUEUE`. If not, it must be opened without.
    pub is_multi_queue: bool,
}

impl Netlink {
    /// The conditions for opening the TAP with this index.
    pub fn tap_access(&mut self, index: u32) -> Result<TapAccess, Error> {
        let attributes = self.query_link_message(index, None)?.attributes;
        let infos = attributes.into_iter().flat_map(|attribute| match attribute {
            LinkAttribute::LinkInfo(infos) => infos,
            _ => Vec::new(),
        });
        let settings = infos.flat_map(|info| match info {
            LinkInfo::Data(InfoData::Tun(settings)) => settings,
            _ => Vec::new(),
        });
        let mut access = TapAccess::default();
        for setting in settings {
            let mut value = vec![0; setting.value_len()];
            setting.emit_value(&mut value);
            let id = value.first_chunk().copied().map(u32::from_ne_bytes);
            match setting.kind() {
                IFLA_TUN_OWNER => access.user = id,
                IFLA_TUN_GROUP => access.group = id,
                IFLA_TUN_MULTI_QUEUE => access.is_multi_queue = value != [0],
                _ => {}
            }
        }
        Ok(access)
    }
}
