//! Logging setup: one line per event on standard error, filtered by `HEDDLE_LOG`.

mod released;

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;

/// The variable with the log filter, such as `debug` or `switch::plane=trace`.
const VARIABLE: &str = "HEDDLE_LOG";

/// Libraries log only when the filter names them, as in `openraft=debug`.
const LIBRARIES: &str = "openraft=off";

/// Starts logging, at `info` unless the environment says otherwise.
pub(super) fn start() {
    let filter = |wanted: &str| EnvFilter::try_new(format!("{LIBRARIES},{wanted}")).ok();
    let wanted =
        std::env::var(VARIABLE).ok().and_then(|wanted| filter(&released::translate(&wanted)));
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
    // An error means that logging has already been started.
    let _ = result;
}
