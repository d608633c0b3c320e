//! Runs shell scripts with a timeout.

use std::io::{self, Read, Seek};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The time after which a script is killed.
pub const TIMEOUT: Duration = Duration::from_secs(180);

/// The result of a script.
#[derive(Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// Whether the exit status was zero.
    pub success: bool,
    /// Standard output and standard error, interleaved.
    pub output: String,
}

/// Runs `script` in `dash -e`. Background processes that it starts are left running.
pub fn run(script: &str) -> io::Result<Outcome> {
    // The output goes to a file, because a background process would keep a pipe open.
    let mut file = tempfile::tempfile()?;
    let mut child = Command::new("dash")
        .args(["-ec", script])
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file.try_clone()?)
        .spawn()?;
    let deadline = Instant::now() + TIMEOUT;
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            child.kill()?;
        }
        thread::sleep(Duration::from_millis(10));
    }
    let mut output = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut output)?;
    let output = String::from_utf8_lossy(&output).trim_end().to_owned();
    Ok(Outcome { success: child.wait()?.success(), output })
}
