//! The commands of `heddle policy` while a Compose project changes.

use tests::prelude::*;

use super::docker::netns_of;
use super::internet::Internet;
use crate::docker_hosts::INSTALL_COMPOSE;

const FILE: &str = "name: shop
x-web: &web { image: web, stop_signal: KILL }
services:
  api: *web
  db: { <<: *web, networks: [default, backup] }
  admin: *web
  peer: *web
networks:
  default: { driver: heddle }
  backup: {}
";
const SUGGEST: &str = "heddle policy suggest -p shop --write";

/// A host with an engine, and a project in `/tmp/project`.
pub(super) struct Site {
    pub(super) testbed: Testbed<Lan<1>>,
    pub(super) internet: Internet,
}

impl Site {
    pub(super) fn new(file: &str) -> Self {
        let testbed = Testbed::<Lan<1>>::lan();
        let internet = Internet::for_lan(&testbed);
        let [host] = &testbed.hosts;
        host.run(&format!("heddle setup && mkdir /tmp/project && {INSTALL_COMPOSE}"));
        host.start_heddle();
        host.start_docker();
        fs::write(host.path_via_proc("/tmp/project/compose.yaml"), file).unwrap();
        Self { testbed, internet }
    }

    pub(super) fn host(&self) -> &Machine {
        &self.testbed.hosts[0]
    }

    /// Returns both outputs of a command that must succeed.
    pub(super) fn run(&self, line: &str) -> String {
        self.host().run(&format!("cd /tmp/project && {{ {line}; }} 2>&1"))
    }

    fn error_of(&self, line: &str) -> String {
        self.host().error_of(&format!("cd /tmp/project && {line} >&2"))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.host().remove_containers();
    }
}

#[test]
fn suggested_rules_follow_the_project_and_stay_short() {
    let site = Site::new(FILE);
    let host = site.host();
    host.spawn("observe", "heddle observe --project shop");
    host.retry("grep VERDICT /var/log/observe");
    site.run("docker compose up -d");
    for client in ["api", "admin"] {
        host.retry(&format!("docker exec shop-{client}-1 wget -qO- db"));
    }
    let reaches = |number: u8| {
        let address = (ip(&format!("198.51.100.{number}")), 80);
        netns_of(host, "shop-peer-1").can_connect(address, TIMEOUT)
    };
    let peer = netns_of(host, "shop-peer-1");
    for number in 1..=200 {
        wait_for_server(&peer, (ip(&format!("198.51.100.{number}")), 80));
    }
    host.retry("heddle policy export -p shop | grep -F 198.51.100.200");
    let opening = "db: still open: everything in network shop_backup, whose driver is bridge";
    assert_contains(&site.run("cd / && heddle policy suggest -p shop"), opening);
    let report = site.run(SUGGEST);
    assert_contains_all(
        &report,
        &[
            "peer has rules for 200 public addresses",
            "add --internet",
            opening,
            "admin: only what its rules name is open",
        ],
    );
    site.run("docker compose up -d");
    assert!(reaches(200) && !reaches(201));

    site.run(
        "sed -i 's/^  db:/  # Holds the orders.\\n&/; s/from api port 80/from api port 80 # reads them/' \
         compose.override.yaml && sed -i /admin/d compose.yaml",
    );
    assert_contains(&site.error_of("heddle policy check"), "heddle policy suggest --write");
    let report = site.run(&format!("{SUGGEST} --internet"));
    assert_contains_all(
        &report,
        &[
            "moved above the rules: # Holds the orders.",
            "admin: removed",
            "db: removed `allow tcp from admin port 80`",
            "peer: removed 200 rules",
            "peer: still open: `allow tcp to @internet port 80`",
        ],
    );
    let file = site.run("cat compose.override.yaml");
    assert_contains_all(&file, &["# Holds the orders.\n--- ", "port 80 # reads them"]);
    assert!(!file.contains("admin") && !file.contains("198.51."), "{file}");
    site.run(SUGGEST);
    assert_eq!(site.run("cat compose.override.yaml"), file);
    check_other_keys_and_files(&site);
    site.run("docker compose up -d --remove-orphans");
    assert!(reaches(201));
    host.retry("docker exec shop-api-1 wget -qO- db");

    // After a reboot, the log is empty.
    site.run("docker compose stop && sed -i /peer/d compose.yaml");
    host.kill_and_wait("heddle", "TERM");
    host.start_heddle();
    assert_contains(&site.error_of("heddle policy suggest --write=own.yaml"), "`cpu_shares`");
    assert_contains(&site.run("heddle policy suggest --write"), "peer: removed");
    assert_contains(&site.run("docker compose config"), "allow tcp to db port 80");
    site.run("docker compose down --remove-orphans");
}

