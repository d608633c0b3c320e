//! VPP's counterpart of a pipeline workload: its configuration, and the workload's frames.
//!
//! Interface `pg0` is heddle's port 0, and `pg1` is its port 1 or the underlay.

use dataplane::ids::PortId;
use dataplane::memory::{Arena, Geometry, Packet};
use dataplane::wire::ethernet;

use crate::headers::{header_at, udp_frame};
use crate::lab::Error;
use crate::pipeline::overlay::{self, LOCAL_VTEP, OUTER_MACS, PeerEncapsulator, SALT, TUNNEL, VNI};
use crate::pipeline::traffic::{FRAME_LEN, Traffic};
use crate::pipeline::workload::{self, GATEWAY_MAC, Network, Workload};
use crate::pipeline::{self, clients};

pub(super) struct Scenario {
    pub(super) plugin: Option<&'static str>,
    /// CLI commands, one per line.
    pub(super) commands: String,
    /// The packet streams. Each is sent once to create state in VPP, and the last one is then
    /// measured.
    pub(super) streams: Vec<Stream>,
}

pub(super) struct Stream {
    pub(super) interface: u16,
    pub(super) frames: Vec<Vec<u8>>,
}

const BRIDGE_COMMANDS: &str = "create bridge-domain 1 learn 1 forward 1 uu-flood 1 flood 1 arp-term 0\n\
                      set interface l2 bridge pg0 1\n";

impl Scenario {
    pub(super) fn for_workload(workload: &Workload) -> Result<Self, Error> {
        let network = workload.network;
        let (plugin, commands, streams) = match network {
            Network::Clients(count) => (Some("nat"), nat_commands(), vec![client_stream(count)]),
            _ if network.remote().is_some() => {
                let inbound = match network {
                    Network::Encap(remote) => Network::Decap(remote),
                    Network::Seal(peers) => Network::Open(peers),
                    _ => network,
                };
                let outbound = Network::Encap(network.stations() - 1);
                let mut streams = vec![
                    workload_stream(workload, outbound, 0)?,
                    workload_stream(workload, inbound, 1)?,
                ];
                if !network.is_from_peer() {
                    streams.push(workload_stream(workload, network, 0)?);
                }
                (Some("vxlan"), tunnel_commands(network.is_sealed()), streams)
            }
            _ => {
                let streams = [0, 1].map(|port| learning_stream(workload, port));
                let streams = streams.into_iter().chain([workload_stream(workload, network, 0)]);
                let commands = format!("{BRIDGE_COMMANDS}set interface l2 bridge pg1 1\n");
                (None, commands, streams.collect::<Result<_, _>>()?)
            }
        };
        let setup_commands = |(number, mac)| {
            format!(
                "create packet-generator interface pg{number} hw-addr {mac}\n\
                 set interface mtu packet 9000 pg{number}\nset interface state pg{number} up\n"
            )
        };
        let commands =
            [(0, GATEWAY_MAC), (1, OUTER_MACS[0])].map(setup_commands).concat() + &commands;
        Ok(Self { plugin, commands, streams })
    }
}

fn tunnel_commands(is_encrypted: bool) -> String {
    let (peer, next_hop) = (overlay::peer_ip(TUNNEL.0), OUTER_MACS[1]);
    let vxlan = format!(
        "{BRIDGE_COMMANDS}set interface ip address pg1 {LOCAL_VTEP}/15\nset ip neighbor pg1 {peer} {next_hop}\n\
         create vxlan tunnel src {LOCAL_VTEP} dst {peer} vni {VNI}\n\
         set interface l2 bridge vxlan_tunnel0 1 1\n"
    );
    if !is_encrypted {
        // Skips the route and UDP lookups, which is VPP's fastest way to decapsulate.
        return vxlan + "set interface ip vxlan-bypass pg1\n";
    }
    let (spi, salt) = (overlay::spi(TUNNEL, 0), u32::from_be_bytes(SALT));
    let key = format!("{:032x}", u128::from_be_bytes(overlay::aes_key(spi)));
    let cipher = format!("esp crypto-alg aes-gcm-128 crypto-key {key} salt {salt:#x}");
    let selectors =
        format!("local-ip-range {LOCAL_VTEP} - {LOCAL_VTEP} remote-ip-range {peer} - {peer}");
    format!(
        "set crypto handler all both native\n{vxlan}\
         ipsec sa add 10 spi 1000 {cipher}\nipsec sa add 20 spi {spi} {cipher} inbound\n\
         ipsec spd add 1\nset interface ipsec spd pg1 1\n\
         ipsec policy add spd 1 priority 100 outbound action protect sa 10 {selectors}\n\
         ipsec policy add spd 1 priority 100 inbound action protect sa 20 {selectors}\n"
    )
}

