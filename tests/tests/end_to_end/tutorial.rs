//! Runs the guide's `console` blocks, and compares the output that they show. The package is
//! replaced by heddle's binary and a stand-in for `systemctl`.

use tests::prelude::*;

pub(super) const CONTAINERS_PAGE: &str = include_str!("../../../docs/guide/containers.md");

pub(super) const HOST_LETTERS: &str = "abcde";

/// Words in a command that stand for what an earlier command has printed, and how that begins.
const PLACEHOLDERS: [(&str, &str); 3] =
    [("TOKEN", "heddle-1-"), ("TOKEN", "SWMTKN-"), ("NEW_FINGERPRINT", "sha256:")];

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

/// Does what the guide's page on the installation asks for.
pub(super) fn set_up(host: &Machine) {
    host.run(FAKE_SYSTEMD);
    host.run("heddle setup");
}

/// Runs the `console` blocks under a heading of [`CONTAINERS_PAGE`]. Returns the number of commands
/// in each block.
pub(super) fn run_section(hosts: &[Machine], heading: &str) -> Vec<usize> {
    hosts.iter().for_each(|host| _ = host.run(FAKE_SYSTEMD));
    run_blocks(hosts, section(CONTAINERS_PAGE, heading))
}

pub(super) fn run_blocks(hosts: &[Machine], text: &str) -> Vec<usize> {
    let blocks = text.split("```console").skip(1);
    let mut printed = BTreeMap::new();
    let run_block = |block: &str| {
        // A step is a prompt and a command, followed by the lines of its expected output.
        let steps = block.split("\n```").next().unwrap().split("\nhost-").skip(1);
        steps.map(|step| run_step(hosts, step, &mut printed)).count()
    };
    blocks.map(run_block).collect()
}

/// `printed` has the value that a command has last printed for each placeholder.
fn run_step(hosts: &[Machine], step: &str, printed: &mut BTreeMap<&str, String>) {
    let (host, rest) = step.split_once("# ").expect("a prompt");
    let host = &hosts[HOST_LETTERS.find(host).expect("a host")];
    let (line, expected) = rest.split_once('\n').unwrap_or((rest, ""));
    let line =
        printed.iter().fold(line.to_owned(), |line, (name, value)| line.replace(name, value));
    if !expected.is_empty() {
        // Only commands with expected output are retried, because those are read-only.
        let mut previous = None;
        return wait_within(&line, CONVERGENCE_TIMEOUT, || {
            let output = host.try_run(&line);
            let is_expected = String::from_utf8_lossy(&output.stdout).trim() == expected;
            if !is_expected && previous.as_ref() != Some(&output) {
                eprintln!("{line}: {:?}", previous.insert(output));
            }
            is_expected
        });
    }
    let stdout = host.run(&line);
    for (placeholder, prefix) in PLACEHOLDERS {
        if let Some(word) = stdout.split_whitespace().find(|word| word.starts_with(prefix)) {
            printed.insert(placeholder, word.to_owned());
        }
    }
}

/// The text from a heading below the title to the next heading of any level.
pub(super) fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    let mut sections = page.split("\n##").map(|section| section.trim_start_matches(['#', ' ']));
    sections.find(|section| section.starts_with(heading)).expect(heading)
}

/// The contents of the code blocks of a language.
pub(super) fn blocks<'a>(text: &'a str, language: &'a str) -> impl Iterator<Item = &'a str> {
    let fenced = text.split("```").skip(1).step_by(2);
    fenced.filter_map(move |block| block.strip_prefix(language)?.strip_prefix('\n'))
}

#[test]
fn the_tutorial_without_docker_works() {
    let testbed = Testbed::<Lan<2>>::lan();
    let command_count: usize = run_section(&testbed.hosts, "Without Docker").iter().sum();
    assert!(command_count > 20, "{command_count}");
}
