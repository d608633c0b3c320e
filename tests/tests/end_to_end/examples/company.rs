//! Runs both days of `docs/guide/company.md`, with Docker Engine on both hosts. `host-d` and
//! `host-e` stand in for the guests `files` and `db`.

use super::*;
use crate::tutorial::FAKE_SYSTEMD;

const PAGE: &str = "docs/guide/company.md";
const FILES: usize = 3;
const DB: usize = 4;

#[test]
fn the_company_is_built_changed_and_restored() {
    let testbed = Testbed::<Lan<5>>::lan();
    let [host_a, host_b, office, ..] = &testbed.hosts;
    let run = |heading, counts: &[usize]| {
        assert_eq!(run_section(&testbed.hosts, PAGE, heading), counts, "{heading}");
    };
    office.run("ip address add 192.168.1.2/24 dev eth0");
    testbed.hosts[..3].iter().for_each(|host| _ = host.run(FAKE_SYSTEMD));
    concurrently(&testbed.hosts[..2], start_docker);
    run("A cluster with a network", &[8]);
    run("Containers behind one address", &[5]);
    run("Guests", &[3]);
    let files = start_guest(&testbed, "files", 0, FILES);
    let _db = start_guest(&testbed, "db", 1, DB);
    testbed.hosts[DB].run("echo stock > /tmp/index.html && busybox httpd -p 5432 -h /tmp");
    run("The office", &[6]);
    let check = || {
        host_a.retry("docker exec web-a wget -qO- db:5432 | grep stock");
        host_b.retry("docker exec web-b wget -qO- db:5432 | grep stock");
        wait_until_drops_end(office, || office.retry("busybox ping -c 1 -W 1 10.0.9.2"));
        for (host, container) in [(host_a, "web-a"), (host_b, "web-b")] {
            let page = "curl -s -m 1 192.0.2.50";
            let id = host.run(&format!("docker exec {container} hostname"));
            office.retry(&format!("{page} | grep -x '{id} 192.0.2.13'"));
        }
        run("Check it", &[5]);
    };
    check();
    host_b.run("docker run -d --name unlabelled --network shop nginx");
    host_b.retry(
        "(heddle explain tcp unlabelled db:5432 || true) | grep 'give the client the label.*app=web'",
    );
    host_b.run("docker rm -f unlabelled");
    host_b.error_of("curl -s -m 0.3 10.71.0.200:5432");

    run("Preview a change", &[3, 4]);
    assert_contains(&host_a.run("ip route show 192.168.2.0/24"), "via 10.99.0.2");
    run("Drain a host", &[3, 1]);
    run("Replace a key", &[3]);
    run("Back up", &[4]);
    // The page says to repeat the backup.
    run("Back up", &[4]);

    drop(files);
    lose_disk(host_a);
    office.retry("curl -s -m 1 192.0.2.50");
    start_docker(host_a);
    run("Restore a host", &[4, 2]);
    let _files = start_guest(&testbed, "files", 0, FILES);
    check();
    concurrently(&testbed.hosts[..2], Machine::remove_containers);
}

fn start_docker(host: &Machine) {
    host.start_docker();
    host.run("docker tag web nginx");
}

/// Leaves the host as after a new installation, with only the backup. The other members get no
/// notice.
fn lose_disk(host: &Machine) {
    host.run("ip link set eth0 down");
    host.remove_containers();
    host.kill_and_wait("dockerd", "TERM");
    host.run("heddle stop --detach && rm -r /etc/heddle /var/lib/heddle");
    host.run("umount -R /var/lib/docker; rm -r /var/lib/docker /tmp/image");
    host.run("ip link set eth0 up && ip route replace default via 192.0.2.1");
}
