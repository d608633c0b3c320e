//! Every configuration key with its type, default and description, plus the keys reserved for later
//! versions. The JSON schema and `heddle.toml(5)` are generated from these tables.

use super::shape::{
    ADDRESS, ADDRESS_ON_LINK, AFFINITY, AUTO, CIPHER, CODEPOINT, DEVICE, FILTER, FINGERPRINT,
    HOST_AND_PORT, Key, MAC, NAME, NETNS, PACKET_RATE, PATH, PORT_NUMBER, PREFIX, RATE, RULE, SIZE,
    SOCKET, SPI, Shape, TIME, URL_PATH,
};

/// A table's keys.
#[derive(Debug)]
pub struct Schema {
    /// As messages call the table.
    pub(crate) title: &'static str,
    pub(crate) keys: &'static [Key],
    /// Keys of heddle's interface that this version refuses.
    pub(crate) later: &'static [&'static str],
}

/// How a device is driven.
const IO: Shape = Shape::Words(&["auto", "af_xdp", "af_packet"]);
const NAMES: Shape = Shape::Several(&NAME);

pub(crate) const ROOT: Schema = Schema {
    title: "the top level",
    keys: &[
        Key::new("host", Shape::Table(&HOST), "Settings of the heddle process."),
        Key::new(
            "underlay",
            Shape::Table(&UNDERLAY),
            "The device and address through which other hosts reach this one. Required for overlay \
             networks and published ports.",
        ),
        Key::new(
            "outside",
            Shape::Table(&OUTSIDE),
            "Egress NAT: how endpoints of non-internal networks reach external hosts.",
        ),
        Key::new(
            "peer",
            Shape::Tables(&PEER),
            "Statically configured hosts, for use without a cluster.",
        ),
        Key::new("network", Shape::Tables(&NETWORK), "Bridge, VLAN and overlay networks."),
        Key::new("port", Shape::Tables(&PORT), "Endpoints on this host."),
        Key::new(
            "remote",
            Shape::Tables(&REMOTE),
            "Statically configured overlay endpoints on other hosts, for use without a cluster.",
        ),
        Key::new(
            "service",
            Shape::Tables(&SERVICE),
            "Load-balanced services, reached at a virtual IP address or by name.",
        ),
        Key::new(
            "sa",
            Shape::Tables(&SA),
            "Static IPsec security associations (SAs), for peers that do not negotiate keys.",
        ),
        Key::new(
            "encryption",
            Shape::Table(&ENCRYPTION),
            "Key exchange and rekeying for encrypted networks.",
        ),
        Key::new(
            "cluster",
            Shape::Table(&CLUSTER),
            "Cluster listen address and manager addresses.",
        ),
    ],
    later: &["dns"],
};

pub(crate) const HOST: Schema = Schema {
    title: "[host]",
    keys: &[
        Key::new(
            "name",
            NAME,
            "This host's name as other hosts see it. Defaults to the kernel's host name.",
        ),
        Key::new(
            "workers",
            Shape::Either(&[AUTO, Shape::List(&Shape::Integer(0, 65_535))]),
            "Packet worker threads: chosen automatically, or one pinned to each listed core.",
        )
        .or("\"auto\""),
        Key::new(
            "state",
            PATH,
            "Directory for persistent state: allocations and objects created at run time.",
        )
        .or("\"/var/lib/heddle\""),
        Key::new("api", PATH, "Path of the API's Unix socket.").or("\"/run/heddle/heddle.sock\""),
        Key::new(
            "viewers",
            NAMES,
            "Users with read-only API access, like members of the group `heddle-view`.",
        )
        .or("[]"),
        Key::new(
            "metrics",
            Shape::Either(&[Shape::Words(&["off"]), SOCKET]),
            "Listen address for Prometheus metrics.",
        )
        .or("\"127.0.0.1:9477\""),
        Key::new(
            "memory",
            SIZE,
            "Memory budget for packet buffers and learned MAC addresses, at least 64MiB.",
        )
        .or("\"512MiB\""),
        Key::new(
            "netns",
            NAME,
            "Name of the private network namespace that holds heddle's ends of veth pairs. Must \
             differ between heddle instances on a host.",
        )
        .or("\"heddle\""),
        Key::new(
            "docker",
            PATH,
            "Socket of the Docker network driver plug-in, normally \
             /run/docker/plugins/heddle.sock. If unset, the plug-in is disabled.",
        ),
        Key::new(
            "swarm",
            PATH,
            "Socket of a Docker Engine that is a swarm manager, normally /run/docker.sock. heddle \
             serves the swarm services that have the label `heddle.port`.",
        ),
    ],
    later: &[],
};

