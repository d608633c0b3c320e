//! A host that runs CNI chains as a container runtime does, and can lose its power.

use tests::prelude::*;

pub(super) const HOST_IP: &str = "192.0.2.11";
/// The host's router. It also has the first address of 10.80.0.0/24 and 10.80.1.0/24, and routes
/// 10.70.0.0/16 to the host.
pub(super) const ROUTER_IP: &str = "192.0.2.1";

/// A network configuration list.
#[derive(Debug, Clone)]
pub(super) struct Conflist {
    pub(super) name: String,
    pub(super) version: &'static str,
    pub(super) plugins: Vec<Value>,
}

pub(super) struct CniHost {
    // Fields are dropped in this order.
    machine: Option<Machine>,
    /// The host's namespace and its router's.
    namespaces: Vec<Container>,
    testbed: Testbed<()>,
    disk: TempDir,
    /// Whether `heddle` replaces the type of each chain's first plugin.
    uses_heddle: bool,
    /// The result of ADD, by pod.
    results: BTreeMap<String, Value>,
}

impl CniHost {
    pub(super) fn with_heddle() -> Self {
        Self::start(Testbed::empty(), true)
    }

    /// A host with the reference plugins, and one with heddle.
    pub(super) fn pair() -> [Self; 2] {
        let with_heddle = Self::with_heddle();
        [Self::start(with_heddle.testbed.another(), false), with_heddle]
    }

    fn start(testbed: Testbed<()>, uses_heddle: bool) -> Self {
        let disk = tempfile::tempdir().unwrap();
        let mut host = Self {
            machine: None,
            namespaces: Vec::new(),
            testbed,
            disk,
            uses_heddle,
            results: BTreeMap::new(),
        };
        host.reboot();
        host.start_heddle();
        host
    }

    /// Cuts the power and boots again, without starting heddle.
    pub(super) fn reboot(&mut self) {
        self.machine = None;
        self.results.clear();
        let number = self.namespaces.len();
        let [host, router] =
            ["host", "router"].map(|name| self.testbed.add_namespace(&format!("{name}-{number}")));
        router.netlink(|netlink| netlink.add_veth("lan", "eth0", 1, Some(host.netns()))).unwrap();
        router.sh(&format!(
            "ip link set lan up; for address in {ROUTER_IP} 10.80.0.1 10.80.1.1; do ip address add $address/24 dev lan; done
             ip route add 10.70.0.0/16 via {HOST_IP}; echo 0 >/proc/sys/net/ipv4/ip_forward"
        ));
        serve(&router, 80, 0);
        self.machine = Some(Machine::boot(&host, self.disk.path()));
        self.namespaces.splice(..0, [host, router]);
        self.run(&format!(
            "set -e; ip link set eth0 up; ip address add {HOST_IP}/24 dev eth0; ip route add default via {ROUTER_IP}
             cd /proc/sys/kernel/random; cat uuid >/run/boot_id; mount --bind /run/boot_id boot_id
             mkdir -p /etc/heddle; echo '[host]' >/etc/heddle/heddle.toml; touch -d yesterday /etc/heddle/heddle.toml"
        ));
    }

    pub(super) fn start_heddle(&self) {
        if self.uses_heddle {
            self.machine().start_heddle();
        }
    }

    pub(super) fn restart_heddle(&self) {
        if self.uses_heddle {
            self.machine().kill_and_wait("heddle", "KILL");
            self.start_heddle();
        }
    }

    pub(super) fn machine(&self) -> &Machine {
        self.machine.as_ref().unwrap()
    }

    pub(super) fn run(&self, line: &str) -> String {
        self.machine().run(line)
    }

    /// The namespace of a pod, of the `host` or of the `router`.
    pub(super) fn netns(&self, name: &str) -> Netns {
        match name {
            "host" => self.namespaces[0].reopen(),
            "router" => self.namespaces[1].reopen(),
            pod => Netns::open(self.machine().path_via_proc(&format!("/run/netns/{pod}"))).unwrap(),
        }
    }

    /// Creates a pod's namespace with a server at port 80, unless it exists.
    pub(super) fn create_pod(&self, pod: &str) {
        if self
            .machine()
            .try_run(&format!("ip netns add {pod} && ip -n {pod} link set lo up"))
            .status
            .success()
        {
            serve(&self.netns(pod), 80, 0);
        }
    }

    #[track_caller]
    pub(super) fn add(&mut self, pod: &str, list: &Conflist) -> Value {
        self.create_pod(pod);
        self.call("ADD", pod, list).unwrap()
    }

    /// Runs a command through the chain. Returns the result of ADD, or the output of the plugin
    /// that has failed.
    pub(super) fn call(
        &mut self,
        command: &str,
        pod: &str,
        list: &Conflist,
    ) -> Result<Value, String> {
        let mut plugins = list.plugins.clone();
        if self.uses_heddle {
            plugins[0]["type"] = "heddle".into();
        }
        if command == "DEL" {
            plugins.reverse();
        }
        let mut result =
            self.results.get(pod).filter(|_| command != "ADD").cloned().unwrap_or_default();
        for mut config in plugins {
            config["name"] = list.name.as_str().into();
            config["cniVersion"] = list.version.into();
            config["prevResult"] = result.clone();
            let output = self.machine().try_run(&format!(
                "PATH=$PATH:/usr/lib/cni; hash -p /usr/lib/cni/bridge bridge
                 CNI_COMMAND={command} CNI_CONTAINERID={pod} CNI_NETNS=/run/netns/{pod} CNI_IFNAME=eth0 CNI_PATH=/usr/lib/cni \
                 {} <<<'{config}'",
                config["type"]
            ));
            if !output.status.success() {
                return Err(format!("{}: {output:?}", config["type"]));
            }
            if command == "ADD" {
                result = serde_json::from_slice(&output.stdout).unwrap();
            }
        }
        self.results.insert(pod.to_owned(), result.clone());
        Ok(result)
    }

    /// The source address that a server sees, if `client` reaches it.
    pub(super) fn source_seen(
        &self,
        client: &str,
        server: SocketAddr,
        timeout: Duration,
    ) -> Option<IpAddr> {
        let mut stream = self.netns(client).connect_tcp(server, timeout).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Some(read_banner(&mut stream).1)
    }

    #[track_caller]
    pub(super) fn assert_reaches(&self, client: &str, server: (&str, u16)) {
        wait_for_server(&self.netns(client), server);
    }
}
