//! What Kubernetes expects of a pod network. The kernel's bridge with VXLAN passes the same checks.

use tests::prelude::*;

use super::nodes::{lan_address, poll_until};
use super::workload::Pod::{Client, Far, HostNetwork, Leaving, Near, Probed};
use super::workload::*;

/// The number of connections per load-balancing check. The probability that all go to the same one
/// of two backends is 2^-31.
const SAMPLES: usize = 32;

/// Runs all connectivity checks that do not modify a Kubernetes object.
pub(super) fn check_paths(workload: &Workload) {
    for &family in workload.nodes.settings.families {
        pods_and_nodes(workload, family);
        check_cluster_ips(workload, family);
        check_backend_selection(workload, family);
        check_external_clients(workload, family);
    }
    let api_ip = workload.cluster_ip("kubernetes", V4);
    for client in [workload.pod(Client), workload.pod(Far), workload.pod(HostNetwork)] {
        assert_eq!(http_status(client, &format!("https://{api_ip}/version")), "200");
    }
}

fn pods_and_nodes(workload: &Workload, family: Family) {
    let (client, own_address) = (workload.pod(Client), workload.address(Client, family));
    let pod_addr = |pod| (workload.address(pod, family), PORTS[0]);
    for pod in [Near, Far] {
        assert_eq!(greeting(client, pod_addr(pod)), (pod as usize, own_address));
        workload.nodes.namespaces.iter().for_each(|node| assert_reaches(node, pod_addr(pod), pod));
    }
    let stream = echo::open(client, pod_addr(Far));
    send_verified(&stream, &stream, (1 << 20) + 257);
    for server in [pod_addr(Far), (workload.cluster_ip("far", family), 53)] {
        let socket = client.connect_udp(server.into(), TIMEOUT);
        socket.send(&[0; 4000]).unwrap();
        socket.recv(&mut [0; 67]).expect("the reply to a fragmented datagram");
    }
    for pod in [Client, Far] {
        assert_eq!(tcp_banner(workload.pod(pod), pod_addr(HostNetwork)).0, HostNetwork as usize);
    }
    let listener = workload.nodes.router.listen((lan_address(1, family), 0));
    let _stream = client.connect_tcp(listener.local_addr().unwrap(), TIMEOUT).unwrap();
    assert_eq!(listener.accept().unwrap().1.ip(), lan_address(11, family), "egress is masqueraded");
}

