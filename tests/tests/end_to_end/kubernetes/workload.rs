//! The pods and services of the tests. The test process runs an echo server in each pod's network
//! namespace.

use serde::Deserialize;
use tests::prelude::*;

use super::nodes::{NODE_NAMES, Nodes, poll_until};

/// The ports of every pod. The server on the second port identifies itself by the pod's number plus
/// [`SECOND_PORT_ID_OFFSET`].
pub(super) const PORTS: [u16; 2] = [8080, 9090];
pub(super) const SECOND_PORT_ID_OFFSET: usize = 100;
pub(super) const HOST_PORT: u16 = 7000;
/// The node ports of the services `far` and `local`, followed by the health-check node port of
/// `local`.
pub(super) const NODE_PORTS: [u16; 3] = [30_080, 30_081, 30_082];
/// The addresses of the load balancer of the service `local`.
pub(super) const EXTERNAL_IPS: [&str; 2] = ["198.51.100.1", "2001:db8:100::1"];

/// A test pod. Its echo server identifies itself by the variant's discriminant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Pod {
    Client,
    Near,
    /// A pod on the first node whose readiness probe never succeeds.
    Unready,
    Far,
    /// A pod that becomes ready once the kubelet's probe has reached it.
    Probed,
    HostNetwork,
    /// A pod that keeps running for ten minutes after its deletion.
    Leaving,
}

impl Pod {
    const ALL: [Self; 7] = {
        use Pod::*;
        [Client, Near, Unready, Far, Probed, HostNetwork, Leaving]
    };

    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    fn services(self) -> &'static [&'static str] {
        match self {
            Self::Client | Self::Probed => &[],
            Self::Near => &["near", "both", "sticky", "internal", "named", "ready"],
            Self::Unready => &["ready"],
            Self::Far => &["far", "both", "sticky", "internal", "named", "local"],
            Self::HostNetwork => &["host"],
            Self::Leaving => &["leaving"],
        }
    }

    fn manifest(self) -> Value {
        let mut container = json!({
            "name": "sleep", "image": "localhost/sleep:1", "imagePullPolicy": "Never",
            "env": [{ "name": "TEST_POD", "value": self.name() }],
        });
        let probe = |port| json!({ "tcpSocket": { "port": port }, "periodSeconds": 2, "timeoutSeconds": 60 });
        match self {
            Self::Near => {
                container["ports"] = json!([{ "name": "app", "containerPort": PORTS[0] }])
            }
            Self::Far => {
                container["ports"] =
                    json!([{ "name": "app", "containerPort": PORTS[1], "hostPort": HOST_PORT }]);
            }
            Self::Unready => container["readinessProbe"] = probe(1),
            Self::Probed => container["readinessProbe"] = probe(PORTS[0]),
            _ => {}
        }
        let labels: BTreeMap<_, _> = self.services().iter().map(|name| (name, "yes")).collect();
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": { "name": self.name(), "labels": labels },
            "spec": {
                "nodeName": NODE_NAMES[usize::from(self >= Self::Far)],
                "hostNetwork": self == Self::HostNetwork,
                "terminationGracePeriodSeconds": 600,
                "containers": [container],
            },
        })
    }

    /// The network namespace of the pod's running container.
    fn find_netns(self) -> Option<Netns> {
        let variable = format!("TEST_POD={}", self.name());
        fs::read_dir("/proc").unwrap().flatten().find_map(|process| {
            let environment = fs::read(process.path().join("environ")).ok()?;
            environment.split(|byte| *byte == 0).find(|entry| *entry == variable.as_bytes())?;
            Netns::open(process.path().join("ns/net")).ok()
        })
    }
}

/// A service for the pods with the label `selector`, with further keys of its `spec`.
pub(super) fn service(name: &str, selector: &str, keys: Value) -> Value {
    let mut spec = json!({
        "selector": { selector: "yes" }, "ports": ports(None), "ipFamilyPolicy": "PreferDualStack",
    });
    spec.as_object_mut().unwrap().extend(keys.as_object().cloned().unwrap_or_default());
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec })
}

