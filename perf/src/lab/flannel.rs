//! The kernel's pod network, as flannel sets it up: on each of two nodes a Linux bridge with a
//! subnet of its own, and routes through a VXLAN device. It is the baseline of the benchmark and
//! the expected value of the tests.

use serde_json::{Value, json};

use super::underlay::Underlay;

/// The IPv4 and IPv6 CIDR ranges from which all pods get their addresses.
pub const POD_RANGE: [&str; 2] = ["10.244.0.0/16", "fd00:10:244::/56"];

/// The shell commands that set up the pod network on the node with index `node`, whose underlay
/// address is on `device`.
pub fn commands(node: usize, device: &str) -> String {
    let (peer, [range, range6]) = (Underlay::default().address(1 - node), POD_RANGE);
    let (own, other) = (node + 1, 2 - node);
    format!(
        "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 \
           net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1
         ip link add flannel up type vxlan id 1 dev {device} remote {peer} dstport 8472
         ip address add 10.244.{own}.0/32 dev flannel
         ip address add fd00:10:244:{own}::/128 dev flannel nodad
         ip route add 10.244.{other}.0/24 via 10.244.{other}.0 dev flannel onlink
         ip route add fd00:10:244:{other}::/64 via fd00:10:244:{other}:: dev flannel onlink
         nft 'table inet flannel {{ chain postrouting {{ type nat hook postrouting priority 100;
             ip saddr {range} ip daddr != {range} masquerade;
             ip6 saddr {range6} ip6 daddr != {range6} masquerade; }}; }}'"
    )
}

/// The configuration of the CNI `bridge` plugin on a node. `families` is 1 for IPv4 only, and 2 for
/// dual stack.
pub fn bridge_cni_config(node: usize, families: usize) -> Value {
    let subnets = [format!("10.244.{}.0/24", node + 1), format!("fd00:10:244:{}::/64", node + 1)];
    let ranges = subnets.map(|subnet| json!([{ "subnet": subnet }]));
    json!({
        "type": "bridge",
        "isDefaultGateway": true,
        "hairpinMode": true,
        "mtu": Underlay::default().inner_mtu(),
        "ipam": { "type": "host-local", "ranges": ranges[..families] },
    })
}
