//! Docker Engines on two clustered hosts, without a swarm.

use tests::prelude::*;

use super::tutorial::{CONTAINERS_PAGE, blocks, run_section, section};

const HEADING: &str = "With Compose";
pub(super) const INSTALL_COMPOSE: &str =
    "mkdir -p ~/.docker/cli-plugins && ln -s $(command -v docker-compose) ~/.docker/cli-plugins";
const CREATE_NETWORK: &str = "docker network create -d heddle --opt encrypted";

#[test]
fn two_engines_share_networks_names_and_services() {
    let testbed = Testbed::<Lan<2>>::lan();
    let yaml = blocks(section(CONTAINERS_PAGE, HEADING), "yaml").next();
    concurrently(&testbed.hosts, |host| {
        host.start_docker();
        host.run(&format!("docker tag web busybox && {INSTALL_COMPOSE}"));
        host.run(&format!("cat > /tmp/shop.yaml <<'END'\n{}END", yaml.unwrap()));
    });
    let command_count: usize = run_section(&testbed.hosts, HEADING).iter().sum();
    assert!(command_count > 10, "{command_count}");
    check_shared_network(&testbed.hosts);
    check_separate_networks(&testbed.hosts);
    check_docker_port(&testbed.hosts[0]);
}

fn check_shared_network([first, second]: &[Machine; 2]) {
    let create = |host: &Machine, range| {
        host.run(&format!(
            "{CREATE_NETWORK} --subnet 10.72.0.0/24 --ip-range 10.72.0.{range}/25 net"
        ))
    };
    let docker_run = "docker run -d --network net";
    create(first, 0);
    first.run(&format!("{docker_run} --name one --label heddle.aliases=blue --label app=web web"));
    create(second, 128);
    second.run(&format!(
        "{docker_run} --name two --label app=web --label example.org/version=1.2 web"
    ));
    assert!(second.retry("docker exec two wget -qO- one").ends_with(" 10.72.0.129"));
    first.run("docker rename one uno");
    second.retry("docker exec two wget -qO- uno && ! docker exec two wget -qO- one");

    let network = first.retry("heddle network inspect net | grep -m 1 -o 'docker-net-[0-9a-f]*'");
    assert!(network.starts_with("docker-net-") && !network.contains('\n'), "{network}");
    let backend_flags = "--backend blue --backend two";
    first.run(&format!(
        "heddle service create front --network {network} --vip 10.72.0.254 --port 80 {backend_flags}"
    ));
    let list_servers =
        "for i in $(seq 20); do docker exec two wget -qO- front; done | cut -d ' ' -f 1";
    second.retry(&format!("{list_servers} | sort -u | wc -l | grep -x 2"));
    first.run("! heddle show services | grep missing");

    for (label, count) in [("example.org/version=1.2", 1), ("app=web", 2)] {
        first.run(&format!("heddle service update front --drain 1s --backend {label}"));
        for (host, client) in [(first, "uno"), (second, "two")] {
            let fetch_loop = list_servers.replace("two", client);
            host.retry(&format!("{fetch_loop} | sort -u | wc -l | grep -x {count}"));
        }
    }
    first.run("heddle service drain front app=web && heddle service activate front app=web");
    second.run("heddle show dns | grep uno && ! heddle show dns | grep _label");
    check_names_in_diagnostics(second);
    first.run("heddle service rm front");

    // After the first engine has removed the network, the second can still use it.
    second.run("docker rm --force two");
    first.run("docker rm --force uno && docker network rm net");
    second.retry("! heddle network ls | grep 10.72.0.0");
    second.run("docker run --rm --network net web true && docker network rm net");
    first.retry("! heddle network ls | grep 10.72.0.0");
}

/// Checks that diagnostic commands show container names. `two` runs on `host`, and `uno` on the
/// other host.
fn check_names_in_diagnostics(host: &Machine) {
    host.spawn("ping", "docker exec two ping -i 0.1 uno");
    for (command, name) in [
        ("show ports", "two"),
        ("show services", "uno"),
        ("trace --count 1 port two", "two in net,"),
        ("explain tcp two uno:80", "two in net,"),
    ] {
        assert_contains(&host.run(&format!("heddle {command}")), name);
    }
    host.run("tmux new-session -d -x 160 -y 50 'heddle top'");
    host.retry("tmux capture-pane -p | grep '^two '");
    host.run("tmux send-keys q");
}

/// Checks Docker networks that have different names on the two hosts, and networks without
/// `--ip-range`.
fn check_separate_networks(hosts: &[Machine; 2]) {
    for (number, host) in hosts.iter().enumerate() {
        let range_flag = format!("--ip-range 10.73.0.{}/25", number * 128);
        host.run(&format!("{CREATE_NETWORK} --subnet 10.73.0.0/24 {range_flag} net-{number}"));
        host.run(&format!("{CREATE_NETWORK} --subnet 10.74.0.0/24 whole"));
    }
    for subnet in ["10.73.0.0/24", "10.74.0.0/24"] {
        let advice = format!("'docker network create -d heddle --subnet {subnet} --ip-range'");
        hosts[1].retry(&format!("grep {advice} /var/log/heddle"));
        hosts[1].run(&format!("heddle network ls | grep -c {subnet} | grep -x 2"));
    }
    let report = hosts[1].try_run("heddle doctor").stdout;
    assert_contains(&String::from_utf8_lossy(&report), "--subnet 10.74.0.0/24 --ip-range");
}

/// Checks the README's workaround that makes `docker port` list published ports. It needs Docker
/// Engine 28.
fn check_docker_port(host: &Machine) {
    if !host.try_run("docker network connect --help | grep gw-priority").status.success() {
        return;
    }
    host.run("docker network create -d heddle web && docker network create ports");
    host.run("docker run -d --name plain --network web -p 80 web");
    assert_eq!(host.run("docker port plain"), "");
    let network_flags = "--network web --network name=ports,gw-priority=1";
    host.run(&format!("docker run -d --name both {network_flags} -p 80 web"));
    host.retry("busybox wget -qO- 127.0.0.1:$(docker port both 80 | sed -n '1s/.*://p')");
    host.run("docker exec both wget -qO- plain");
    host.remove_containers();
}
