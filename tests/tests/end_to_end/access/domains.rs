//! Real programs behind a domain rule, with a name server whose answers change every second.

use tests::prelude::*;

use super::internet::{Internet, LARGE_SITE, ROTATING_SITE};

/// Creates a mirror with one Debian package, and a configuration of apt that uses only that.
const MIRROR_SCRIPT: &str = r#"
    set -e
    mkdir -p /tmp/mirror /tmp/apt/{lists/partial,cache,none} && cd /tmp/mirror
    head -c 300000 /dev/urandom > tool.deb
    printf 'Package: tool\nVersion: 1\nArchitecture: all\nFilename: tool.deb\nSize: 300000\nSHA256: %s\n' \
        "$(sha256sum < tool.deb | cut -c -64)" > Packages
    echo 'deb [trusted=yes] http://mirror.example.org ./' > /tmp/apt/sources.list
    echo 'Dir::Etc "/tmp/apt"; Dir::Etc::Parts "none"; Dir::State "/tmp/apt"; Dir::Cache "/tmp/apt/cache";
        Dir::State::status "/dev/null"; APT::Sandbox::User root; Acquire::Retries 0;' > /tmp/apt/settings
"#;
const APT_SCRIPT: &str = "export APT_CONFIG=/tmp/apt/settings; cd /tmp/apt; rm -f tool_*; \
    apt-get update --error-on any && apt-get download tool && cmp tool_* /tmp/mirror/tool.deb";

#[test]
fn programs_follow_rotating_addresses_and_keep_them_across_a_restart() {
    let testbed = Testbed::<Lan<1>>::lan();
    let internet = Internet::start(&testbed.router, ip("192.0.2.1"));
    let [host] = &testbed.hosts;
    host.run(MIRROR_SCRIPT);
    let mut httpd = Command::new("busybox");
    httpd.args(["httpd", "-f", "-h"]).arg(host.path_via_proc("/tmp/mirror"));
    let _mirror = KillOnDrop(testbed.router.spawn(&mut httpd));
    serve(&testbed.router, ECHO_PORT, 0);
    host.run("echo nameserver 192.0.2.1 > /etc/resolv.conf && heddle setup");
    host.start_heddle();
    host.run("heddle network create net --driver bridge --subnet 10.63.0.0/24");
    for name in ["app", "other"] {
        host.run(&format!(
            "ip netns add {name} && mkdir -p /etc/netns/{name} && echo nameserver 10.63.0.1 > /etc/netns/{name}/resolv.conf && \
             heddle endpoint create {name} --network net --kind veth --netns {name} --acl 'allow tcp to domain:*.example.org'"
        ));
    }
    let [app, other] = ["app", "other"]
        .map(|name| Netns::open(host.path_via_proc(&format!("/run/netns/{name}"))).unwrap());
    let in_app = |script: &str| host.run(&format!("ip netns exec app bash -c '{script}'"));
    let fetch = |site: &str| {
        ip(&in_app(&format!("curl -sSf -o /dev/null -w %{{remote_ip}} {site}/tool.deb")))
    };
    host.retry("curl -sf 192.0.2.1/Packages");

    let first_address = fetch(ROTATING_SITE);
    let mut old_connection = open(&app, (first_address, ECHO_PORT));
    let mut addresses = BTreeSet::new();
    while addresses.len() < short_or_full(5, 50) {
        addresses.insert(fetch(ROTATING_SITE));
        fetch(LARGE_SITE);
        in_app(APT_SCRIPT);
        round_trip(&mut old_connection);
        thread::sleep(Duration::from_millis(400));
    }
    // A program would hide a denied address by trying the next one, and a late permission by
    // repeating its SYN.
    assert_eq!(host.run("heddle observe --recent --denied --json"), "");

    host.kill_and_wait("heddle", "KILL");
    host.start_heddle();
    round_trip(&mut old_connection);
    for address in addresses {
        open(&app, (address, ECHO_PORT));
    }
    assert!(!other.can_connect((first_address, ECHO_PORT), Duration::from_millis(300)));
    assert_eq!(in_app("curl -s secret.example.net; echo $?"), "6");
    assert_eq!(internet.queries_with("secret"), [""; 0]);
}
