//! Runs the `console` blocks of `docs/guide/tutorial.md` on two hosts, and compares the output that
//! the page shows. The package is replaced by heddle's binary and a stand-in for `systemctl`.

use tests::prelude::*;

const TUTORIAL: &str = include_str!("../../../docs/guide/tutorial.md");

const HOST_LETTERS: &str = "abcde";

/// A script that installs a stand-in for `systemctl`, so that `heddle setup` can start the daemon.
pub(super) const FAKE_SYSTEMD: &str = r#"
    mkdir -p /run/systemd/system
    cat > /usr/local/bin/systemctl <<'END'
#!/bin/sh
[ "$*" = "restart heddle.service" ] || exit 0
setsid --fork heddle run --config /etc/heddle/heddle.toml < /dev/null >> /var/log/heddle 2>&1
until heddle show ports > /dev/null 2>&1; do sleep 0.1; done
END
    chmod +x /usr/local/bin/systemctl
"#;

/// Runs the `console` blocks under a heading. Returns the number of commands in each block.
pub(super) fn run_section(hosts: &[Machine], heading: &str) -> Vec<usize> {
    hosts.iter().for_each(|host| _ = host.run(FAKE_SYSTEMD));
    run_blocks(hosts, section(heading))
}

pub(super) fn run_blocks(hosts: &[Machine], text: &str) -> Vec<usize> {
    let blocks = text.split("```console").skip(1);
    let mut token = String::new();
    let run_block = |block: &str| {
        // A step is a prompt and a command, followed by the lines of its expected output.
        let steps = block.split("\n```").next().unwrap().split("\nhost-").skip(1);
        steps.map(|step| run_step(hosts, step, &mut token)).count()
    };
    blocks.map(run_block).collect()
}

fn run_step(hosts: &[Machine], step: &str, token: &mut String) {
    let (host, rest) = step.split_once("# ").expect("a prompt");
    let host = &hosts[HOST_LETTERS.find(host).expect("a host")];
    let (line, expected) = rest.split_once('\n').unwrap_or((rest, ""));
    let line = line.replace("TOKEN", token);
    if !expected.is_empty() {
        // Only commands with expected output are retried, because those are read-only.
        return wait_within(&line, CONVERGENCE_TIMEOUT, || {
            let output = host.try_run(&line);
            String::from_utf8_lossy(&output.stdout).trim() == expected
        });
    }
    let stdout = host.run(&line);
    let is_token = |word: &&str| word.starts_with("heddle-1-") || word.starts_with("SWMTKN-");
    if let Some(word) = stdout.split_whitespace().find(is_token) {
        *token = word.to_owned();
    }
}

pub(super) fn section(heading: &str) -> &'static str {
    TUTORIAL.split("\n## ").find(|section| section.starts_with(heading)).expect("the heading")
}

#[test]
fn the_tutorial_without_docker_works() {
    let testbed = Testbed::<Lan<2>>::lan();
    let command_count: usize = run_section(&testbed.hosts, "Without Docker").iter().sum();
    assert!(command_count > 20, "{command_count}");
}
