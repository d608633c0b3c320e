//! Runs the `console` blocks of `docs/tutorial.md` on two hosts, and compares the output that the
//! page shows. The page's installation step is replaced by `BOOT`.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use dataplane::device::netlink::Netlink;
use perf::lab::Cancel;
use perf::lab::host::{Container, Lab};
use tests::{DEVICE, Turn, assign, eventually, heddle};

const PAGE: &str = include_str!("../../../docs/tutorial.md");

/// For the daemon to start, and for a change to reach the other host.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Gives a host private copies of the directories that the page uses, and starts its daemon. `cat`
/// is the init process of the host: when its input is closed, all of the host's processes end.
/// Arguments: the hostname, the binary, the configuration.
const BOOT: &str = r#"
    set -e
    echo "$1" > /proc/sys/kernel/hostname
    exec 3< "$2"
    for directory in /run /tmp /var/lib /usr/local/bin; do mount -t tmpfs tmpfs $directory; done
    mount -t bpf bpf /sys/fs/bpf
    cat <&3 > /usr/local/bin/heddle
    chmod +x /usr/local/bin/heddle
    cp -a /etc /run/etc
    mount --bind /run/etc /etc
    # `ip netns exec` mounts over this file, so it must not be a link into /run.
    rm -f /etc/resolv.conf
    touch /etc/resolv.conf
    mkdir -p /etc/heddle
    echo "$3" > /etc/heddle/heddle.toml
    ip link set lo up
    heddle run >&2 &
    echo booted
    exec cat
"#;

const PATH: &str = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A host with its own network, mount, UTS and PID namespaces.
struct Host(Child);

impl Host {
    fn boot(container: &Container, address: &str) -> Self {
        let up = |netlink: &mut Netlink| {
            let index = netlink.link(DEVICE)?.expect("the veth").index;
            netlink.set_up(index)
        };
        container.netlink(up).unwrap();
        assign(container, DEVICE, &[address.parse().unwrap()]);

        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "--pid", "--fork", "--mount-proc", "bash", "-c", BOOT]);
        command.args(["boot", container.name()]).arg(heddle()).args(blocks("```toml\n"));
        command.env("PATH", PATH).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut host = Self(container.netns().run(|| command.spawn()).unwrap().unwrap());
        let mut line = String::new();
        BufReader::new(host.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "booted\n");
        eventually("the daemon answers", CONVERGENCE_TIMEOUT, || {
            host.run("heddle show ports").status.success().then_some(())
        });
        host
    }

    fn run(&self, line: &str) -> Output {
        let pid = self.0.id();
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={pid}")).args(["--net", "--mount", "--uts"]);
        command.arg(format!("--pid=/proc/{pid}/ns/pid_for_children"));
        command.args(["timeout", "30", "bash", "-o", "pipefail", "-c", line]);
        command.env_clear().env("PATH", PATH).output().unwrap()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // `wait` closes the input first.
        let _ = self.0.wait();
    }
}

/// The contents of the page's code blocks that begin with `fence`.
fn blocks(fence: &'static str) -> impl Iterator<Item = &'static str> {
    PAGE.split(fence).skip(1).filter_map(|rest| rest.split("```").next())
}

#[test]
fn the_commands_of_the_tutorial_work() {
    let _turn = Turn::take();
    let lab = Lab::new(Cancel::new()).unwrap();
    let [a, b] = ["host-a", "host-b"].map(|name| lab.container(name).unwrap());
    a.netlink(|netlink| netlink.add_veth(DEVICE, DEVICE, 1, Some(b.netns()))).unwrap();
    let hosts = [Host::boot(&a, "192.0.2.11"), Host::boot(&b, "192.0.2.12")];

    // A step is a prompt and a command, followed by the lines of its expected output.
    let script: String = blocks("```console\n").flat_map(|block| ["\n", block.trim()]).collect();
    let steps: Vec<&str> = script.split("\nhost-").skip(1).collect();
    assert!(steps.len() > 20, "{steps:#?}");
    let mut token = String::new();
    for step in steps {
        let (host, rest) = step.split_once("# ").expect("a prompt");
        let host = &hosts[usize::from(host == "b")];
        let (line, expected) = rest.split_once('\n').unwrap_or((rest, ""));
        let line = line.replace("TOKEN", &token);
        // Only commands with expected output are repeated: they change nothing.
        let printed = eventually(&line, CONVERGENCE_TIMEOUT, || {
            let output = host.run(&line);
            let printed = String::from_utf8_lossy(&output.stdout).trim().to_owned();
            if expected.is_empty() {
                assert!(output.status.success(), "{line}: {output:?}");
                return Some(printed);
            }
            (output.status.success() && printed == expected).then_some(printed)
        });
        if line == "heddle cluster token" {
            token = printed;
        }
    }
}