fn check_cluster_ips(workload: &Workload, family: Family) {
    let (client, node) = (workload.pod(Client), workload.nodes.namespaces[0].netns());
    let vip_of = |service| (workload.cluster_ip(service, family), 80);
    for (service, pod) in [("near", Near), ("far", Far)] {
        let expected = (pod as usize, workload.address(Client, family));
        assert_eq!(tcp_banner(client, vip_of(service)), expected);
        assert_eq!(udp_banner(client, (vip_of(service).0, 53)), expected);
        let stream = echo::open(client, vip_of(service));
        send_verified(&stream, &stream, (1 << 20) + 257);
    }
    for client in [client, workload.pod(Far), node] {
        assert_eq!(tcp_banner(client, vip_of("host")).0, HostNetwork as usize);
    }
    assert_eq!(tcp_banner(workload.pod(Near), vip_of("near")).0, Near as usize, "hairpin");
    assert_eq!(backends_reached(node, vip_of("both")), pod_ids([Near, Far]));
    let udp_backends = (0..SAMPLES).map(|_| udp_banner(client, (vip_of("both").0, 53)).0);
    assert_eq!(udp_backends.collect::<BTreeSet<_>>(), pod_ids([Near, Far]));
    assert_eq!(connect(client, vip_of("empty")).unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

fn check_backend_selection(workload: &Workload, family: Family) {
    let (client, remote_client) = (workload.pod(Client), workload.pod(Probed));
    let service_addr = |service| (workload.cluster_ip(service, family), 80);
    assert_eq!(backends_reached(client, service_addr("both")), pod_ids([Near, Far]));
    let named_port_ids = [Near as usize, Far as usize + SECOND_PORT_ID_OFFSET];
    assert_eq!(backends_reached(client, service_addr("named")), named_port_ids.into());
    assert_eq!(backends_reached(client, (service_addr("named").0, 81)), pod_ids([Near, Far]));
    assert_eq!(backends_reached(client, service_addr("ready")), pod_ids([Near]));
    for (client, local_backend) in [(client, Near), (remote_client, Far)] {
        assert_eq!(backends_reached(client, service_addr("sticky")).len(), 1);
        assert_eq!(backends_reached(client, service_addr("internal")), pod_ids([local_backend]));
    }
}

fn check_external_clients(workload: &Workload, family: Family) {
    let (outside, [far, local, health]) = (workload.nodes.router.netns(), NODE_PORTS);
    let [first, second] = [11, 12].map(|number| lan_address(number, family));
    for (client, node) in [(outside, second), (outside, first), (workload.pod(Client), first)] {
        assert_reaches(client, (node, far), Far);
    }
    for server in [(second, local), (EXTERNAL_IPS[family as usize].parse().unwrap(), 80)] {
        assert_eq!(tcp_banner(outside, server), (Far as usize, lan_address(1, family)));
    }
    assert!(!outside.can_connect((first, local), Duration::from_millis(300)), "it has no backend");
    let urls = [first, second].map(|ip| format!("http://{}/healthz", SocketAddr::new(ip, health)));
    assert_eq!(urls.map(|url| http_status(outside, &url)), ["503", "200"]);
    for client in [outside, workload.pod(HostNetwork), workload.pod(Client), workload.pod(Probed)] {
        let (server, _) = tcp_banner(client, (second, HOST_PORT));
        assert_eq!(server, Far as usize + SECOND_PORT_ID_OFFSET);
    }
}

/// Checks backend changes: a UDP flow moves off a removed backend, a TCP connection stays on it,
/// and a terminating backend is used only if no other is left.
pub(super) fn check_changes(workload: &mut Workload) {
    let families = workload.nodes.settings.families;
    workload.set_selector("moving", Far);
    let open_tcp_udp = |family: &Family| {
        let (client, ip) = (workload.pod(Client), workload.cluster_ip("moving", *family));
        (echo::open(client, (ip, 80)), client.connect_udp((ip, 53).into(), Duration::from_secs(1)))
    };
    let mut connections: Vec<_> = families.iter().map(open_tcp_udp).collect();
    for backend in [Far, Near] {
        if backend == Near {
            workload.set_selector("moving", Near);
        }
        for (stream, socket) in &mut connections {
            // The flow moves only after a delay, because kube-proxy deletes conntrack entries after
            // it has changed its rules.
            poll_until(&format!("the UDP flow reaches {backend:?}"), || {
                request_banner(socket).ok().filter(|(server, _)| *server == backend as usize)
            });
            round_trip(stream);
        }
    }
    workload.nodes.kubectl("delete pod leaving --wait=false");
    poll_until("the backend is terminating", || {
        let endpoints = workload.endpoints("leaving");
        let terminating = endpoints.iter().filter(|endpoint| endpoint.conditions["terminating"]);
        (terminating.count() == families.len()).then_some(())
    });
    workload.wait_for_proxies();
    for &family in families {
        let server = (workload.cluster_ip("leaving", family), 80);
        assert_eq!(tcp_banner(workload.pod(Client), server).0, Leaving as usize);
    }
}

/// `heddle upgrade` on each node loses no datagram, breaks no connection and refuses no new one.
pub(super) fn check_upgrades(workload: &Workload) {
    let (client, outside) = (workload.pod(Client), workload.nodes.router.netns());
    let (mut flows, mut loads) = (Vec::new(), Vec::new());
    for &family in workload.nodes.settings.families {
        let address = workload.address(Far, family);
        let pair = Pair { client, server: workload.pod(Far), address };
        flows.push(Paced::start(&pair, Duration::from_millis(1)));
        let paths = [
            (client, (address, PORTS[0])),
            (client, (workload.cluster_ip("near", family), 80)),
            (client, (workload.cluster_ip("far", family), 80)),
            (outside, (lan_address(11, family), NODE_PORTS[0])),
        ];
        loads.extend(paths.map(|(client, server)| {
            let (mut stream, client) = (echo::open(client, server), client.reopen());
            Repeater::start(move || {
                round_trip(&mut stream);
                round_trip(&mut echo::open(&client, server));
                thread::sleep(Duration::from_millis(10));
            })
        }));
    }
    for machine in &workload.nodes.machines {
        let report: Value = serde_json::from_str(&machine.run("heddle upgrade --json")).unwrap();
        assert_eq!(report["anew"], json!([]));
        machine.run("heddle show ports && test -e /etc/cni/net.d/10-heddle.conflist");
        flows.iter().for_each(Paced::wait_for_arrival);
    }
    flows.into_iter().for_each(|flow| flow.stop().assert_no_loss());
    loads.into_iter().for_each(|load| assert!(!load.stop().is_empty()));
}

/// The server's number and the client address that it sees, which must be the same over TCP and
/// UDP.
#[track_caller]
fn greeting(client: &impl Namespace, server: (IpAddr, u16)) -> Greeting {
    let greeting = tcp_banner(client, server);
    assert_eq!(udp_banner(client, server), greeting, "{server:?}");
    greeting
}

#[track_caller]
fn assert_reaches(client: &impl Namespace, server: (IpAddr, u16), pod: Pod) {
    assert_eq!(greeting(client, server).0, pod as usize, "{server:?}");
}

/// The IDs of the backends that serve a sample of connections to `server`.
fn backends_reached(client: &Netns, server: (IpAddr, u16)) -> BTreeSet<usize> {
    (0..SAMPLES).map(|_| tcp_banner(client, server).0).collect()
}

fn pod_ids<const N: usize>(pods: [Pod; N]) -> BTreeSet<usize> {
    pods.map(|pod| pod as usize).into()
}

fn http_status(client: &Netns, url: &str) -> String {
    let options =
        "-sk --noproxy * --max-time 120 --oauth2-bearer test -o /dev/null -w %{http_code}";
    client.exec(&format!("curl {options} {url}"))
}
