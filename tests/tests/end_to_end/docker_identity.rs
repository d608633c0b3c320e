//! A container's names and selectors come from its operator, and not from its image.

use tests::prelude::*;

/// `api` runs from an image with the labels that `compose build` writes.
const COMPOSE_FILE: &str = "
services:
  api:
    image: built
    labels: { tier: api, heddle.aliases: blue }
networks:
  default: { name: app, external: true }
";
const COMPOSE: &str = "docker-compose -p shop -f /tmp/shop.yaml";
const BUILT_LABELS: &str = "com.docker.compose.project=shop com.docker.compose.service=api";
const AS_VIEWER: &str = "setpriv --reuid 4711 --regid 4711 --clear-groups";

#[test]
fn images_copies_and_one_off_containers_get_no_names_or_clients() {
    let testbed = Testbed::<Lan<1>>::lan();
    let host = &testbed.hosts[0];
    host.run("echo heddle-view:x:4711: >> /etc/group");
    host.start_docker();
    host.run("heddle setup");
    host.start_heddle();
    host.run("docker network create -d heddle --subnet 10.75.0.0/24 -o name=app app");
    start_containers(host);

    for (name, selector, expected) in [
        ("by-alias", "db", "db"),
        ("by-label", "app=web", "confirmed db"),
        ("by-project", "com.docker.compose.project=shop", "api"),
        ("by-service", "com.docker.compose.service=api", "api"),
        ("by-tier", "tier=api", "api"),
        ("by-listed-alias", "blue", "api"),
    ] {
        host.run(&format!(
            "heddle service create {name} --network app --port 80 --backend {selector}"
        ));
        let backends = host.run(&format!(
            "heddle show services --all | awk '$2 == \"{name}\" {{ print $6 }}' | sed 's/^shop.api.1$/api/' | sort | xargs"
        ));
        assert_eq!(backends, expected, "{selector}");
    }
    let names = host.run("heddle show dns");
    assert!(names.contains("sql") && !names.contains("updates.test"), "{names}");
    host.run("grep 'ignoring the label heddle.aliases' /var/log/heddle | grep stranger");
    check_viewer(host);
}

/// Starts the containers, and waits until heddle has read their names and labels.
fn start_containers(host: &Machine) {
    let run = "docker run -d --network app --name";
    let labels = "--label app=web --label heddle.aliases=sql --label password=hunter2";
    host.run(&format!("{run} db {labels} web"));
    for (image, labels) in
        [("other", "heddle.aliases=db,updates.test app=web"), ("built", BUILT_LABELS)]
    {
        host.run(&format!("docker commit -c 'LABEL {labels}' $(docker create web) {image}"));
    }
    host.run(&format!("{run} stranger other && {run} confirmed --network-alias web other"));
    host.run(&format!("{run} without-compose built"));
    host.run(&format!("cat > /tmp/shop.yaml <<'END'{COMPOSE_FILE}END"));
    host.run(&format!("{COMPOSE} up -d && {COMPOSE} run -d --name one-off api"));
    host.run(&format!("docker commit $(docker ps -qf name=shop.api.1) copy && {run} copy copy"));
    host.retry("for name in $(docker ps --format {{.Names}}); do heddle show dns | grep -w $name || exit; done");
}

fn check_viewer(host: &Machine) {
    let id = host.run("docker inspect -f {{.NetworkSettings.Networks.app.EndpointID}} db");
    let url = format!("http://heddle/v1/endpoints/docker-{}", &id[..12]);
    let inspect = format!("curl -sf --unix-socket /run/heddle/heddle.sock {url}");
    let endpoint: Value = serde_json::from_str(&host.run(&inspect)).unwrap();
    assert_eq!(endpoint["aliases"][0], "db");
    assert!(!endpoint["aliases"].to_string().contains("_label"), "{endpoint}");
    assert_contains(&endpoint["selectors"].to_string(), "hunter2.password._label");
    let view = host.run(&format!("{AS_VIEWER} {inspect}"));
    assert!(view.contains("sql") && !view.contains("_label"), "{view}");
    let search = "grep -rls hunter2 /var/lib/heddle /var/log/heddle; true";
    assert_eq!(host.run(search), "/var/lib/heddle/heddle.redb");
    assert_eq!(host.run(&format!("{AS_VIEWER} {search}")), "");
}
