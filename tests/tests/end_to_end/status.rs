//! What a Docker user sees of heddle: `heddle status`, tables, arguments and the log.

use ::api::show::Topic;
use tests::prelude::*;

#[test]
fn commands_and_the_log_use_dockers_names() {
    let testbed = Testbed::<Lan<1>>::lan();
    let [host] = &testbed.hosts;
    host.start_docker();
    host.run("heddle setup");
    host.start_heddle();
    wait_within("the plugin is installed", CONVERGENCE_TIMEOUT, || {
        let line = host.run(
            "heddle doctor --all > /tmp/report; grep 'plugin heddle:swarm\\|docker /run' /tmp/report",
        );
        assert!(!line.contains("Fix"), "{line}");
        line.starts_with("ok")
    });
    host.run("docker network create -d heddle --ipv6 web && docker network create -d heddle --internal back_end");
    host.retry("heddle network inspect web && heddle network inspect back_end");
    // The guest must not get the address that Docker gives to the next container.
    host.run("heddle guest create vm1 --network web");
    host.run("docker run -d --name db --network web web");
    host.run("heddle endpoint rm vm1");
    host.run("docker run -d --name api --network web --network back_end -p 8080:80 web");
    host.retry("heddle endpoint inspect api.web && heddle endpoint inspect api.back_end");
    assert_contains(&host.error_of("heddle endpoint inspect api"), "api.back_end");
    host.run("heddle endpoint update db --acl 'allow tcp from api port 80; allow icmp'");
    host.run("heddle service create front --network web --port 8081:80 --backend db");
    host.run("docker exec api wget -qO- $(docker inspect -f {{.NetworkSettings.Networks.web.IPAddress}} db)");
    host.run("heddle service inspect api.web-0");
    assert_contains(&host.error_of("heddle network rm web"), "db");

    let status = host.run("heddle status");
    let words = Vec::from_iter(status.split_whitespace()).join(" ");
    assert_contains_all(
        &words,
        &[
            "Host host-a, 192.0.2.11 on eth0",
            "Engines Docker ",
            "back_end bridge, internal",
            "api.back_end container back_end",
            "8080/tcp",
            "8081/tcp 1 of 1 up",
            "Nothing needs attention",
        ],
    );
    assert!(status.lines().count() <= 24, "{status}");
    assert_eq!(host.run("heddle show drops"), "nothing was dropped");
    check_tables(host);
    check_shown_names(host);
    check_traefik_labels(host);
    host.run("docker exec -d api ping -4 -c 100 -i 0.1 db");
    assert_contains(&host.run("timeout 20 heddle capture db icmp --count 2"), " db in, ");
    assert_contains(&host.run("timeout 20 heddle trace port db --count 1"), "db in web");

    assert_contains(&host.error_of("heddle capture api"), "api.back_end");
    assert_contains(&host.run("heddle explain tcp api db:81 || true"), "`acl` of the server");
    assert_contains(&host.run("heddle explain tcp db api:80 || true"), "`acl` of the client");
    let unpublished = host.run("heddle explain tcp 198.51.100.7 192.0.2.11:22 || true");
    assert_contains(&unpublished, "the host's kernel handles this packet");

    host.run("docker rm --force db");
    host.retry("heddle status | grep '^- service front: no backend is up'");
    host.run("heddle service rm front && docker rm --force api && docker network rm web");
    let log = host.run("cat /var/log/heddle");
    assert_contains_all(
        &log,
        &["removed kind=endpoint name=\"db\"", "removed kind=network name=\"web\""],
    );
    assert!(!log.contains("docker-"), "{log}");
}

/// `status` and `show` print the same names, and commands take them.
fn check_shown_names(host: &Machine) {
    let names = host.run("heddle status | awk '$2 == \"container\" { print $1 }' | sort");
    assert_eq!(names, "api.back_end\napi.web\ndb");
    assert_eq!(host.run("heddle show ports | awk '/^(api|db)/ { print $1 }' | sort"), names);
    for name in names.lines() {
        host.run(&format!("heddle endpoint inspect {name} && heddle observe --recent {name}"));
    }
    host.run("heddle explain tcp api.web db:80");
    host.run("heddle service create second --network web --port 80 --backend api.web");
    host.retry("heddle status | grep '^second .* 1 of 1 up'");
    host.run("heddle service update second --backend-add db --backend-rm api.web");
    host.run("heddle service update second --backend-add api.web --backend-rm db");
    host.retry("heddle status | grep '^second .* 1 of 1 up'");
    host.run("heddle service drain second api.web && heddle service rm second");
}

/// Traefik takes a container's port from a label, or else from those that the engine lists.
fn check_traefik_labels(host: &Machine) {
    let router = "-l 'traefik.http.routers.a.rule=Host(`a`)'";
    for (name, flags) in [
        ("unlabelled", "--network web"),
        ("labelled", "--network web -l traefik.http.services.a.loadBalancer.server.port=80"),
        ("disabled", "--network web -l traefik.enable=false"),
        ("bridged", ""),
    ] {
        host.run(&format!("docker run -d --name {name} --expose 80 {router} {flags} web"));
    }
    let ports = host.run("docker inspect -f '{{len .NetworkSettings.Ports}}' unlabelled bridged");
    assert_eq!(ports, "0\n1");
    let warning = host.retry("(heddle doctor; true) | grep '^warning *traefik'");
    assert_eq!(warning.lines().count(), 1, "{warning}");
    assert_contains_all(&warning, &["traefik unlabelled", "loadbalancer.server.port=PORT"]);
    host.run("docker rm --force unlabelled labelled disabled bridged");
}

fn check_tables(host: &Machine) {
    assert_contains_all(&host.run("heddle show"), &Topic::ALL.map(Topic::name));
    let others = ["status", "network ls", "endpoint ls", "service ls"].map(str::to_owned);
    for command in
        Topic::ALL.map(|topic| format!("show {}", topic.name())).into_iter().chain(others)
    {
        let text = host.run(&format!("script -qec 'heddle {command}' /dev/null"));
        assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
        assert!(
            ["docker-", "_outside", "_host."].iter().all(|name| !text.contains(name)),
            "{text}"
        );
    }
    assert_contains_all(
        &host.run("heddle show ports --all"),
        &["_outside", "_host.web", "af_packet"],
    );
    let piped = host.run("heddle show ports");
    assert_eq!(piped.lines().filter(|line| line.starts_with(' ')).count(), 0, "{piped}");
    assert_contains_all(&host.run("heddle show ports --json"), &["_outside", "_host.docker-"]);
}
