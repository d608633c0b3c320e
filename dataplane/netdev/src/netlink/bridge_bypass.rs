//! tc filters that pass IP packets for a Linux bridge's own MAC address from one of its ports
//! directly to the bridge device.
//!
//! The host then routes them. `br_netfilter` would instead bridge a packet that DNAT has addressed
//! to the same bridge, and drop it if its destination is behind the port that it came from.

use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::RouteNetlinkMessage::{DelFilter, GetFilter, NewFilter, NewQdisc};
use netlink_packet_route::tc::{
    TcAction, TcActionAttribute, TcActionGeneric, TcActionMirrorOption, TcActionOption,
    TcActionType, TcAttribute, TcFilterU32Option, TcMirror, TcMirrorActionType, TcOption, TcU32Key,
    TcU32Selector, TcU32SelectorFlags,
};

use super::qdisc::{BRIDGE_BYPASS, clsact_message};
use super::{Context, Error, Link, Netlink};

const IP_ETHER_TYPES: [u32; 2] = [0x0800, 0x86dd];

impl Netlink {
    /// Whether the port has the filters.
    pub fn has_bridge_bypass(&mut self, port: &Link) -> Result<bool, Error> {
        let context = Context { operation: "read the tc filters of", device: &port.name };
        let request = GetFilter(BRIDGE_BYPASS.message(port.index, 0, Vec::new()));
        Ok(!self.dump(context, &request)?.is_empty())
    }

    /// Adds the filters, for the present MAC address of `bridge`.
    pub fn add_bridge_bypass(&mut self, port: &Link, bridge: &Link) -> Result<(), Error> {
        let operation = "add a `u32` filter with the action `mirred` to";
        self.add_if_missing(operation, port.index, NewQdisc(clsact_message(port.index)))?;
        for ether_type in IP_ETHER_TYPES {
            let options = [
                TcFilterU32Option::Selector(select_frames_for(bridge, ether_type)),
                TcFilterU32Option::Action(vec![redirect_to_ingress(bridge)]),
            ];
            let attributes = vec![
                TcAttribute::Kind("u32".to_owned()),
                TcAttribute::Options(options.map(TcOption::U32).into()),
            ];
            let request = NewFilter(BRIDGE_BYPASS.message(port.index, 0, attributes));
            self.modify_device(operation, port.index, request, NLM_F_CREATE)?;
        }
        Ok(())
    }

    /// Removes the filters, which must exist.
    pub fn remove_bridge_bypass(&mut self, port: &Link) -> Result<(), Error> {
        let request = DelFilter(BRIDGE_BYPASS.message(port.index, 0, Vec::new()));
        self.modify_device("remove a tc filter from", port.index, request, 0)
    }
}

fn select_frames_for(bridge: &Link, ether_type: u32) -> TcU32Selector {
    let [first, second, rest @ ..] = bridge.mac.0;
    let mut selector = TcU32Selector::default();
    selector.flags = TcU32SelectorFlags::Terminal;
    // The offsets are relative to the IP header.
    for (offset, mask, value) in [
        (-16, 0xffff, u32::from_be_bytes([0, 0, first, second])),
        (-12, u32::MAX, u32::from_be_bytes(rest)),
        (-4, 0xffff, ether_type),
    ] {
        let mut key = TcU32Key::default();
        key.off = offset;
        key.mask = mask;
        key.val = value;
        selector.keys.push(key);
    }
    selector
}

fn redirect_to_ingress(device: &Link) -> TcAction {
    let mut generic = TcActionGeneric::default();
    generic.action = TcActionType::Stolen;
    let redirect = TcMirror::new(generic, TcMirrorActionType::IngressRedir, device.index);
    let mut action = TcAction::default();
    action.attributes = vec![
        TcActionAttribute::Kind("mirred".to_owned()),
        TcActionAttribute::Options(vec![TcActionOption::Mirror(TcActionMirrorOption::Params(
            redirect,
        ))]),
    ];
    action
}
