//! The tables of the configuration: the keys of this version, what each takes and is for, and those that a later version
//! will know. The published JSON schema and `heddle.toml(5)` say the same.

use super::shape::{
    ADDRESS, ADDRESS_ON_LINK, AFFINITY, AUTO, CIPHER, CODEPOINT, DEVICE, FILTER, FINGERPRINT,
    HOST_AND_PORT, Key, MAC, NAME, NETNS, PACKET_RATE, PATH, PORT_NUMBER, PREFIX, RATE, RULE, SIZE,
    SOCKET, SPI, Shape, TIME, URL_PATH,
};

/// A table's keys.
#[derive(Debug)]
pub(crate) struct Schema {
    /// As messages call the table.
    pub(super) title: &'static str,
    pub(crate) keys: &'static [Key],
    /// Keys of heddle's interface that this version refuses.
    pub(super) later: &'static [&'static str],
}

/// How a device is driven.
const IO: Shape = Shape::Words(&["auto", "af_xdp", "af_packet"]);
const NAMES: Shape = Shape::Several(&NAME);

pub(super) const ROOT: Schema = Schema {
    title: "the top level",
    keys: &[
        Key::new("host", Shape::Table(&HOST), "The process's own settings."),
        Key::new(
            "underlay",
            Shape::Table(&UNDERLAY),
            "How other hosts reach this one. Overlay networks and published ports need it.",
        ),
        Key::new(
            "outside",
            Shape::Table(&OUTSIDE),
            "How endpoints of networks that are not internal reach what is outside.",
        ),
        Key::new("peer", Shape::Tables(&PEER), "Other hosts, where no cluster says who they are."),
        Key::new("network", Shape::Tables(&NETWORK), "The networks."),
        Key::new("port", Shape::Tables(&PORT), "Endpoints: who is on the networks, on this host."),
        Key::new(
            "remote",
            Shape::Tables(&REMOTE),
            "Endpoints of overlay networks on other hosts, where no cluster says where they are.",
        ),
        Key::new(
            "service",
            Shape::Tables(&SERVICE),
            "What clients reach at an address or name of its own, whoever answers.",
        ),
        Key::new(
            "sa",
            Shape::Tables(&SA),
            "Security associations whose keys are given by hand, for peers that agree on none.",
        ),
        Key::new(
            "encryption",
            Shape::Table(&ENCRYPTION),
            "How hosts agree on the keys of encrypted networks.",
        ),
        Key::new(
            "cluster",
            Shape::Table(&CLUSTER),
            "Where this host and others of its cluster find each other.",
        ),
    ],
    later: &["dns"],
};

pub(super) const HOST: Schema = Schema {
    title: "[host]",
    keys: &[
        Key::new(
            "name",
            NAME,
            "What other hosts call this one. Without it, that is the kernel's host name.",
        ),
        Key::new(
            "workers",
            Shape::Either(&[AUTO, Shape::List(&Shape::Integer(0, 65_535))]),
            "The threads that move packets: as many as heddle chooses, or one pinned to each of these cores.",
        )
        .or("\"auto\""),
        Key::new(
            "state",
            PATH,
            "The directory of what must survive a restart: allocations, and objects made at run time.",
        )
        .or("\"/var/lib/heddle\""),
        Key::new("api", PATH, "The API's Unix socket.").or("\"/run/heddle/heddle.sock\""),
        Key::new(
            "viewers",
            NAMES,
            "Users who may look at what there is by the API, as members of the group `heddle-view` may.",
        )
        .or("[]"),
        Key::new(
            "metrics",
            Shape::Either(&[Shape::Words(&["off"]), SOCKET]),
            "Where Prometheus finds metrics.",
        )
        .or("\"127.0.0.1:9477\""),
        Key::new(
            "memory",
            SIZE,
            "The budget for packets and learned addresses, 64MiB at least.",
        )
        .or("\"512MiB\""),
        Key::new(
            "netns",
            NAME,
            "The name of heddle's own namespace, where it keeps its ends of veths. Each heddle needs another one.",
        )
        .or("\"heddle\""),
        Key::new(
            "docker",
            PATH,
            "The socket by which Docker Engine finds heddle as a network driver, \
             /run/docker/plugins/heddle.sock. Without it, there is none.",
        ),
        Key::new(
            "swarm",
            PATH,
            "The socket of a Docker Engine that manages a swarm, /run/docker.sock, whose services with a label \
             `heddle.port` heddle is to serve.",
        ),
    ],
    later: &[],
};

