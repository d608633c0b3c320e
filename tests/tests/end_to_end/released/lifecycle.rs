//! A host leaves a release by an upgrade or a restart, under the traffic of [`crate::lifecycle`].

use super::*;
use crate::lifecycle::{Event, Layout, Scenario};

test_each_release! {
    since_0_6:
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
    let events = vec![event, Event::Reload, Event::Upgrade];
    Scenario { layout, binary: release.binary(), has_service_flows: false, events }.run();
}
