//! Command-line grammar (clap). The doc comments here are the `--help` text and the man pages.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use config::units::{Interval, Size};
use diagnostics::explain::{End, Protocol};
use diagnostics::replay::Input;
use perf::lab::Scenario;
use plugins::cni::netavark::Netavark;

use super::cluster::Cluster;
use super::object_flags::{EndpointKeys, NetworkKeys, PeerKeys};
use super::objects::{Object, Remotes, Services};
use super::show::Show;

/// A userspace virtual switch for network cards, containers and virtual machines.
///
/// Exit codes: 0 success, 1 failure, 2 usage or configuration error.
#[derive(Debug, Parser)]
#[command(name = "heddle", version, max_term_width = 100)]
pub(super) struct Arguments {
    /// API socket of the daemon (`api` in its configuration file).
    #[arg(long, global = true, value_name = "PATH", default_value = API_SOCKET)]
    pub(super) api: PathBuf,
    #[command(subcommand)]
    pub(super) command: Command,
}

pub(super) const API_SOCKET: &str = "/run/heddle/heddle.sock";
pub(super) const CONFIG_PATH: &str = "/etc/heddle/heddle.toml";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Run the switch in the foreground.
    ///
    /// Notifies systemd when ready. SIGHUP reloads the configuration. SIGTERM stops the daemon but
    /// leaves the containers' devices in place for the next start; `heddle stop --detach` removes
    /// them. SIGUSR1 stops it for a restart, without handing its addresses over to other hosts.
    /// HEDDLE_LOG sets the log level: error, warn, info (default), debug or trace.
    Run {
        /// The configuration file. Default: /etc/heddle/heddle.toml, or without that the settings
        /// of `heddle setup`, which are kept in /var/lib/heddle/default.toml.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Handoff protocol version. Passed by the running daemon to the new process; see
        /// `upgrade`.
        #[arg(long, value_name = "PROTOCOL", hide = true)]
        take_over: Option<u32>,
    },
    /// Install heddle, configure this host with defaults, and restart the daemon.
    ///
    /// Without a package, this copies the program to /usr/local/bin, and installs its systemd units
    /// and manuals. Edited files are kept.
    ///
    /// The underlay follows the swarm's data path, or else the default route. heddle serves Docker
    /// Engine, installs its plugin for swarm mode, avoids the swarm's ports, and forms its cluster
    /// from the swarm's nodes. There is a bridge network `default`. A file with settings of its own
    /// is not changed.
    Setup(super::setup::Options),
    /// Stop the daemon, and remove its devices and what `heddle setup` has installed.
    ///
    /// The configuration and the state are kept, and edited files get the extension `.saved`.
    Uninstall(super::uninstall::Options),
    /// Show this host, its networks, containers and services, and any problems.
    Status {
        /// Print all of it as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Validate a configuration file and print a summary of it.
    ///
    /// Each error is reported with its line, the value found and the value expected. Warnings name
    /// settings that are unlikely to work, and do not change the exit code.
    Check {
        /// The configuration file.
        #[arg(long, value_name = "FILE", default_value = CONFIG_PATH)]
        config: PathBuf,
    },
    /// Print this host's fingerprint, which its encrypted peers need.
    ///
    /// The daemon need not run. If the host has no identity yet, this creates it in the state
    /// directory, where the daemon finds it.
    Fingerprint {
        /// The configuration file, of which only `[host]` is used. Default:
        /// /etc/heddle/heddle.toml, if it exists.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Create a new key for static peers, and print its fingerprint. The previous key stays
        /// valid until each of them has the new fingerprint.
        #[arg(long)]
        replace: bool,
    },
    /// Check this host and the paths to its peers, and print a fix for each problem.
    ///
    /// Covers kernel features, devices, firewall, ports, subnets and resolvers. Prints problems
    /// first, and exits with 1 if a check fails. It checks the objects of the running daemon, or
    /// else the configuration file. It sends probes to peers and resolvers, and changes nothing.
    /// Checks that need more privileges are reported as skipped.
    Doctor(Doctor),
    /// Try heddle between network namespaces, beside a Linux bridge.
    ///
    /// Network namespaces on this machine stand in for containers and generate traffic with the
    /// kernel's stack. The Linux bridge runs alongside heddle for comparison. Everything is removed
    /// afterwards. Without root, it runs in a user namespace if possible, and otherwise with sudo.
    Lab(Lab),
    /// Run captured frames through the pipeline offline, and capture its output.
    ///
    /// No device is opened: every configured port is backed by a capture file. The capture
    /// timestamps drive the clock, so the same input always gives the same output.
    Replay(Replay),
    /// Show the state and counters of the running daemon.
    Show(Show),
    /// Watch rates, drops, workers, peers, services and connections in a terminal.
    ///
    /// The bottom line lists the key bindings. Rows are sorted by the marked column.
    Top(Top),
    /// Show each step of live packets in the pipeline, with its verdict.
    Trace(Trace),
    /// List recent connections and follow new ones, with names, verdicts and bytes.
    ///
    /// Endpoints with access rules are always logged, and others while this command runs. The
    /// column AT says which end has logged a connection. The bytes of one that is still open end in
    /// a plus sign.
    Observe(super::observe::Observe),
    /// Make access rules or a map from the logged connections, or check a file's rules.
    #[command(subcommand)]
    Policy(super::observe::Policy),
    /// Show what would happen to a packet, and what would let it pass.
    ///
    /// No packet is sent and no state changes. `heddle explain tcp web-1 10.0.9.66:80` queries the
    /// running daemon, with its learned MAC addresses and tracked connections; `--config` uses a
    /// configuration file instead. Source and destination are IP addresses, or names of endpoints
    /// and services in the sender's network. Ports, MAC addresses and the ingress port are derived
    /// from them.
    Explain(Explain),
    /// Capture frames on one port or on all, with the reason for each drop.
    ///
    /// With -w, writes pcapng for Wireshark; otherwise prints one line per frame. Ctrl-C ends the
    /// capture cleanly. A frame that the pipeline drops is one record with its drop reason. If a
    /// frame or one of its copies is dropped later, on egress, a second record gives the reason.
    /// Frames from heddle's host stack arrive on the port `gateway of NETWORK`. Capturing never
    /// delays traffic: frames that do not fit in the buffer are counted in the file's statistics.
    /// Only one capture can run at a time.
    Capture(Capture),
    /// Reload the configuration file, or preview that.
    ///
    /// Unchanged objects lose no packets.
    ///
    /// Prints each object that is added (+), changed (~), replaced (-/+) or removed (-), with its
    /// keys and what the change costs (!). An invalid file is reported as by `heddle check` and
    /// changes nothing. Nor does a file that would disconnect an object created at run time.
    Reload(super::reload::Options),
    /// Keep the configuration of `heddle reload --confirm`.
    Confirm,
    /// Print the running file, with the objects that commands have created.
    ///
    /// Each gets a table, with the addresses and ports that heddle has allocated for it. The result
    /// is a whole configuration file, for version control or a new machine. If this host loads it,
    /// the file adopts those objects without an interruption. The last comments list what only a
    /// cluster's backup or a container engine can restore.
    Export {
        /// Print it even if a health check sends a payload or a query string.
        #[arg(long)]
        secrets: bool,
    },
    /// Take this host out of service, and wait for its connections.
    ///
    /// Its floating addresses and its VIPs with failover move to other hosts, its routes for VIPs are
    /// withdrawn, and its backends get new connections only while no others can. This lasts until
    /// `heddle activate`, also across a reboot. The command fails if this host still has an address
    /// at the time limit.
    Drain {
        /// How long to wait for the addresses and their open connections.
        #[arg(long, value_name = "DURATION", default_value = "60s")]
        timeout: config::units::Interval,
    },
    /// Return a drained host to service.
    Activate,
    /// Stop the running daemon and wait for it to exit.
    ///
    /// Other hosts take its addresses over at once. Containers keep their devices for the next start.
    Stop {
        /// Also remove all devices that heddle created, and restore the cards. This works after a
        /// crash too, without a daemon.
        #[arg(long)]
        detach: bool,
        /// The file of the daemon, if that is not running. Default: /etc/heddle/heddle.toml.
        #[arg(long, value_name = "FILE", requires = "detach")]
        config: Option<PathBuf>,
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
    /// Create, update, remove and list networks.
    ///
    /// They persist until removed. Networks defined in the configuration file are read-only here.
    #[command(subcommand)]
    Network(Object<NetworkKeys>),
    /// Manage endpoints: the attachments of containers to networks.
    ///
    /// They persist until removed. Endpoints defined in the configuration file are read-only here.
    #[command(subcommand)]
    Endpoint(Object<EndpointKeys>),
    /// Attach virtual machines, and prepare their migration.
    ///
    /// A guest is an endpoint: `heddle endpoint` lists, changes and removes it.
    #[command(subcommand)]
    Guest(super::guest::GuestCommand),
    /// Manage the other hosts of an overlay network, without a cluster.
    ///
    /// They persist until removed. Peers defined in the configuration file are read-only here.
    #[command(subcommand)]
    Peer(Object<PeerKeys>),
    /// Manage the endpoints of other hosts, without a cluster.
    ///
    /// They persist until removed. Remotes defined in the configuration file are read-only here.
    /// The list shows all addresses in overlay networks, local and remote.
    #[command(subcommand)]
    Remote(Remotes),
    /// Manage services: load-balanced backends behind one address or port.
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
    /// Start it before Docker Engine, whose requests wait at most 15 s for it.
    DockerPlugin {
        /// Plugin socket that the engine connects to. The file name is the driver name.
        #[arg(long, value_name = "PATH", default_value = "/run/docker/plugins/heddle.sock")]
        socket: PathBuf,
        /// Directory in which the driver stores its networks.
        #[arg(long, value_name = "PATH", default_value = "/var/lib/heddle")]
        state: PathBuf,
        /// Serve an engine in swarm mode, as the managed plugin (`--managed`) does.
        #[arg(long)]
        swarm: bool,
        /// Write a managed plugin for swarm mode to this directory, for `docker plugin create`,
        /// and exit.
        #[arg(long, value_name = "DIRECTORY", conflicts_with_all = ["socket", "swarm"])]
        managed: Option<PathBuf>,
    },
    /// Run as a CNI plugin, for runtimes such as containerd.
    ///
    /// The runtime invokes heddle through a link in its plugin directory and passes the request in
    /// environment variables and on standard input.
    Cni,
    /// Run as a netavark plugin for Podman: `podman network create -d heddle web`.
    ///
    /// netavark invokes heddle through a link in its plugin directory.
    #[command(subcommand)]
    Netavark(Netavark),
    /// Send test traffic, and measure loss, reordering and latency.
    ///
    /// Sends numbered frames, or a capture, on one device and checks them on another. `heddle perf
    /// gen` is the same command.
    Gen(Box<super::generate::Generate>),
    /// Find a device's throughput, reflect test traffic, and run benchmarks.
    #[command(subcommand)]
    Perf(super::perf::Perf),
    #[command(flatten)]
    Contract(super::contracts::Contract),
}

#[derive(Debug, Args)]
pub(super) struct Doctor {
    /// The configuration file to check if no daemon runs. Default: /etc/heddle/heddle.toml, if it
    /// exists.
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Check only what limits this card's packet rate, as for `heddle gen`; repeatable.
    #[arg(long, value_name = "DEVICE", conflicts_with = "config")]
    pub(super) card: Vec<String>,
    /// The generator's cores, such as 2,3. Default: the last core.
    #[arg(long, value_name = "CORES", value_delimiter = ',', requires = "card")]
    pub(super) cores: Vec<usize>,
    /// Also list the checks that passed.
    #[arg(short, long)]
    pub(super) all: bool,
    /// Print all checks as JSON; `heddle schema doctor` describes it.
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Lab {
    /// The scenario: bridge (networks on one host), ports (each port type compared with its
    /// alternative), overlay (a two-host network compared with kernel VXLAN), secure (an encrypted
    /// overlay), services (backends on three hosts: draining, backend failure and host failure) or
    /// cluster (five hosts, with killed members and a partition).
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
    /// Make all checks, but measure only once and briefly. The figures are then unreliable.
    #[arg(long)]
    pub(super) quick: bool,
    /// Print the report as JSON.
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Replay {
    /// The configuration file that defines the ports.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH)]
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

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn clap_definition_is_valid_and_every_argument_has_help_text() {
        let mut root = Arguments::command();
        root.build();
        root.clone().debug_assert();
        let mut commands = vec![root];
        while let Some(command) = commands.pop() {
            assert!(command.get_about().is_some(), "{}", command.get_name());
            for argument in command.get_arguments() {
                assert!(argument.get_help().is_some(), "{} {argument}", command.get_name());
            }
            let subcommands = command.get_subcommands().filter(|c| c.get_name() != "help");
            commands.extend(subcommands.cloned());
        }
    }
}
