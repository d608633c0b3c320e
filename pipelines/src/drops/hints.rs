//! Drop hints: for each drop reason, what to change so that the packet passes.

use dataplane::drops::*;

use crate::drops::*;

/// The hint for a drop reason; empty for an unknown reason.
pub fn remedy(reason: Reason) -> &'static str {
    match reason {
        NO_MEMORY => "Raise `memory` in [host], or reduce the load.",
        NO_QUEUE => {
            "The egress port must be active: `heddle show ports` shows what it is waiting for."
        }
        PORT_FULL => {
            "Speed up the receiver, or reduce the sending rate. A guest that is not running also causes this."
        }
        PORT_FAILED => {
            "Bring the egress device up, with an MTU that fits the packet. A guest that is not attached also causes this."
        }
        BAD_OFFLOAD => {
            "The sender's driver must set valid offload metadata; `ethtool -K` turns its offloads off. \
             A guest before Linux 4.14 needs QEMU's `host_ufo=off`."
        }
        HANDOFF_FULL => "Give the other worker more CPU time: see `heddle show workers`.",
        NO_HOST_STACK => "Reduce the traffic addressed to heddle itself.",
        NO_RECEIVER => "Attach another endpoint to the network.",
        OVERSIZED => "Send packets of less than 64 KiB.",
        QUEUE_FULL => {
            "Give the worker more CPU time, or add cores to `workers` in [host]: see `heddle show workers`."
        }
        OVER_LIMIT => "Reduce the endpoint's traffic, or raise `rate` in its `limits`.",
        NO_NETWORK => "Attach the port to a network: `heddle show ports` shows its network.",
        RUNT => "The sender must send complete frames.",
        MALFORMED => "The sender must send valid headers, with at most two VLAN tags.",
        GROUP_SOURCE => "The sender must use its own MAC address.",
        SPOOFED_MAC => {
            "If a LAN is behind the port, set `lan = true` on it. Otherwise set the endpoint's `mac` to the address that it sends from, or for several `anti_spoof = false` on its port or its network."
        }
        SPOOFED_IP => {
            "Send from an address that `heddle show ports` lists for the endpoint, or set `anti_spoof = false` on its port or its network."
        }
        SPOOFED_ARP | SPOOFED_ND => {
            "The endpoint must announce only its own addresses; or set `anti_spoof = false` on its port or its network."
        }
        SPOOFED_CLAIM => {
            "If the endpoint is a host of a cluster with floating addresses, set `anti_spoof = false` on its port."
        }
        ROGUE_DHCP => "To run a DHCP server in a guest, set `dhcp_server = true` on its port.",
        LOOP => "Remove one of the two links that `heddle doctor` names, or run STP on the switch.",
        ROGUE_ROUTER => "In a network with `anti_spoof`, place routers behind its `parent` device.",
        STORM => "Reduce the port's flooded traffic, or raise `storm` in its `limits`.",
        HAIRPIN => "Hosts behind the same port must reach each other directly.",
        ISOLATED => "Turn off `isolated` on the network.",
        RESERVED_GROUP => "None: such frames are only for the nearest bridge.",
        NO_ROUTE => {
            "Use a destination in a subnet of the network, or enable egress NAT: the network must not be `internal`, and [outside] needs `masquerade`."
        }
        STALE_EGRESS => "None, unless a peer is dead: then start heddle on that host.",
        TOO_BIG => {
            "Send smaller packets, or raise the `mtu` of the network and of every link on the path."
        }
        MTU_EXCEEDED => {
            "None if the sender adapts. Otherwise lower its MTU, or set `fragment = true` in an overlay network."
        }
        PUNT_LIMIT => "Reduce the traffic from the network's endpoints to heddle itself.",
        UNKNOWN_VLAN => {
            "Add the VLAN to the network's `trunk`, or make it the `vlan` of another network with this parent."
        }
        UNTAGGED => "Tag the frame, or give the network a `native` VLAN.",
        OWN_VLAN => "The endpoint must send untagged frames.",
        NATIVE_TAG => "Send the frame without the inner tag, or do not make the VLAN `native`.",
        NOT_TUNNELED => {
            "None, unless the packet is for a service: then its port must be `published`."
        }
        OUTER_FRAGMENT => {
            "Every link between the hosts must carry the `mtu` of [underlay]; otherwise lower it."
        }
        OUTER_CHECKSUM => "Find the device that corrupts packets between the hosts.",
        UNKNOWN_PEER => {
            "Add the sender as a [[peer]] with this address, or join it to the cluster."
        }
        UNKNOWN_VNI => {
            "Give the network the same `vni` on both hosts, and on this host a [[remote]] on that peer."
        }
        SPOOFED_REMOTE => {
            "Add the sender as a [[remote]] on that peer, with this MAC and IP address."
        }
        SPLIT_HORIZON => {
            "Configure the destination host as a peer of the sender's host, or set `hub = true` in this host's network."
        }
        UNLISTED_SOURCE => "Add the sender's subnet to the peer's `subnets`.",
        UNLISTED_DESTINATION => {
            "Add the subnet to `subnets` of the port of kind `host`, or set `hub = true` in the network."
        }
        LAN_NOT_ROUTED => {
            "Give the machine another router, or set `route_lan = true` on the port of its LAN."
        }
        NO_NEXT_HOP => {
            "The host needs a route to the peer with a reachable next hop: `heddle show peers` shows what is wrong."
        }
        CONGESTED => "Reduce congestion between the hosts, or enable ECN on the sender.",
        DAMPED => {
            "Remove the loop or the duplicate MAC address: `heddle show duplicates` shows where it was seen."
        }
        MISPLACED => {
            "Give the sender a unique MAC address: `heddle show duplicates` shows the owner of this one."
        }
        UNKNOWN_NEIGHBOR => {
            "Assign the address to an endpoint, or set `unknown_neighbor = \"flood\"` on the network."
        }
        UNKNOWN_SPI => "Both hosts must have matching keys: check `heddle show keys`.",
        REPLAYED => "None: the first copy was received.",
        TOO_OLD => "Reduce reordering in the underlay, or raise `window` in [[sa]].",
        BAD_ICV => "Both hosts must use the same key, and nothing on the path may modify packets.",
        MALFORMED_ESP => "The peer must send VXLAN inside ESP, as heddle does.",
        CLEARTEXT => "Set `encrypted` to the same value on both hosts.",
        NO_SA => "The hosts must negotiate keys: `heddle show keys` shows what prevents it.",
        NO_BACKEND => {
            "The service needs a healthy backend that accepts new connections: check `heddle show services`."
        }
        TUPLE_CLASH => "The client must use another source port.",
        CONNECTIONS_FULL => {
            "Close connections, or raise `memory` in [host]: `heddle show connections` shows the clients with the most."
        }
        CLIENT_LIMIT => {
            "The client must close some connections: `heddle show connections` counts them."
        }
        EARLY_FRAGMENT => {
            "The first fragment must follow within a second, or the sender must send packets small enough to need no fragmentation."
        }
        OVERLAPPING_FRAGMENT => "The sender must not send overlapping fragments.",
        DENIED => {
            "Add a rule that allows the flow to the `acl` of the endpoint or its network, ahead of any that denies it: `heddle show rules` lists them."
        }
        SEQUENCE_EXHAUSTED => "The hosts must negotiate new keys, or be given new ones in [[sa]].",
        BAD_CHECKSUM => "The sender must compute its checksums.",
        CONNECTION_ENDED => {
            "The client must connect again. To keep connections longer, raise the service's `idle` or `drain`."
        }
        AWAITING_RECORDS => {
            "None: the sender retries. If it lasts for seconds, `heddle cluster status` shows the host that does not answer."
        }
        VIP_STANDBY => {
            "None if another host holds it: the sender learns that from its announcement. `heddle status` shows why this one does not. A new service drops its clients until the first backend answers, and they retry."
        }
        SHARED_PROBE => "None: the other host takes the address too.",
        UNANSWERABLE => "The sender must send valid packets from an address of the network.",
        BAD_MEMBERSHIP => "Listeners must send valid reports on the link itself.",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_drop_reason_has_a_hint() {
        for explanation in explanations() {
            let remedy = remedy(explanation.reason);
            assert!(remedy.ends_with('.'), "{} has no hint", explanation.symbol);
        }
    }
}
