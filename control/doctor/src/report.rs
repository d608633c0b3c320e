//! The results of the checks, as text and as JSON.

use std::fmt::{self, Display};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The output of `heddle doctor --json`. Keys are stable; later versions only add keys and checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Report {
    /// The checks, in the order in which they were made.
    pub checks: Vec<Check>,
}

/// The result of one check. Control characters in its texts are escaped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Check {
    /// The kind of check, such as `kernel` or `vxlan`.
    pub check: String,
    /// The object that was checked, such as a feature, a port or a peer.
    pub subject: String,
    /// The result.
    pub status: Status,
    /// The check's finding.
    pub detail: String,
    /// The recommended fix; null if none is needed.
    pub fix: Option<String>,
}

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The check passed.
    Ok,
    /// The evidence is inconclusive, or the problem affects nothing that is configured.
    Warning,
    /// Something that is configured does not work. The exit code is 1.
    Failed,
    /// The check could not be made.
    Skipped,
}

impl Report {
    /// The JSON schema of a report.
    pub fn schema() -> schemars::Schema {
        schemars::schema_for!(Self)
    }

    /// The number of checks with a status.
    pub fn count(&self, status: Status) -> usize {
        self.checks.iter().filter(|check| check.status == status).count()
    }
}

impl Check {
    /// Starts a check result, with the status skipped. Complete it with `ok`, `skip`, `warn` or
    /// `fail`.
    pub fn new(check: &str, subject: impl Display) -> Self {
        let check = check.to_owned();
        let subject = escape(subject);
        Self { check, subject, status: Status::Skipped, detail: String::new(), fix: None }
    }

    /// Marks the check as passed.
    #[must_use]
    pub fn ok(self, detail: impl Display) -> Self {
        Self { status: Status::Ok, detail: escape(detail), ..self }
    }

    /// Marks the check as skipped, because it could not be made.
    #[must_use]
    pub fn skip(self, reason: impl Display) -> Self {
        Self { status: Status::Skipped, detail: escape(reason), ..self }
    }

    /// Marks the check as failed, with a recommended fix.
    #[must_use]
    pub fn fail(self, detail: impl Display, fix: impl Display) -> Self {
        Self { status: Status::Failed, detail: escape(detail), fix: Some(escape(fix)), ..self }
    }

    /// Marks the check as a warning, with a recommended fix.
    #[must_use]
    pub fn warn(self, detail: impl Display, fix: impl Display) -> Self {
        Self { status: Status::Warning, ..self.fail(detail, fix) }
    }

    /// Whether it is a failure or a warning.
    pub fn is_problem(&self) -> bool {
        matches!(self.status, Status::Failed | Status::Warning)
    }

    /// Its kind and subject, with the word that `heddle show` has for that kind.
    pub fn label(&self) -> String {
        let kind = if self.check == "endpoint" { "port" } else { &self.check };
        format!("{kind} {}", self.subject)
    }

    /// Passes its texts through `replace_names`.
    pub fn rename(&mut self, replace_names: impl Fn(&str) -> String) {
        for text in [&mut self.subject, &mut self.detail].into_iter().chain(&mut self.fix) {
            *text = replace_names(text);
        }
    }

    pub(crate) fn problem(self, is_failure: bool, detail: impl Display, fix: impl Display) -> Self {
        if is_failure { self.fail(detail, fix) } else { self.warn(detail, fix) }
    }
}

/// Passed checks are only counted, except with `{:#}`.
impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let order = [Status::Failed, Status::Warning, Status::Skipped, Status::Ok];
        let order = order.into_iter().filter(|status| *status != Status::Ok || f.alternate());
        let with_status = |status| self.checks.iter().filter(move |check| check.status == status);
        let shown = Vec::from_iter(order.flat_map(with_status));
        let widths = shown.iter().map(|check| check.label().chars().count());
        let label_width = widths.filter(|width| *width <= MAX_NAME_WIDTH).max().unwrap_or_default();
        for check in &shown {
            let status = match check.status {
                Status::Ok => "ok",
                Status::Warning => "warning",
                Status::Failed => "FAILED",
                Status::Skipped => "skipped",
            };
            write!(f, "{status:7}  {:label_width$}  {}", check.label(), check.detail)?;
            check.fix.iter().try_for_each(|fix| write!(f, ". Fix: {fix}"))?;
            writeln!(f)?;
        }
        let [ok, warnings, failed, skipped] =
            [Status::Ok, Status::Warning, Status::Failed, Status::Skipped].map(|s| self.count(s));
        let gap = if shown.is_empty() { "" } else { "\n" };
        let hint = if shown.len() < self.checks.len() { "; --all lists every check" } else { "" };
        writeln!(
            f,
            "{gap}{ok} ok, {warnings} with warnings, {failed} failed, {skipped} skipped{hint}"
        )
    }
}

/// Escapes control characters, so that names of processes, devices and firewall chains cannot add
/// lines or control the terminal.
fn escape(text: impl Display) -> String {
    let mut escaped = String::new();
    for character in text.to_string().chars() {
        match character {
            '"' | '\'' | '\\' => escaped.push(character),
            _ => escaped.extend(character.escape_debug()),
        }
    }
    escaped
}

/// The maximum width of the report's name column. Longer names overflow it.
const MAX_NAME_WIDTH: usize = 36;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_check_is_one_line_with_control_characters_escaped() {
        let checks = vec![
            Check::new("kernel", "tun").ok("available"),
            Check::new("port", "tcp/80").fail("used by a\nb\x1b[2J\u{202e}", "stop \"it\""),
        ];
        let expected = r#"FAILED   port tcp/80  used by a\nb\u{1b}[2J\u{202e}. Fix: stop "it"
ok       kernel tun   available

1 ok, 0 with warnings, 1 failed, 0 skipped
"#;
        assert_eq!(format!("{:#}", Report { checks }), expected);
    }

    #[test]
    fn passed_checks_are_only_counted() {
        let mut report = Report { checks: vec![Check::new("kernel", "nftables").ok("available")] };
        let expected = "1 ok, 0 with warnings, 0 failed, 0 skipped; --all lists every check\n";
        assert_eq!(report.to_string(), expected);
        report.checks.push(Check::new("daemon", "/a").skip("not running"));
        report.checks.push(Check::new("endpoint", "vm").warn("waits", "start it"));
        let expected = "\
warning  port vm    waits. Fix: start it
skipped  daemon /a  not running

1 ok, 1 with warnings, 0 failed, 1 skipped; --all lists every check
";
        assert_eq!(report.to_string(), expected);
    }
}
