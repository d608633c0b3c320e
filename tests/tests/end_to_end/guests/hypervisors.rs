//! Runs the commands of `docs/guide/switch.md` with QEMU and libvirt. The guest is emulated, and
//! boots from `tests/vm/pack-guest` instead of a disk.
#![cfg(target_arch = "x86_64")]

use super::*;
use crate::tutorial::{run_blocks, section, set_up};

const PAGE: &str = include_str!("../../../../docs/guide/switch.md");
/// Without KVM, QEMU 7.2 crashes if a guest uses MSI-X with any vhost-user back end.
const KERNEL_ARGUMENTS: &str =
    "panic=-1 quiet mitigations=off tsc=reliable no_timer_check cryptomgr.notests pci=nomsi";
const GUEST_SHELL: &str = "socat -t 60 - TCP:10.0.9.2:23,connect-timeout=2";

/// Prepares libvirt and ssh. The machines have neither systemd nor cgroups of their own.
const LIBVIRT_HOST: &str = r#"
    set -e
    printf '192.0.2.11 host-a\n192.0.2.12 host-b\n' >> /etc/hosts
    mkdir -p /etc/libvirt /run/sshd
    mount -t tmpfs cache /var/cache
    echo "host_uuid = \"$(cat /proc/sys/kernel/random/uuid)\"" > /etc/libvirt/libvirtd.conf
    printf 'auth_unix_rw = "none"\nkeepalive_interval = -1\n' >> /etc/libvirt/libvirtd.conf
    getent passwd libvirt-qemu || useradd --system --user-group libvirt-qemu
    printf 'cgroup_controllers = []\nnamespaces = []\nsecurity_driver = "none"\nremember_owner = 0\nstdio_handler = "file"\n' > /etc/libvirt/qemu.conf
    cp /etc/ssh/ssh_host_ed25519_key.pub /etc/ssh/authorized_keys
    printf 'IdentityFile /etc/ssh/ssh_host_ed25519_key\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n' > /etc/ssh/ssh_config
    /usr/sbin/sshd -f /dev/null -o AuthorizedKeysFile=/etc/ssh/authorized_keys
"#;

fn qemu_commands(heading: &str) -> String {
    let boot = format!("-kernel /tmp/vmlinuz -initrd /tmp/initrd -append '{KERNEL_ARGUMENTS}'");
    section(PAGE, heading).replace("-drive file=vm1.img", &boot).replace("-accel kvm", "-accel tcg")
}

/// libvirt's XML of the guest, with further elements.
fn domain(elements: &str) -> String {
    format!(
        "<domain type='qemu'><name>vm1</name><memory unit='MiB'>256</memory><features><acpi/></features>\
         <os><type>hvm</type><kernel>/tmp/vmlinuz</kernel><initrd>/tmp/initrd</initrd>\
         <cmdline>{KERNEL_ARGUMENTS}</cmdline></os>{elements}</domain>"
    )
}

fn start<const N: usize>() -> Testbed<Lan<N>> {
    let testbed = Testbed::<Lan<N>>::lan();
    let image = PathBuf::from(tests::tool_directory("HEDDLE_GUEST", "guest-image"));
    for host in &testbed.hosts {
        set_up(host);
        for file in ["vmlinuz", "initrd"] {
            fs::copy(image.join(file), host.path_via_proc("/tmp").join(file)).unwrap();
        }
    }
    testbed
}

/// Waits for the guest, and checks its resolver, and that it reaches the LAN's router from the
/// address of its host.
fn check_guest<const N: usize>(testbed: &Testbed<Lan<N>>, host: usize) {
    let in_guest = |script: &str| format!("echo '{script}' | {GUEST_SHELL}");
    let machine = &testbed.hosts[host];
    assert_contains(&machine.retry(&in_guest("nslookup -type=a vm1")), "10.0.9.2");
    let listener = testbed.router.listen(("192.0.2.1", 0));
    let port = listener.local_addr().unwrap().port();
    let server = thread::spawn(move || {
        let (mut stream, client) = listener.accept().unwrap();
        stream.write_all(&vec![b'x'; 1_000_000]).unwrap();
        client.ip()
    });
    assert_eq!(machine.run(&in_guest(&format!("nc 192.0.2.1 {port} | wc -c"))), "1000000");
    assert_eq!(server.join().unwrap(), Site::address(host));
}

#[test]
fn qemu_guest_of_the_manual_gets_its_address_and_egress() {
    let testbed = start::<1>();
    assert_eq!(run_blocks(&testbed.hosts, &qemu_commands("Virtual machines")), [4]);
    check_guest(&testbed, 0);
}

