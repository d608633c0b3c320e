//! The keys of `[[network]]`.

use super::shape::{
    ADDRESS, AUTO, DEVICE, IO, Key, NAME, PREFIX, RULE, SOCKET, Schema, Shape, TIME,
};

const GATEWAY_MODE: Shape = Shape::Words(&["nat", "nat-unprotected", "routed", "isolated"]);

/// The keys of `[[network]]`.
pub const NETWORK: Schema = Schema::new(
    "[[network]]",
    &[
        Key::new("name", NAME, "Name of the network.").needed(),
        Key::new(
            "driver",
            Shape::Words(&["bridge", "vlan", "overlay"]),
            "Network type. bridge: the ports of this host, plus the untagged frames of the parent \
             if there is one; vlan: VLANs of a parent device; overlay: spans hosts over VXLAN.",
        )
        .needed(),
        Key::new("parent", DEVICE, "Host device that the network is attached to."),
        Key::new(
            "ipvlan",
            Shape::Boolean,
            "Let endpoints share the parent's MAC address on the wire, as ipvlan's L2 mode does.",
        )
        .or("false"),
        Key::new(
            "bridge",
            DEVICE,
            "Name of a Linux bridge that heddle creates, instead of a `parent`. Devices that are \
             added to it join the network.",
        ),
        Key::new(
            "io",
            IO,
            "I/O backend of the parent device. Networks that share a parent must not set different \
             backends.",
        )
        .or("\"auto\""),
        Key::new(
            "prefer_offload",
            Shape::Boolean,
            "Drive the parent with AF_PACKET, which flow offload needs, unless one of its networks \
             sets `io`.",
        )
        .or("false"),
        Key::new(
            "vlan",
            Shape::Integer(1, 4094),
            "VLAN ID of a single-VLAN network. Endpoints receive its frames untagged.",
        ),
        Key::new(
            "trunk",
            Shape::Several(&Shape::Integer(1, 4094)),
            "VLAN IDs of a trunk network, instead of `vlan`. Endpoints receive their frames \
             tagged.",
        ),
        Key::new(
            "native",
            Shape::Integer(1, 4094),
            "Native VLAN of a trunk: untagged on the endpoints and on the parent.",
        ),
        Key::new("subnets", Shape::Several(&PREFIX), "Subnets of the network. A trunk has none.")
            .or("[]"),
        Key::new(
            "gateway",
            Shape::Several(&ADDRESS),
            "heddle's IPv4 gateway address in each subnet. Defaults to the first host address, or \
             to none if the network has a parent.",
        ),
        Key::new("gateway6", Shape::Several(&ADDRESS), "Like `gateway`, for IPv6 subnets."),
        Key::new(
            "gateway_mode",
            GATEWAY_MODE,
            "How external hosts reach endpoints over IPv4. nat: at published ports; \
             nat-unprotected: also at their own addresses; routed: without NAT, at the target \
             ports of what is published; isolated: the host has no address in an internal network.",
        )
        .or("\"nat\""),
        Key::new("gateway_mode6", GATEWAY_MODE, "Like `gateway_mode`, for IPv6.").or("\"nat\""),
        Key::new(
            "masquerade",
            Shape::Boolean,
            "Translate the source address of connections to external hosts.",
        )
        .or("true"),
        Key::new(
            "snat",
            Shape::Several(&ADDRESS),
            "Address to translate to, one per IP version. Defaults to that of the output device.",
        ),
        Key::new(
            "ip_range",
            Shape::Several(&PREFIX),
            "Part of each subnet from which addresses are allocated. Defaults to the whole subnet.",
        ),
        Key::new(
            "reserved",
            Shape::Members(&ADDRESS),
            "Named addresses that are never allocated. Default routes use the ones named `router` \
             and `router6`, or else the gateway.",
        )
        .or("{}"),
        Key::new(
            "internal",
            Shape::Boolean,
            "Give endpoints no default route and no external access.",
        )
        .or("false"),
        Key::new(
            "isolated",
            Shape::Boolean,
            "Let endpoints reach the gateway and external hosts, but not each other.",
        )
        .or("false"),
        Key::new(
            "anti_spoof",
            Shape::Boolean,
            "Let endpoints send only from their own MAC and IP addresses. Always false on a trunk.",
        )
        .or("true"),
        Key::new(
            "mtu",
            Shape::Either(&[AUTO, Shape::Integer(68, 65_535)]),
            "Maximum packet size in bytes. With auto, it is 1500, or for an overlay the underlay \
             MTU minus the encapsulation overhead.",
        )
        .or("\"auto\""),
        Key::new("ageing", TIME, "Ageing time of learned MAC addresses.").or("\"300s\""),
        Key::new(
            "mac_limit",
            Shape::Integer(1, 1_000_000),
            "Maximum number of learned MAC addresses per port.",
        )
        .or("1024"),
        Key::new(
            "multicast_snooping",
            Shape::Boolean,
            "IGMP/MLD snooping: forward multicast only to ports that have joined the group. Always \
             false with a parent.",
        )
        .or("true"),
        Key::new(
            "vni",
            Shape::Integer(1, 0x00ff_ffff),
            "VXLAN network identifier (VNI) of an overlay, the same on every host. Allocated \
             automatically by default.",
        ),
        Key::new(
            "unknown_neighbor",
            Shape::Words(&["flood", "drop"]),
            "How an overlay handles ARP requests and neighbour solicitations for unknown \
             addresses.",
        )
        .or("\"flood\""),
        Key::new(
            "encrypted",
            Shape::Boolean,
            "Encrypt an overlay's traffic between hosts. Peers need a `fingerprint`.",
        )
        .or("false"),
        Key::new("dns", Shape::Table(&DNS), "DNS settings."),
        Key::new(
            "acl",
            Shape::Several(&RULE),
            "Access rules for all endpoints of the network, at most 10000; the first match wins. \
             They apply if none of the endpoint's own rules matches. If there are rules and none \
             matches, the flow is denied.",
        ),
    ],
);

pub(crate) const DNS: Schema = Schema::new(
    "dns",
    &[
        Key::new(
            "upstreams",
            Shape::Either(&[Shape::Words(&["system"]), Shape::Several(&SOCKET)]),
            "Upstream resolvers for names outside the network: those in the host's \
             /etc/resolv.conf (system), or up to 8 addresses.",
        )
        .or("\"system\""),
        Key::new(
            "loopback",
            Shape::Boolean,
            "Serve DNS at 127.0.0.11 inside the network's containers.",
        )
        .or("true"),
    ],
);
