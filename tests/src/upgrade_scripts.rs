//! Scripts for `heddle upgrade --binary` that stall or end a hot restart at a chosen step.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::{heddle, write_script};

/// Writes a script that sends the first message of a hot restart with the fields of `hello`, and
/// exits after `delay`.
pub fn fake_binary(directory: &Path, mut hello: Value, delay: Duration) -> String {
    hello["pid"] = json!("PID");
    let message = json!({ "here": hello }).to_string();
    // Padding gives the message the same length with every process ID.
    let format = message.replace("\"PID\"", "%10d");
    let length = format.len() - "%10d".len() + 10;
    let header = format!("\\{length:03o}{}", "\\000".repeat(15));
    let script = format!("printf '{header}{format}' $$ >&0\nexec sleep {}", delay.as_secs());
    write_script(&directory.join("fake"), &script).display().to_string()
}

/// Writes a script that runs heddle, and the shell commands `hook` as soon as heddle has taken over.
/// `$$` is the new process, and `$PPID` the old one. The script raises its priority, so that `hook`
/// begins within the 100 ms rollback window even on a busy machine.
pub fn binary_with_takeover_hook(directory: &Path, hook: &str) -> String {
    let (fifo, heddle) = (directory.join("log"), heddle());
    let (fifo, heddle) = (fifo.display(), heddle.display());
    let text = format!(
        "renice -n -20 $$ >/dev/null\nmkfifo '{fifo}'\n(grep -q 'taken over'; {hook}; cat) <'{fifo}' &\n\
         exec '{heddle}' \"$@\" >'{fifo}' 2>&1"
    );
    write_script(&directory.join("hooked"), &text).display().to_string()
}
