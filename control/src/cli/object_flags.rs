//! The flags of networks, endpoints, peers, remotes and services, and their mapping to API
//! requests. The doc comments of the fields are the `--help` text.

use api::show::Topic;
use clap::Args;
use client::service_flags::{FloatingKeys, ServiceKeys};
use config::Schema;
use serde::Serialize;
use serde_json::{Map, Value, json};

/// The command-line flags of one kind of object.
pub(super) trait Keys: Args {
    /// The API path of these objects, below `/v1/`.
    const API_PATH: &'static str;
    /// The keys of these objects.
    const SCHEMA: &'static Schema;
    /// The `heddle show` topic that lists these objects.
    const LIST_TOPIC: Topic;
    /// A request key that the API requires, and the value that the command line sends if the user
    /// gives none.
    const DEFAULT_SETTING: Option<(&'static str, &'static str)> = None;

    /// The flags that the user gave, as the JSON body of an API request.
    fn to_json(&self) -> Map<String, Value>;
}

#[derive(Debug, Args, Serialize)]
pub(super) struct NetworkKeys {
    /// The network driver: bridge (default), vlan or overlay.
    #[arg(long)]
    driver: Option<String>,
    /// The parent device. A bridge network uses its untagged frames, a vlan network its VLANs.
    #[arg(long, value_name = "DEVICE")]
    parent: Option<String>,
    /// Endpoints share the parent's MAC address on the wire. Default: false.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    ipvlan: Option<bool>,
    /// Create a Linux bridge with this name. Devices that are added to it join the network.
    #[arg(long, value_name = "DEVICE")]
    bridge: Option<String>,
    /// I/O backend for the parent: auto (default), af_xdp or af_packet.
    #[arg(long)]
    io: Option<String>,
    /// The network's VLAN on the parent; untagged at the endpoints.
    #[arg(long, value_name = "ID")]
    vlan: Option<u32>,
    /// A VLAN that stays tagged at the endpoints, or a range such as 100-199; repeatable.
    #[arg(long, value_name = "ID")]
    trunk: Vec<String>,
    /// The trunk's native VLAN: untagged on the parent and at the endpoints.
    #[arg(long, value_name = "ID")]
    native: Option<u32>,
    /// A subnet in which heddle takes no gateway address; repeatable.
    #[arg(long, value_name = "PREFIX")]
    no_gateway: Vec<String>,
    /// External hosts reach the targets of published ports at the endpoints' addresses. Default:
    /// false.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    direct_routing: Option<bool>,
    /// Like --direct-routing, for the hosts behind this device; repeatable.
    #[arg(long = "trusted-device", value_name = "DEVICE")]
    trusted_devices: Vec<String>,
    /// Packets with this firewall mark reach every port of the endpoints.
    #[arg(long, value_name = "VALUE/MASK")]
    accept_mark: Option<String>,
    /// Docker publishes the ports of its containers, whose egress then bypasses heddle. Default:
    /// false.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    docker_ports: Option<bool>,
    /// Give containers a default route, and restore the settings of their devices. Default: true.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    manage_devices: Option<bool>,
    /// The overlay's VXLAN network identifier, 1 to 16777215. Required with a static peer. Default:
    /// allocated from 4096 upwards.
    #[arg(long, value_name = "NUMBER")]
    vni: Option<u32>,
    /// Action for ARP and ND requests for unknown addresses in an overlay: flood (default) or drop.
    #[arg(long, value_name = "WORD")]
    unknown_neighbor: Option<String>,
    /// Encrypt all of the overlay's traffic between hosts. Default: false.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    encrypted: Option<bool>,
    /// A static peer of the overlay that can have migrated guests and learned addresses;
    /// repeatable.
    #[arg(long, value_name = "NAME")]
    #[serde(rename = "peers")]
    peer: Vec<String>,
    /// Learn MAC addresses from the overlay's static peers. Default: false.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    learning: Option<bool>,
    /// Let the kernel fragment the overlay's outer packets, so that its MTU can be 1500. Default:
    /// false.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    fragment: Option<bool>,
    /// A subnet such as 10.0.9.0/24 or fd00:9::/64; repeatable. In a cluster, an overlay without a
    /// subnet gets one from the cluster's pools.
    #[arg(long, value_name = "PREFIX")]
    #[serde(rename = "subnets")]
    subnet: Vec<String>,
    /// heddle's gateway address in each IPv4 subnet. Default: the first address, or none if the
    /// network has a parent.
    #[arg(long, value_name = "ADDRESS")]
    gateway: Vec<String>,
    /// heddle's gateway address in each IPv6 subnet, with the same default.
    #[arg(long, value_name = "ADDRESS")]
    gateway6: Vec<String>,
    /// The range from which addresses are allocated. Default: the whole subnet.
    #[arg(long, value_name = "PREFIX")]
    ip_range: Vec<String>,
    /// A named address that is never allocated; repeatable.
    #[arg(long, value_name = "NAME=ADDRESS", value_parser = parse_reservation)]
    #[serde(skip)]
    reserved: Vec<(String, String)>,
    /// No external connectivity: endpoints get no default route.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    internal: Option<bool>,
    /// Make this host a member with its addresses on the parent, or else with the gateway's.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    host_member: Option<bool>,
    /// Forward between the overlay's peers.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    hub: Option<bool>,
    /// Endpoints can reach the gateway but not each other.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    isolated: Option<bool>,
    /// How external hosts reach endpoints over IPv4: nat (default), nat-unprotected, unfiltered,
    /// routed or isolated.
    #[arg(long, value_name = "MODE")]
    gateway_mode: Option<String>,
    /// How external hosts reach endpoints over IPv6, with the same modes.
    #[arg(long, value_name = "MODE")]
    gateway_mode6: Option<String>,
    /// The host translates the source address of outgoing connections. Default: true.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    masquerade: Option<bool>,
    /// The address that it translates to; once for each IP version. Default: the output device's.
    #[arg(long, value_name = "ADDRESS")]
    snat: Vec<String>,
    /// Allow endpoints to send only from their own addresses. Default: true.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    anti_spoof: Option<bool>,
    /// The largest layer 3 packet, in bytes. Default: 1500; for an overlay, the underlay MTU minus
    /// the encapsulation overhead.
    #[arg(long, value_name = "BYTES")]
    mtu: Option<u32>,
    /// Ageing time of learned MAC addresses. Default: 300s.
    #[arg(long, value_name = "DURATION")]
    ageing: Option<String>,
    /// Maximum number of learned MAC addresses per port. Default: 1024.
    #[arg(long, value_name = "N")]
    mac_limit: Option<u32>,
    /// An access rule for all endpoints of the network, such as "deny any from guests"; repeatable.
    #[arg(long, value_name = "RULE")]
    acl: Vec<String>,
}

