//! Logging setup: one line per event on standard error, filtered by `HEDDLE_LOG`.

use std::fmt;
use std::io::IsTerminal;

use base::display_names::LogNames;
use dataplane::columns::{LAYOUT, escape_controls};
use tracing::field::Field;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::format::{Writer, debug_fn};

/// The variable with the log filter, such as `debug` or `switch::plane=trace`.
const FILTER_VARIABLE: &str = "HEDDLE_LOG";

/// Default filter directives that silence libraries, unless the user's filter names them, as in
/// `openraft=debug`.
const LIBRARY_DIRECTIVES: &str = "openraft=off";

/// Starts logging, at `info` unless the environment says otherwise.
pub(super) fn start() {
    let parse_filter =
        |directives: &str| EnvFilter::try_new(format!("{LIBRARY_DIRECTIVES},{directives}")).ok();
    let env_filter =
        std::env::var(FILTER_VARIABLE).ok().and_then(|directives| parse_filter(&directives));
    let filter = env_filter.or_else(|| parse_filter("info")).unwrap_or_default();
    let use_colour = std::io::stderr().is_terminal();
    let subscriber = tracing_subscriber::fmt()
        .fmt_fields(debug_fn(write_field).delimited(" "))
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(use_colour);
    // The systemd journal adds its own timestamps. An error means that logging is already set up.
    let _ = if std::env::var_os("JOURNAL_STREAM").is_some() {
        subscriber.without_time().try_init()
    } else {
        subscriber.try_init()
    };
}

/// Writes a log field with the users' names, and with control characters escaped. The default
/// formatter escapes those only in the message.
fn write_field(line: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    let value = escape_controls(&LogNames::replace(&format!("{value:?}")), LAYOUT);
    if field.name() == "message" { line.write_str(&value) } else { write!(line, "{field}={value}") }
}
