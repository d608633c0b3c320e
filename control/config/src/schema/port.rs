//! The keys of `[[port]]` and `[[remote]]`.

use super::shape::{
    ADDRESS_ON_LINK, CODEPOINT, DEVICE, FILTER, IO, Key, MAC, NAME, NAMES, NETNS, PACKET_RATE,
    RATE, RULE, SIZE, Schema, Shape,
};

/// The keys of `[[port]]`.
pub const PORT: Schema = Schema::new(
    "[[port]]",
    &[
        Key::new("network", NAME, "Name of the network that it belongs to.").needed(),
        Key::new("name", NAME, "Name of the endpoint, unique across all networks.").needed(),
        Key::new(
            "kind",
            Shape::Words(&["tap", "handover", "veth", "device", "memory", "pcap"]),
            "Device type. tap: heddle creates a TAP device; handover: heddle creates a device for \
             a container engine to move; veth: heddle creates a veth pair and keeps one end; \
             device: an existing device, left unchanged; memory and pcap: for tests and `heddle \
             replay`.",
        )
        .needed(),
        Key::new(
            "io",
            IO,
            "I/O backend of a veth or existing device. A handover port is a veth if this is set, \
             and a TAP device otherwise.",
        )
        .or("\"auto\""),
        Key::new(
            "netns",
            NETNS,
            "Network namespace that the TAP device or veth end is moved to; required for both. For \
             an existing device, the namespace that it is in, by default the one heddle runs in.",
        ),
        Key::new(
            "device",
            DEVICE,
            "Name of the device in that namespace. Required for the kinds device and handover.",
        )
        .or("\"eth0\""),
        Key::new(
            "address",
            Shape::Several(&ADDRESS_ON_LINK),
            "The endpoint's IP addresses. One is allocated for each IP version that is not listed, \
             except on a handover port that lists any address.",
        )
        .or("[]"),
        Key::new(
            "allocate",
            Shape::Boolean,
            "Allocate addresses at all. Without, the endpoint has only those in `address`.",
        )
        .or("true"),
        Key::new(
            "reuse",
            Shape::Boolean,
            "Assign the listed addresses even while they are quarantined after release; for \
             callers with their own IPAM. Defaults to true for a handover port.",
        )
        .or("false"),
        Key::new("mac", MAC, "MAC address. By default it is derived from the IP address."),
        Key::new("aliases", NAMES, "Additional DNS names.").or("[]"),
        Key::new("limits", Shape::Table(&LIMITS), "Rate limits."),
        Key::new(
            "acl",
            Shape::Several(&RULE),
            "Access rules of the endpoint, at most 10000, each naming only the other end of a \
             flow. The first match wins; the network's rules are checked next.",
        ),
        Key::new(
            "dscp",
            Shape::Either(&[Shape::Words(&["trust"]), CODEPOINT, Shape::Integer(0, 63)]),
            "DSCP set on the endpoint's outgoing packets, also between hosts. By default the \
             endpoint's own marks are trusted.",
        )
        .or("\"trust\""),
        Key::new(
            "mirror_to",
            Shape::Either(&[NAME, Shape::Table(&MIRROR)]),
            "Mirror all packets that the endpoint sends and receives to this port, which must not \
             itself be mirrored.",
        ),
    ],
);

pub(crate) const LIMITS: Schema = Schema::new(
    "limits",
    &[
        Key::new(
            "rate",
            Shape::Several(&RATE),
            "Rate limit for each direction, in bits per second, packets per second or both. Excess \
             packets are queued, and dropped if the delay would be long.",
        ),
        Key::new(
            "burst",
            SIZE,
            "Burst size. Defaults to 10ms of traffic at the rate limit, and at least 128KiB.",
        ),
        Key::new(
            "storm",
            PACKET_RATE,
            "Storm control: combined limit on the broadcast, multicast and unknown unicast packets \
             that the endpoint sends. Defaults to 50000pps in overlays and to no limit elsewhere.",
        ),
        Key::new(
            "egress",
            Shape::Table(&RATES),
            "Overrides `rate` and `burst` for packets that the endpoint sends.",
        ),
        Key::new(
            "ingress",
            Shape::Table(&RATES),
            "Overrides `rate` and `burst` for packets that the endpoint receives.",
        ),
    ],
);

/// Those of one direction.
pub(crate) const RATES: Schema = Schema::new(
    "egress and ingress",
    &[
        Key::new(
            "rate",
            Shape::Several(&RATE),
            "Rate limit in bits per second, packets per second or both.",
        ),
        Key::new("burst", SIZE, "Burst size."),
    ],
);

pub(crate) const MIRROR: Schema = Schema::new(
    "mirror_to",
    &[
        Key::new("port", NAME, "Destination port of the mirror.").needed(),
        Key::new(
            "filter",
            FILTER,
            "Mirror only packets that match all conditions, written as for `heddle capture`. By \
             default all packets are mirrored.",
        ),
        Key::new(
            "snaplen",
            SIZE,
            "Maximum length of a mirrored packet, at least 14B. By default packets are not \
             truncated.",
        ),
    ],
);

/// The keys of `[[remote]]`.
pub const REMOTE: Schema = Schema::new(
    "[[remote]]",
    &[
        Key::new("network", NAME, "Name of the remote's overlay network.").needed(),
        Key::new("peer", NAME, "Name of the peer that hosts the remote.").needed(),
        Key::new("name", NAME, "The endpoint's name on its own host."),
        Key::new("aliases", NAMES, "Additional DNS names.").or("[]"),
        Key::new(
            "address",
            Shape::Several(&ADDRESS_ON_LINK),
            "The remote's IP addresses, in the same order as on its own host.",
        )
        .or("[]"),
        Key::new(
            "mac",
            MAC,
            "MAC address. Defaults to the one that the remote's own host derives. Required if \
             there is no `address`.",
        ),
    ],
);
