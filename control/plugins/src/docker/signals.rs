//! The signal with which Docker Engine stops a container.

use rustix::process::Signal;

/// The first real-time signal, as the engine numbers it (`moby/sys/signal`).
const RTMIN: i32 = 34;
const SIGNALS: [(&str, Signal); 12] = [
    ("HUP", Signal::HUP),
    ("INT", Signal::INT),
    ("QUIT", Signal::QUIT),
    ("ABRT", Signal::ABORT),
    ("KILL", Signal::KILL),
    ("USR1", Signal::USR1),
    ("USR2", Signal::USR2),
    ("ALRM", Signal::ALARM),
    ("TERM", Signal::TERM),
    ("CONT", Signal::CONT),
    ("WINCH", Signal::WINCH),
    ("PWR", Signal::POWER),
];

/// Whether the signal `number` asks a container to stop. `stop_signal` is its setting, such as
/// `SIGQUIT`, `quit` or `3`; empty is SIGTERM.
pub(super) fn is_stop_signal(number: i32, stop_signal: &str) -> bool {
    number == Signal::KILL.as_raw() || parse(stop_signal) == Some(number)
}

fn parse(text: &str) -> Option<i32> {
    if text.is_empty() {
        return Some(Signal::TERM.as_raw());
    }
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    if let Some(offset) = name.strip_prefix("RTMIN+") {
        return RTMIN.checked_add(offset.parse().ok()?);
    }
    let named = SIGNALS.iter().find(|(known, _)| *known == name);
    named.map(|(_, signal)| signal.as_raw()).or_else(|| name.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sigkill_and_the_containers_own_stop_signal_stop_it() {
        let stopping = |setting| Vec::from_iter((1..65).filter(|n| is_stop_signal(*n, setting)));
        assert_eq!(stopping(""), [9, 15]);
        for setting in ["SIGQUIT", "quit", "3"] {
            assert_eq!(stopping(setting), [3, 9], "{setting}");
        }
        assert_eq!(stopping("SIGRTMIN+3"), [9, 37]);
    }
}
