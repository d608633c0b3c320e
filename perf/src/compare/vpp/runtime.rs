//! Parses the output of VPP's `show runtime`.

/// The worker's statistics since `clear runtime`.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Runtime {
    /// TSC cycles in all nodes except the packet generator's.
    pub(super) cycles: f64,
    /// Packets that the generator's interfaces have transmitted.
    pub(super) packets_sent: u64,
}

impl Runtime {
    pub(super) fn parse(text: &str) -> Self {
        let mut runtime = Self::default();
        let worker_lines = text.lines().skip_while(|line| !line.starts_with("Thread 1 "));
        for (name, packets, cycles_each) in worker_lines.filter_map(parse_node_line) {
            if name.starts_with("pg") && name.ends_with("-tx") {
                runtime.packets_sent += packets;
            } else if name != "pg-input" {
                runtime.cycles += packets as f64 * cycles_each;
            }
        }
        runtime
    }
}

/// Parses a line of `show runtime` into the graph node's name, packets and cycles per packet. The
/// state column may have several words.
fn parse_node_line(line: &str) -> Option<(&str, u64, f64)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [name, _, .., _calls, packets, _suspends, cycles, _per_call] = words[..] else {
        return None;
    };
    Some((name, packets.parse().ok()?, cycles.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vpp_runtime_sums_only_the_workers_forwarding_nodes() {
        let text = "Thread 0 vpp_main (lcore 0)\n\
                    ethernet-input  active  1  9  0  5.00e3  9.00\n\
                    Thread 1 vpp_wk_0 (lcore 1)\n\
                    Name  State  Calls  Vectors  Suspends  Clocks  Vectors/Call\n\
                    ethernet-input  active  4  1000  0  1.25e1  250.00\n\
                    l2-fwd  active  4  1000  0  7.50e0  250.00\n\
                    pg-input  disabled  4  1000  0  9.00e1  250.00\n\
                    pg1-output  active  4  1000  0  2.00e0  250.00\n\
                    pg1-tx  active  4  998  0  3.00e1  250.00\n\
                    a-process  any wait  9  0  0  4.00e5  0.00\n";
        assert_eq!(Runtime::parse(text), Runtime { cycles: 22_000.0, packets_sent: 998 });
    }
}
