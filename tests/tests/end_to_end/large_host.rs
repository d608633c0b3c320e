//! Eight workers, a card with many queues, and a server's kernel settings.

use perf::lab::server::measure_queue_use;
use tests::prelude::*;

#[test]
fn offloaded_streams_use_all_queues_of_a_card_and_stay_in_order() {
    let testbed = Testbed::empty();
    let [kernel, own] = [HostKind::Kernel, HostKind::Heddle]
        .map(|host| measure_queue_use(testbed.lab(), &heddle(), host).unwrap());
    println!(
        "figure: 32 queues, reordered segments: {} of {}; with the kernel's VXLAN {} of {}",
        own.reordered, own.segments, kernel.reordered, kernel.segments
    );
    assert!((5..=50).contains(&own.first_quarter_percent), "{own:?}");
    // A veth itself reorders when two CPUs transmit from one queue.
    assert!(own.reordered <= kernel.reordered + own.segments / 50, "{own:?}, {kernel:?}");
}

#[test]
fn a_worker_that_cannot_be_pinned_is_reported() {
    let allowed = rustix::thread::sched_getaffinity(None).unwrap();
    let cpu = (0..).find(|cpu| allowed.is_set(*cpu)).unwrap();
    let testbed = Testbed::start(Plan::pair("").host(&format!("workers = [{cpu}, 1023]")));
    let workers = testbed.show_as::<api::show::workers::View>("workers").workers;
    assert_eq!(Vec::from_iter(workers.iter().map(|worker| worker.core)), [Some(cpu), None]);
    testbed.wait_for_log("cannot pin workers to the CPUs [1023]");
    testbed.assert_pings("a", "b");
}

#[test]
fn an_upgrade_keeps_sockets_that_have_room_for_only_one_filter() {
    let mut testbed = Testbed::start(Plan::pair(""));
    let own_netns = Netns::open(testbed.host().own_netns()).unwrap();
    let charge = own_netns.sh("ss --packet --memory | grep -o -m 1 ',o[0-9]*' | cut -c 3-");
    let charge: usize = charge.trim().parse().unwrap();
    // Before Linux 6.8, all namespaces have the machine's limit.
    let set_limit = format!("[ ! -w $limit ] || echo {} > $limit", charge * 3 / 2);
    own_netns.sh(&format!("limit=/proc/sys/net/core/optmem_max; {set_limit}"));
    let inodes = || own_netns.sh("awk '{ print $NF }' /proc/net/packet");
    let old_inodes = inodes();
    testbed.upgrade(&[]).unwrap();
    assert_eq!(inodes(), old_inodes);
    serve(testbed.netns("b"), ECHO_PORT, 0);
    testbed.wait_until_offloaded(open(testbed.netns("a"), (testbed.address("b", V4), ECHO_PORT)));
}
