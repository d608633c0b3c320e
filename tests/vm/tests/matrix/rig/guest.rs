//! A running QEMU, and the connection to the agent inside it.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use vm::script::{self, Outcome};

use super::shell::Shell;
use super::wire::{self, Wire};
use super::{Machine, Nic, heddle};

pub(super) const AGENT: &str = env!("CARGO_BIN_EXE_vm-agent");
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const LOG_DIRECTORY: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/vm");
const BOOT_TIMEOUT: Duration = Duration::from_secs(90);

/// `tsc=reliable` and `no_timer_check` keep a busy machine from failing the kernel's clock checks.
const KERNEL_ARGUMENTS: &str = "console=ttyS0 loglevel=5 panic=-1 mitigations=off tsc=reliable \
                                no_timer_check cryptomgr.notests";

/// A running guest. QEMU is killed on drop. If the test process exits first, the guest powers off.
pub(crate) struct Guest {
    pub(crate) machine: Machine,
    wire: Wire,
    qemu: Child,
    agent: RefCell<BufReader<UnixStream>>,
    monitor: UnixStream,
    console: File,
    transcript: Option<(File, Instant)>,
}

impl Guest {
    /// Boots a guest, with retries because a boot can hang on an overloaded machine. heddle is not
    /// running yet, so a retry cannot hide a heddle bug.
    pub(super) fn boot(machine: Machine) -> Self {
        fs::create_dir_all(LOG_DIRECTORY).unwrap();
        let directory = tempfile::tempdir_in(LOG_DIRECTORY).unwrap();
        pack_image(machine, directory.path());
        for _ in 0..3 {
            let guest = Self::spawn(machine, directory.path());
            match guest.receive(BOOT_TIMEOUT) {
                Ok(_) => return guest,
                Err(error) => io::stderr().write_all(error.as_bytes()).unwrap(),
            }
        }
        panic!("the guest does not boot");
    }

    fn spawn(machine: Machine, directory: &Path) -> Self {
        let wire = Wire::create();
        let (agent, agent_in_qemu) = UnixStream::pair().unwrap();
        let (monitor, monitor_in_qemu) = UnixStream::pair().unwrap();
        let console = directory.join("console");
        let qemu = qemu_command(machine)
            .current_dir(directory)
            .stdin(OwnedFd::from(agent_in_qemu))
            .stdout(OwnedFd::from(monitor_in_qemu))
            .stderr(File::options().create(true).append(true).open(&console).unwrap())
            .spawn()
            .expect("QEMU is missing: run the tests by tests/vm/run");
        let (agent, console) = (RefCell::new(BufReader::new(agent)), File::open(console).unwrap());
        Self { machine, wire, qemu, agent, monitor, console, transcript: None }
    }

    /// Starts the transcript of a test, and resets the NICs by reloading their drivers.
    pub(super) fn begin_test(&mut self, test: &str) {
        let path = Path::new(LOG_DIRECTORY).join(test.replace("::", "-") + ".log");
        println!("transcript: {}", path.display());
        self.transcript = Some((File::create(path).unwrap(), Instant::now()));
        self.wire.enter();
        self.wire().run(wire::RESET_SCRIPT);
        let driver = self.machine.nic.driver();
        self.host().run(&format!(
            "uname -r; dmesg -c >/dev/null; modprobe --all {driver} virtio_net; ip netns add container"
        ));
        if self.machine.nic == Nic::Igb {
            // Works around QEMU's igb model, which turns a `UDP_SEGMENT` batch into IP fragments of
            // one large datagram.
            self.host()
                .run("for nic in eth0 eth1; do ethtool -K $nic tx-udp-segmentation off; done");
        }
        self.namespace("container").run("ip link set lo up; vm-agent echo &");
    }

    /// Removes what a test has set up, and checks that the kernel has logged no bug.
    pub(super) fn end_test(&self) {
        let driver = self.machine.nic.driver();
        let log = self.host().run(&format!(
            "for name in $(ls /run/netns); do ip netns pids $name | xargs -r kill; ip netns delete $name; done
             ip link delete upper 2>/dev/null || true
             modprobe --remove {driver} virtio_net
             rm -rf /var/lib/heddle /tmp/heddle
             dmesg"
        ));
        assert!(!log.contains("Call Trace:"), "the kernel logged a bug:\n{log}");
    }