/// The ports of a test service: 80, and also 53 as in the cluster's DNS service.
fn ports(node_port: Option<u16>) -> Value {
    json!([
        { "name": "tcp", "port": 80, "targetPort": PORTS[0], "nodePort": node_port },
        { "name": "udp", "protocol": "UDP", "port": 80, "targetPort": PORTS[0], "nodePort": node_port },
        { "name": "dns", "protocol": "UDP", "port": 53, "targetPort": PORTS[0] },
    ])
}

fn services() -> Vec<Value> {
    let [far, local, health] = NODE_PORTS;
    let named_ports = json!([
        { "name": "a", "port": 80, "targetPort": "app" },
        { "name": "b", "port": 81, "targetPort": PORTS[0] },
    ]);
    let lb_spec = json!({
        "type": "LoadBalancer", "ports": ports(Some(local)),
        "externalTrafficPolicy": "Local", "healthCheckNodePort": health,
    });
    let custom_services = [
        ("far", json!({ "type": "NodePort", "ports": ports(Some(far)) })),
        ("local", lb_spec),
        ("sticky", json!({ "sessionAffinity": "ClientIP" })),
        ("internal", json!({ "internalTrafficPolicy": "Local" })),
        ("named", json!({ "ports": named_ports })),
    ];
    let plain = ["near", "both", "host", "empty", "ready", "leaving"].map(|name| (name, json!({})));
    custom_services.into_iter().chain(plain).map(|(name, keys)| service(name, name, keys)).collect()
}

#[derive(Deserialize)]
struct EndpointSlice {
    metadata: Value,
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Deserialize)]
pub(super) struct Endpoint {
    addresses: Vec<IpAddr>,
    pub(super) conditions: BTreeMap<String, bool>,
}

pub(super) struct Workload {
    pub(super) nodes: Nodes,
    namespaces: BTreeMap<Pod, Netns>,
    pod_addresses: BTreeMap<String, Vec<IpAddr>>,
    cluster_ips: BTreeMap<String, Vec<IpAddr>>,
}

impl Workload {
    /// Creates the objects, and waits until kube-proxy has applied them.
    pub(super) fn start(nodes: Nodes) -> Self {
        nodes.apply(&[Pod::ALL.map(Pod::manifest).to_vec(), services()].concat());
        let ingress = EXTERNAL_IPS.map(|ip| json!({ "ip": ip }));
        let status = json!({ "status": { "loadBalancer": { "ingress": ingress } } });
        nodes.kubectl(&format!("patch service local --subresource=status --patch '{status}'"));
        let [ipv4, ipv6] = EXTERNAL_IPS;
        nodes.router.sh(&format!(
            "ip route add {ipv4} via 192.0.2.12; ip route add {ipv6} via 2001:db8::12"
        ));
        let (namespaces, pod_addresses, cluster_ips) = Default::default();
        let mut workload = Self { nodes, namespaces, pod_addresses, cluster_ips };
        workload.wait_for_pods();
        workload
    }

    /// Reboots the second node, and waits until its pods serve again.
    pub(super) fn reboot_worker(&mut self) {
        self.namespaces.retain(|pod, _| *pod < Pod::Far);
        self.nodes.reboot_worker();
        self.wait_for_pods();
    }

    pub(super) fn pod(&self, pod: Pod) -> &Netns {
        &self.namespaces[&pod]
    }

    pub(super) fn address(&self, pod: Pod, family: Family) -> IpAddr {
        self.pod_addresses[&pod.name()][family as usize]
    }

    pub(super) fn cluster_ip(&self, service: &str, family: Family) -> IpAddr {
        self.cluster_ips[service][family as usize]
    }

    /// Changes a service's selector to match `pod`, and waits until kube-proxy has applied the
    /// change.
    pub(super) fn set_selector(&mut self, name: &str, pod: Pod) {
        self.nodes.apply(&[service(name, pod.services()[0], json!({}))]);
        let families = self.nodes.settings.families;
        let expected = Vec::from_iter(families.iter().map(|family| self.address(pod, *family)));
        poll_until("the service has its new backend", || {
            let endpoints = self.endpoints(name).into_iter();
            let mut addresses: Vec<_> = endpoints.flat_map(|endpoint| endpoint.addresses).collect();
            addresses.sort();
            (addresses == expected).then_some(())
        });
        self.wait_for_proxies();
    }

