//! Command-line grammar (clap). The doc comments here are the `--help` text and the man pages.

use std::path::PathBuf;

use api::show::Topic;
use clap::{Args, Parser, Subcommand, ValueEnum};
use config::units::{Interval, Size};
use diagnostics::explain::{End, Protocol};
use diagnostics::replay::Input;
use perf::lab::Scenario;
use plugins::cni::netavark::Netavark;

use super::cluster::Cluster;
use super::hosts::{PeerKeys, Remotes};
use super::services::Services;

/// A userspace virtual switch for containers, with one process per host.
///
/// Exit codes: 0 success, 1 failure, 2 usage or configuration error.
#[derive(Debug, Parser)]
#[command(name = "heddle", version, max_term_width = 100)]
pub(super) struct Arguments {
    /// API socket of the daemon (`api` in its configuration file).
    #[arg(long, global = true, value_name = "PATH", default_value = "/run/heddle/heddle.sock")]
    pub(super) api: PathBuf,
    #[command(subcommand)]
    pub(super) command: Command,
}

/// Default for `--config`.
const CONFIG: &str = "/etc/heddle/heddle.toml";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Run the switch in the foreground.
    ///
    /// Notifies systemd when ready. SIGHUP reloads the configuration. SIGTERM stops the daemon but
    /// leaves the containers' devices in place for the next start; `heddle stop --detach` removes
    /// them. HEDDLE_LOG sets the log level: error, warn, info (default), debug or trace.
    Run {
        /// The configuration file.
        #[arg(long, value_name = "FILE", default_value = CONFIG)]
        config: PathBuf,
        /// Handoff protocol version. Passed by the running daemon to the new process; see
        /// `upgrade`.
        #[arg(long, value_name = "PROTOCOL", hide = true)]
        take_over: Option<u32>,
    },
    /// Validate a configuration file and print a summary of it.
    ///
    /// Each error is reported with its line, the value found and the value expected.
    Check {
        /// The configuration file.
        #[arg(long, value_name = "FILE", default_value = CONFIG)]
        config: PathBuf,
    },
    /// Build a test topology of network namespaces, send real traffic through it and report the
    /// results.
    ///
    /// Network namespaces on this machine stand in for containers and generate traffic with the
    /// kernel's stack. The Linux bridge runs alongside heddle for comparison. Everything is removed
    /// afterwards. Requires root.
    Lab(Lab),
    /// Run captured frames through the pipeline offline and write each port's output as a capture.
    ///
    /// No device is opened: every configured port is backed by a capture file. The capture
    /// timestamps drive the clock, so the same input always gives the same output.
    Replay(Replay),
    /// Show the state and counters of the running daemon.
    Show(Show),
    /// Monitor the running daemon in a terminal: rates, drops and their reasons, workers, peers,
    /// services, connections and packet traces.
    ///
    /// The bottom line lists the key bindings. Rows are sorted by the marked column.
    Top(Top),
    /// Trace live packets through the pipeline: each step, the matching table entry and the
    /// verdict.
    Trace(Trace),
    /// Simulate a packet step by step and, if it is dropped, report what must change for it to
    /// pass. No packet is sent and no state changes.
    ///
    /// `heddle explain tcp web-1 10.0.9.66:80` queries the running daemon, with its learned MAC
    /// addresses and tracked connections; `--config` uses a configuration file instead. Source and
    /// destination are IP addresses, or names of endpoints and services in the sender's network.
    /// Ports, MAC addresses and the ingress port are derived from them.
    Explain(Explain),
    /// Capture received, transmitted and dropped frames on one port or on all ports. Dropped frames
    /// carry the reason as a comment.
    ///
    /// With -w, writes pcapng for Wireshark; otherwise prints one line per frame. Ctrl-C ends the
    /// capture cleanly. A frame that the pipeline drops is one record with its drop reason. If a
    /// frame or one of its copies is dropped later, on egress, a second record gives the reason.
    /// Frames from heddle's host stack arrive on the port `gateway of NETWORK`. Capturing never
    /// delays traffic: frames that do not fit in the buffer are counted in the file's statistics.
    /// Only one capture can run at a time.
    Capture(Capture),
    /// Reload the configuration file. Unchanged objects lose no packets.
    ///
    /// An invalid file is reported as by `heddle check` and changes nothing.
    Reload {
        /// Print the changes as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Stop the running daemon and wait for it to exit.
    ///
    /// Containers keep their devices for the next start.
    Stop {
        /// Also remove all devices that heddle created.
        #[arg(long)]
        detach: bool,
    },
    /// Replace the running daemon with a new process without packet loss (hot restart).
    ///
    /// The daemon starts the new process, hands over its ports, tables, connections and keys, and
    /// exits. If the new process rejects the handoff, exits or times out, the old one keeps
    /// running. State that was reset instead of handed over is listed. Requires root.
    Upgrade {
        /// The new executable. Default: the file currently at the path that the daemon was started
        /// from.
        #[arg(long, value_name = "PATH")]
        binary: Option<PathBuf>,
        /// Print the result as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Create, update, remove and list networks at run time.
    ///
    /// They persist until removed. Networks defined in the configuration file are read-only here.
    #[command(subcommand)]
    Network(Object<NetworkKeys>),
    /// Create, update, remove and list endpoints at run time.
    ///
    /// They persist until removed. Endpoints defined in the configuration file are read-only here.
    #[command(subcommand)]
    Endpoint(Object<EndpointKeys>),
    /// Create, update, remove and list peers at run time: other hosts that share a network with
    /// this one.
    ///
    /// They persist until removed. Peers defined in the configuration file are read-only here.
    #[command(subcommand)]
    Peer(Object<PeerKeys>),
    /// Create, move, remove and list remotes at run time: endpoints on other hosts.
    ///
    /// They persist until removed. Remotes defined in the configuration file are read-only here.
    /// The list shows all addresses in overlay networks, local and remote.
    #[command(subcommand)]
    Remote(Remotes),
    /// Create, update, remove and list services at run time: load-balanced groups of backends that
    /// clients reach at one address.
    ///
    /// They persist until removed. Services defined in the configuration file are read-only here.
    #[command(subcommand)]
    Service(Services),
    /// Create, join and manage a cluster of hosts.
    ///
    /// Cluster members become peers automatically and exchange certificate fingerprints, so
    /// encrypted networks need no manual keys.
    #[command(subcommand)]
    Cluster(Cluster),
    /// Run the network driver for Docker Engine: `docker network create -d heddle web`.
    ///
    /// Translates the engine's requests into networks, endpoints and services of the local daemon.
    /// Start it before Docker Engine, which does not wait for it.
    DockerPlugin {
        /// Plug-in socket that the engine connects to. The file name is the driver name.
        #[arg(long, value_name = "PATH", default_value = "/run/docker/plugins/heddle.sock")]
        socket: PathBuf,
        /// Directory in which the driver stores its networks.
        #[arg(long, value_name = "PATH", default_value = "/var/lib/heddle")]
        state: PathBuf,
        /// Serve an engine in swarm mode, as the managed plug-in (`--managed`) does.
        #[arg(long)]
        swarm: bool,
        /// Write a managed plug-in for swarm mode to this directory, for `docker plugin create`,
        /// and exit.
        #[arg(long, value_name = "DIRECTORY", conflicts_with_all = ["socket", "swarm"])]
        managed: Option<PathBuf>,
    },
    /// Run as a CNI plug-in, for runtimes such as containerd.
    ///
    /// The runtime invokes heddle through a link in its plug-in directory and passes the request in
    /// environment variables and on standard input.
    Cni,
    /// Run as a netavark plug-in for Podman: `podman network create -d heddle web`.
    ///
    /// netavark invokes heddle through a link in its plug-in directory.
    #[command(subcommand)]
    Netavark(Netavark),
    /// Run benchmarks and generate traffic.
    #[command(subcommand)]
    Perf(super::perf::Perf),
    #[command(flatten)]
    Contract(super::contracts::Contract),
}

#[derive(Debug, Args)]
pub(super) struct Lab {
    /// The scenario: bridge (networks on one host), ports (each port type compared with its
    /// alternative), overlay (a two-host network compared with kernel VXLAN), secure (an encrypted
    /// overlay) or services (backends on three hosts: draining, backend failure and host failure).
    #[arg(default_value = "bridge")]
    pub(super) scenario: Scenario,
    /// Keep offloads enabled on the veth between two hosts. By default they are disabled, so that
    /// packets are segmented and checksummed as on a physical link. They are always disabled
    /// between heddle and kernel VXLAN.
    #[arg(long)]
    pub(super) plain_underlay: bool,
    /// Keep the topology for inspection after the run, until Ctrl-C.
    #[arg(long)]
    pub(super) keep: bool,
    /// Print the report as JSON.
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Replay {
    /// The configuration file that defines the ports.
    #[arg(long, value_name = "FILE", default_value = CONFIG)]
    pub(super) config: PathBuf,
    /// A port and the capture (pcap or pcapng) to feed into it; repeatable. Frames with equal
    /// timestamps are processed in argument order.
    #[arg(long = "in", value_name = "PORT=FILE", required = true)]
    pub(super) input: Vec<Input>,
    /// Output directory, which gets one PORT.pcap per port.
    #[arg(long, value_name = "DIR")]
    pub(super) out: PathBuf,
    /// Print one line of JSON per input frame: time, port, index, verdict, reason and egress ports.
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Trace {
    /// Conditions that must all match: port NAME, mac MAC, host ADDRESS, l4 port NUMBER, arp, ip,
    /// ip6, tcp, udp, icmp, icmp6. Default: all packets.
    pub(super) filter: Vec<String>,
    /// Exit after N packets instead of at Ctrl-C.
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
    /// Print one line of JSON per packet.
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Top {
    /// The initial view.
    #[arg(default_value = "ports")]
    pub(super) view: super::top::View,
    /// The refresh interval.
    #[arg(long, value_name = "INTERVAL", default_value = "1s")]
    pub(super) interval: Interval,
}

#[derive(Debug, Args)]
pub(super) struct Explain {
    /// The protocol above IP.
    #[arg(required_unless_present = "capture")]
    pub(super) protocol: Option<Protocol>,
    /// The source: 10.0.9.65:40000, [fd00:9::65]:40000 or web-1. The default source port is 40000.
    #[arg(required_unless_present = "capture")]
    pub(super) source: Option<End>,
    /// The destination: 10.0.9.66:80 or web-2:80.
    #[arg(required_unless_present = "capture")]
    pub(super) destination: Option<End>,
    /// The ingress port, uplink, underlay or peer. Default: derived from the source.
    #[arg(long, value_name = "PORT")]
    pub(super) from: Option<String>,
    /// Payload length in bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 0)]
    pub(super) payload: u16,
    /// The VLAN ID with which the sender tags the frame.
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u16).range(1..4095))]
    pub(super) vlan: Option<u16>,
    /// Explain a frame from this capture (pcap or pcapng) instead.
    #[arg(long = "in", value_name = "FILE", conflicts_with_all = ["protocol", "payload", "vlan"])]
    pub(super) capture: Option<PathBuf>,
    /// The frame number, counted from 1 as in Wireshark.
    #[arg(long, value_name = "N", default_value_t = 1, requires = "capture")]
    pub(super) frame: u64,
    /// Simulate a freshly started daemon with this configuration instead of querying the running
    /// one.
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Print the explanation as JSON.
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Capture {
    /// An endpoint's port, a parent device, the underlay device, a peer, or all.
    pub(super) port: String,
    /// Conditions that must all match, as for `heddle trace`: port NAME (the ingress port), mac
    /// MAC, host ADDRESS, l4 port NUMBER, arp, ip, ip6, tcp, udp, icmp, icmp6.
    pub(super) filter: Vec<String>,
    /// Write pcapng to this file, or to standard output if it is `-`.
    #[arg(short, long, value_name = "FILE")]
    pub(super) write: Option<PathBuf>,
    /// Exit after N frames instead of at Ctrl-C.
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
    /// Capture at most this many bytes per frame. Default: whole frames.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) snaplen: Option<u32>,
    /// Write the ESP keys of encrypted networks to this new file, in Wireshark's format. Requires
    /// root. Anyone with the file can decrypt traffic between the hosts until the next rekeying.
    #[arg(long, value_name = "FILE")]
    pub(super) keys: Option<PathBuf>,
    /// Capture buffer size per worker, such as 64MiB. Default: 8MiB.
    #[arg(long, value_name = "SIZE")]
    pub(super) buffer: Option<Size>,
}

#[derive(Debug, Args)]
pub(super) struct Show {
    /// What to show.
    pub(super) topic: TopicName,
    /// Print the API response, whose keys are stable; with --watch, one line per refresh.
    #[arg(long)]
    pub(super) json: bool,
    /// Refresh until Ctrl-C and show a rate next to each counter. The interval is 1s unless given,
    /// as in --watch=5s.
    #[arg(long, value_name = "INTERVAL", num_args = 0..=1, require_equals = true, default_missing_value = "1s")]
    pub(super) watch: Option<Interval>,
    /// Maximum number of rows for `fdb`, `neighbors` or `groups`. Default: 10000.
    #[arg(long, value_name = "N")]
    pub(super) limit: Option<usize>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum TopicName {
    /// Ports: device, addresses, state, packets and drops.
    Ports,
    /// Networks: subnets, gateways and origin.
    Networks,
    /// The forwarding database: configured and learned MAC addresses, and their ports.
    Fdb,
    /// IP-to-MAC bindings in overlay networks, local and on peers.
    Neighbors,
    /// Multicast group memberships by port.
    Groups,
    /// Access rules and their hit counts.
    Rules,
    /// Other hosts: addresses, networks, MTU, packets and drops.
    Peers,
    /// Security associations (SAs) with peers, and their counters.
    Sas,
    /// This host's certificate fingerprint and the state of key negotiation with each peer.
    Keys,
    /// Cluster members, their roles and their liveness.
    Cluster,
    /// Services: virtual IP addresses, ports and backends.
    Services,
    /// Tracked connections (conntrack).
    Connections,
    /// MAC addresses seen on more than one port, and the action taken.
    Duplicates,
    /// DNS names of all networks, and query counters.
    Dns,
    /// Dropped frames by reason and port.
    Drops,
    /// All counters.
    Counters,
    /// Load of the worker threads.
    Workers,
}

impl From<TopicName> for Topic {
    fn from(name: TopicName) -> Self {
        match name {
            TopicName::Ports => Self::Ports,
            TopicName::Networks => Self::Networks,
            TopicName::Fdb => Self::Fdb,
            TopicName::Neighbors => Self::Neighbors,
            TopicName::Groups => Self::Groups,
            TopicName::Rules => Self::Rules,
            TopicName::Peers => Self::Peers,
            TopicName::Sas => Self::Sas,
            TopicName::Keys => Self::Keys,
            TopicName::Cluster => Self::Cluster,
            TopicName::Services => Self::Services,
            TopicName::Connections => Self::Connections,
            TopicName::Duplicates => Self::Duplicates,
            TopicName::Dns => Self::Dns,
            TopicName::Drops => Self::Drops,
            TopicName::Counters => Self::Counters,
            TopicName::Workers => Self::Workers,
        }
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum Object<K: Args> {
    /// Create an object and print it with its defaults filled in.
    #[command(visible_alias = "add")]
    Create {
        /// The object's name, which cannot be changed later.
        name: String,
        #[command(flatten)]
        keys: K,
    },
    /// Change the given keys and print the result.
    Update {
        /// The object's name.
        name: String,
        /// Reset a configuration key, such as `mtu`, to its default.
        #[arg(long, value_name = "KEY")]
        unset: Vec<String>,
        #[command(flatten)]
        keys: K,
    },
    /// Remove objects that were created at run time.
    #[command(visible_alias = "remove")]
    Rm {
        /// The objects' names.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// List all objects and their origin.
    Ls {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Print an object as JSON.
    Inspect {
        /// The object's name.
        name: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct NetworkKeys {
    /// The network driver: bridge (default), vlan or overlay.
    #[arg(long)]
    pub(super) driver: Option<String>,
    /// The parent device. A bridge network uses its untagged frames, a vlan network its VLANs.
    #[arg(long, value_name = "DEVICE")]
    pub(super) parent: Option<String>,
    /// I/O backend for the parent: auto (default), af_xdp or af_packet.
    #[arg(long)]
    pub(super) io: Option<String>,
    /// The network's VLAN on the parent; untagged at the endpoints.
    #[arg(long, value_name = "ID")]
    pub(super) vlan: Option<u32>,
    /// A VLAN on the parent that stays tagged at the endpoints; repeatable.
    #[arg(long, value_name = "ID")]
    pub(super) trunk: Vec<u32>,
    /// The trunk's native VLAN: untagged on the parent and at the endpoints.
    #[arg(long, value_name = "ID")]
    pub(super) native: Option<u32>,
    /// The overlay's VXLAN network identifier, 1 to 16777215. Default: allocated from 4096 upwards.
    #[arg(long, value_name = "NUMBER")]
    pub(super) vni: Option<u32>,
    /// Action for ARP and ND requests for unknown addresses in an overlay: flood (default) or drop.
    #[arg(long, value_name = "WORD")]
    pub(super) unknown_neighbor: Option<String>,
    /// Encrypt all of the overlay's traffic between hosts. Default: false.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) encrypted: Option<bool>,
    /// A subnet such as 10.0.9.0/24 or fd00:9::/64; repeatable. In a cluster, an overlay without a
    /// subnet gets one from the cluster's pools.
    #[arg(long, value_name = "PREFIX")]
    pub(super) subnet: Vec<String>,
    /// heddle's gateway address in each IPv4 subnet. Default: the first address, or none if the
    /// network has a parent.
    #[arg(long, value_name = "ADDRESS")]
    pub(super) gateway: Vec<String>,
    /// heddle's gateway address in each IPv6 subnet, with the same default.
    #[arg(long, value_name = "ADDRESS")]
    pub(super) gateway6: Vec<String>,
    /// The range from which addresses are allocated. Default: the whole subnet.
    #[arg(long, value_name = "PREFIX")]
    pub(super) ip_range: Vec<String>,
    /// A named address that is never allocated; repeatable.
    #[arg(long, value_name = "NAME=ADDRESS", value_parser = pair)]
    pub(super) reserved: Vec<(String, String)>,
    /// No external connectivity: endpoints get no default route.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) internal: Option<bool>,
    /// Endpoints can reach the gateway but not each other.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) isolated: Option<bool>,
    /// Allow endpoints to send only from their own addresses. Default: true.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) anti_spoof: Option<bool>,
    /// The largest layer 3 packet, in bytes. Default: 1500; for an overlay, the underlay MTU minus
    /// the encapsulation overhead.
    #[arg(long, value_name = "BYTES")]
    pub(super) mtu: Option<u32>,
    /// Ageing time of learned MAC addresses. Default: 300s.
    #[arg(long, value_name = "DURATION")]
    pub(super) ageing: Option<String>,
    /// Maximum number of learned MAC addresses per port. Default: 1024.
    #[arg(long, value_name = "N")]
    pub(super) mac_limit: Option<u32>,
    /// An access rule for all endpoints of the network, such as "deny any from guests"; repeatable.
    #[arg(long, value_name = "RULE")]
    pub(super) acl: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct EndpointKeys {
    /// The name of the endpoint's network.
    #[arg(long)]
    pub(super) network: Option<String>,
    /// The device type: tap (default), veth, device or memory.
    #[arg(long)]
    pub(super) kind: Option<String>,
    /// I/O backend for a veth or device: auto (default), af_xdp or af_packet.
    #[arg(long)]
    pub(super) io: Option<String>,
    /// The container's network namespace, by name or path. A tap or veth is moved into it.
    #[arg(long)]
    pub(super) netns: Option<String>,
    /// The device name in the namespace. Default for a tap or veth: eth0.
    #[arg(long)]
    pub(super) device: Option<String>,
    /// A static address such as 10.0.9.65/24; repeatable. Default: allocated automatically.
    #[arg(long)]
    pub(super) address: Vec<String>,
    /// The MAC address. Default: derived from the IP address.
    #[arg(long)]
    pub(super) mac: Option<String>,
    /// An additional DNS name; repeatable.
    #[arg(long, value_name = "NAME")]
    pub(super) alias: Vec<String>,
    /// Storm control: limit on the broadcast, multicast and unknown unicast frames that the
    /// endpoint sends, such as 1000pps.
    #[arg(long, value_name = "RATE")]
    pub(super) storm: Option<String>,
    /// Rate limit for sending and receiving, such as 1Gbps or 100kpps. May be given once in bits
    /// and once in packets.
    #[arg(long)]
    pub(super) rate: Vec<String>,
    /// Burst size of the rate limit, such as 1MiB.
    #[arg(long, value_name = "SIZE")]
    pub(super) burst: Option<String>,
    /// An access rule such as "deny tcp to any port 25"; repeatable. The first match applies.
    #[arg(long, value_name = "RULE")]
    pub(super) acl: Vec<String>,
    /// DSCP to set on the endpoint's packets: ef, af41, cs1 or a number. The default, trust, leaves
    /// it unchanged.
    #[arg(long)]
    pub(super) dscp: Option<String>,
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=ADDRESS")?;
    Ok((name.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_grammar_is_sound_and_everything_in_it_is_explained() {
        let mut root = Arguments::command();
        root.build();
        root.clone().debug_assert();
        let mut commands = vec![root];
        while let Some(command) = commands.pop() {
            assert!(command.get_about().is_some(), "{}", command.get_name());
            for argument in command.get_arguments() {
                assert!(argument.get_help().is_some(), "{} {argument}", command.get_name());
            }
            let further = command.get_subcommands().filter(|c| c.get_name() != "help");
            commands.extend(further.cloned());
        }
    }

    #[test]
    fn flags_become_keys() {
        let words = "heddle network create db --subnet 10.1.0.0/24 --internal --anti-spoof=false";
        let Command::Network(Object::Create { name, keys }) =
            Arguments::parse_from(words.split(' ')).command
        else {
            panic!("another command");
        };
        assert_eq!((&*name, &*keys.subnet), ("db", &["10.1.0.0/24".to_owned()][..]));
        assert_eq!((keys.internal, keys.anti_spoof), (Some(true), Some(false)));
        assert_eq!(keys.isolated, None);
        let words = "heddle network create all --driver vlan --parent eth1 --trunk 10 --trunk 20";
        let Command::Network(Object::Create { keys, .. }) =
            Arguments::parse_from(words.split(' ')).command
        else {
            panic!("another command");
        };
        assert_eq!((keys.parent.as_deref(), &*keys.trunk), (Some("eth1"), &[10, 20][..]));
        let words = "heddle network create far --driver overlay --vni 5000 --unknown-neighbor drop";
        let Command::Network(Object::Create { keys, .. }) =
            Arguments::parse_from(words.split(' ')).command
        else {
            panic!("another command");
        };
        assert_eq!((keys.vni, keys.unknown_neighbor.as_deref()), (Some(5000), Some("drop")));
    }
}
