//! Queue counts that differ from the number of workers, or that change.

use crate::rig::{Guest, Heddle, Lan, Nic};

cases! { |guest|
    one_queue_two_workers: run_two_workers(guest, 1),
    three_queues_two_workers: run_two_workers(guest, 3),
}

/// `ethtool -L` while heddle runs.
///
/// The kernel refuses to remove a queue that has an AF_XDP socket, and virtio-net refuses any
/// change while it has an XDP program. Traffic must pass after a refusal too.
pub(crate) fn queue_count_changes(guest: &Guest) {
    let lan = Lan::new(guest).with_af_xdp().bring_up();
    let heddle = Heddle::start(guest, &(lan.overlay_toml() + &lan.service_toml()));
    lan.check_published(&heddle);
    for count in [4, 1] {
        let result = guest.host().try_run(&format!("ethtool -L eth0 combined {count}"));
        assert!(result.is_ok() || count == 1 || guest.machine.nic != Nic::Igb, "{result:?}");
        check_all_queues(&lan, &heddle);
    }
    lan.check_mode(&heddle);
    heddle.stop();
}

fn run_two_workers(guest: &Guest, queues: usize) {
    guest.host().run(&format!("ethtool -L eth0 combined {queues}"));
    let lan = Lan::new(guest).with_af_xdp().bring_up();
    let configuration =
        format!("host.workers = [0, 1]\n{}{}", lan.overlay_toml(), lan.service_toml());
    let heddle = Heddle::start(guest, &configuration);
    check_all_queues(&lan, &heddle);
    lan.check_mode(&heddle);
    heddle.stop();
}

fn check_all_queues(lan: &Lan, heddle: &Heddle) {
    let (host, is_igb) = (lan.guest.host(), lan.guest.machine.nic == Nic::Igb);
    if is_igb {
        // By default igb hashes UDP by addresses alone, so one peer's VXLAN uses one queue.
        host.run("ethtool -N eth0 rx-flow-hash udp4 sdfn");
    }
    lan.check_published_and_overlay(heddle);
    if is_igb {
        let counters = host.run("ethtool -S eth0 | grep 'rx_queue_.*_packets'");
        assert!(!counters.lines().any(|line| line.ends_with(" 0")), "an idle queue:\n{counters}");
    }
}
