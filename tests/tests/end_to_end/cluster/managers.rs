//! Managers that fail: leader elections, and a full disk.

use super::*;

#[test]
fn a_lost_leader_is_replaced_and_a_lost_follower_causes_no_election() {
    let testbed = three_managers();
    testbed.wire().part(&[2]).unwrap();
    wait_until("the follower is marked dead", || member_state(&testbed, 0, 2) == "dead");
    testbed.wire().part(&[]).unwrap();
    testbed.on(2).run("network create before --driver overlay");
    (0..3).for_each(|host| wait_for_network(&testbed, host, "before"));
    assert_eq!([0, 1, 2].map(|host| leader_index(&testbed, host)), [Some(0); 3]);

    testbed.wire().part(&[0]).unwrap();
    let started = Instant::now();
    testbed.on(1).run("network create after --driver overlay");
    println!("figure: a network is created {:.1?} after the leader was cut off", started.elapsed());
    eventually("the leader is known", || leader_index(&testbed, 1).filter(|host| *host != 0));
}

#[test]
fn a_host_restarts_its_containers_while_the_manager_is_away() {
    let mut testbed = start_cluster(overlay_hosts(&[1, 2]), without_objects);
    // A block of this subnet has at most two addresses.
    testbed.on(0).run("network create app --driver overlay --subnet 10.9.0.0/26");
    wait_for_network(&testbed, 1, "app");
    let restart = |testbed: &Testbed<Overlay>, names: &str, containers: &[usize]| {
        testbed.on(1).run(&format!("endpoint rm {names}"));
        Vec::from_iter(containers.iter().map(|container| add_endpoint(testbed, *container, "app")))
    };
    for container in [1, 2] {
        add_endpoint(&testbed, container, "app");
    }
    testbed.stop(0, Exit::Killed);
    // At first the host does not know that the manager is dead.
    for _ in 0..5 {
        restart(&testbed, "app-1", &[1]);
    }
    wait_until("the manager is marked dead", || member_state(&testbed, 1, 0) == "dead");
    let mut addresses = Vec::new();
    for _ in 0..9 {
        addresses = restart(&testbed, "app-1 app-2", &[1, 2]);
    }
    testbed.container(1).wait_for_ping(addresses[1]);

    // The blocks that the host has kept are returned when the manager is back.
    testbed.on(1).run("endpoint rm app-1 app-2");
    testbed.launch_edited(0, without_objects);
    within("the network is removed", CONVERGENCE_TIMEOUT, || {
        testbed.on(0).try_run("network rm app").ok()
    });
}

#[test]
fn a_manager_with_a_full_disk_keeps_every_acknowledged_change() {
    let mut testbed = Testbed::start(overlay_hosts(&[1]));
    let config: toml::Table = testbed.configuration(0).parse().unwrap();
    let state_dir = PathBuf::from(config["host"]["state"].as_str().unwrap());
    testbed.stop(0, Exit::Stopped);
    let disk = SmallTmpfs::mount(state_dir);
    testbed.launch(0);
    testbed.reconfigure(0, |text| without_objects(&text));
    testbed.on(0).run("cluster init");
    let create_network = |testbed: &Testbed<Overlay>, name: &str, driver: &str| {
        let subnet = if driver == "bridge" { "--subnet 10.9.0.0/24" } else { "" };
        testbed.on(0).try_run(&format!("network create {name} --driver {driver} {subnet}"))
    };
    disk.fill();
    let mut networks = Vec::new();
    // Creates networks until the host's database cannot grow, and then until the cluster's cannot.
    // Both files have some free space at first.
    for (driver, reason) in [("bridge", "heddle.redb"), ("overlay", "has no quorum")] {
        let error = loop {
            let name = format!("{driver}-{}", networks.len());
            if let Err(error) = create_network(&testbed, &name, driver) {
                break error;
            }
            networks.push(name);
            assert!(networks.len() < 1_000, "no request fails on the full disk");
        };
        assert_contains(&error, reason);
    }
    disk.remove_ballast();
    for driver in ["bridge", "overlay"] {
        within("requests succeed again", CONVERGENCE_TIMEOUT, || {
            create_network(&testbed, driver, driver).ok()
        });
        networks.push(driver.to_owned());
    }
    testbed.restart(0, Exit::Killed);
    wait_within("all acknowledged networks are listed", CONVERGENCE_TIMEOUT, || {
        let listing = testbed.on(0).run("network ls --json");
        networks.iter().all(|name| listing.contains(&format!("\"{name}\"")))
    });
}

pub(super) fn three_managers() -> Testbed<Overlay> {
    let testbed = start_cluster(overlay_hosts(&[1, 1, 1]), without_peers);
    promote_all(&testbed);
    testbed
}

fn leader_index(testbed: &Testbed<Overlay>, host: usize) -> Option<usize> {
    status(testbed, host).members.iter().position(|member| member.leads)
}

/// A small tmpfs that is mounted over a directory until it is dropped.
struct SmallTmpfs(PathBuf);

impl SmallTmpfs {
    fn mount(directory: PathBuf) -> Self {
        let mount_args = ["-t", "tmpfs", "-o", "size=8m", "heddle-test"];
        stdout_of(Command::new("mount").args(mount_args).arg(&directory));
        Self(directory)
    }

    fn fill(&self) {
        let mut file = fs::File::create(self.0.join("ballast")).unwrap();
        while file.write_all(&[1; 512]).is_ok() {}
    }

    fn remove_ballast(&self) {
        fs::remove_file(self.0.join("ballast")).unwrap();
    }
}

impl Drop for SmallTmpfs {
    fn drop(&mut self) {
        _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
