//! The current binary starts from the files that a release has left on whole machines: those of
//! Docker, a swarm, keepalived, firewalld and `heddle setup`. The release's `machines.txt` says how
//! they were written.

use super::*;

/// Copies only heddle's directories, because a machine shares `/`, `/usr` and `/var` with the real
/// host. Keeps a link to each recorded file, whose access time shows whether it has been read, even
/// after it has been replaced. The files count as those of this boot, since a reboot discards some.
const RESTORE: &str = r"
    set -e
    mkdir /tmp/files && cd /tmp/files
    tar -xzf /var/lib/files.tar.gz
    for parent in etc var/lib usr/local/lib; do
        [ ! -d $parent/heddle ] || cp -a $parent/heddle /$parent/
    done
    cat /proc/sys/kernel/random/boot_id > /var/lib/heddle/boot_id
    cp -al /var/lib/heddle /var/lib/recorded
    find /var/lib/recorded -type f -exec touch -a -d @0 {} +
";
/// `reserve` only takes up space. The two kinds of errors are plain text, which is quoted to Docker's
/// users.
const LIST_UNREAD: &str = "find /var/lib/recorded -type f -size +0 ! -newerat 1970-01-02 \
    ! -name reserve ! -name enrolment-error ! -path '*/allocation-errors/*'";
const SWARM_PLUGIN: &str =
    "heddle docker-plugin --swarm --socket /run/swarm.sock --state /var/lib/heddle/swarm";

test_each_release! {
    since_0_6:
    a_swarm_manager_opens_its_files,
    a_swarm_worker_opens_its_files,
    a_swarm_without_a_cluster_opens_its_files,
}

fn a_swarm_manager_opens_its_files(release: &Release) {
    let testbed = restore::<1>(release, "host-a");
    let [host] = &testbed.hosts;
    host.run("ip link add eth1 up type veth peer name wire1 && ip link set wire1 up");
    host.run("ip link add eth2 type veth peer name wire2");
    // keepalived still runs, and reports only changes.
    host.spawn("keepalived", "sleep 600 3<> /var/lib/heddle/keepalived.fifo");
    start_with_plugin(host);

    // No machine has the first backend's address, so only stored results can make it ready.
    host.retry("heddle status | grep '10.78.0.100 (active) .* 1 of 2 up'");
    host.retry("heddle status | grep '^192.0.2.50  *host-a  *front'");
    assert_contains(&host.run("heddle service inspect machines"), "draining");
    assert_contains(&host.run("heddle endpoint inspect vm"), "02:42:0a:4e:00:01");
    assert_all_are_read(host);

    host.run("heddle uninstall");
    host.run("test ! -e /usr/local/lib/heddle && test ! -e /usr/local/bin/heddle");
    assert_eq!(host.run("find /var/lib/heddle/{isolated,macvlan} -type f"), "");
}

fn a_swarm_worker_opens_its_files(release: &Release) {
    let testbed = restore::<2>(release, "host-b");
    let [_, host] = &testbed.hosts;
    host.run(
        "ip link add eth1 up type veth peer name wire1 && ip address add 10.90.0.12/24 dev eth1",
    );
    host.start_heddle();
    assert_contains(&host.run("heddle status"), "10.90.0.12 on eth1");
    assert_all_are_read(host);
    host.run("heddle stop --detach && ! ls /var/lib/heddle/firewalld-*");
}

fn a_swarm_without_a_cluster_opens_its_files(release: &Release) {
    let testbed = restore::<3>(release, "host-c");
    let [.., host] = &testbed.hosts;
    start_with_plugin(host);
    host.run("heddle service inspect front");
    assert_all_are_read(host);
}

fn start_with_plugin(host: &Machine) {
    host.start_heddle();
    host.spawn("plugin", SWARM_PLUGIN);
    host.retry("grep ready /var/log/plugin");
}

/// Asserts that every file has been read without a complaint.
fn assert_all_are_read(host: &Machine) {
    assert_eq!(host.run(LIST_UNREAD), "");
    let complaints = host.run("grep -hE 'cannot read|ignoring|\\.json' /var/log/*; true");
    assert_eq!(complaints, "");
}

/// Machines, the last of which has the files of an archive.
fn restore<const N: usize>(release: &Release, name: &str) -> Testbed<Lan<N>> {
    let testbed = Testbed::<Lan<N>>::lan();
    let archive = release.fixture(&format!("{name}.tar.gz"));
    fs::copy(archive, testbed.disk(N - 1).join("lib/files.tar.gz")).unwrap();
    testbed.hosts[N - 1].run(RESTORE);
    testbed
}