#[derive(Debug, Args, Serialize)]
pub(super) struct EndpointKeys {
    /// The name of the endpoint's network.
    #[arg(long)]
    network: Option<String>,
    /// The device type: tap (default), veth, device, guest, host or memory.
    #[arg(long)]
    kind: Option<String>,
    /// I/O backend for a veth or device: auto (default), af_xdp or af_packet.
    #[arg(long)]
    io: Option<String>,
    /// The container's network namespace, by name or path. A tap or veth is moved into it.
    #[arg(long)]
    netns: Option<String>,
    /// The device name in the namespace. Default for a tap or veth: eth0; for a guest: hdv-NAME;
    /// for the host: NAME.
    #[arg(long)]
    device: Option<String>,
    /// A LAN is behind this port of kind device: its hosts use their own addresses.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    lan: Option<bool>,
    /// Make this host a router with NAT for all machines on that LAN. Default: false.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    route_lan: Option<bool>,
    /// Allow it to send only from its own addresses. Default: the network's setting.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    anti_spoof: Option<bool>,
    /// A static address such as 10.0.9.65/24; repeatable. Default: allocated automatically.
    #[arg(long)]
    address: Vec<String>,
    /// Allocate addresses. With false, a guest on a LAN uses that LAN's DHCP server. Default: true.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    allocate: Option<bool>,
    /// The MAC address. Default: derived from the IP address.
    #[arg(long)]
    mac: Option<String>,
    /// An additional DNS name; repeatable.
    #[arg(long, value_name = "NAME")]
    #[serde(rename = "aliases")]
    alias: Vec<String>,
    /// Storm control: limit on the broadcast, multicast and unknown unicast frames that the
    /// endpoint sends, such as 1000pps.
    #[arg(long, value_name = "RATE")]
    storm: Option<String>,
    /// Rate limit for sending and receiving, such as 1Gbps or 100kpps. May be given once in bits
    /// and once in packets.
    #[arg(long)]
    rate: Vec<String>,
    /// Burst size of the rate limit, such as 1MiB.
    #[arg(long, value_name = "SIZE")]
    burst: Option<String>,
    /// An access rule such as "deny tcp to any port 25"; repeatable. The first match applies.
    #[arg(long, value_name = "RULE")]
    acl: Vec<String>,
    /// Only log what the rules would deny.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    acl_audit: Option<bool>,
    /// Forward only the DNS names that a rule allows.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    dns_filter: Option<bool>,
    /// DSCP to set on the endpoint's packets: ef, af41, cs1 or a number. The default, trust, leaves
    /// it unchanged.
    #[arg(long)]
    dscp: Option<String>,
    /// For the kind host: a subnet that the peers of a routed link may reach; repeatable.
    #[arg(long, value_name = "PREFIX")]
    #[serde(rename = "subnets")]
    subnet: Vec<String>,
    /// Trust this endpoint's DHCP server to serve the guests of this host.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    dhcp_server: Option<bool>,
    /// Attach a guest by vhost-user instead of a TAP. heddle is the socket's server (default) or
    /// client.
    #[arg(long, value_name = "ROLE", num_args = 0..=1, require_equals = true, default_missing_value = "server")]
    vhost_user: Option<String>,
    /// The vhost-user socket. Default: /run/heddle/guests/NAME.sock.
    #[arg(long, value_name = "PATH")]
    socket: Option<String>,
    /// The user who may open a guest's TAP or socket. Default: root.
    #[arg(long)]
    user: Option<String>,
    /// The group that may open a guest's TAP or socket.
    #[arg(long)]
    group: Option<String>,
    /// The number of queue pairs of a guest's device. Default: 1.
    #[arg(long, value_name = "N")]
    queues: Option<u32>,
}

