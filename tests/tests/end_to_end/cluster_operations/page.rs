//! Runs the commands of `docs/guide/cluster-operations.md`, with the failures that the page
//! describes.

use super::*;
use crate::tutorial::run_blocks;

pub(super) const MANUAL_PAGE: &str = include_str!("../../../../docs/guide/cluster-operations.md");
const BACKUP_PATH: &str = "lib/heddle-cluster.backup";

#[test]
fn documented_cluster_commands_work() {
    let testbed = start_hosts::<4>();
    let [a, b, c, d] = &testbed.hosts;
    let mut console_blocks = MANUAL_PAGE
        .match_indices("```console")
        .map(|(start, _)| MANUAL_PAGE[start..].split_once("\n```\n").unwrap().0);
    let mut run_next_block = |expected: &str| {
        let block = console_blocks.next().unwrap();
        assert!(block.contains(expected), "{block}");
        run_blocks(&testbed.hosts, block);
    };
    deploy_service(&testbed, &["manager", "manager"]);
    run_next_block("cluster join");
    wait_for_voters(d, &["host-a", "host-b", "host-d"]);
    c.retry("heddle cluster status | grep 'not in a cluster'");
    run_next_block("cluster rotate-ca");
    run_next_block("cluster backup");

    [a, b].iter().for_each(|host| host.kill_and_wait("heddle", "KILL"));
    run_next_block("cluster recover");
    b.start_heddle();
    run_next_block("cluster promote");
    wait_for_voters(b, &["host-b", "host-d"]);
    let new_subnet = create_network(b, "later");
    b.retry("grep later /var/lib/heddle/cluster.json");

    d.kill_and_wait("heddle", "KILL");
    fs::copy(testbed.disk(0).join(BACKUP_PATH), testbed.disk(2).join(BACKUP_PATH)).unwrap();
    run_next_block("cluster recover --from");
    wait_for_voters(b, &["host-c"]);
    assert_eq!([subnet(c, "web"), subnet(c, "later")], ["10.0.9.0/24", &new_subnet]);
    assert!(status(c).members.iter().all(|member| member.name != "host-a"));
    assert_eq!(console_blocks.next(), None);
}
