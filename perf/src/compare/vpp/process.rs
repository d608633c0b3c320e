//! Runs VPP with one worker and two packet-generator interfaces, and drives it through `vppctl`.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use super::runtime::Runtime;
use super::scenario::{Scenario, Stream};
use crate::cancel::Cancel;
use crate::generator::replay;
use crate::lab::Error;
use crate::lab::host::Lab;
use crate::lab::process::set_paused;
use crate::lab::vpp::Vpp;

const STREAM_TIMEOUT: Duration = Duration::from_secs(30);

/// A configured VPP process. It is paused between measurements, because its worker busy-polls.
pub(super) struct VppPipeline {
    process: Vpp,
    stream_name: String,
    cancel: Cancel,
}

impl VppPipeline {
    /// Starts and configures VPP. `cores` are the CPU cores of its main thread and of its worker.
    pub(super) fn start(
        lab: &Lab,
        name: &str,
        cores: [usize; 2],
        scenario: &Scenario,
    ) -> Result<Self, Error> {
        let host = lab.container(&format!("vpp-{name}"))?;
        let process = Vpp::start(lab, &host, cores, scenario.plugin.as_slice())?;
        process.configure(&scenario.commands)?;
        let mut vpp = Self { process, stream_name: String::new(), cancel: lab.cancel().clone() };
        for (number, stream) in scenario.streams.iter().enumerate() {
            vpp.stream_name = format!("stream{number}");
            vpp.add_stream(stream)?;
            vpp.send_packets(stream.frames.len())?;
        }
        set_paused(vpp.process.pid(), true);
        Ok(vpp)
    }

    /// Sends packets of the stream that was added last, and returns VPP's cycles per packet. Fails
    /// unless VPP transmits all of them.
    pub(super) fn cycles_per_packet(&self, packets: usize) -> Result<f64, Error> {
        set_paused(self.process.pid(), false);
        // Send a shorter, unmeasured round first to warm the CPU caches.
        let stats = self.send_packets(packets / 4).and_then(|_| self.send_packets(packets));
        set_paused(self.process.pid(), true);
        let Runtime { cycles, packets_sent } = stats?;
        if packets_sent != packets as u64 {
            let message = format!("VPP forwarded {packets_sent} of {packets} packets");
            return Err(Error::Unavailable(message));
        }
        Ok(cycles / packets as f64)
    }

    fn add_stream(&self, stream: &Stream) -> Result<(), Error> {
        let path = self.process.directory().join("stream.pcap");
        let frames = stream.frames.iter().map(|frame| (Duration::ZERO, frame));
        replay::encode_pcap(frames)
            .and_then(|capture| fs::write(&path, capture))
            .map_err(|e| Error::file_io("write", &path, e))?;
        let (name, interface, file) = (&self.stream_name, stream.interface, path.display());
        let input_args = format!("source pg{interface} node ethernet-input worker 0");
        self.process
            .vppctl(&format!("packet-generator new name {name} {input_args} pcap {file}"))?;
        fs::remove_file(&path).map_err(|e| Error::file_io("remove", &path, e))
    }

    fn send_packets(&self, packets: usize) -> Result<Runtime, Error> {
        let name = self.stream_name.as_str();
        self.process.vppctl(&format!("packet-generator configure {name} limit {packets}"))?;
        self.process.vppctl("clear runtime")?;
        self.process.vppctl(&format!("packet-generator enable-stream {name}"))?;
        let started = Instant::now();
        let is_enabled = |line: &str| line.split_whitespace().take(2).eq([name, "Yes"]);
        loop {
            thread::sleep(Duration::from_millis(50));
            if !self.process.vppctl("show packet-generator")?.lines().any(is_enabled) {
                return Ok(Runtime::parse(&self.process.vppctl("show runtime")?));
            }
            self.cancel.check()?;
            if started.elapsed() > STREAM_TIMEOUT {
                return Err(Error::Unavailable("VPP's packet generator did not finish".to_owned()));
            }
        }
    }
}
