//! Logging setup: one line per event on standard error, filtered by `HEDDLE_LOG`.

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;

/// The variable that says what is logged, such as `debug` or `control::plane=trace`.
const VARIABLE: &str = "HEDDLE_LOG";

/// What a library says of its own work is for those who ask for it by name, as in `openraft=debug`.
const LIBRARIES: &str = "openraft=off";

/// Starts logging, at `info` unless the environment says otherwise.
pub(super) fn start() {
    let filter = |wanted: &str| EnvFilter::try_new(format!("{LIBRARIES},{wanted}")).ok();
    let wanted = std::env::var(VARIABLE).ok().and_then(|wanted| filter(&wanted));
    let filter = wanted.or_else(|| filter("info")).unwrap_or_default();
    let colour = std::io::stderr().is_terminal();
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(colour);
    // The journal has its own time stamps.
    let result = if std::env::var_os("JOURNAL_STREAM").is_some() {
        log.without_time().try_init()
    } else {
        log.try_init()
    };
    // An error means that a log was started already, which then goes on.
    let _ = result;
}
