//! `heddle top` and `heddle show --watch` on a real terminal, which is tmux's.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;
use tests::{Family, PATIENCE, Plan, World, eventually, heddle};

/// A terminal with a shell in it. Dropping it ends both.
struct Terminal(PathBuf);

impl Terminal {
    fn open(world: &World) -> Self {
        let terminal = Self(world.lab().directory().join("tmux"));
        let shell = "env PS1='ready$ ' sh";
        terminal.tmux(&["-f", "/dev/null", "new-session", "-d", "-x", "80", "-y", "24", shell]);
        terminal
    }

    fn tmux(&self, arguments: &[&str]) -> String {
        let output = Command::new("tmux").arg("-S").arg(&self.0).args(arguments).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Types words, and keys by their names.
    fn keys(&self, keys: &[&str]) {
        self.tmux(&[&["send-keys"], keys].concat());
    }

    fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    /// Waits until the screen shows what is wanted, while there is traffic.
    fn wait_for(&self, world: &World, what: &str, is_shown: impl Fn(&str) -> bool) -> String {
        let mut last = String::new();
        eventually(what, PATIENCE, || {
            world.answers("b", "a", Family::V4);
            last = self.screen();
            if is_shown(&last) { Some(last.clone()) } else { None }
        })
    }

    /// What programs have changed of the terminal: its settings, the cursor, and which screen is shown.
    fn settings(&self) -> (String, String) {
        let tty = self.tmux(&["display", "-p", "#{pane_tty}"]);
        let stty = Command::new("stty").args(["-a", "-F", tty.trim()]).output().unwrap();
        let flags =
            self.tmux(&["display", "-p", "#{cursor_flag} #{alternate_on} #{mouse_any_flag}"]);
        (String::from_utf8(stty.stdout).unwrap(), flags)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.tmux(&["kill-server"]);
    }
}

/// The cells of the line that begins with a word.
fn line<'s>(screen: &'s str, name: &str) -> Vec<&'s str> {
    let lines = screen.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    lines.into_iter().find(|cells| cells.first() == Some(&name)).unwrap_or_default()
}

#[test]
fn top_shows_traffic_and_gives_the_terminal_back() {
    let world = World::start(Plan::pair(""));
    let terminal = Terminal::open(&world);
    terminal.wait_for(&world, "a shell", |screen| screen.contains("ready$"));
    let before = terminal.settings();
    let api = world.api().0;
    let top = format!("{} --api {} top --interval 200ms", heddle().display(), api.display());
    terminal.keys(&[&top, "Enter"]);
    let is_busy = |screen: &str| line(screen, "a").get(3).is_some_and(|pps| *pps != "0");
    let screen = terminal.wait_for(&world, "packets of port a", is_busy);
    assert!(screen.contains("1 ports") && screen.contains("q quit"), "{screen}");
    assert_ne!(terminal.settings(), before);

    // By name, and the other way round.
    terminal.keys(&["s", "port", "Enter"]);
    let order = |screen: &str| {
        let at = |name| screen.lines().position(|line| line.starts_with(name));
        at("a ").zip(at("b "))
    };
    terminal.wait_for(&world, "a before b", |s| order(s).is_some_and(|(a, b)| a < b));
    terminal.keys(&["r"]);
    terminal.wait_for(&world, "b before a", |s| order(s).is_some_and(|(a, b)| a > b));
    terminal.keys(&["3"]);
    terminal.wait_for(&world, "workers", |screen| {
        screen.contains("cycles/packet") && line(screen, "0").get(3).is_some_and(|pps| *pps != "0")
    });
    terminal.keys(&["t", "icmp port a", "Enter"]);
    terminal.wait_for(&world, "packets", |screen| screen.contains("verdict  forward to b"));
    terminal.tmux(&["resize-window", "-x", "120", "-y", "40"]);
    terminal.wait_for(&world, "another size", |s| {
        s.lines().nth(39).is_some_and(|l| l.contains("q quit"))
    });

    terminal.tmux(&["resize-window", "-x", "80", "-y", "24"]);
    terminal.keys(&["C-c"]);
    let screen = terminal.wait_for(&world, "the shell again", |screen| {
        screen.trim_end().ends_with("ready$") && !screen.contains("q quit")
    });
    // Where the command line wraps depends on the binary's path.
    let unwrapped: String = screen.split_whitespace().collect();
    assert!(unwrapped.contains("--interval200ms"), "{screen}");
    // tmux tells programs of another size a little later.
    let is_as_before = || (terminal.settings() == before).then_some(());
    eventually("the terminal as it was", PATIENCE, is_as_before);
}

#[test]
fn watched_tables_have_rates() {
    let world = World::start(Plan::pair(""));
    let watch = |arguments: &[&str]| {
        let mut command = world.command(&["show", "ports"]);
        command.args(arguments).stdout(Stdio::piped()).spawn().unwrap()
    };
    let mut child = watch(&["--watch=200ms"]);
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let rates = eventually("a rate", PATIENCE, || {
        world.answers("b", "a", Family::V4);
        let row = lines.find_map(|line| line.ok().filter(|line| line.starts_with("a ")))?;
        // Name, network, origin, device in netns, MAC and two addresses stand before what is counted.
        let cells: Vec<&str> = row.split_whitespace().skip(9).collect();
        (cells[1] != "-" && cells[1] != "0").then(|| cells[1].to_owned())
    });
    assert!(rates.parse::<f64>().unwrap() > 0.0, "{rates}");
    child.kill().unwrap();
    child.wait().unwrap();
    let mut child = watch(&["--json", "--watch=100ms"]);
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    for line in lines.take(3) {
        let body: Value = serde_json::from_str(&line.unwrap()).unwrap();
        assert!(body["ports"].as_array().unwrap().len() >= 2);
    }
    child.kill().unwrap();
    child.wait().unwrap();
    let refused = world.call(&["show", "ports", "--watch=1ms"]).unwrap_err();
    assert!(refused.contains("at least 100ms"), "{refused}");
    let refused = world.call(&["top"]).unwrap_err();
    assert!(refused.contains("needs a terminal"), "{refused}");
}