/// A key among the rules is not overwritten, and Compose reads `.env`.
fn check_other_keys_and_files(site: &Site) {
    let edited =
        site.run("sed 's/^  db:/&\\n    cpu_shares: 67/' compose.override.yaml | tee own.yaml");
    let error = site.error_of(&format!("{SUGGEST}=own.yaml"));
    assert_contains_all(&error, &["own.yaml: ", "`cpu_shares`", "put your own keys above"]);
    assert_eq!(site.run("cat own.yaml"), edited);

    site.run(
        "mv compose.yaml base.yaml && \
         printf 'BASE=base.yaml\\nCOMPOSE_FILE = \"${BASE}:compose.override.yaml\" # both\\n' > .env",
    );
    let file = site.run("cat compose.override.yaml");
    site.run(SUGGEST);
    assert_eq!(site.run("cat compose.override.yaml"), file);
    site.run("mv base.yaml compose.yaml && rm .env");
}

#[test]
fn each_refusal_names_a_rule_that_works() {
    let acl = "allow tcp to domain:example.org; allow tcp to service:blog/db, container:cache";
    let networks = format!("networks: {{ default: {{ driver_opts: {{ acl: '{acl}' }} }} }}");
    let site = Site::new(&format!(
        "name: shop\nservices:\n  api: {{ image: web, stop_signal: KILL, {networks}, \
         extra_hosts: ['host.docker.internal:host-gateway'] }}\nnetworks: {{ default: {{ driver: heddle }} }}"
    ));
    site.run("docker compose up -d");
    check_stopped_containers(&site);
    let host = site.host();
    host.spawn("server", "busybox httpd -f -p 8067 -h /etc");
    let fetch = |server: &str| format!("docker exec shop-api-1 wget -qO /dev/null {server}");
    let rule_in = |text: &str| {
        let rule = text.split('`').rfind(|part| part.starts_with("allow "));
        rule.unwrap_or_else(|| panic!("{text}")).to_owned()
    };
    for (name, path, expected) in [
        ("lan.example.org:80", "", "allow tcp to domain:lan.example.org@private port 80"),
        ("host.docker.internal:8067", "/passwd", "allow tcp to @host port 8067"),
    ] {
        let rules = site.run("heddle show rules --json | grep -c allow");
        let rule = rule_in(&site.error_of(&format!("heddle policy allow api {name}")));
        assert_eq!(rule, expected);
        assert_eq!(site.run("heddle show rules --json | grep -c allow"), rules);
        site.error_of(&fetch(&format!("{name}{path}")));
        site.run(&format!("heddle policy allow api '{rule}'"));
        host.retry(&fetch(&format!("{name}{path}")));
    }
    host.retry(
        "heddle observe --denied --recent api | grep -F 'add `allow tcp to @host port 8067`'",
    );

    site.error_of(&fetch("lan.example.org:81"));
    let expected = "allow tcp to domain:lan.example.org@private port 81";
    assert_eq!(
        rule_in(&host.retry("heddle observe --denied --recent --port 81 | grep lan")),
        expected
    );
    assert_eq!(rule_in(&site.run("heddle explain tcp api 192.168.77.1:81")), expected);
    assert!(!site.run("heddle policy allow api www.example.org:80").contains("warning"));
    assert_contains(&site.run("heddle policy allow api '*.example.net'"), "*.example.net@private");

    site.run("sed -i 's/{ acl:/{ acl_audit: \"true\", acl:/' compose.yaml && docker compose up -d");
    let report = site.error_of("heddle policy check");
    assert_contains(
        report.lines().last().unwrap(),
        "match the file, but those under an audit deny nothing",
    );
}

/// The rules name a service of another project, and a container.
fn check_stopped_containers(site: &Site) {
    let labels = "-l com.docker.compose.project=blog -l com.docker.compose.service=db";
    site.run(&format!("docker run --network shop_default {labels} web true"));
    let report = site.error_of("heddle policy check");
    assert_contains(&report, "`container:cache` in its rules matches nothing");
    assert!(!report.contains("`service:blog/db` in its rules"), "{report}");
    site.run("docker create --name cache --network shop_default web");
    assert_contains(&site.run("heddle policy check"), "The rules are in force as written");
}
