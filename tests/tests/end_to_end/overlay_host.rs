//! A host as a member of an overlay: its programs and its kernel reach containers on other hosts.

use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use dataplane::device::netns::Netns;
use perf::lab::overlay::{Encryption, HostKind, Plan};
use perf::lab::traffic::ping::ping;
use perf::lab::underlay::{DEVICE, Underlay};
use tests::greeter::{carry, connect, greeted, read, serve, speak};
use tests::{End, PATIENCE, Sites, eventually};

const PORT: u16 = 7000;
const VIP: &str = "10.200.1.200";
const GATEWAYS: [&str; 2] = ["10.200.1.1", "fd00:200:1::1"];

/// Two hosts with a container each. The service's only backend is on the second.
fn start(encryption: Option<Encryption>, network: &str) -> Sites {
    let mut plan = Plan::pair("", Underlay::default(), [HostKind::Heddle; 2]);
    plan.encryption = encryption;
    plan.settings.network = network.to_owned();
    plan.settings.more = format!(
        "\n[[service]]\nname = \"back\"\nnetwork = \"web\"\nvip = \"{VIP}\"\n\
         ports = [\"{PORT}/tcp\", \"{PORT}/udp\"]\nbackends = [{{ address = \"{}\" }}]\n",
        plan.addresses(1)[0]
    );
    let sites = Sites::start(plan);
    if encryption.is_some() {
        sites.wait_for_keys();
    }
    serve(sites.container(1).netns(), PORT, 1);
    sites
}

fn host(sites: &Sites, number: usize) -> &Netns {
    sites.topology().host(number).netns()
}

/// Connects by TCP and UDP, and checks the address that the second host's container sees.
#[track_caller]
fn reach(client: &Netns, server: &str, seen: &str) -> TcpStream {
    let expected = (1, seen.parse::<IpAddr>().unwrap());
    let mut stream = eventually(server, PATIENCE, || connect(client, (server, PORT)).ok());
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    assert_eq!(greeted(&mut stream), expected, "{server}");
    let socket = client.run(|| UdpSocket::bind("[::]:0")).unwrap().unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.connect((server, PORT)).unwrap();
    socket.send(b"?").unwrap();
    let mut reply = [0; 67];
    let length = socket.recv(&mut reply).unwrap();
    assert_eq!(read(&reply[..length]), expected, "{server}");
    stream
}

fn is_blocked(client: &Netns, server: IpAddr) -> bool {
    let server = SocketAddr::new(server, PORT);
    client.run(|| TcpStream::connect_timeout(&server, Duration::from_millis(400))).unwrap().is_err()
}

#[test]
fn hosts_reach_containers_and_vips_on_any_host() {
    for encryption in [None, Some(Encryption::Agreed)] {
        let mut sites = start(encryption, "");
        if encryption.is_some() {
            // Only ESP passes.
            let rules = format!(
                "add table netdev wire; add chain netdev wire in {{ type filter hook ingress device {DEVICE} priority 0; }}
                 add rule netdev wire in udp dport 4789 drop"
            );
            let nft = || std::process::Command::new("nft").arg(&rules).status().unwrap().success();
            assert!([0, 1].iter().all(|number| host(&sites, *number).run(nft).unwrap()));
        }
        let [four, six] = sites.topology().plan().addresses(1).map(|one| one.to_string());
        let rows = [(&*four, GATEWAYS[0]), (&six, GATEWAYS[1]), (VIP, GATEWAYS[0])];
        let mut streams = Vec::new();
        for (number, (server, seen)) in [0, 1].into_iter().flat_map(|n| rows.map(|row| (n, row))) {
            streams.push(reach(host(&sites, number), server, seen));
        }
        rows.iter().for_each(|(server, _)| carry(host(&sites, 0), (server, PORT)));
        for (server, payload) in [&four, &six].into_iter().flat_map(|to| [(to, 56), (to, 4000)]) {
            let replies =
                ping(host(&sites, 0), server.parse().unwrap(), 3, payload, sites.cancel());
            assert_eq!(replies.unwrap().lost(), 0, "{payload} bytes to {server}");
        }
        sites.hand_over(1);
        streams.iter_mut().for_each(speak);
        sites.end(1, End::Killed);
        sites.launch(1);
        streams.iter_mut().for_each(speak);
    }
}

#[test]
fn acls_apply_to_other_hosts_and_an_internal_network_excludes_them() {
    let mut sites = start(None, "");
    let [four, six] = sites.topology().plan().addresses(1);
    reach(host(&sites, 0), &four.to_string(), GATEWAYS[0]);
    let acl = format!("[[port]]\nacl = [\"deny any from {}\", \"allow any\"]\n", GATEWAYS[0]);
    sites.reconfigure(1, |text| text.replace("[[port]]\n", &acl));
    eventually("the ACL applies", PATIENCE, || is_blocked(host(&sites, 0), four).then_some(()));
    assert!(is_blocked(host(&sites, 0), VIP.parse().unwrap()));
    reach(host(&sites, 0), &six.to_string(), GATEWAYS[1]);
    drop(sites);

    let sites = start(None, "internal = true\n");
    reach(host(&sites, 1), &four.to_string(), GATEWAYS[0]);
    assert!(is_blocked(host(&sites, 0), four) && is_blocked(host(&sites, 0), six));
}

/// kube-proxy's rules for a ClusterIP are like these.
#[test]
fn dnat_to_a_container_on_another_host_keeps_the_clients_address() {
    for encryption in [None, Some(Encryption::Agreed)] {
        let sites = start(encryption, "");
        let [client, backend] = [0, 1].map(|member| sites.topology().plan().addresses(member));
        for (version, (program, service)) in
            [("iptables", "10.96.0.10"), ("ip6tables", "fd00:96::10")].into_iter().enumerate()
        {
            let (seen, to) = (client[version].to_string(), backend[version].to_string());
            let rule = format!("-A PREROUTING -d {service} -j DNAT --to-destination {to}");
            sites.run(0, &format!("{program} -w -t nat {rule}"));
            let netns = sites.container(0).netns();
            let mut streams = [service, &to].map(|server| reach(netns, server, &seen));
            carry(netns, (service, PORT));
            streams.iter_mut().for_each(speak);
        }
    }
}
