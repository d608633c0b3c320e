//! The page of `heddle --help`, which groups the commands by task.

use clap::Command;

const GROUPS: [(&str, &[&str]); 8] = [
    ("Get started", &["run", "check", "setup", "status", "doctor", "lab"]),
    (
        "Connect containers, virtual machines and hosts",
        &["network", "endpoint", "guest", "service", "cluster", "peer", "remote"],
    ),
    ("See connections, and restrict them", &["observe", "policy"]),
    ("Find a problem", &["explain", "show", "top", "trace", "capture", "replay"]),
    ("Generate traffic, and measure a network", &["gen", "perf"]),
    (
        "Operate the daemon",
        &[
            "reload",
            "confirm",
            "export",
            "drain",
            "activate",
            "upgrade",
            "stop",
            "uninstall",
            "fingerprint",
        ],
    ),
    ("Plugins, which container engines run", &["docker-plugin", "cni", "netavark"]),
    ("Develop and package", &["schema", "completions", "man"]),
];

pub(super) fn with_groups(command: Command) -> Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{heading}:\n");
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {:18}{about}\n", subcommand.get_name());
        }
    }
    command.help_template(
        template + "\n`heddle COMMAND --help` describes a command.\n\nOptions:\n{options}",
    )
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn every_command_has_one_line_in_one_group() {
        let command = crate::cli::Arguments::command();
        let page = with_groups(command.clone()).render_long_help().to_string();
        for name in command.get_subcommands().map(Command::get_name) {
            assert_eq!(page.matches(&format!("\n  {name} ")).count(), 1, "{name}");
        }
        assert_eq!(page.lines().find(|line| line.len() > 100), None);
    }
}