pub(super) const UNDERLAY: Schema = Schema {
    title: "[underlay]",
    keys: &[
        Key::new(
            "device",
            DEVICE,
            "The device that leads to other hosts. It is no network's parent and no port.",
        )
        .needed(),
        Key::new(
            "address",
            Shape::Several(&ADDRESS),
            "This host's own address there, by default the device's: the first of the peers' IP version. In a list, \
             the second is of the other version, for published ports.",
        ),
        Key::new(
            "advertise",
            ADDRESS,
            "What other hosts of the cluster are told instead, behind NAT. It is of the same IP version.",
        ),
        Key::new(
            "io",
            Shape::Words(&["auto", "af_xdp", "udp"]),
            "How packets are given to the device and taken from it: in heddle's own memory, or by UDP sockets.",
        )
        .or("\"auto\""),
        Key::new(
            "vxlan_port",
            PORT_NUMBER,
            "The UDP port of VXLAN, here and on all peers.",
        )
        .or("4789"),
        Key::new(
            "mtu",
            Shape::Either(&[AUTO, Shape::Integer(68, 65_535)]),
            "The largest outer packet in bytes, with its IP header. By itself it is the device's MTU, or less if the \
             way to a peer carries less.",
        )
        .or("\"auto\""),
        Key::new(
            "udp_checksum",
            Shape::Boolean,
            "Whether outer UDP checksums are computed over IPv4 by AF_XDP. Over IPv6, and by UDP sockets, they \
             always are.",
        )
        .or("false"),
        Key::new(
            "masquerade",
            Shape::Boolean,
            "Whether endpoints reach what is outside by this device without the host's kernel, where AF_XDP drives \
             it.",
        )
        .or("false"),
        Key::new(
            "direct_return",
            Shape::Boolean,
            "Whether answers to clients of published ports leave by this device, whichever host the client came to.",
        )
        .or("false"),
    ],
    later: &[],
};

pub(super) const OUTSIDE: Schema = Schema {
    title: "[outside]",
    keys: &[
        Key::new(
            "masquerade",
            Shape::Boolean,
            "Whether endpoints reach what is outside, as this host.",
        )
        .or("true"),
        Key::new(
            "device",
            DEVICE,
            "What the device is called by which they do, and its table of nftables. Each heddle needs another one.",
        )
        .or("\"heddle-out\""),
        Key::new(
            "subnets",
            Shape::Several(&PREFIX),
            "What lies between heddle and the host's kernel: one subnet for each IP version that leads out.",
        )
        .or("[\"169.254.104.0/30\", \"fd68:6564:646c:65::/126\"]"),
    ],
    later: &[],
};

pub(super) const ENCRYPTION: Schema = Schema {
    title: "[encryption]",
    keys: &[
        Key::new(
            "port",
            PORT_NUMBER,
            "The TCP port on which hosts agree on keys, here and on all peers.",
        )
        .or("7947"),
        Key::new("cipher", CIPHER, "What protects the packets that this host sends.")
            .or("\"aes-128-gcm\""),
        Key::new(
            "rotate",
            Shape::Table(&ROTATE),
            "When keys are renewed. If that fails, they end after twice as much.",
        ),
        Key::new(
            "udp_encap",
            Shape::Words(&["auto", "always", "never"]),
            "Whether ESP is in UDP, port 4500. By itself it is not where both hosts have underlay.io = \"af_xdp\", \
             unless nothing comes back.",
        )
        .or("\"auto\""),
    ],
    later: &[],
};

pub(super) const CLUSTER: Schema = Schema {
    title: "[cluster]",
    keys: &[
        Key::new(
            "listen",
            SOCKET,
            "Where this host talks with others of its cluster. By default it is the underlay's address, port 7946.",
        ),
        Key::new(
            "join",
            Shape::Several(&HOST_AND_PORT),
            "Managers, by which this host joins, and which it asks where it does not find the others any more.",
        )
        .or("[]"),
    ],
    later: &[],
};

pub(super) const ROTATE: Schema = Schema {
    title: "rotate",
    keys: &[
        Key::new("time", TIME, "At this age at the latest, from 1s to 30d.").or("\"12h\""),
        Key::new(
            "packets",
            Shape::Either(&[AUTO, Shape::Integer(1, 1 << 40)]),
            "After so many packets by one key. By itself it is as many as are safe.",
        )
        .or("\"auto\""),
        Key::new(
            "bytes",
            Shape::Either(&[AUTO, SIZE]),
            "After so much by one key, 1MiB at least. By itself it is as much as is safe.",
        )
        .or("\"auto\""),
    ],
    later: &[],
};