#[test]
fn vhost_user_guest_of_the_manual_gets_its_address_and_egress_and_does_not_migrate() {
    let testbed = start::<1>();
    let host = &testbed.hosts[0];
    let commands = qemu_commands("vhost-user")
        .replace("-daemonize", "-daemonize -monitor unix:/tmp/monitor,server=on,wait=off");
    assert_eq!(run_blocks(&testbed.hosts, &commands), [4]);
    check_guest(&testbed, 0);
    let migrate = "echo 'migrate exec:cat>/dev/null' | socat -t 1 - UNIX-CONNECT:/tmp/monitor";
    host.retry(&format!("{migrate} | grep 'Migration disabled'"));
    for event in ["heddle upgrade", "systemctl restart heddle"] {
        host.run(event);
        check_guest(&testbed, 0);
    }
}

#[test]
#[ignore = "slow; run by `tests/run guests`"]
fn the_port_of_a_vhost_user_guest_names_memory_that_is_not_shared() {
    let testbed = start::<1>();
    let host = &testbed.hosts[0];
    host.run("heddle setup && heddle network create vms --subnet 10.0.9.0/24");
    host.run("heddle guest create vm1 --network vms --vhost-user");
    host.run(&format!(
        "qemu-system-x86_64 -m 512 -display none -daemonize -kernel /tmp/vmlinuz \
         -initrd /tmp/initrd -append '{KERNEL_ARGUMENTS}' $(heddle guest show vm1 --format qemu)"
    ));
    host.retry("heddle show ports | grep 'no guest attached: its memory is not shared'");
}

#[test]
#[ignore = "slow; run by `tests/run guests`"]
fn libvirt_guest_uses_several_queues_with_heddle_as_the_vhost_user_client() {
    let testbed = start::<1>();
    let host = &testbed.hosts[0];
    host.run(LIBVIRT_HOST);
    host.spawn("libvirtd", "libvirtd");
    host.retry("virsh list");
    host.run("heddle setup && heddle network create vms --subnet 10.0.9.0/24");
    let output = host.run(
        "heddle guest create vm1 --network vms --vhost-user=client --queues 2 --user libvirt-qemu \
         --socket /tmp/vm1.sock",
    );
    let element = |start| output.lines().find(|line| line.starts_with(start)).unwrap();
    let [memory, properties] = ["<memoryBacking>", "<override"].map(element);
    let interface = host.run("heddle guest show vm1 --format libvirt");
    let devices = format!("<vcpu>2</vcpu>{memory}<devices>{interface}</devices>{properties}");
    host.run(&format!("virsh create <(echo \"{}\")", domain(&devices)));
    check_guest(&testbed, 0);
    assert_contains(&host.run("heddle show ports --all"), "vhost-user, 2 queues");
    let device = host.run("virsh qemu-monitor-command vm1 --hmp info qtree");
    assert_contains_all(&device, &["ctrl_guest_offloads = false", "host_mtu = 1500"]);
}

#[test]
#[ignore = "slow; run by `tests/run guests`"]
fn unprivileged_qemu_uses_several_queues() {
    let testbed = start::<1>();
    // The mode that udev gives this device.
    testbed.hosts[0].run("mount -t tmpfs net /dev/net && mknod -m 666 /dev/net/tun c 10 200");
    let commands = qemu_commands("Virtual machines")
        .replace("-daemonize", "-daemonize -smp 2")
        .replace("--network vms", "--network vms --user nobody --queues 2")
        .replace("# qemu", "# setpriv --reuid nobody --regid nogroup --clear-groups qemu");
    run_blocks(&testbed.hosts, &commands);
    check_guest(&testbed, 0);
    assert_contains(&testbed.hosts[0].run("ip -details link show hdv-vm1"), "numqueues 2");
}

#[test]
#[ignore = "slow; run by `tests/run guests`"]
fn libvirt_guest_of_the_manual_keeps_a_connection_during_a_live_migration() {
    let testbed = start::<2>();
    for host in &testbed.hosts {
        host.run(LIBVIRT_HOST);
        host.spawn("libvirtd", "libvirtd");
        host.retry("virsh list");
    }
    let first = &testbed.hosts[0];
    first.run(&format!("virsh define <(echo \"{}\")", domain("")));
    assert_eq!(run_blocks(&testbed.hosts, section(PAGE, "libvirt")), [5]);
    assert_contains(
        &first.run("virsh qemu-monitor-command vm1 --hmp info qtree"),
        "host_mtu = 1450",
    );
    check_guest(&testbed, 0);

    first.run("ip netns add client && heddle endpoint create client --network vms --netns client");
    let client = Netns::open(first.path_via_proc("/run/netns/client")).unwrap();
    let mut stream = client.connect_tcp((address(2), 23), CONVERGENCE_TIMEOUT).unwrap();
    let mut run_command = || {
        let mut reply = [0; 3];
        stream.write_all(b"echo up\n").unwrap();
        stream.read_exact(&mut reply).unwrap();
        assert_eq!(&reply, b"up\n");
    };
    run_command();
    assert_eq!(run_blocks(&testbed.hosts, section(PAGE, "Migration")), [4]);
    run_command();
    check_guest(&testbed, 1);
}
