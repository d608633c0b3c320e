//! Runs the `console` blocks of `docs/tutorial.md` on two hosts, and compares the output that the
//! page shows. The package is replaced by heddle's binary and a stand-in for `systemctl`.

use std::array::from_fn;
use std::path::PathBuf;
use std::time::Duration;

use perf::lab::Cancel;
use perf::lab::host::{Container, Lab};
use tempfile::TempDir;
use tests::{Machine, Turn, eventually};

const PAGE: &str = include_str!("../../../docs/tutorial.md");

/// The last letters of the host names.
const LETTERS: &str = "abcde";

/// For a change to reach the other host.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes `heddle setup` start the daemon.
const SYSTEMD: &str = r#"
    mkdir -p /run/systemd/system
    cat > /usr/local/bin/systemctl <<'END'
#!/bin/sh
[ "$*" = "restart heddle.service" ] || exit 0
setsid --fork heddle run --config /etc/heddle/heddle.toml < /dev/null >> /var/log/heddle 2>&1
until heddle show ports > /dev/null 2>&1; do sleep 0.1; done
END
    chmod +x /usr/local/bin/systemctl
"#;

/// `host-a` at 192.0.2.11, `host-b` at 192.0.2.12 and so on, and their router at 192.0.2.1.
pub(super) struct Site<const N: usize = 2> {
    pub(super) hosts: [Machine; N],
    pub(super) router: Container,
    namespaces: [Container; N],
    disks: TempDir,
    _lab: Lab,
    _turn: Turn,
}

impl Site {
    /// The page's two hosts.
    pub(super) fn boot() -> Self {
        Self::boot_all()
    }
}

impl<const N: usize> Site<N> {
    pub(super) fn boot_all() -> Self {
        let turn = Turn::take();
        let (lab, disks) = (Lab::new(Cancel::new()).unwrap(), tempfile::tempdir().unwrap());
        let router = lab.container("router").unwrap();
        let bridge = router.netlink(|netlink| {
            netlink.add_bridge("lan")?;
            let index = netlink.link("lan")?.expect("the bridge").index;
            netlink.add_address(index, ([192, 0, 2, 1].into(), 24))?;
            netlink.set_up(index).map(|()| index)
        });
        let bridge = bridge.unwrap();
        let namespaces: [_; N] = from_fn(|number| {
            lab.container(&format!("host-{}", &LETTERS[number..=number])).unwrap()
        });
        let hosts = from_fn(|number| {
            let own = &namespaces[number];
            let connected = router.netlink(|netlink| {
                netlink.add_veth(own.name(), "eth0", 1, Some(own.netns()))?;
                let index = netlink.link(own.name())?.expect("the veth").index;
                netlink.set_master(index, Some(bridge))?;
                netlink.set_up(index)
            });
            connected.unwrap();
            let host = Machine::boot(own, &disks.path().join(own.name()));
            host.run(&format!(
                "ip link set eth0 up && ip address add 192.0.2.{}/24 dev eth0 && \
                 ip route add default via 192.0.2.1",
                11 + number
            ));
            host
        });
        Self { hosts, router, namespaces, disks, _lab: lab, _turn: turn }
    }

    /// The directory with a host's `etc`, `lib` and `log`.
    pub(super) fn disk(&self, host: usize) -> PathBuf {
        self.disks.path().join(self.namespaces[host].name())
    }

    /// Runs the `console` blocks under a heading. Returns the number of commands in each block.
    pub(super) fn follow(&self, heading: &str) -> Vec<usize> {
        self.hosts.iter().for_each(|host| _ = host.run(SYSTEMD));
        self.run_blocks(section(heading))
    }

    /// Runs the `console` blocks of a text.
    pub(super) fn run_blocks(&self, text: &str) -> Vec<usize> {
        let blocks = text.split("```console").skip(1);
        let mut token = String::new();
        let run_block = |block: &str| {
            // A step is a prompt and a command, followed by the lines of its expected output.
            let steps = block.split("\n```").next().unwrap().split("\nhost-").skip(1);
            steps.map(|step| self.take(step, &mut token)).count()
        };
        blocks.map(run_block).collect()
    }

    fn take(&self, step: &str, token: &mut String) {
        let (host, rest) = step.split_once("# ").expect("a prompt");
        let host = &self.hosts[LETTERS.find(host).expect("a host")];
        let (line, expected) = rest.split_once('\n').unwrap_or((rest, ""));
        let line = line.replace("TOKEN", token);
        if !expected.is_empty() {
            // Only commands with expected output are repeated: they change nothing.
            return eventually(&line, CONVERGENCE_TIMEOUT, || {
                let output = host.try_run(&line);
                (String::from_utf8_lossy(&output.stdout).trim() == expected).then_some(())
            });
        }
        let printed = host.run(&line);
        let is_token = |word: &&str| word.starts_with("heddle-1-") || word.starts_with("SWMTKN-");
        if let Some(printed) = printed.split_whitespace().find(is_token) {
            *token = printed.to_owned();
        }
    }
}

pub(super) fn section(heading: &str) -> &'static str {
    PAGE.split("\n## ").find(|section| section.starts_with(heading)).expect("the heading")
}

#[test]
fn the_commands_without_docker_work() {
    let commands: usize = Site::boot().follow("Without Docker").iter().sum();
    assert!(commands > 20, "{commands}");
}