pub(crate) const PEER: Schema = Schema {
    title: "[[peer]]",
    keys: &[
        Key::new("name", NAME, "What the other host is called. No port or parent is called so.")
            .needed(),
        Key::new(
            "address",
            Shape::Several(&ADDRESS),
            "Where it takes and sends VXLAN. In a list, the second is its address of the other IP version.",
        )
        .needed(),
        Key::new(
            "fingerprint",
            FINGERPRINT,
            "What its certificate is known by: `heddle show keys` prints it there. Encrypted networks need it.",
        ),
    ],
    later: &[],
};

pub(super) const SA: Schema = Schema {
    title: "[[sa]]",
    keys: &[
        Key::new("peer", NAME, "The name of the other host.").needed(),
        Key::new(
            "direction",
            Shape::Words(&["in", "out"]),
            "Whether it is for packets that come from there, or that go there.",
        )
        .needed(),
        Key::new(
            "spi",
            Shape::Either(&[SPI, Shape::Integer(0x100, 0xffff_ffff)]),
            "The association's index, the same on both hosts; below 0x80000000 for what comes in.",
        )
        .needed(),
        Key::new("cipher", CIPHER, "What protects its packets.").or("\"aes-128-gcm\""),
        Key::new(
            "key_file",
            PATH,
            "A file that its owner alone may read: key and 4 bytes of salt, in hex.",
        )
        .needed(),
        Key::new(
            "mode",
            Shape::Words(&["transport", "tunnel"]),
            "By tunnel, the outer IP header is encrypted too, behind a copy. What comes in may be either.",
        )
        .or("\"transport\""),
        Key::new(
            "esn",
            Shape::Boolean,
            "Whether sequence numbers have 64 bits, the same on both hosts.",
        )
        .or("true"),
        Key::new(
            "window",
            Shape::Integer(0, 65_536),
            "How late a packet may come, in packets: 32 at least, or with esn = false also 0, which lets copies \
             through.",
        )
        .or("1024"),
        Key::new(
            "udp_encap",
            Shape::Boolean,
            "Whether ESP is in UDP, port 4500. By default it is, unless underlay.io = \"af_xdp\".",
        ),
    ],
    later: &[],
};

pub(crate) const REMOTE: Schema = Schema {
    title: "[[remote]]",
    keys: &[
        Key::new("network", NAME, "The name of its network, an overlay.").needed(),
        Key::new("peer", NAME, "The name of the peer that it is on.").needed(),
        Key::new("name", NAME, "What it is called there."),
        Key::new("aliases", NAMES, "Further names.").or("[]"),
        Key::new(
            "address",
            Shape::Several(&ADDRESS_ON_LINK),
            "Its addresses, in the order in which it has them there.",
        )
        .or("[]"),
        Key::new(
            "mac",
            MAC,
            "Its station's address. By default it is the one that its own host gives it; it is needed where there is \
             no `address`.",
        ),
    ],
    later: &[],
};