#[derive(Debug, Args, Serialize)]
pub(super) struct PeerKeys {
    /// The peer's underlay address or host name. Without it, a peer with a fingerprint may connect
    /// from any address.
    #[arg(long)]
    address: Option<String>,
    /// The peer's certificate fingerprint: sha256: followed by 64 hex digits.
    #[arg(long)]
    fingerprint: Option<String>,
    /// An address of the peer's port on a routed link; repeatable.
    #[arg(long, value_name = "ADDRESS")]
    link_address: Vec<String>,
    /// A subnet behind the peer; repeatable.
    #[arg(long, value_name = "PREFIX")]
    #[serde(rename = "subnets")]
    subnet: Vec<String>,
}

#[derive(Debug, Args, Serialize)]
pub(super) struct RemoteKeys {
    /// The name of the remote's overlay network.
    #[arg(long)]
    network: Option<String>,
    /// The name of the peer that hosts the remote.
    #[arg(long)]
    peer: Option<String>,
    /// An address of the remote; repeatable.
    #[arg(long)]
    address: Vec<String>,
    /// The MAC address. Default: derived from the IP address.
    #[arg(long)]
    mac: Option<String>,
    /// An additional DNS name; repeatable.
    #[arg(long, value_name = "NAME")]
    #[serde(rename = "aliases")]
    alias: Vec<String>,
}