    pub(super) fn print_state(&self) {
        let links_script = "ip -s link show up; ip -br address; ip neighbour; grep -E '^(Tcp|Udp):' /proc/net/snmp";
        for (shell, script) in [
            (self.host(), heddle::PRINT_STATE_SCRIPT),
            (self.host(), "dmesg | tail -n 60"),
            (self.host(), links_script),
            (self.namespace("container"), links_script),
            (self.wire(), links_script),
        ] {
            let (Ok(output) | Err(output)) = shell.try_run(&format!("set +e; {script}; true"));
            println!("--- {shell}\n{output}");
        }
    }

    /// A shell in the guest's initial network namespace, where heddle runs.
    pub(crate) fn host(&self) -> Shell<'_> {
        Shell::Host(self)
    }

    pub(crate) fn namespace(&self, name: &'static str) -> Shell<'_> {
        Shell::Namespace(self, name)
    }

    /// A shell outside the guest, at the other end of its NICs.
    pub(crate) fn wire(&self) -> Shell<'_> {
        Shell::Wire(self)
    }

    /// Resets the NICs to their state after a boot.
    pub(crate) fn reload_drivers(&self) {
        let drivers = format!("{} virtio_net", self.machine.nic.driver());
        self.host().run(&format!("modprobe --remove {drivers}; modprobe --all {drivers}"));
    }

    /// Connects or disconnects the cable of a NIC.
    pub(crate) fn set_carrier(&self, device: &str, on: bool) {
        writeln!(&self.monitor, "set_link {device} {}", if on { "on" } else { "off" }).unwrap();
    }

    pub(super) fn execute(&self, script: &str) -> Outcome {
        let request = serde_json::to_string(script).unwrap() + "\n";
        // A write error is ignored: if the guest has exited, `receive` reports it.
        self.agent.borrow().get_ref().write_all(request.as_bytes()).ok();
        let reply = self.receive(2 * script::TIMEOUT).unwrap_or_else(|error| panic!("{error}"));
        serde_json::from_str(&reply).unwrap()
    }

    pub(super) fn log_transcript(&self, text: &str) {
        if let Some((file, start)) = &self.transcript {
            writeln!(&*file, "[{:6.1}] {text}", start.elapsed().as_secs_f32()).unwrap();
        }
    }

    /// Reads a line from the agent. An error includes the console's output and ends the connection.
    fn receive(&self, timeout: Duration) -> Result<String, String> {
        let (mut agent, mut line) = (self.agent.borrow_mut(), String::new());
        agent.get_ref().set_read_timeout(Some(timeout)).unwrap();
        let result = agent.read_line(&mut line);
        if line.ends_with('\n') {
            return Ok(line);
        }
        agent.get_ref().shutdown(Shutdown::Both).ok();
        let console = io::read_to_string(&self.console).unwrap_or_default();
        Err(format!("the guest does not respond ({result:?}); its console:\n{console}"))
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.qemu.kill().ok();
        self.qemu.wait().ok();
    }
}

fn pack_image(machine: Machine, directory: &Path) {
    let quick_build = || Path::new(WORKSPACE).join("target/debug/heddle");
    let heddle = std::env::var_os("HEDDLE").map_or_else(quick_build, PathBuf::from);
    let status = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/pack"))
        .args([&tools().join(machine.kernel.debian_suite()), directory, &heddle, Path::new(AGENT)])
        .status();
    assert!(status.unwrap().success(), "packing failed: run the tests by tests/vm/run");
}

/// The QEMU command, with the agent's socket as standard input and the monitor's as standard
/// output. The binary comes from another Debian suite, so it is run with that suite's dynamic
/// loader and libraries.
fn qemu_command(machine: Machine) -> Command {
    let usr = tools().join("qemu/usr");
    let libraries = usr.join("lib/x86_64-linux-gnu");
    let arguments = "-nodefaults -display none -no-reboot -accel tcg,thread=multi \
        -kernel vmlinuz -initrd initrd \
        -chardev file,id=console,path=console,append=on -serial chardev:console \
        -chardev socket,id=agent,fd=0 -device virtio-serial-pci,bus=pcie.0 \
        -device virtserialport,chardev=agent \
        -chardev socket,id=monitor,fd=1 -mon monitor";
    let mut command = Command::new(libraries.join("ld-linux-x86-64.so.2"));
    command.arg("--library-path").arg(libraries).arg(usr.join("bin/qemu-system-x86_64"));
    command.arg("-L").arg(usr.join("share/qemu")).arg("-L").arg(usr.join("share/seabios"));
    command.args(arguments.split_whitespace()).args(machine.qemu_args().split_whitespace());
    command.args(["-append", KERNEL_ARGUMENTS]);
    command
}

fn tools() -> PathBuf {
    Path::new(WORKSPACE).join("target/tools/vm")
}
