//! Runs VPP with one worker and two packet-generator interfaces, and drives it through `vppctl`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use super::runtime::Runtime;
use super::scenario::{Scenario, Stream};
use crate::cancel::Cancel;
use crate::generator::replay;
use crate::lab::daemon::Daemon;
use crate::lab::host::Lab;
use crate::lab::process::set_paused;
use crate::lab::{Error, write_file};

pub(super) const PROGRAMS: [&str; 2] = ["vpp", "vppctl"];

const STREAM_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of free huge pages required to run VPP with huge pages, which heddle's packet memory also uses.
const MIN_HUGE_PAGES: u64 = 512;

/// A configured VPP process. It is paused between measurements, because its worker busy-polls.
pub(super) struct Vpp {
    daemon: Daemon,
    directory: PathBuf,
    stream_name: String,
    cancel: Cancel,
}

impl Vpp {
    /// Starts and configures VPP. `cores` are the CPU cores of its main thread and of its worker.
    pub(super) fn start(
        lab: &Lab,
        name: &str,
        cores: [usize; 2],
        scenario: &Scenario,
    ) -> Result<Self, Error> {
        let host = lab.container(&format!("vpp-{name}"))?;
        let directory = lab.directory().join(host.name());
        fs::create_dir(&directory).map_err(|e| Error::file_io("create", &directory, e))?;
        let file = directory.join("startup.conf");
        write_file(&file, &startup_config(&directory, cores, scenario.plugin))?;
        let mut command = Command::new(PROGRAMS[0]);
        command.arg("-c").arg(&file);
        let mut daemon = Daemon::spawn(lab, host.netns(), command)?;
        daemon.wait_for_file(&directory.join("cli.sock"))?;
        let mut vpp =
            Self { daemon, directory, stream_name: String::new(), cancel: lab.cancel().clone() };
        for command in scenario.commands.lines() {
            vpp.vppctl(command)?;
        }
        for (number, stream) in scenario.streams.iter().enumerate() {
            vpp.stream_name = format!("stream{number}");
            vpp.add_stream(stream)?;
            vpp.send_packets(stream.frames.len())?;
        }
        set_paused(vpp.daemon.pid(), true);
        Ok(vpp)
    }

    /// Sends packets of the stream that was added last, and returns VPP's cycles per packet. Fails unless VPP transmits all of them.
    pub(super) fn cycles_per_packet(&self, packets: usize) -> Result<f64, Error> {
        set_paused(self.daemon.pid(), false);
        // Send a shorter, unmeasured round first to warm the CPU caches.
        let stats = self.send_packets(packets / 4).and_then(|_| self.send_packets(packets));
        set_paused(self.daemon.pid(), true);
        let Runtime { cycles, packets_sent } = stats?;
        if packets_sent != packets as u64 {
            let message = format!("VPP forwarded {packets_sent} of {packets} packets");
            return Err(Error::Unavailable(message));
        }
        Ok(cycles / packets as f64)
    }

    fn add_stream(&self, stream: &Stream) -> Result<(), Error> {
        let path = self.directory.join("stream.pcap");
        let frames = stream.frames.iter().map(|frame| (Duration::ZERO, frame));
        replay::encode_pcap(frames)
            .and_then(|capture| fs::write(&path, capture))
            .map_err(|e| Error::file_io("write", &path, e))?;
        let (name, interface, file) = (&self.stream_name, stream.interface, path.display());
        let input_args = format!("source pg{interface} node ethernet-input worker 0");
        self.vppctl(&format!("packet-generator new name {name} {input_args} pcap {file}"))?;
        fs::remove_file(&path).map_err(|e| Error::file_io("remove", &path, e))
    }

    fn send_packets(&self, packets: usize) -> Result<Runtime, Error> {
        let name = self.stream_name.as_str();
        self.vppctl(&format!("packet-generator configure {name} limit {packets}"))?;
        self.vppctl("clear runtime")?;
        self.vppctl(&format!("packet-generator enable-stream {name}"))?;
        let started = Instant::now();
        let is_enabled = |line: &str| line.split_whitespace().take(2).eq([name, "Yes"]);
        loop {
            thread::sleep(Duration::from_millis(50));
            if !self.vppctl("show packet-generator")?.lines().any(is_enabled) {
                return Ok(Runtime::parse(&self.vppctl("show runtime")?));
            }
            self.cancel.check()?;
            if started.elapsed() > STREAM_TIMEOUT {
                return Err(Error::Unavailable("VPP's packet generator did not finish".to_owned()));
            }
        }
    }

    /// Runs a `vppctl` command and returns its output. Errors are detected in the output, because `vppctl` exits with 0 even then.
    fn vppctl(&self, command: &str) -> Result<String, Error> {
        let to_error =
            |message| Error::Command { command: format!("vppctl {command}"), said: message };
        let mut vppctl = Command::new(PROGRAMS[1]);
        vppctl.arg("-s").arg(self.directory.join("cli.sock")).arg(command);
        let output = vppctl.output().map_err(|error| to_error(error.to_string()))?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let has_syntax_error =
            ["unknown input", "parse error"].iter().any(|words| text.contains(words));
        let is_accepted = output.status.success() && !has_syntax_error;
        if is_accepted { Ok(text) } else { Err(to_error(text.trim().to_owned())) }
    }
}

impl Drop for Vpp {
    fn drop(&mut self) {
        // A killed VPP leaves its API segments behind.
        for segment in ["global_vm", "vpe-api"] {
            let _ = fs::remove_file(format!("/dev/shm/{}-{segment}", shm_prefix()));
        }
    }
}

fn shm_prefix() -> String {
    format!("heddle-vpp-{}", std::process::id())
}

fn startup_config(directory: &Path, [main, worker]: [usize; 2], plugin: Option<&str>) -> String {
    let (directory, prefix) = (directory.display(), shm_prefix());
    let free_pages = fs::read_to_string("/sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages");
    let has_huge_pages =
        free_pages.unwrap_or_default().trim().parse().unwrap_or(0) >= MIN_HUGE_PAGES;
    let page_size = if has_huge_pages { "2M" } else { "default" };
    let plugin =
        plugin.map_or(String::new(), |name| format!("plugin {name}_plugin.so {{ enable }}"));
    format!(
        "unix {{ nodaemon runtime-dir {directory} cli-listen {directory}/cli.sock }}\n\
         cpu {{ main-core {main} corelist-workers {worker} }}\n\
         memory {{ main-heap-size 512M main-heap-page-size {page_size} }}\n\
         buffers {{ buffers-per-numa 32768 page-size {page_size} }}\n\
         api-segment {{ prefix {prefix} }}\n\
         plugins {{ plugin default {{ disable }} {plugin} }}\n"
    )
}
