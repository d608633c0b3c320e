//! The managed plugin after an upgrade, and after a purge.

use tests::prelude::*;

/// Installs a plugin that names no version.
const INSTALL_OLD_PLUGIN: &str = r"
    heddle docker-plugin --managed /tmp/plugin && sed -i s/HEDDLE_VERSION/OTHER/ /tmp/plugin/config.json &&
    docker plugin create heddle:swarm /tmp/plugin && docker plugin enable heddle:swarm
";

/// The fix that `heddle status` gives for the plugin.
fn plugin_fix(host: &Machine) -> Option<String> {
    let status: Value = serde_json::from_str(&host.run("heddle status --json")).unwrap();
    let mut problems = status["problems"].as_array().unwrap().iter();
    Some(problems.find(|problem| problem["check"] == "plugin")?["fix"].as_str()?.to_owned())
}

fn start_service(host: &Machine, name: &str) {
    host.retry(&format!("docker network create -d heddle:swarm --attachable {name}"));
    host.run(&format!("docker service create --detach --name {name} --network {name} web"));
    host.retry(&request(name));
}

fn request(service: &str) -> String {
    format!("docker run --rm --network {service} web wget -qO- {service}")
}

#[test]
fn status_gives_the_steps_that_replace_an_old_plugin_under_running_tasks() {
    let testbed = Testbed::<Lan<1>>::lan();
    let [host] = &testbed.hosts;
    host.start_docker();
    host.run(INSTALL_OLD_PLUGIN);
    host.run("heddle setup");
    host.start_heddle();
    host.run("docker swarm init");
    host.retry("heddle cluster status --json | grep '\"alive\"'");
    start_service(host, "before");
    let task = host.run("docker ps -q");

    host.run(&plugin_fix(host).expect("a warning"));
    host.retry("docker plugin ls | grep true");
    assert_eq!(plugin_fix(host), None);
    host.retry(&request("before"));
    assert_eq!(host.run("docker ps -qf name=before"), task);
    start_service(host, "after");

    host.remove_containers();
    host.run("heddle uninstall --purge && test ! -e /var/lib/heddle");
    assert_eq!(host.run("docker plugin ls --quiet"), "");
}

#[test]
fn a_purge_keeps_the_directory_of_a_plugin_that_it_cannot_remove() {
    let testbed = Testbed::<Lan<1>>::lan();
    let [host] = &testbed.hosts;
    host.run("heddle setup && mkdir /var/lib/docker");
    host.start_heddle();
    assert_contains(&host.run("heddle uninstall --purge 2>&1"), "docker plugin rm --force");
    assert_eq!(host.run("find /var/lib/heddle -mindepth 1"), "/var/lib/heddle/swarm");
}