pub(crate) const UNDERLAY: Schema = Schema {
    title: "[underlay]",
    keys: &[
        Key::new(
            "device",
            DEVICE,
            "Device that reaches the other hosts. It cannot also be a port or a network's parent.",
        )
        .needed(),
        Key::new(
            "address",
            Shape::Several(&ADDRESS),
            "This host's underlay address. Defaults to the device's first address of the peers' IP \
             version. A second address in a list must be of the other IP version and is used for \
             published ports.",
        ),
        Key::new(
            "advertise",
            ADDRESS,
            "Address advertised to other cluster hosts when this host is behind NAT. Must be of \
             the same IP version as `address`.",
        ),
        Key::new(
            "io",
            Shape::Words(&["auto", "af_xdp", "udp"]),
            "I/O backend of the underlay device: AF_XDP or UDP sockets.",
        )
        .or("\"auto\""),
        Key::new("vxlan_port", PORT_NUMBER, "VXLAN UDP port, the same on this host and all peers.")
            .or("4789"),
        Key::new(
            "mtu",
            Shape::Either(&[AUTO, Shape::Integer(68, 65_535)]),
            "Maximum outer packet size in bytes, including the IP header. With auto, it is the \
             device's MTU, or the path MTU to a peer if that is smaller.",
        )
        .or("\"auto\""),
        Key::new(
            "udp_checksum",
            Shape::Boolean,
            "Compute outer UDP checksums over IPv4 with AF_XDP. They are always computed over IPv6 \
             and with UDP sockets.",
        )
        .or("false"),
        Key::new(
            "masquerade",
            Shape::Boolean,
            "Perform egress NAT directly on this device, bypassing the host's kernel. Applies only \
             with AF_XDP.",
        )
        .or("false"),
        Key::new(
            "direct_return",
            Shape::Boolean,
            "Direct server return: replies to clients of published ports leave through this \
             device, whichever host received the request.",
        )
        .or("false"),
    ],
    later: &[],
};

pub(crate) const OUTSIDE: Schema = Schema {
    title: "[outside]",
    keys: &[
        Key::new(
            "masquerade",
            Shape::Boolean,
            "Let endpoints reach external hosts, with SNAT to this host's address.",
        )
        .or("true"),
        Key::new(
            "device",
            DEVICE,
            "Name of the egress device and of its nftables table. Must differ between heddle \
             instances on a host.",
        )
        .or("\"heddle-out\""),
        Key::new(
            "subnets",
            Shape::Several(&PREFIX),
            "Transfer subnets between heddle and the host's kernel: one for each IP version that \
             has egress.",
        )
        .or("[\"169.254.104.0/30\", \"fd68:6564:646c:65::/126\"]"),
    ],
    later: &[],
};

pub(crate) const ENCRYPTION: Schema = Schema {
    title: "[encryption]",
    keys: &[
        Key::new(
            "port",
            PORT_NUMBER,
            "TCP port for key exchange, the same on this host and all peers.",
        )
        .or("7947"),
        Key::new("cipher", CIPHER, "Cipher for the packets that this host sends.")
            .or("\"aes-128-gcm\""),
        Key::new(
            "rotate",
            Shape::Table(&ROTATE),
            "Rekeying limits. If rekeying fails, keys expire at twice these limits.",
        ),
        Key::new(
            "udp_encap",
            Shape::Words(&["auto", "always", "never"]),
            "Encapsulate ESP in UDP, port 4500. With auto, raw ESP is used if both hosts have \
             underlay.io = \"af_xdp\", unless no replies arrive.",
        )
        .or("\"auto\""),
    ],
    later: &[],
};