    pub(super) fn endpoints(&self, service: &str) -> Vec<Endpoint> {
        self.endpoints_by_service().remove(service).unwrap_or_default()
    }

    /// Waits until kube-proxy has applied all earlier changes. It applies changes in order, so a
    /// newly created service acts as a barrier.
    pub(super) fn wait_for_proxies(&mut self) {
        let name = format!("barrier-{}", self.cluster_ips.len());
        self.nodes.apply(&[service(&name, "near", json!({}))]);
        self.cluster_ips = poll_until("the services are listed", || {
            let services = self.nodes.list::<Value>("/api/v1/services");
            let addresses =
                |service: &Value| Vec::deserialize(&service["spec"]["clusterIPs"]).unwrap();
            let by_name = services.iter().map(|service| (name_of(service), addresses(service)));
            Some(by_name.collect::<BTreeMap<_, _>>()).filter(|all| all.contains_key(&name))
        });
        for node in &self.nodes.namespaces {
            for &ip in &self.cluster_ips[&name] {
                poll_until(&format!("{} reaches {ip}", node.name()), || {
                    node.can_connect((ip, 80), Duration::from_millis(500)).then_some(())
                });
            }
        }
    }

    fn wait_for_pods(&mut self) {
        for pod in Pod::ALL {
            self.namespaces.entry(pod).or_insert_with(|| {
                let netns = poll_until(&format!("{pod:?} runs"), || pod.find_netns());
                serve(&netns, PORTS[0], pod as usize);
                serve(&netns, PORTS[1], pod as usize + SECOND_PORT_ID_OFFSET);
                netns
            });
        }
        self.pod_addresses = poll_until("the pods are ready", || {
            let pods = self.nodes.list::<Value>("/api/v1/pods");
            let addresses = Pod::ALL.into_iter().map(|pod| {
                let status = &pods.iter().find(|object| name_of(object) == pod.name())?["status"];
                let addresses = status["podIPs"].as_array()?.iter();
                let addresses: Vec<_> =
                    addresses.map(|ip| IpAddr::deserialize(&ip["ip"]).unwrap()).collect();
                // After a reboot, the pod's status lists the old sandbox's address at first, so the
                // address is compared with the namespace's.
                let is_current =
                    self.pod(pod).exec("ip address").contains(&format!(" {}/", addresses[0]));
                let is_ready = status["containerStatuses"][0]["ready"] == (pod != Pod::Unready);
                (is_current && is_ready).then(|| (pod.name(), addresses))
            });
            addresses.collect()
        });
        poll_until("the services have their endpoints", || {
            let endpoints = self.endpoints_by_service();
            let is_listed = |pod: Pod, service: &str| {
                let mut listed = endpoints.get(service).into_iter().flatten().collect::<Vec<_>>();
                listed.retain(|endpoint| endpoint.conditions["ready"] == (pod != Pod::Unready));
                let has_address = |ip| listed.iter().any(|endpoint| endpoint.addresses == [ip]);
                self.pod_addresses[&pod.name()].iter().copied().all(has_address)
            };
            let is_complete = |pod: Pod| pod.services().iter().all(|name| is_listed(pod, name));
            Pod::ALL.into_iter().all(is_complete).then_some(())
        });
        self.wait_for_proxies();
    }

    fn endpoints_by_service(&self) -> BTreeMap<String, Vec<Endpoint>> {
        let mut by_service = BTreeMap::<_, Vec<_>>::new();
        for slice in self.nodes.list::<EndpointSlice>("/apis/discovery.k8s.io/v1/endpointslices") {
            let name = slice.metadata["labels"]["kubernetes.io/service-name"].as_str().unwrap();
            let endpoints = slice.endpoints.into_iter().flatten();
            by_service.entry(name.to_owned()).or_default().extend(endpoints);
        }
        by_service
    }
}

fn name_of(object: &Value) -> String {
    object["metadata"]["name"].as_str().unwrap().to_owned()
}