pub(crate) const NETWORK: Schema = Schema {
    title: "[[network]]",
    keys: &[
        Key::new("name", NAME, "What the network is called.").needed(),
        Key::new(
            "driver",
            Shape::Words(&["bridge", "vlan", "overlay"]),
            "What carries its frames. bridge: the ports of this host, and with a parent also its untagged frames; \
             vlan: VLANs of a parent; overlay: several hosts, by VXLAN.",
        )
        .needed(),
        Key::new("parent", DEVICE, "The device of this host that it is plugged into."),
        Key::new("io", IO, "How the parent is driven. Its networks may not contradict each other.")
            .or("\"auto\""),
        Key::new(
            "vlan",
            Shape::Integer(1, 4094),
            "The one VLAN that a vlan network is. Endpoints get it untagged.",
        ),
        Key::new(
            "trunk",
            Shape::Several(&Shape::Integer(1, 4094)),
            "Or several, which endpoints get tagged.",
        ),
        Key::new(
            "native",
            Shape::Integer(1, 4094),
            "The VLAN of a trunk that endpoints and the parent have untagged.",
        ),
        Key::new("subnets", Shape::Several(&PREFIX), "Its subnets; a trunk has none.").or("[]"),
        Key::new(
            "gateway",
            Shape::Several(&ADDRESS),
            "heddle's own IPv4 address in each subnet. By default it is the first one, and with a parent there is \
             none.",
        ),
        Key::new("gateway6", Shape::Several(&ADDRESS), "The same of IPv6."),
        Key::new(
            "ip_range",
            Shape::Several(&PREFIX),
            "Where automatic addresses come from, a part of each subnet. By default that is all of it.",
        ),
        Key::new(
            "reserved",
            Shape::Members(&ADDRESS),
            "Addresses that nobody is given, by what they are for. Default routes go to those called `router` and \
             `router6`, or else to the gateway.",
        )
        .or("{}"),
        Key::new(
            "internal",
            Shape::Boolean,
            "Whether endpoints get no default route, and don't reach what is outside.",
        )
        .or("false"),
        Key::new(
            "isolated",
            Shape::Boolean,
            "Whether endpoints reach the gateway and what is outside, but not each other.",
        )
        .or("false"),
        Key::new(
            "anti_spoof",
            Shape::Boolean,
            "Whether endpoints may send from their own MAC and IP addresses only. On a trunk it is false.",
        )
        .or("true"),
        Key::new(
            "mtu",
            Shape::Either(&[AUTO, Shape::Integer(68, 65_535)]),
            "The largest packet in bytes. By itself it is 1500, or what the underlay leaves to an overlay.",
        )
        .or("\"auto\""),
        Key::new("ageing", TIME, "How long a learned address is kept that is not heard.")
            .or("\"300s\""),
        Key::new("mac_limit", Shape::Integer(1, 1_000_000), "Learned addresses of one port.")
            .or("1024"),
        Key::new(
            "multicast_snooping",
            Shape::Boolean,
            "Whether multicast reaches only those who have asked for it. With a parent it is false.",
        )
        .or("true"),
        Key::new(
            "vni",
            Shape::Integer(1, 0x00ff_ffff),
            "The number of an overlay, the same on every host. By default it is allocated.",
        ),
        Key::new(
            "unknown_neighbor",
            Shape::Words(&["flood", "drop"]),
            "What becomes of ARP requests and solicitations in an overlay, for addresses that nobody is known to \
             have.",
        )
        .or("\"flood\""),
        Key::new(
            "encrypted",
            Shape::Boolean,
            "Whether what of an overlay passes between hosts is encrypted. Peers need a `fingerprint` for it.",
        )
        .or("false"),
        Key::new("dns", Shape::Table(&DNS), "How names are resolved."),
        Key::new(
            "acl",
            Shape::Several(&RULE),
            "Access rules for all of its endpoints, 10000 at most, of which the first one counts that a flow meets. They \
             are asked where an endpoint's own rules say nothing. If there are rules and none is met, the flow is denied.",
        ),
    ],
    later: &[],
};

pub(super) const DNS: Schema = Schema {
    title: "dns",
    keys: &[
        Key::new(
            "upstreams",
            Shape::Either(&[Shape::Words(&["system"]), Shape::Several(&SOCKET)]),
            "Whom heddle asks for names that are not the network's: those of the host's own /etc/resolv.conf, or \
             these, 8 at most.",
        )
        .or("\"system\""),
        Key::new(
            "loopback",
            Shape::Boolean,
            "Whether heddle answers at 127.0.0.11 in the network's containers.",
        )
        .or("true"),
    ],
    later: &[],
};