/// The VPP CLI commands that configure NAT load balancing for the service. VPP requires at least
/// two backends in such a mapping.
fn nat_commands() -> String {
    let ((vip, port), target, mac) = (clients::VIP, clients::BACKEND_PORT, workload::mac(1));
    let [first, second] = [1, 2].map(workload::ipv4);
    format!(
        "set interface ip address pg0 192.0.2.1/24\nset interface ip address pg1 10.0.0.254/24\n\
         set ip neighbor pg0 192.0.2.2 {mac}\nip route add 11.0.0.0/8 via 192.0.2.2 pg0\n\
         set ip neighbor pg1 {first} {mac}\nset ip neighbor pg1 {second} {mac}\n\
         nat44 plugin enable sessions 500000\nset interface nat44 in pg1 out pg0\n\
         nat44 add address {vip}\n\
         nat44 add load-balancing static mapping protocol udp external {vip}:{port} \
         local {first}:{target} probability 50 local {second}:{target} probability 50\n"
    )
}

/// Builds the VPP packet stream with the frames of `workload` for `network`, encapsulated if they
/// come from a peer.
fn workload_stream(workload: &Workload, network: Network, interface: u16) -> Result<Stream, Error> {
    let (workload, port) = (Workload { network, ..*workload }, PortId(interface));
    let mut traffic = Traffic::new(&workload, 0);
    // A replayed capture repeats its ESP sequence numbers, which a receiver with ESN would
    // interpret as a wrap-around.
    let peer = PeerEncapsulator::new(network, 0).map(PeerEncapsulator::without_esn);
    let pools = Arena::create(Geometry { owners: 1, small: 1, runs: 1 });
    let mut pool = pools.map_err(pipeline::Error::from)?.remove(0);
    let mut bytes = vec![0; traffic.frame_len()];
    let next_frame = |_| {
        let endpoint = traffic.write(port, &mut bytes);
        let mut packet = Packet::holding(&mut pool, port, &bytes).ok()?;
        let encap_result = peer.as_ref().map_or(Some(()), |peer| peer.wrap(endpoint, &mut packet));
        let frame = encap_result.map(|()| packet.data().to_vec());
        pool.give(packet.into_frame());
        frame
    };
    let frames = (0..frame_count(network.stations())).filter_map(next_frame).collect();
    Ok(Stream { interface, frames })
}

/// Frames from every MAC address behind a port, so that the bridge learns them.
fn learning_stream(workload: &Workload, interface: u16) -> Result<Stream, Error> {
    let mut stream = workload_stream(workload, workload.network, interface)?;
    let endpoints = (u32::from(interface)..workload.network.stations()).step_by(2);
    for (frame, endpoint) in stream.frames.iter_mut().zip(endpoints) {
        header_at::<ethernet::Header>(frame, 0).source = workload::mac(endpoint);
    }
    Ok(stream)
}

/// Datagrams from `count` clients to the service, in a scattered order.
fn client_stream(count: u32) -> Stream {
    let client_frame = |number: u32| {
        let client = clients::client_socket((number.wrapping_mul(0x9e37_79b1) >> 8) % count);
        let sockets = [client.into(), clients::VIP.into()];
        udp_frame([workload::mac(0), GATEWAY_MAC], &[], sockets, &[0; FRAME_LEN - 42])
    };
    Stream { interface: 0, frames: (0..frame_count(count)).map(client_frame).collect() }
}

/// The length of a stream: enough frames to hit most table entries, and too many for a branch
/// predictor to learn.
fn frame_count(entries: u32) -> u32 {
    (64 * entries).next_power_of_two().clamp(256, 1 << 18)
}