pub(crate) const CLUSTER: Schema = Schema {
    title: "[cluster]",
    keys: &[
        Key::new(
            "listen",
            SOCKET,
            "Listen address for cluster traffic. Defaults to the underlay address, port 7946.",
        ),
        Key::new(
            "join",
            Shape::Several(&HOST_AND_PORT),
            "Managers to contact when this host joins, and when it can no longer reach the other \
             members.",
        )
        .or("[]"),
    ],
    later: &[],
};

pub(crate) const ROTATE: Schema = Schema {
    title: "rotate",
    keys: &[
        Key::new("time", TIME, "Maximum key age, from 1s to 30d.").or("\"12h\""),
        Key::new(
            "packets",
            Shape::Either(&[AUTO, Shape::Integer(1, 1 << 40)]),
            "Maximum number of packets per key. With auto, the highest safe number.",
        )
        .or("\"auto\""),
        Key::new(
            "bytes",
            Shape::Either(&[AUTO, SIZE]),
            "Maximum amount of data per key, at least 1MiB. With auto, the highest safe amount.",
        )
        .or("\"auto\""),
    ],
    later: &[],
};

/// The keys of `[[peer]]`.
pub const PEER: Schema = Schema {
    title: "[[peer]]",
    keys: &[
        Key::new(
            "name",
            NAME,
            "Name of the peer. Must differ from the names of all ports and parent devices.",
        )
        .needed(),
        Key::new(
            "address",
            Shape::Several(&ADDRESS),
            "The peer's VXLAN tunnel address. A second address in a list is its address of the \
             other IP version.",
        )
        .needed(),
        Key::new(
            "fingerprint",
            FINGERPRINT,
            "Fingerprint of the peer's certificate, as `heddle show keys` prints it on the peer. \
             Required for encrypted networks.",
        ),
    ],
    later: &[],
};

pub(crate) const SA: Schema = Schema {
    title: "[[sa]]",
    keys: &[
        Key::new("peer", NAME, "Name of the peer.").needed(),
        Key::new(
            "direction",
            Shape::Words(&["in", "out"]),
            "Whether the SA protects packets from the peer (in) or to it (out).",
        )
        .needed(),
        Key::new(
            "spi",
            Shape::Either(&[SPI, Shape::Integer(0x100, 0xffff_ffff)]),
            "Security parameter index (SPI), the same on both hosts. An inbound SPI must be below \
             0x80000000.",
        )
        .needed(),
        Key::new("cipher", CIPHER, "Cipher of the SA.").or("\"aes-128-gcm\""),
        Key::new(
            "key_file",
            PATH,
            "File that holds the key and a 4-byte salt, in hex. It must be readable only by its \
             owner.",
        )
        .needed(),
        Key::new(
            "mode",
            Shape::Words(&["transport", "tunnel"]),
            "ESP mode. Tunnel mode also encrypts the outer IP header and prepends a copy of it. \
             Inbound packets may use either mode.",
        )
        .or("\"transport\""),
        Key::new(
            "esn",
            Shape::Boolean,
            "Use 64-bit extended sequence numbers (ESN). Must be the same on both hosts.",
        )
        .or("true"),
        Key::new(
            "window",
            Shape::Integer(0, 65_536),
            "Anti-replay window in packets, at least 32. With esn = false, 0 disables replay \
             protection.",
        )
        .or("1024"),
        Key::new(
            "udp_encap",
            Shape::Boolean,
            "Encapsulate ESP in UDP, port 4500. Defaults to true unless underlay.io = \"af_xdp\".",
        ),
    ],
    later: &[],
};