pub(crate) const PORT: Schema = Schema {
    title: "[[port]]",
    keys: &[
        Key::new("network", NAME, "The name of its network.").needed(),
        Key::new("name", NAME, "What the endpoint is called, in all networks.").needed(),
        Key::new(
            "kind",
            Shape::Words(&["tap", "handover", "veth", "device", "memory", "pcap"]),
            "What its device is. tap: heddle makes one; handover: it makes one for a container engine to take; veth: \
             it makes a pair, and keeps one end; device: it is there already, and stays as it is; memory and pcap \
             are for tests and `heddle replay`.",
        )
        .needed(),
        Key::new(
            "io",
            IO,
            "How a veth or device is driven. A handover is a TAP without it, and one end of a veth with it.",
        )
        .or("\"auto\""),
        Key::new(
            "netns",
            NETNS,
            "The namespace that a TAP, or one end of a veth, is moved to, which both need. Where a device is, by \
             default heddle's own.",
        ),
        Key::new(
            "device",
            DEVICE,
            "The device's name there. One that is there already, or for an engine, has to be named.",
        )
        .or("\"eth0\""),
        Key::new(
            "address",
            Shape::Several(&ADDRESS_ON_LINK),
            "Its addresses. Of each IP version of which none is named, one is allocated. A handover that names some has no \
             others.",
        )
        .or("[]"),
        Key::new(
            "reuse",
            Shape::Boolean,
            "Whether it takes these while they rest, too: for who keeps account of addresses himself. Of a handover, \
             it is true.",
        )
        .or("false"),
        Key::new("mac", MAC, "Its station's address. By default it is made from the IP address."),
        Key::new("aliases", NAMES, "Further names.").or("[]"),
        Key::new("limits", Shape::Table(&LIMITS), "How much it may send and get."),
        Key::new(
            "acl",
            Shape::Several(&RULE),
            "With whom it may talk, and who with it: access rules, 10000 at most, that say who is at the other end. The \
             first one counts that a flow meets, and then those of its network.",
        ),
        Key::new(
            "dscp",
            Shape::Either(&[Shape::Words(&["trust"]), CODEPOINT, Shape::Integer(0, 63)]),
            "How what it sends is marked for routers, also between hosts. By default its own marks are trusted.",
        )
        .or("\"trust\""),
        Key::new(
            "mirror_to",
            Shape::Either(&[NAME, Shape::Table(&MIRROR)]),
            "The port that gets copies of all that it sends and gets. That one must not be copied itself.",
        ),
    ],
    later: &[],
};

pub(super) const LIMITS: Schema = Schema {
    title: "limits",
    keys: &[
        Key::new(
            "rate",
            Shape::Several(&RATE),
            "What it may send, and as much what it may get: in bits, in packets, or both. What exceeds it waits, and is \
             dropped if it would wait long.",
        ),
        Key::new(
            "burst",
            SIZE,
            "What may pass at once after a pause. By default it is a hundredth of a second's, and 128KiB at least.",
        ),
        Key::new(
            "storm",
            PACKET_RATE,
            "Broadcast, multicast and unknown unicast that it sends, together. In overlays it is 50000pps by default, \
             elsewhere there is no limit.",
        ),
        Key::new("egress", Shape::Table(&RATES), "The same for what it sends alone."),
        Key::new("ingress", Shape::Table(&RATES), "The same for what it gets alone."),
    ],
    later: &[],
};

/// Those of one direction.
pub(super) const RATES: Schema = Schema {
    title: "egress and ingress",
    keys: &[
        Key::new("rate", Shape::Several(&RATE), "In bits, in packets, or both."),
        Key::new("burst", SIZE, "What may pass at once after a pause."),
    ],
    later: &[],
};

pub(super) const MIRROR: Schema = Schema {
    title: "mirror_to",
    keys: &[
        Key::new("port", NAME, "The port that gets copies.").needed(),
        Key::new(
            "filter",
            FILTER,
            "Which packets are copied: all conditions must hold, as with `heddle capture`. By default all are.",
        ),
        Key::new("snaplen", SIZE, "The longest copy, 14B at least. By default copies are whole."),
    ],
    later: &[],
};

pub(crate) const SERVICE: Schema = Schema {
    title: "[[service]]",
    keys: &[
        Key::new("name", NAME, "What the service is called.").needed(),
        Key::new("network", NAME, "The name of its network.").needed(),
        Key::new(
            "mode",
            Shape::Words(&["vip", "dnsrr"]),
            "What its name stands for: virtual IP addresses, or the addresses of all backends.",
        )
        .or("\"vip\""),
        Key::new(
            "vip",
            Shape::Several(&ADDRESS),
            "Its virtual IP addresses. By default they are allocated, but overlays need them here.",
        )
        .or("[]"),
        Key::new("ports", Shape::Tables(&SERVICE_PORT), "What it listens to, at least one.")
            .needed(),
        Key::new("backends", Shape::Tables(&BACKEND), "Who answers, 1000 at most.").or("[]"),
        Key::new("drain", TIME, "How long a draining backend keeps its connections.")
            .or("\"30s\""),
        Key::new(
            "health",
            Shape::Table(&HEALTH),
            "How backends are asked whether they work. Without it, all count as up.",
        ),
        Key::new(
            "balance",
            Shape::Words(&["maglev", "least_connections", "local_first"]),
            "Which backend a new connection gets. maglev: the one that follows from the addresses and ports \
             of the client and of what it asks; least_connections: the one with the fewest; local_first: as by maglev, \
             of those on this host if there are any.",
        )
        .or("\"maglev\""),
        Key::new(
            "affinity",
            Shape::Either(&[Shape::Words(&["none"]), AFFINITY]),
            "Whether a client's next connection goes where its last one went, and for how long; 3h if that is not \
             said.",
        )
        .or("\"none\""),
        Key::new(
            "idle",
            Shape::Table(&IDLE),
            "How long connections are known without a packet, from 4s to 60h.",
        ),
        Key::new(
            "masquerade",
            Shape::Boolean,
            "Whether backends see the gateway in place of clients from outside.",
        )
        .or("false"),
    ],
    later: &[],
};