/// The flags that were given, under their serialised names.
fn flags_to_json(flags: &impl Serialize) -> Map<String, Value> {
    let Value::Object(mut keys) = json!(flags) else { return Map::new() };
    keys.retain(|_, value| ![json!(null), json!([]), json!({})].contains(value));
    keys
}

fn parse_reservation(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=ADDRESS")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl Keys for NetworkKeys {
    const API_PATH: &'static str = "networks";
    const SCHEMA: &'static Schema = &config::NETWORK;
    const LIST_TOPIC: Topic = Topic::Networks;
    const DEFAULT_SETTING: Option<(&'static str, &'static str)> = Some(("driver", "bridge"));

    fn to_json(&self) -> Map<String, Value> {
        let mut keys = json!(self);
        let number_or_range =
            |text: &String| text.parse::<u32>().map_or_else(|_| json!(text), Value::from);
        keys["trunk"] = self.trunk.iter().map(number_or_range).collect();
        keys["reserved"] = self.reserved.iter().cloned().collect();
        flags_to_json(&keys)
    }
}

impl Keys for EndpointKeys {
    const API_PATH: &'static str = "endpoints";
    const SCHEMA: &'static Schema = &config::ENDPOINT;
    const LIST_TOPIC: Topic = Topic::Ports;
    const DEFAULT_SETTING: Option<(&'static str, &'static str)> = Some(("kind", "tap"));

    fn to_json(&self) -> Map<String, Value> {
        let mut keys = flags_to_json(self);
        let limits = ["storm", "rate", "burst"].map(|key| keys.remove_entry(key));
        keys.insert("limits".to_owned(), limits.into_iter().flatten().collect());
        if let Some(Ok(number)) = self.dscp.as_deref().map(str::parse::<u8>) {
            keys.insert("dscp".to_owned(), number.into());
        }
        flags_to_json(&keys)
    }
}

impl Keys for PeerKeys {
    const API_PATH: &'static str = "peers";
    const SCHEMA: &'static Schema = &config::PEER;
    const LIST_TOPIC: Topic = Topic::Peers;

    fn to_json(&self) -> Map<String, Value> {
        flags_to_json(self)
    }
}

impl Keys for RemoteKeys {
    const API_PATH: &'static str = "remotes";
    const SCHEMA: &'static Schema = &config::REMOTE;
    const LIST_TOPIC: Topic = Topic::Neighbors;

    fn to_json(&self) -> Map<String, Value> {
        flags_to_json(self)
    }
}

/// The flags of a service. The labels of a swarm's services have only those of [`ServiceKeys`] and
/// [`FloatingKeys`].
#[derive(Debug, Args, Serialize)]
pub(super) struct ServiceFlags {
    #[command(flatten)]
    #[serde(skip)]
    pub(super) keys: ServiceKeys,
    #[command(flatten)]
    #[serde(skip)]
    floating: FloatingKeys,
    /// How packets reach backends that are not endpoints: nat (default), or direct, for machines
    /// that have the virtual IP address too.
    #[arg(long)]
    forwarding: Option<String>,
    /// The network on whose LAN the backends are, if that is not the service's.
    #[arg(long, value_name = "NAME")]
    backend_network: Option<String>,
    /// Keep the virtual IP addresses in this kernel routing table while the service can serve.
    #[arg(long, value_name = "NUMBER")]
    route_table: Option<u32>,
    /// Hold the virtual IP addresses only while this VRRP instance of keepalived is the master.
    #[arg(long, value_name = "INSTANCE")]
    keepalived: Option<String>,
    /// A cluster member that can hold the virtual IP addresses; repeatable, in order of preference.
    #[arg(long = "failover-host", value_name = "NAME")]
    failover_hosts: Vec<String>,
}

impl Keys for ServiceFlags {
    const API_PATH: &'static str = "services";
    const SCHEMA: &'static Schema = &config::SERVICE;
    const LIST_TOPIC: Topic = Topic::Services;

    fn to_json(&self) -> Map<String, Value> {
        let mut json = self.keys.json();
        json.extend(self.floating.json());
        json.extend(flags_to_json(self));
        json
    }
}
