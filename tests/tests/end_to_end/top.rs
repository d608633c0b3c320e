//! `heddle top` and `heddle show --watch` in a tmux terminal.

use std::io::{BufRead, BufReader};

use tests::prelude::*;

/// A terminal with a shell in it. Dropping it ends both.
struct Terminal(PathBuf);

impl Terminal {
    fn open(testbed: &Testbed) -> Self {
        let terminal = Self(testbed.directory().join("tmux"));
        let shell = "env PS1='ready$ ' sh";
        terminal.tmux(&["-f", "/dev/null", "new-session", "-d", "-x", "80", "-y", "24", shell]);
        terminal
    }

    fn tmux(&self, arguments: &[&str]) -> String {
        stdout_of(Command::new("tmux").arg("-S").arg(&self.0).args(arguments))
    }

    /// Sends text, or keys by their tmux names.
    fn send_keys(&self, keys: &[&str]) {
        self.tmux(&[&["send-keys"], keys].concat());
    }

    fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    /// Sends traffic until `is_shown` accepts the screen.
    fn wait_for(&self, testbed: &Testbed, what: &str, is_shown: impl Fn(&str) -> bool) -> String {
        eventually(what, || {
            testbed.can_ping("a", "b", V4);
            Some(self.screen()).filter(|screen| is_shown(screen))
        })
    }

    /// The terminal state that a program can change: tty settings, cursor, alternate screen and
    /// mouse mode.
    fn tty_state(&self) -> (String, String) {
        let tty = self.tmux(&["display", "-p", "#{pane_tty}"]);
        let flags = "#{cursor_flag} #{alternate_on} #{mouse_any_flag}";
        let stty = stdout_of(Command::new("stty").args(["-a", "-F", tty.trim()]));
        (stty, self.tmux(&["display", "-p", flags]))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.tmux(&["kill-server"]);
    }
}

/// The columns of the screen line whose first word is `name`.
fn row_cells<'s>(screen: &'s str, name: &str) -> Vec<&'s str> {
    let mut lines = screen.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    lines.find(|cells| cells.first() == Some(&name)).unwrap_or_default()
}

#[test]
fn top_shows_traffic_and_restores_the_terminal() {
    let testbed = Testbed::start(Plan::pair(""));
    let terminal = Terminal::open(&testbed);
    terminal.wait_for(&testbed, "a shell", |screen| screen.contains("ready$"));
    let old_settings = terminal.tty_state();
    let api = testbed.socket();
    let top_command =
        format!("{} --api {} top --interval 200ms", heddle().display(), api.display());
    terminal.send_keys(&[&top_command, "Enter"]);
    let shows_traffic = |screen: &str| row_cells(screen, "a").get(3).is_some_and(|pps| *pps != "0");
    let screen = terminal.wait_for(&testbed, "packets of port a", shows_traffic);
    assert_contains_all(&screen, &["1 ports", "q quit"]);
    assert_ne!(terminal.tty_state(), old_settings);

    // Sorts by port name, and then reverses the order.
    terminal.send_keys(&["s", "port", "Enter"]);
    let row_positions = |screen: &str| {
        let row_of = |name| screen.lines().position(|line| line.starts_with(name));
        row_of("a ").zip(row_of("b "))
    };
    terminal.wait_for(&testbed, "a before b", |s| row_positions(s).is_some_and(|(a, b)| a < b));
    terminal.send_keys(&["r"]);
    terminal.wait_for(&testbed, "b before a", |s| row_positions(s).is_some_and(|(a, b)| a > b));
    terminal.send_keys(&["3"]);
    terminal.wait_for(&testbed, "workers", |screen| {
        screen.contains("cycles/packet")
            && row_cells(screen, "0").get(3).is_some_and(|pps| *pps != "0")
    });
    terminal.send_keys(&["t", "icmp port a", "Enter"]);
    terminal.wait_for(&testbed, "packets", |screen| screen.contains("verdict  forward to b"));
    terminal.tmux(&["resize-window", "-x", "120", "-y", "40"]);
    terminal.wait_for(&testbed, "another size", |s| {
        s.lines().nth(39).is_some_and(|l| l.contains("q quit"))
    });

    terminal.tmux(&["resize-window", "-x", "80", "-y", "24"]);
    terminal.send_keys(&["C-c"]);
    let screen = terminal.wait_for(&testbed, "the shell again", |screen| {
        screen.trim_end().ends_with("ready$") && !screen.contains("q quit")
    });
    // Removes all white space, because the position at which the command line wraps depends on the
    // length of the binary's path.
    let joined_lines: String = screen.split_whitespace().collect();
    assert!(joined_lines.contains("--interval200ms"), "{screen}");
    // tmux reports the new size to programs after a delay.
    wait_until("the terminal is restored", || terminal.tty_state() == old_settings);
}

#[test]
fn show_watch_prints_rates() {
    let testbed = Testbed::start(Plan::pair(""));
    let spawn_cli =
        |arguments| KillOnDrop(testbed.command(arguments).stdout(Stdio::piped()).spawn().unwrap());
    let mut child = spawn_cli("show ports --watch=200ms");
    let mut lines = BufReader::new(child.0.stdout.take().unwrap()).lines();
    let rates = eventually("a rate", || {
        testbed.can_ping("a", "b", V4);
        let row = lines.find_map(|line| line.ok().filter(|line| line.starts_with("a ")))?;
        // Skips the name, the network and two addresses.
        let cells: Vec<&str> = row.split_whitespace().skip(4).collect();
        (cells[1] != "-" && cells[1] != "0").then(|| cells[1].to_owned())
    });
    assert!(rates.parse::<f64>().unwrap() > 0.0, "{rates}");
    drop(child);
    let mut child = spawn_cli("show ports --json --watch=100ms");
    let lines = BufReader::new(child.0.stdout.take().unwrap()).lines();
    for line in lines.take(3) {
        let body: Value = serde_json::from_str(&line.unwrap()).unwrap();
        assert!(body["ports"].as_array().unwrap().len() >= 2);
    }
    drop(child);
    assert_contains(&testbed.error_of("show ports --watch=1ms"), "at least 100ms");
    assert_contains(&testbed.error_of("top"), "needs a terminal");
}
