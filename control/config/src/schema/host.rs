//! The keys of `[host]`, `[outside]` and `[cluster]`.

use super::shape::{
    AUTO, DEVICE, HOST_AND_PORT, Key, NAME, NAMES, PATH, PREFIX, SIZE, SOCKET, Schema, Shape,
};

pub(crate) const HOST: Schema = Schema::new(
    "[host]",
    &[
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
            "Socket of Docker Engine, normally /run/docker.sock. On a swarm manager, heddle serves \
             the virtual IPs and published ports of the swarm services on its networks.",
        ),
        Key::new(
            "swarm_setup",
            Shape::Boolean,
            "Install the plug-in heddle:swarm in that engine, and form the cluster from the nodes \
             of its swarm.",
        )
        .or("false"),
        Key::new(
            "crypto",
            Shape::Words(&["auto", "aws-lc"]),
            "Implementation of ESP's ciphers. auto is the fastest one that passes a self-test: \
             heddle's own AES-GCM on processors with VAES.",
        )
        .or("\"auto\""),
        Key::new(
            "offload",
            Shape::Words(&["auto", "off"]),
            "Whether the kernel forwards established flows of veth endpoints. With off, workers \
             forward every packet.",
        )
        .or("\"auto\""),
        Key::new(
            "big_tcp",
            Shape::Boolean,
            "Whether new veth endpoints send TCP in GSO packets of up to 192 KiB. That is faster \
             between local endpoints, and slower towards peers and cards without BIG TCP.",
        )
        .or("false"),
    ],
);

pub(crate) const OUTSIDE: Schema = Schema::new(
    "[outside]",
    &[
        Key::new(
            "masquerade",
            Shape::Boolean,
            "Connect the host to its networks, and let endpoints reach external hosts, with SNAT \
             to this host's address.",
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
        Key::new(
            "firewall",
            Shape::Words(&["auto", "own", "off"]),
            "Firewall rules that heddle manages: its own nftables tables and rules that allow its \
             device in iptables and firewalld (auto), only its own tables (own), or none (off). \
             With off, heddle does not enable IP forwarding.",
        )
        .or("\"auto\""),
        Key::new(
            "forward_other",
            Shape::Boolean,
            "If heddle enabled IP forwarding, let the host route other traffic as well.",
        )
        .or("false"),
    ],
);

pub(crate) const CLUSTER: Schema = Schema::new(
    "[cluster]",
    &[
        Key::new(
            "listen",
            SOCKET,
            "Listen address for cluster traffic. Defaults to the underlay address, at `port`.",
        ),
        Key::new(
            "port",
            Shape::Integer(1, 65_535),
            "Port of cluster traffic, instead of `listen`.",
        )
        .or("7946"),
        Key::new(
            "join",
            Shape::Several(&HOST_AND_PORT),
            "Managers to contact when this host joins, and when it can no longer reach the other \
             members.",
        )
        .or("[]"),
    ],
);
