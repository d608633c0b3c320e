//! Two Kubernetes nodes on a LAN: the API server, etcd and the EndpointSlice controller on the
//! first, and containerd, a kubelet and kube-proxy on each. Pods name their nodes, so there is no
//! scheduler.

use perf::lab::flannel::{self, POD_RANGE};
use serde::de::{Deserialize, DeserializeOwned};
use tests::prelude::*;

use crate::cgroup::Cgroup;
use crate::tutorial::{CONTAINERS_PAGE, FAKE_SYSTEMD, run_blocks, section};

pub(super) const NODE_NAMES: [&str; 2] = ["host-a", "host-b"];
const SERVICE_RANGE: [&str; 2] = ["10.96.0.0/16", "fd00:10:96::/112"];

/// The time for Kubernetes to act on a change, on a busy machine.
const KUBERNETES_TIMEOUT: Duration = Duration::from_secs(300);

const CREATE_CERTIFICATE: &str = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
    -subj /CN=test -addext subjectAltName=IP:192.0.2.11 -keyout key.pem -out cert.pem";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PodNetwork {
    /// A Linux bridge with kernel VXLAN: the reference, whose behaviour heddle has to match.
    Kernel,
    Cleartext,
    Encrypted,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) network: PodNetwork,
    pub(super) proxy_mode: &'static str,
    /// The IP versions in use: IPv4, plus IPv6 in a dual-stack cluster.
    pub(super) families: &'static [Family],
}

pub(super) struct Nodes {
    pub(super) settings: Settings,
    // Fields are dropped in this order.
    pub(super) machines: Vec<Machine>,
    cgroup: Cgroup,
    pub(super) namespaces: Vec<Container>,
    /// The nodes' default router, which forwards nothing.
    pub(super) router: Container,
    boot_count: usize,
    testbed: Testbed<()>,
}

/// An address on the LAN: the router has number 1, and the nodes 11 and 12.
pub(super) fn lan_address(number: usize, family: Family) -> IpAddr {
    let prefix = if family == V4 { "192.0.2." } else { "2001:db8::" };
    format!("{prefix}{number}").parse().unwrap()
}

/// Polls until `attempt` returns a value. The interval is long, because each attempt puts load on
/// the API server.
#[track_caller]
pub(super) fn poll_until<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    within(what, KUBERNETES_TIMEOUT, || {
        attempt().or_else(|| {
            thread::sleep(Duration::from_millis(500));
            None
        })
    })
}

