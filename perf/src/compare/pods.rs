//! Kubernetes benchmark: heddle against the kernel's [pod network](flannel). No kubelet runs: the
//! real CNI plugins attach the pods, and the nodes have kube-proxy's rules.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use ipnet::IpNet;
use netdev::netlink::TIMEOUT;
use serde_json::{Value, json};

use super::Comparison;
use super::table::{Reading, Table};
use super::tcp::{ONE_STREAM, SocketWorkload};
use crate::document::{Better, HEDDLE};
use crate::lab::cluster::Cluster;
use crate::lab::flannel::{self, POD_RANGE};
use crate::lab::host::Container;
use crate::lab::traffic::Pair;
use crate::lab::underlay::{DEVICE, Fabric, Underlay};
use crate::lab::{self, Error, Result, process};

const KERNEL_BASELINE: &str = "bridge plugin, kernel VXLAN";
/// Where Debian and Kubernetes install the reference plugins.
const CNI_PATH: [&str; 2] = ["/usr/lib/cni", "/opt/cni/bin"];

const WORKLOADS: [SocketWorkload; 2] = [ONE_STREAM, SocketWorkload::Connections];
/// The traffic paths to measure: (name, node of the server, whether the client uses a ClusterIP).
/// Direct paths come first, because heddle tracks all connections of a pod once it has used a
/// ClusterIP.
const TRAFFIC_CASES: [(&str, usize, bool); 4] = [
    ("pod to pod, one node", 0, false),
    ("pod to pod, two nodes", 1, false),
    ("ClusterIP, one node", 0, true),
    ("ClusterIP, two nodes", 1, true),
];
const NEW_POD_ROW: &str = "a new pod";
const MIN_SPEED_RATIO: f64 = 0.95;

pub(super) fn row_names() -> impl Iterator<Item = String> {
    let rows_of = |(path, _, _)| WORKLOADS.map(|workload| row_name(path, workload));
    TRAFFIC_CASES.into_iter().flat_map(rows_of).chain([NEW_POD_ROW.to_owned()])
}

fn row_name(path: &str, workload: SocketWorkload) -> String {
    format!("{path}: {}", workload.name())
}

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    table.add_note(
        "Two nodes as namespaces, joined by a veth with its offloads, with the nftables rules of \
         kube-proxy. A new pod is ready when a pod of the other node has answered its ping.",
    );
    let nodes = create_nodes(context)?;
    let cluster = Cluster::start(context.lab, &context.options.heddle, nodes, DEVICE)?;
    let heddle = PodNetwork::with_heddle(context, &cluster)?;
    let kernel_nodes = create_nodes(context)?;
    let kernel =
        table.or_unavailable(KERNEL_BASELINE, PodNetwork::with_kernel(context, &kernel_nodes))?;
    let mut systems = Vec::new();
    for (name, network) in [(HEDDLE, Some(heddle)), (KERNEL_BASELINE, kernel)] {
        let Some(network) = network else { continue };
        let pods = [network.add_pod(0)?, network.add_pod(0)?, network.add_pod(1)?];
        let rules = kube_proxy_rules([pods[1].address, pods[2].address]);
        network.nodes.iter().try_for_each(|node| node.load_nft_rules(&rules))?;
        pods[0].container.time_to_reply(pods[2].address, TIMEOUT, context.cancel)?;
        systems.push((name, network, pods));
    }
    for (path, node, is_service) in TRAFFIC_CASES {
        for workload in WORKLOADS {
            let row_name = row_name(path, workload);
            if !context.selection.includes(&row_name) {
                continue;
            }
            for index in context.run_order(systems.len()) {
                let (name, _, [client, servers @ ..]) = &systems[index];
                let address = if is_service { cluster_ip(node) } else { servers[node].address };
                let [client, server] = [client, &servers[node]].map(|pod| pod.container.netns());
                let readings = workload.run(&Pair { client, server, address }, &[], context)?;
                readings.into_iter().for_each(|reading| table.add(&row_name, name, reading));
            }
            table.set_target(&row_name, workload.quantity(), KERNEL_BASELINE, MIN_SPEED_RATIO);
        }
    }
    if !context.selection.includes(NEW_POD_ROW) {
        return Ok(());
    }
    for index in context.run_order(systems.len()) {
        let (name, network, [.., remote]) = &systems[index];
        let container = context.lab.container(&context.unique_name("pod"))?;
        let started = Instant::now();
        network.run_plugin("ADD", 0, &container)?;
        container.time_to_reply(remote.address, TIMEOUT, context.cancel)?;
        let ready_ms = started.elapsed().as_secs_f64() * 1e3;
        table.add(NEW_POD_ROW, name, Reading::new("ready after", "ms", Better::Lower, ready_ms));
        network.run_plugin("DEL", 0, &container)?;
    }
    table.set_target(NEW_POD_ROW, "ready after", KERNEL_BASELINE, 1.0);
    Ok(())
}

/// Two nodes, each with the configuration of its CNI plugin.
struct PodNetwork<'a> {
    context: &'a Comparison<'a>,
    nodes: &'a [Container],
    plugin: PathBuf,
    configs: [Value; 2],
}

struct Pod {
    container: Container,
    address: IpAddr,
}

