//! The keys of `[underlay]`, `[encryption]`, `[[peer]]` and `[[sa]]`.

use super::shape::{
    ADDRESS, AUTO, CIPHER, DEVICE, FINGERPRINT, Key, NAME, PATH, PORT_NUMBER, SIZE, SPI, Schema,
    Shape, TIME,
};

pub(crate) const UNDERLAY: Schema = Schema::new(
    "[underlay]",
    &[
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
            "Compute outer UDP checksums over IPv4 with AF_XDP. They are always computed over \
             IPv6, with UDP sockets and for offloaded flows.",
        )
        .or("false"),
        Key::new(
            "masquerade",
            Shape::Boolean,
            "Obsolete, and without effect: egress always goes through the host's kernel.",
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
);

pub(crate) const ENCRYPTION: Schema = Schema::new(
    "[encryption]",
    &[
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
);

pub(crate) const ROTATE: Schema = Schema::new(
    "rotate",
    &[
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
);

/// The keys of `[[peer]]`.
pub const PEER: Schema = Schema::new(
    "[[peer]]",
    &[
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
);

pub(crate) const SA: Schema = Schema::new(
    "[[sa]]",
    &[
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
);
