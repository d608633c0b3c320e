//! The system groups for full and for read-only API access.

use std::fs;
use std::process::Command;

const GROUPS: [&str; 2] = ["heddle", "heddle-view"];

/// Root needs no group, so a failure is only a warning.
pub(super) fn create() {
    for group in GROUPS.into_iter().filter(|group| !exists(group)) {
        run_or_warn(&["groupadd", "--system", group]);
    }
}

pub(in crate::cli) fn remove() {
    for group in GROUPS.into_iter().filter(|group| exists(group)) {
        run_or_warn(&["groupdel", group]);
    }
}

/// The daemon knows only the groups in this file.
fn exists(group: &str) -> bool {
    let text = fs::read_to_string("/etc/group").unwrap_or_default();
    text.lines().any(|line| line.split(':').next() == Some(group))
}

fn run_or_warn(words: &[&str]) {
    let [program, arguments @ ..] = words else { return };
    let cause = match Command::new(program).args(arguments).status() {
        Ok(status) if status.success() => return,
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    eprintln!("warning: `{}` failed: {cause}", words.join(" "));
}
