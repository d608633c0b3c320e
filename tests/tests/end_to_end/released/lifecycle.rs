//! A host leaves a release by an upgrade or a restart, under the traffic of [`crate::lifecycle`].

use super::*;
use crate::lifecycle::{Event, Layout, Scenario, Version};

test_each_release! {
    #[ignore = "it needs the released binary: tests/run released"]
    a_host_alone_is_upgraded,
    #[ignore = "it needs the released binary: tests/run released"]
    a_host_alone_is_restarted,
    #[ignore = "it needs the released binary: tests/run released"]
    the_first_host_of_a_cluster_is_upgraded,
    #[ignore = "it needs the released binary: tests/run released"]
    the_first_host_of_a_cluster_is_restarted,
    #[ignore = "it needs the released binary: tests/run released"]
    the_last_host_of_a_cluster_is_upgraded,
    #[ignore = "it needs the released binary: tests/run released"]
    the_last_host_of_a_cluster_is_restarted,
}

fn a_host_alone_is_upgraded(release: &Release) {
    leave(release, Layout::Alone, Event::Upgrade);
}

fn a_host_alone_is_restarted(release: &Release) {
    leave(release, Layout::Alone, Event::Restart);
}

fn the_first_host_of_a_cluster_is_upgraded(release: &Release) {
    leave(release, Layout::Cluster, Event::Upgrade);
}

fn the_first_host_of_a_cluster_is_restarted(release: &Release) {
    leave(release, Layout::Cluster, Event::Restart);
}

fn the_last_host_of_a_cluster_is_upgraded(release: &Release) {
    leave(release, Layout::UpgradedPeer, Event::Upgrade);
}

fn the_last_host_of_a_cluster_is_restarted(release: &Release) {
    leave(release, Layout::UpgradedPeer, Event::Restart);
}

/// The events after the first show that the new process can pass on what it has inherited.
fn leave(release: &Release, layout: Layout, event: Event) {
    let version = match release.name.as_str() {
        "147231e" => Version::V0_1,
        "713f164" => Version::V0_2,
        "4d9e77fa" => Version::V0_3,
        "41a8d0e2" => Version::V0_4,
        "ee3e558c" | "ae153416" => Version::V0_5,
        "fcd09af1" => Version::V0_6,
        name => panic!("the table of costs has no rows for the release {name}"),
    };
    let events = vec![event, Event::Reload, Event::Upgrade];
    Scenario { layout, binary: release.binary(), version, has_service_flows: false, events }.run();
}