/// The keys of `[[remote]]`.
pub const REMOTE: Schema = Schema {
    title: "[[remote]]",
    keys: &[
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
    later: &[],
};

/// The keys of `[[network]]`.
pub const NETWORK: Schema = Schema {
    title: "[[network]]",
    keys: &[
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
            "io",
            IO,
            "I/O backend of the parent device. Networks that share a parent must not set different \
             backends.",
        )
        .or("\"auto\""),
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
    later: &[],
};

pub(crate) const DNS: Schema = Schema {
    title: "dns",
    keys: &[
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
    later: &[],
};

/// The keys of `[[port]]`.
pub const PORT: Schema = Schema {
    title: "[[port]]",
    keys: &[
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
    later: &[],
};

pub(crate) const LIMITS: Schema = Schema {
    title: "limits",
    keys: &[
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
    later: &[],
};

/// Those of one direction.
pub(crate) const RATES: Schema = Schema {
    title: "egress and ingress",
    keys: &[
        Key::new(
            "rate",
            Shape::Several(&RATE),
            "Rate limit in bits per second, packets per second or both.",
        ),
        Key::new("burst", SIZE, "Burst size."),
    ],
    later: &[],
};

pub(crate) const MIRROR: Schema = Schema {
    title: "mirror_to",
    keys: &[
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
    later: &[],
};

/// The keys of `[[service]]`.
pub const SERVICE: Schema = Schema {
    title: "[[service]]",
    keys: &[
        Key::new("name", NAME, "Name of the service.").needed(),
        Key::new("network", NAME, "Name of the network that it belongs to.").needed(),
        Key::new(
            "mode",
            Shape::Words(&["vip", "dnsrr"]),
            "What the service's name resolves to: its virtual IP addresses (vip), or the addresses \
             of all backends (dnsrr).",
        )
        .or("\"vip\""),
        Key::new(
            "vip",
            Shape::Several(&ADDRESS),
            "Virtual IP addresses. Allocated automatically by default, but required on overlay \
             networks.",
        )
        .or("[]"),
        Key::new("ports", Shape::Tables(&SERVICE_PORT), "Ports of the service, at least one.")
            .needed(),
        Key::new("backends", Shape::Tables(&BACKEND), "Backends of the service, at most 1000.")
            .or("[]"),
        Key::new("drain", TIME, "How long a draining backend keeps its connections.").or("\"30s\""),
        Key::new(
            "health",
            Shape::Table(&HEALTH),
            "Health check of the backends. Without it, all backends are considered up.",
        ),
        Key::new(
            "balance",
            Shape::Words(&["maglev", "least_connections", "local_first"]),
            "Load-balancing algorithm for new connections. maglev: consistent hash of the source \
             and destination addresses and ports; least_connections: the backend with the fewest \
             connections; local_first: maglev among the backends on this host, if there are any.",
        )
        .or("\"maglev\""),
        Key::new(
            "affinity",
            Shape::Either(&[Shape::Words(&["none"]), AFFINITY]),
            "Session affinity: send a client's new connections to the backend that it last used, \
             for the given duration (3h if omitted).",
        )
        .or("\"none\""),
        Key::new("idle", Shape::Table(&IDLE), "Conntrack idle timeouts, from 4s to 60h."),
        Key::new(
            "masquerade",
            Shape::Boolean,
            "SNAT external clients, so that backends see the gateway's address instead of the \
             client's.",
        )
        .or("false"),
    ],
    later: &[],
};

/// The tables in a service.
pub(crate) const IN_SERVICE: [(&str, &Schema); 4] =
    [("ports", &SERVICE_PORT), ("backends", &BACKEND), ("health", &HEALTH), ("idle", &IDLE)];

pub(crate) const IDLE: Schema = Schema {
    title: "idle",
    keys: &[
        Key::new("tcp", TIME, "Idle timeout of established TCP connections; 2h11m by default."),
        Key::new("udp", TIME, "Idle timeout of UDP flows; 30s by default."),
    ],
    later: &[],
};

pub(crate) const SERVICE_PORT: Schema = Schema {
    title: "ports",
    keys: &[
        Key::new(
            "target",
            PORT_NUMBER,
            "Port of the service, and of each backend that does not specify its own.",
        )
        .needed(),
        Key::new("protocol", Shape::Words(&["tcp", "udp", "sctp"]), "The transport protocol.")
            .or("\"tcp\""),
        Key::new(
            "published",
            Shape::Either(&[AUTO, PORT_NUMBER]),
            "Port on the hosts' own addresses at which external clients reach the service. Must be \
             below 61440; with auto, heddle chooses one.",
        ),
        Key::new(
            "mode",
            Shape::Words(&["ingress", "host"]),
            "Publish the port on all hosts (ingress), or only on hosts with a backend (host).",
        )
        .or("\"ingress\""),
    ],
    later: &[],
};

pub(crate) const HEALTH: Schema = Schema {
    title: "health",
    keys: &[
        Key::new(
            "check",
            Shape::Words(&["tcp", "udp", "http"]),
            "Type of check. tcp: the backend accepts a connection; udp: it does not refuse a \
             datagram; http: it responds with status 2xx or 3xx.",
        )
        .needed(),
        Key::new("interval", TIME, "Time between checks, from 100ms to 1h.").or("\"2s\""),
        Key::new("timeout", TIME, "Timeout of one check.").or("\"1s\""),
        Key::new(
            "rise",
            Shape::Integer(1, 100),
            "Consecutive successful checks after which a backend is up.",
        )
        .or("2"),
        Key::new(
            "fall",
            Shape::Integer(1, 100),
            "Consecutive failed checks after which a backend is down.",
        )
        .or("3"),
        Key::new("path", URL_PATH, "Request path of an http check.").or("\"/\""),
        Key::new(
            "port",
            PORT_NUMBER,
            "Port to check, if it differs from the port that the backend serves.",
        ),
    ],
    later: &[],
};

pub(crate) const BACKEND: Schema = Schema {
    title: "backends",
    keys: &[
        Key::new(
            "endpoint",
            NAME,
            "Name of an endpoint on any host. Use either this or `address`.",
        ),
        Key::new(
            "address",
            SOCKET,
            "An address in the network, with an optional port that overrides `target`.",
        ),
        Key::new(
            "weight",
            Shape::Integer(0, 1000),
            "Relative weight. A backend with weight 0 gets no new connections.",
        )
        .or("1"),
        Key::new(
            "state",
            Shape::Words(&["active", "draining", "down"]),
            "Administrative state. active: serves all connections; draining: serves only its \
             existing connections; down: serves none.",
        )
        .or("\"active\""),
    ],
    later: &[],
};

impl Schema {
    /// Whether this version knows the key.
    pub fn has(&self, key: &str) -> bool {
        self.names().any(|name| name == key)
    }

    /// The names of its keys.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.keys.iter().map(|key| key.name)
    }

    /// The names for people.
    pub(crate) fn listed(&self) -> String {
        self.names().collect::<Vec<_>>().join(", ")
    }

    /// Takes the keys that this version does not know out of a table, or a list of such.
    pub(crate) fn leave_known(&self, json: &mut serde_json::Value) {
        match json {
            serde_json::Value::Object(table) => {
                table.retain(|key, _| self.has(key));
            }
            serde_json::Value::Array(list) => {
                list.iter_mut().for_each(|table| self.leave_known(table));
            }
            _ => {}
        }
    }

    /// The known key that looks most like `key`, if one looks enough like it.
    pub fn nearest(&self, key: &str) -> Option<&'static str> {
        nearest(key, self.names().chain(self.later.iter().copied()))
    }
}

/// The candidate that is the fewest edits away from `word`: at most a third of its letters, and
/// one in any case.
pub(crate) fn nearest<'c>(
    word: &str,
    candidates: impl Iterator<Item = &'c str>,
) -> Option<&'c str> {
    // No key is that long, and the distance costs the product of the lengths.
    let length = word.chars().take(64).count();
    if length == 64 {
        return None;
    }
    let word = word.to_lowercase();
    let distance = |candidate: &&str| strsim::damerau_levenshtein(&word, candidate);
    let best = candidates.min_by_key(distance)?;
    (distance(&best) <= (length / 3).max(1)).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slips_of_the_pen_are_recognised() {
        assert_eq!(NETWORK.nearest("subnet"), Some("subnets"));
        assert_eq!(NETWORK.nearest("MTU"), Some("mtu"));
        assert_eq!(NETWORK.nearest("isloated"), Some("isolated"));
        assert_eq!(NETWORK.nearest("vlans"), Some("vlan"));
        assert_eq!(NETWORK.nearest("parnet"), Some("parent"));
        assert_eq!(PORT.nearest("oi"), Some("io"));
        assert_eq!(NETWORK.nearest("colour"), None);
        assert_eq!(NETWORK.nearest(&"x".repeat(1 << 20)), None);
    }
}
