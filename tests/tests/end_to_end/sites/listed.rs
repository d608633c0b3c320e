//! What a site lists is reached: heddle's own networks, and LANs behind other firewalls.

use tests::Firewalld;
use tests::prelude::*;

use super::internet::{Internet, Line, SERVER};

const OFFICE: usize = 1;

#[test]
fn a_listed_network_of_containers_opens_to_the_link_alone() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
    let [listed, covered] = ["listed", "covered"].map(|name| internet.add_namespace(name));
    let mut file = internet.star_config(SERVER).replace(
        "\"192.168.1.0/24\"",
        "\"192.168.1.0/24\", \"192.168.77.0/24\", \"192.168.80.0/22\"",
    );
    for (container, subnet) in [(&listed, 77), (&covered, 81)] {
        file += &format!(
            "[[network]]\nname = 'n{subnet}'\ndriver = 'bridge'\nsubnets = ['192.168.{subnet}.0/24']\n\
             [[port]]\nname = 'c{subnet}'\nnetwork = 'n{subnet}'\nkind = 'veth'\nnetns = '{}'\n\
             address = '192.168.{subnet}.5'\n",
            container.netns_name()
        );
        serve(container, 80, subnet);
    }
    internet.start(SERVER, &file);
    internet.start(OFFICE, &internet.star_config(OFFICE));
    internet.wait_for_link(OFFICE, SERVER);
    let [server, office] = &internet.sites[..] else { unreachable!() };
    let ([machine, _], container) = (internet.addresses(OFFICE), ip("192.168.77.5"));
    let greeting = |client, to| read_banner(&mut wait_for_server(client, (to, 80)));
    assert_eq!(greeting(&office.machine, container), (77, machine));
    assert_eq!(greeting(&listed, machine), (OFFICE, container));
    assert_eq!(greeting(&covered, machine), (OFFICE, ip("10.99.0.1")));
    serve(&server.router, 80, 9);
    assert_eq!(greeting(&listed, ip("10.1.0.1")), (9, ip("10.1.0.2")));

    server.router.sh("ip route add 192.168.77.0/24 via 10.1.0.2");
    let is_open = |client: &Container, to| client.can_connect((to, 80), Duration::from_millis(300));
    assert!(!is_open(&server.router, container) && !is_open(&server.machine, container));
    assert!(!is_open(&office.machine, ip("192.168.81.5")));
    assert_contains_all(&status_of(&internet, SERVER), &["n81", "192.168.81.0/24"]);
}

#[test]
fn a_listed_vip_on_a_parent_is_reached_without_another_key() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
    let vips = ["192.168.1.100", "fd00:1::100"];
    internet.sites[SERVER].own_tables = format!(
        "[[network]]\nname = 'lan'\ndriver = 'bridge'\nparent = 'eth0'\n\
         subnets = ['192.168.1.0/24', 'fd00:1::/64']\ngateway = '192.168.1.11'\ngateway6 = 'fd00:1::11'\n\
         [[service]]\nname = 'web'\nnetwork = 'lan'\nvip = {vips:?}\nports = [80]\n\
         backends = ['192.168.1.3', 'fd00:1::3']\nmasquerade = true\n"
    );
    internet.start_star();
    internet.wait_for_link(OFFICE, SERVER);
    for vip in vips {
        let mut stream = wait_for_server(&internet.sites[OFFICE].machine, (ip(vip), 80));
        assert_eq!(read_banner(&mut stream).0, SERVER);
        send_verified(&stream, &stream, 64 << 10);
    }
    assert!(!status_of(&internet, SERVER).contains("host_member"));
    let rules = "acl = 'deny any from 192.168.2.0/24 to 192.168.1.100; allow any'\nencrypted";
    internet.reload(SERVER, &internet.star_config(SERVER).replace("encrypted", rules));
    let office = &internet.sites[OFFICE];
    wait_for_server(&office.machine, (ip(vips[1]), 80));
    assert!(!office.machine.can_connect((ip(vips[0]), 80), Duration::from_millis(300)));
    internet.assert_no_cleartext();
}

#[test]
fn a_listed_floating_address_is_reached_with_the_clients_address() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
    let backend = internet.add_namespace("backend");
    serve(&backend, 80, 9);
    internet.start_star();
    let (hub, floating @ [v4, v6]) =
        (&internet.sites[SERVER].client, ["192.168.1.50", "fd00:1::50"]);
    hub.run("cluster init");
    hub.run(&format!("cluster settings --floating {v4} {v6}"));
    hub.run("network create app --driver overlay --subnet 10.72.0.0/24 --subnet fd72::/64");
    hub.run(&format!("endpoint create b --network app --netns {}", backend.netns_name()));
    hub.run(&format!(
        "service create shop --network app --backend b --floating {v4},{v6} --port 443:80"
    ));
    let client = &internet.sites[OFFICE].machine;
    for (server, source) in floating.map(ip).into_iter().zip(internet.addresses(OFFICE)) {
        wait_within("the floating address answers", CONVERGENCE_TIMEOUT, || {
            client.can_connect((server, 443), Duration::from_millis(500))
        });
        assert_eq!(read_banner(&mut wait_for_server(client, (server, 443))), (9, source));
    }
    internet.assert_no_cleartext();
}

#[test]
fn a_summary_leaves_the_rest_of_a_subnet_in_which_the_host_has_an_address() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
    let file = internet.star_config(OFFICE).replace("192.168.2.0/24", "192.168.2.0/23");
    internet.start(OFFICE, &file);
    let office = &internet.sites[OFFICE];
    office.router.sh("ip address add 192.168.3.9/32 dev lo");
    wait_until("the routes are set", || office.host.sh("ip route").contains("via 10.99.0.1"));
    assert!(office.host.can_ping(ip("192.168.3.9")));
}

/// The client reads the firewall, so it has to run on the host.
fn status_of(internet: &Internet, site: usize) -> String {
    let site = &internet.sites[site];
    String::from_utf8(site.host.output(&mut site.client.command("status")).stdout).unwrap()
}

#[test]
fn status_names_a_chain_that_blocks_the_link() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
    internet.start_star();
    internet.wait_for_link(OFFICE, SERVER);
    let chain = "chain f { type filter hook forward priority 0; policy drop; }";
    internet.sites[OFFICE].host.nft(&format!("table inet officewall {{ {chain}; }}"));
    assert!(!internet.can_connect(OFFICE, SERVER));
    assert_contains_all(&status_of(&internet, OFFICE), &["officewall", "192.168.2.0/24"]);
}

#[test]
fn firewalld_forwards_the_listed_subnets_into_the_link() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
    let firewalld = Firewalld::start(internet.sites[OFFICE].host.netns());
    internet.sites[OFFICE].program = firewalld.heddle_wrapper();
    internet.start_star();
    for _ in 0..2 {
        wait_within("the policy has its rules", 3 * CONVERGENCE_TIMEOUT, || {
            internet.can_connect(OFFICE, SERVER) && internet.can_connect(SERVER, OFFICE)
        });
        internet.check_tcp(OFFICE, SERVER);
        assert!(!status_of(&internet, OFFICE).contains("other sites"));
        firewalld.run("--reload");
    }
    internet.wait_for_link(OFFICE, SERVER);
    internet.reload(OFFICE, "");
    wait_within("the rules are removed", CONVERGENCE_TIMEOUT, || {
        firewalld.try_run("--policy=heddle-sites --list-rich-rules").unwrap().trim().is_empty()
    });
}