impl Nodes {
    /// Starts Kubernetes, and then sets up the pod network as the manual does.
    pub(super) fn start(settings: Settings) -> Self {
        let testbed = Testbed::empty();
        let router = testbed.add_namespace("outside");
        // The bridge gets a fixed MAC address. Otherwise it would inherit a port's, which changes
        // when a node reboots.
        router.sh("sysctl -qw net.ipv4.ip_forward=0 && ip link add lan up address 02:00:00:00:00:01 type bridge
            ip address add 192.0.2.1/24 dev lan && ip address add 2001:db8::1/64 dev lan nodad");
        stdout_of(
            Command::new("sh").args(["-c", CREATE_CERTIFICATE]).current_dir(testbed.directory()),
        );
        let cgroup = Cgroup::new();
        let (machines, namespaces) = Default::default();
        let mut nodes =
            Self { settings, machines, cgroup, namespaces, router, boot_count: 0, testbed };
        (0..2).for_each(|node| nodes.boot(node));
        poll_until("the nodes register", || {
            (nodes.list::<Value>("/api/v1/nodes").len() == 2).then_some(())
        });
        if settings.network == PodNetwork::Kernel {
            (0..2).for_each(|node| nodes.set_up_kernel_network(node));
        } else {
            let flag = if settings.network == PodNetwork::Encrypted { " --encrypted" } else { "" };
            let page = section(CONTAINERS_PAGE, "Kubernetes")
                .replace(&POD_RANGE.join(","), &nodes.join_enabled_families(POD_RANGE));
            nodes.machines.iter().for_each(|machine| _ = machine.run(FAKE_SYSTEMD));
            assert_eq!(run_blocks(&nodes.machines, &page.replace(" --encrypted", flag)), [7]);
        }
        nodes
    }

    /// Cuts the power of the second node, and starts it again with its disk.
    pub(super) fn reboot_worker(&mut self) {
        self.router.exec(&format!("ip link delete {}", NODE_NAMES[1]));
        drop((self.machines.pop(), self.namespaces.pop()));
        self.boot(1);
        self.machines[1].start_heddle();
    }

    /// Runs an idempotent `kubectl` command, and retries it once, because a busy API server can
    /// time out.
    pub(super) fn kubectl(&self, arguments: &str) {
        self.machines[0].run(&format!("kubectl {arguments} || kubectl {arguments}"));
    }

    /// Creates or replaces objects.
    pub(super) fn apply(&self, items: &[Value]) {
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
        self.kubectl(&format!("apply --server-side --validate=false --filename - <<< '{list}'"));
    }

    /// Lists the objects at a Kubernetes API path, or nothing while the API is unavailable. It uses
    /// curl, which needs less CPU time than kubectl.
    pub(super) fn list<T: DeserializeOwned>(&self, path: &str) -> Vec<T> {
        let request = format!("curl -sfk --oauth2-bearer test https://192.0.2.11:6443{path}");
        let response = self.machines[0].try_run(&request).stdout;
        let Ok(list) = serde_json::from_slice::<Value>(&response) else { return Vec::new() };
        Vec::deserialize(&list["items"]).unwrap()
    }

    fn boot(&mut self, node: usize) {
        self.boot_count += 1;
        let name = NODE_NAMES[node];
        let namespace = self.testbed.add_namespace(&format!("boot-{}", self.boot_count));
        let peer = format!("eth0 address 02:00:00:00:02:1{node} netns {}", namespace.netns_name());
        self.router.exec(&format!("ip link add {name} up master lan type veth peer name {peer}"));
        let disk = self.testbed.directory().join(name);
        let machine = Machine::boot(&namespace, &disk);
        let config_dir = disk.join("etc/kubernetes");
        fs::create_dir_all(&config_dir).unwrap();
        for file in ["key.pem", "cert.pem"] {
            fs::copy(self.testbed.directory().join(file), config_dir.join(file)).unwrap();
        }
        fs::write(config_dir.join("node.sh"), include_str!("node.sh")).unwrap();
        let binary_path = tests::tool_directory("HEDDLE_KUBERNETES_PATH", "kubernetes-tools");
        let addresses = Family::BOTH.map(|family| lan_address(11 + node, family).to_string());
        let [ipv4, ipv6] = addresses.each_ref().map(String::as_str);
        machine.run(&format!(
            "set -e; hostname {name}; chmod +x /etc/kubernetes/node.sh
             ls {binary_path}/kubelet || {{ echo run tests/run kubernetes-tools; exit 1; }}
             # Links would break for a clone below /opt, which node.sh replaces.
             cd {binary_path}
             for program in etcd kube*; do
                 touch /usr/local/bin/$program; mount --bind $program /usr/local/bin/$program
             done
             [ {boots} -gt 2 ] || rm -rf /etc/cni
             ip link set eth0 up
             ip address add {ipv4}/24 dev eth0; ip route add default via 192.0.2.1
             ip address add {ipv6}/64 dev eth0 nodad; ip route add default via 2001:db8::1",
            boots = self.boot_count
        ));
        let ranges =
            [[ipv4, ipv6], POD_RANGE, SERVICE_RANGE].map(|pair| self.join_enabled_families(pair));
        let (ranges, mode) = (ranges.join(" "), self.settings.proxy_mode);
        self.cgroup.mount(&machine);
        machine.spawn("node", &format!("in-cgroup /etc/kubernetes/node.sh {ranges} {mode}"));
        // Once these files exist, the node has mounted its private /opt.
        machine.retry("test -e /etc/kubernetes/containerd.toml -a -e /tmp/.kube/config");
        self.machines.push(machine);
        self.namespaces.push(namespace);
    }

    fn set_up_kernel_network(&self, node: usize) {
        let bridge = flannel::bridge_cni_config(node, self.settings.families.len());
        let portmap = json!({ "type": "portmap", "capabilities": { "portMappings": true } });
        let conflist =
            json!({ "cniVersion": "1.0.0", "name": "pods", "plugins": [bridge, portmap] });
        self.machines[node].run(&format!(
            "set -e; {}
             mkdir -p /etc/cni/net.d; echo '{conflist}' > /etc/cni/net.d/10-kernel.conflist",
            flannel::commands(node, "eth0")
        ));
    }

    /// Joins an IPv4 and an IPv6 value into one Kubernetes flag value, omitting an IP version that
    /// is not enabled.
    fn join_enabled_families(&self, values: [&str; 2]) -> String {
        values[..self.settings.families.len()].join(",")
    }
}
