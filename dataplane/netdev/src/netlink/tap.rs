//! Reads who may open a TAP device, and how.

use netlink_packet_route::link::{InfoData, InfoTun, LinkAttribute, LinkInfo};

use super::{Error, Netlink};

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
            match setting {
                InfoTun::Owner(id) => access.user = Some(id),
                InfoTun::Group(id) => access.group = Some(id),
                InfoTun::MultiQueue(is_set) => access.is_multi_queue = is_set,
                _ => {}
            }
        }
        Ok(access)
    }
}
