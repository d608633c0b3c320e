//! `heddle reload --confirm` and `heddle confirm`.

use super::*;

/// A network whose device on the host is `br-hd-NAME`.
fn network(name: &str) -> String {
    format!("[[network]]\nname = '{name}'\ndriver = 'bridge'\nsubnets = ['10.0.9.0/24']\n")
}

/// Starts heddle with the network `old`, and reloads it with `new`.
fn start_trial(timeout: &str) -> Site {
    let mut site = Site::new();
    site.start(&network("old"));
    site.write(&network("new"));
    let output = site.client.run(&["reload", "--confirm", timeout]);
    assert_contains(&output, "Run `heddle confirm` within");
    site
}

#[track_caller]
fn assert_runs(site: &Site, network: &str) {
    let devices = ["old", "new", "fixed"].into_iter();
    let present = devices.filter(|name| site.host.link(&format!("br-hd-{name}")).is_some());
    assert_eq!(Vec::from_iter(present), [network]);
}

fn upgrade(site: &mut Site) {
    let pid = site.client.run_json("upgrade --json")["pid"].as_u64().unwrap().try_into().unwrap();
    site.switch.as_mut().unwrap().follow(site.testbed.lab(), pid).unwrap();
}

#[test]
fn an_unconfirmed_file_is_rolled_back_and_stays_rejected_until_it_is_edited() {
    let mut site = start_trial("1s");
    let file = |site: &Site| {
        (fs::read(site.path()).unwrap(), site.path().metadata().unwrap().modified().unwrap())
    };
    let written = file(&site);
    wait_until("the reload is rolled back", || site.rollbacks() == 1);
    assert_eq!(site.outcome("confirm").0, 1);
    assert_runs(&site, "old");
    assert_eq!(file(&site), written);
    assert_contains(&site.client.run("status --json"), "its reload was not confirmed");

    upgrade(&mut site);
    assert_eq!(site.file_status()["state"], "rolled_back");
    site.kill();
    site.start(&(network("new") + "# only a comment differs\n"));
    assert_runs(&site, "old");
    site.kill();
    site.start(&network("fixed"));
    assert_runs(&site, "fixed");
    assert_eq!(site.file_status()["state"], "applied");
}

#[test]
fn a_plain_reload_applies_a_rejected_file_for_good() {
    let mut site = start_trial("1s");
    wait_until("the reload is rolled back", || site.rollbacks() == 1);
    site.client.run("reload");
    site.kill();
    site.start(&network("new"));
    assert_runs(&site, "new");
}

#[test]
fn the_timer_outlasts_a_crash_and_an_upgrade_until_it_is_confirmed() {
    let mut site = start_trial("1h");
    site.kill();
    site.start(&network("new"));
    upgrade(&mut site);
    assert_runs(&site, "new");
    assert!(site.file_status()["confirm_seconds"].as_u64() > Some(3000));
    assert_contains(&site.client.run("status --json"), "run `heddle confirm` to keep it");

    assert_eq!(site.outcome("confirm"), (0, "confirmed\n".into()));
    site.kill();
    site.start(&network("new"));
    assert_runs(&site, "new");
    assert_eq!(site.file_status()["confirm_seconds"], Value::Null);
    assert_eq!(site.outcome("confirm").0, 1);
}

#[test]
fn a_boot_after_the_deadline_starts_with_the_previous_configuration() {
    let mut site = start_trial("1h");
    site.kill();
    // The host loses its devices, and boots two hours later.
    site.host.exec("ip link delete br-hd-new");
    let state = site.testbed.directory().join("state");
    fs::write(state.join("boot_id"), "the last boot").unwrap();
    let path = state.join("rollback-1.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    for time in record["window"].as_object_mut().unwrap().values_mut() {
        time["secs"] = (time["secs"].as_u64().unwrap() - 7200).into();
    }
    fs::write(&path, record.to_string()).unwrap();

    site.start(&network("new"));
    assert_runs(&site, "old");
    wait_until("the reload is rolled back", || site.rollbacks() == 1);
    assert_contains(&site.testbed.log_of(&site.host), "is rolled back added=0 changed=0 removed=0");
    assert_eq!(site.outcome("confirm").0, 1);
}
