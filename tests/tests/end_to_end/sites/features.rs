//! What routed sites may have beside their LANs: a second hub, the internet through the hubs,
//! firewalld, and networks with a container, a guest and a VIP.

use perf::lab::guests::StandIn;
use tests::Firewalld;
use tests::prelude::*;

use super::internet::{Internet, PORT, SERVER, cable};

pub(super) const WEB: [&str; 2] = ["198.51.100.2", "2001:db8:ee::2"];
/// The numbers with which the servers greet.
const WEB_SERVER: usize = 9;
const CONTAINER: usize = 5;
const GUEST: usize = 6;
const GUEST_MAC: MacAddr = MacAddr([0x52, 0x54, 0, 0, 0, 0x67]);

/// Each number is that of a site.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Features {
    pub(super) has_second_hub: bool,
    pub(super) default_routes: Option<usize>,
    pub(super) firewalld: Option<usize>,
    pub(super) network: Option<usize>,
}

/// The machines and programs of [`Features`].
pub(super) struct Equipment {
    features: Features,
    _web: Option<Container>,
    _firewalld: Option<Firewalld>,
    _endpoints: Option<(Container, StandIn)>,
}

impl Features {
    pub(super) fn generate(random: &mut Random, sites: usize) -> Self {
        let has_second_hub = random.choose(&[false, true]);
        let mut site_from = |first: usize| {
            let site = first + random.below(sites - first);
            random.choose(&[None, Some(site)])
        };
        Self {
            has_second_hub,
            default_routes: site_from(1),
            firewalld: site_from(SERVER),
            network: site_from(SERVER),
        }
    }

    /// Adds the features to a star, and starts it.
    pub(super) fn start(self, internet: &mut Internet) -> Equipment {
        let second_hub = self.has_second_hub.then(|| internet.add_second_hub());
        let _web = self.default_routes.map(|office| {
            for site in [SERVER, office].into_iter().chain(second_hub) {
                internet.sites[site].has_default_routes = true;
            }
            add_web_server(internet)
        });
        let _firewalld = self.firewalld.map(|site| {
            let firewalld = Firewalld::start(internet.sites[site].host.netns());
            if site == SERVER {
                firewalld.run("--add-port=4500/udp --add-port=7947/tcp");
            }
            internet.sites[site].program = firewalld.heddle_wrapper();
            firewalld
        });
        let container = self.network.map(|site| (site, add_network(internet, site)));
        internet.start_star();
        let _endpoints = container.map(|(site, container)| (container, boot_guest(internet, site)));
        Equipment { features: self, _web, _firewalld, _endpoints }
    }
}

impl Equipment {
    /// Checks that an office reaches the internet through a hub, and that each linked site reaches
    /// the network's servers with its own address.
    pub(super) fn check(&self, internet: &Internet) {
        let greeting = |from: usize, server: IpAddr| {
            let client = &internet.sites[from].machine;
            wait_within(&format!("site {from} reaches {server}"), CONVERGENCE_TIMEOUT, || {
                client.can_connect((server, PORT), Duration::from_millis(500))
            });
            let mut stream = wait_for_server(client, (server, PORT));
            stream.set_read_timeout(Some(CONVERGENCE_TIMEOUT)).unwrap();
            read_banner(&mut stream)
        };
        let sites = 0..internet.sites.len();
        if let Some(office) = self.features.default_routes {
            let hubs = sites.clone().filter(|site| internet.is_hub(*site)).map(|site| site + 1);
            let exits = Vec::from_iter(
                hubs.flat_map(|n| [format!("10.{n}.0.2"), format!("2001:db8:{n}::2")]),
            );
            for (server, client) in WEB.map(|web| greeting(office, ip(web))) {
                assert!(server == WEB_SERVER && exits.contains(&client.to_string()), "{client}");
            }
        }
        let Some(home) = self.features.network else { return };
        for from in sites.filter(|from| internet.are_linked(*from, home)) {
            for (host, server) in [(5, CONTAINER), (6, GUEST), (200, CONTAINER)] {
                for (address, client) in addresses(host).into_iter().zip(internet.addresses(from)) {
                    assert_eq!(greeting(from, address), (server, client), "{address}");
                }
            }
        }
    }
}

/// Adds a web server to the internet. Only the hubs' lines may carry cleartext from then on.
pub(super) fn add_web_server(internet: &Internet) -> Container {
    let web = internet.add_namespace("web");
    cable(&internet.core, "web", &web, "eth0");
    let hubs = (0..internet.sites.len()).filter(|site| internet.is_hub(*site));
    let lines = String::from_iter(hubs.map(|site| format!("w{}, ", site + 1)));
    let ([v4, v6], insert) = (WEB, "nft insert rule inet watch packets");
    internet.core.sh(&format!(
        "ip address add 198.51.100.1/24 dev web; ip address add 2001:db8:ee::1/64 dev web nodad
        {insert} ip daddr {v4} counter name clear; {insert} ip6 daddr {v6} counter name clear
        {insert} iifname '{{ {lines}web }}' ip daddr {v4} accept; {insert} iifname web accept
        {insert} iifname '{{ {lines}web }}' ip6 daddr {v6} accept"
    ));
    web.sh(&format!(
        "ip address add {v4}/24 dev eth0; ip address add {v6}/64 dev eth0 nodad
        ip route add default via 198.51.100.1; ip route add default via 2001:db8:ee::1"
    ));
    serve(&web, PORT, WEB_SERVER);
    web
}

/// Gives a site a listed network, with a container behind a VIP and the port of a guest.
fn add_network(internet: &mut Internet, site: usize) -> Container {
    let container = internet.add_namespace("container");
    serve(&container, PORT, CONTAINER);
    let subnets = ["192.168.77.0/24", "fd00:77::/64"];
    let [of_container, of_guest, vips] =
        [5, 6, 200].map(|host| addresses(host).map(|it| it.to_string()));
    let site = &mut internet.sites[site];
    site.subnets = subnets.map(str::to_owned).into();
    site.own_tables = format!(
        "[[network]]\nname = 'apps'\ndriver = 'bridge'\nsubnets = {subnets:?}\n\
         [[port]]\nname = 'app'\nnetwork = 'apps'\nkind = 'veth'\nnetns = '{}'\naddress = {of_container:?}\n\
         [[port]]\nname = 'vm'\nnetwork = 'apps'\nkind = 'guest'\nmac = '{GUEST_MAC}'\naddress = {of_guest:?}\n\
         [[service]]\nname = 'front'\nnetwork = 'apps'\nvip = {vips:?}\nports = [{PORT}]\n\
         backends = [{{ endpoint = 'app' }}]\n",
        container.netns_name()
    );
    container
}

fn boot_guest(internet: &Internet, site: usize) -> StandIn {
    let mut guest = StandIn::create(internet.lab(), "vm", GUEST_MAC).unwrap();
    guest.attach(&internet.sites[site].host, 1).unwrap();
    add_addresses(&guest, DEVICE, &addresses(6));
    for gateway in addresses(1) {
        guest.exec(&format!("ip route replace default via {gateway}"));
    }
    serve(&*guest, PORT, GUEST);
    guest
}

fn addresses(host: u8) -> [IpAddr; 2] {
    [format!("192.168.77.{host}"), format!("fd00:77::{host}")].map(|text| ip(&text))
}