/// The tables in a service.
pub(super) const IN_SERVICE: [(&str, &Schema); 4] =
    [("ports", &SERVICE_PORT), ("backends", &BACKEND), ("health", &HEALTH), ("idle", &IDLE)];

pub(super) const IDLE: Schema = Schema {
    title: "idle",
    keys: &[
        Key::new("tcp", TIME, "Open ones of TCP; 2h11m by default."),
        Key::new("udp", TIME, "Flows of UDP; 30s by default."),
    ],
    later: &[],
};

pub(super) const SERVICE_PORT: Schema = Schema {
    title: "ports",
    keys: &[
        Key::new("target", PORT_NUMBER, "The port; a backend's too, unless that has another one.")
            .needed(),
        Key::new("protocol", Shape::Words(&["tcp", "udp", "sctp"]), "The transport protocol.")
            .or("\"tcp\""),
        Key::new(
            "published",
            Shape::Either(&[AUTO, PORT_NUMBER]),
            "The port of hosts' own addresses that leads there from outside, below 61440, or one that heddle chooses.",
        ),
        Key::new(
            "mode",
            Shape::Words(&["ingress", "host"]),
            "Whether all hosts have the published port, or only those with a backend.",
        )
        .or("\"ingress\""),
    ],
    later: &[],
};

pub(super) const HEALTH: Schema = Schema {
    title: "health",
    keys: &[
        Key::new(
            "check",
            Shape::Words(&["tcp", "udp", "http"]),
            "What a backend is asked: to accept a connection, not to refuse a datagram, or to answer a request with \
             a status of 2xx or 3xx.",
        )
        .needed(),
        Key::new("interval", TIME, "From one question to the next, from 100ms to 1h.")
            .or("\"2s\""),
        Key::new("timeout", TIME, "How long an answer may take.").or("\"1s\""),
        Key::new("rise", Shape::Integer(1, 100), "Good answers in a row after which it is up.")
            .or("2"),
        Key::new("fall", Shape::Integer(1, 100), "Bad answers in a row after which it is down.")
            .or("3"),
        Key::new("path", URL_PATH, "What is requested by HTTP.").or("\"/\""),
        Key::new("port", PORT_NUMBER, "The port that is asked, if it is not the one that serves."),
    ],
    later: &[],
};

pub(super) const BACKEND: Schema = Schema {
    title: "backends",
    keys: &[
        Key::new("endpoint", NAME, "The name of an endpoint, on any host; or else its `address`."),
        Key::new("address", SOCKET, "An address of the network, perhaps with another port."),
        Key::new(
            "weight",
            Shape::Integer(0, 1000),
            "Its share beside others'. One of 0 gets no new connections.",
        )
        .or("1"),
        Key::new(
            "state",
            Shape::Words(&["active", "draining", "down"]),
            "Whether it serves, only serves the connections that it has, or does nothing.",
        )
        .or("\"active\""),
    ],
    later: &[],
};

impl Schema {
    /// Whether this version knows the key.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.names().any(|name| name == key)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.keys.iter().map(|key| key.name)
    }

    /// The names for people.
    pub(super) fn listed(&self) -> String {
        self.names().collect::<Vec<_>>().join(", ")
    }

    /// Takes the keys that this version does not know out of a table, or a list of such.
    pub(super) fn leave_known(&self, json: &mut serde_json::Value) {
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
    pub(crate) fn nearest(&self, key: &str) -> Option<&'static str> {
        nearest(key, self.names().chain(self.later.iter().copied()))
    }
}

/// The candidate that is the fewest edits away from `word`: at most a third of its letters, and
/// one in any case.
pub(super) fn nearest<'c>(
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