impl<'a> PodNetwork<'a> {
    fn with_heddle(context: &'a Comparison<'a>, cluster: &'a Cluster<'_>) -> Result<Self> {
        cluster.form(Underlay::default().address(0), 1, 1)?;
        let configs = [0, 1].map(|node| {
            let api = cluster.api_socket(node);
            json!({ "type": "heddle", "api": api, "driver": "overlay", "subnets": [POD_RANGE[0]] })
        });
        // Prefer the stand-alone `heddle-cni` binary if it exists, as `heddle setup` does.
        let (heddle, alone) =
            (&context.options.heddle, context.options.heddle.with_file_name("heddle-cni"));
        let plugin = if alone.exists() { alone } else { heddle.clone() };
        Ok(Self { context, nodes: &cluster.hosts, plugin, configs })
    }

    fn with_kernel(context: &'a Comparison<'a>, nodes: &'a [Container]) -> Result<Self> {
        let paths = CNI_PATH.map(|directory| Path::new(directory).join("bridge"));
        let plugin = paths.into_iter().find(|path| path.exists());
        let plugin =
            plugin.ok_or_else(|| Error::Unavailable("the CNI plugins are not installed".into()))?;
        for (number, node) in nodes.iter().enumerate() {
            let script = flannel::commands(number, DEVICE);
            node.netns().run(|| process::run(Command::new("sh").args(["-ec", &script])))??;
        }
        let configs = [0, 1].map(|node| {
            let mut config = flannel::bridge_cni_config(node, 1);
            config["ipam"]["dataDir"] = json!(context.lab.directory().join(nodes[node].name()));
            config
        });
        Ok(Self { context, nodes, plugin, configs })
    }

    fn add_pod(&self, node: usize) -> Result<Pod> {
        let container = self.context.lab.container(&self.context.unique_name("pod"))?;
        let stdout = self.run_plugin("ADD", node, &container)?;
        let cni_result: Value = serde_json::from_str(&stdout).unwrap_or_default();
        let prefix =
            cni_result["ips"][0]["address"].as_str().and_then(|net| net.parse::<IpNet>().ok());
        Ok(Pod { container, address: prefix.ok_or(Error::Shown(stdout))?.addr() })
    }

    /// Runs a node's plugin as a container runtime does, and returns its output.
    fn run_plugin(&self, command: &str, node: usize, pod: &Container) -> Result<String> {
        let mut config = self.configs[node].clone();
        (config["cniVersion"], config["name"]) = ("1.0.0".into(), "pods".into());
        let path = self.context.lab.directory().join("cni.json");
        lab::write_file(&path, &config.to_string())?;
        let mut plugin = Command::new(&self.plugin);
        plugin.stdin(File::open(&path).map_err(|error| Error::file_io("open", &path, error))?);
        plugin.env("CNI_COMMAND", command).env("CNI_PATH", CNI_PATH.join(":"));
        plugin.env("CNI_CONTAINERID", pod.name()).env("CNI_NETNS", pod.netns().path());
        self.nodes[node].netns().run(|| process::stdout_of(plugin.env("CNI_IFNAME", "eth0")))?
    }
}

fn create_nodes(context: &Comparison<'_>) -> Result<Vec<Container>> {
    let (name, underlay) =
        (context.unique_name("node"), Underlay { plain: true, ..Underlay::default() });
    let nodes = context.lab.containers(&name, 2)?;
    Fabric::join(context.lab, &name, underlay, &[&nodes[0], &nodes[1]])?;
    Ok(nodes)
}

/// The ClusterIP of the Kubernetes service whose backend pod is on `node`.
fn cluster_ip(node: usize) -> IpAddr {
    Ipv4Addr::new(10, 96, 0, if node == 0 { 10 } else { 11 }).into()
}

/// The netfilter chains of kube-proxy 1.34 that packets to a ClusterIP traverse. The rules match
/// all ports, because the test servers listen on ephemeral ones.
fn kube_proxy_rules(backends: [IpAddr; 2]) -> String {
    let (range, [near, far]) = (POD_RANGE[0], [0, 1].map(cluster_ip));
    let services = backends.iter().enumerate().map(|(number, backend)| {
        format!(
            "chain endpoint-{number} {{ ip saddr {backend} jump mark-for-masquerade; dnat to {backend}; }}
             chain service-{number} {{
                 ip saddr != {range} jump mark-for-masquerade
                 numgen random mod 1 vmap {{ 0 : goto endpoint-{number} }}
             }}\n"
        )
    });
    let services: String = services.collect();
    format!(
        "table ip kube-proxy {{
             chain mark-for-masquerade {{ meta mark set meta mark | 0x4000; }}
             {services}
             map service-ips {{
                 type ipv4_addr . inet_proto : verdict
                 elements = {{ {near} . tcp : goto service-0, {far} . tcp : goto service-1 }}
             }}
             map no-endpoint-services {{ type ipv4_addr . inet_proto . inet_service : verdict; }}
             chain filter-forward {{
                 type filter hook forward priority -110
                 ct state new ip daddr . meta l4proto . th dport vmap @no-endpoint-services
             }}
             chain nat-prerouting {{
                 type nat hook prerouting priority -100
                 ip daddr . meta l4proto vmap @service-ips
             }}
             chain nat-postrouting {{
                 type nat hook postrouting priority 100
                 meta mark & 0x4000 != 0 meta mark set meta mark ^ 0x4000 masquerade fully-random
             }}
         }}"
    )
}
