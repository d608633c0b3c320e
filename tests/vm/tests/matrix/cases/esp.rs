//! Encrypted overlays with manual keys, against the ESP implementation of the guest's kernel.

use std::net::IpAddr;

use crate::rig::{Family, Guest, Heddle, Lan};

cases! { |guest|
    esp_gcm: run(guest, NATIVE_ESP),
    esp_chacha20: run(guest, Esp { cipher: CHACHA20_POLY1305, ..NATIVE_ESP }),
    esp_esn: run(guest, Esp { cipher: AES_256_GCM, esn: true, ..NATIVE_ESP }),
    esp_tunnel: run(guest, Esp { mode: "tunnel", ..NATIVE_ESP }),
    esp_ipv6: run(guest, Esp { family: Family::V6, ..NATIVE_ESP }),
    esp_in_udp: run(guest, ESP_IN_UDP),
    esp_udp_sockets: run(guest, Esp { udp_encap: true, io_mode: Some("udp"), ..NATIVE_ESP }),
}

#[derive(Clone, Copy)]
pub(super) struct Esp {
    cipher: Cipher,
    mode: &'static str,
    esn: bool,
    udp_encap: bool,
    family: Family,
    io_mode: Option<&'static str>,
}

#[derive(Clone, Copy)]
struct Cipher {
    heddle_name: &'static str,
    kernel_name: &'static str,
    key_bytes: u8,
}

struct Sa {
    /// The direction from the view of heddle: `in` or `out`.
    direction: &'static str,
    spi: u8,
    source: IpAddr,
    destination: IpAddr,
}

fn run(guest: &Guest, esp: Esp) {
    let lan = Lan::with_peer_in_guest(guest);
    let lan = Lan { family: esp.family, io: esp.io_mode, encrypted: true, ..lan }.bring_up();
    let configuration = lan.overlay_toml() + &add_sas(&lan, esp);
    let heddle = Heddle::start(guest, &configuration);
    lan.check_overlay();
    if esp.esn {
        lan.peer.run("ip xfrm state | grep 'oseq-hi 0x1,'");
    }
    lan.check_mode(&heddle);
    heddle.stop();
}

/// Installs the SAs in the peer's kernel, and returns the matching `[[sa]]` tables for heddle.
pub(super) fn add_sas(lan: &Lan, esp: Esp) -> String {
    let (host, peer) = (lan.host_address(), lan.peer_address());
    let mut configuration = String::new();
    let sa = |direction, spi, source, destination| Sa { direction, spi, source, destination };
    for sa in [sa("out", 1, host, peer), sa("in", 2, peer, host)] {
        let key = esp.key(&sa);
        lan.guest.host().run(&format!("umask 077; echo {key} >/tmp/{}.sa", sa.direction));
        lan.peer.run(&esp.xfrm_commands(&sa, lan.vxlan_port));
        configuration += &esp.sa_toml(&sa);
    }
    if esp.udp_encap {
        // The kernel decapsulates only for a socket with UDP_ENCAP (100) set to UDP_ENCAP_ESPINUDP
        // (2).
        lan.peer.run("socat -u UDP4-RECV:4500,setsockopt-listen=17:100:x02000000 /dev/null &");
    }
    configuration
}

impl Esp {
    /// Key and salt in hex.
    fn key(&self, sa: &Sa) -> String {
        (0..self.cipher.key_bytes + 4).map(|n| format!("{:02x}", 64 * sa.spi + n)).collect()
    }

    fn sa_toml(&self, sa: &Sa) -> String {
        let (Self { mode, esn, udp_encap, .. }, Sa { direction, spi, .. }) = (self, sa);
        format!(
            r#"
            [[sa]]
            peer = "peer"
            direction = "{direction}"
            spi = "0x100{spi}"
            key_file = "/tmp/{direction}.sa"
            cipher = "{}"
            mode = "{mode}"
            esn = {esn}
            udp_encap = {udp_encap}
            "#,
            self.cipher.heddle_name
        )
    }

    /// The `ip xfrm` commands for the peer's state and policy. The inbound policy drops VXLAN that
    /// is not encrypted.
    fn xfrm_commands(&self, sa: &Sa, vxlan_port: u16) -> String {
        let src_and_dst = format!("src {} dst {}", sa.source, sa.destination);
        let template = format!("{src_and_dst} proto esp reqid 1 mode {}", self.mode);
        // Starts the peer's sequence number 1,280 below 2^32, so that its low 32 bits wrap during
        // the test. A start within 1,024 (heddle's replay window) of 2^32 would look like a replay
        // (RFC 4303, A2.2).
        let esn = if self.esn { "flag esn replay-window 1024 replay-oseq 0xfffffb00" } else { "" };
        let encap = if self.udp_encap { "encap espinudp 4500 4500 0.0.0.0" } else { "" };
        format!(
            "ip xfrm state add {src_and_dst} proto esp spi 0x100{} reqid 1 mode {} \
                 aead '{}' 0x{} 128 {esn} {encap} sel {src_and_dst}
             ip xfrm policy add {src_and_dst} proto 17 dport {vxlan_port} dir {} tmpl {template}",
            sa.spi,
            self.mode,
            self.cipher.kernel_name,
            self.key(sa),
            if sa.direction == "in" { "out" } else { "in" },
        )
    }
}

const AES_128_GCM: Cipher =
    Cipher { heddle_name: "aes-128-gcm", kernel_name: "rfc4106(gcm(aes))", key_bytes: 16 };
const AES_256_GCM: Cipher = Cipher { heddle_name: "aes-256-gcm", key_bytes: 32, ..AES_128_GCM };
const CHACHA20_POLY1305: Cipher = Cipher {
    heddle_name: "chacha20-poly1305",
    kernel_name: "rfc7539esp(chacha20,poly1305)",
    key_bytes: 32,
};

/// ESP directly in IP, which heddle supports by AF_XDP only.
const NATIVE_ESP: Esp = Esp {
    cipher: AES_128_GCM,
    mode: "transport",
    esn: false,
    udp_encap: false,
    family: Family::V4,
    io_mode: Some("af_xdp"),
};

/// heddle's default settings for a manually keyed SA.
pub(super) const ESP_IN_UDP: Esp = Esp { udp_encap: true, esn: true, io_mode: None, ..NATIVE_ESP };
