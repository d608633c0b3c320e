//! Docker Engine on a host of [`Sites`], with heddle for its network driver.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};

use dataplane::device::netns::Netns;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::greeter::connect;
use crate::{Calls, Moment, Sites, eventually, heddle};

/// An engine with its data in a directory of its own, and the plugin that it finds heddle by. Dropping it ends both, and
/// its containers.
#[derive(Debug)]
pub struct Engine {
    host: usize,
    directory: TempDir,
    engine: Option<Child>,
    plugin: Option<Child>,
    is_in_swarm: bool,
    calls: Option<Calls>,
}

/// How long the engine may take for anything.
const PATIENCE: Duration = Duration::from_secs(60);
/// Where a plugin listens that is not asked by the engine itself.
const PLUGIN: &str = "plugin.sock";
/// The image that containers are made of.
const IMAGE: &str = "busybox";
const TOOLS: [&str; 11] =
    ["cat", "true", "sh", "ping", "ip", "sleep", "wget", "httpd", "nc", "nslookup", "sha256sum"];

impl Engine {
    /// Starts the plugin, unless the host's heddle does its work, and then the engine, and makes an image.
    ///
    /// # Panics
    /// If they don't come up.
    pub fn start(sites: &Sites, host: usize) -> Self {
        let mut engine = Self::new(host);
        if !engine.is_heard() {
            engine.launch_plugin(sites);
        }
        engine.launch(sites);
        engine.make_image();
        engine
    }

    /// Starts an engine for swarm mode, with heddle for a plugin that it runs by itself: `driver`.
    ///
    /// # Panics
    /// If it does not come up.
    pub fn start_for_swarm(sites: &Sites, host: usize, driver: &str) -> Self {
        let mut engine = Self::new(host);
        engine.is_in_swarm = true;
        engine.launch(sites);
        engine.make_image();
        let place = |name: &str| engine.directory.path().join(name).display().to_string();
        let (plugin, state) = (place("plugin"), place("state"));
        let words = ["docker-plugin", "--managed", &plugin, "--state", &state];
        assert!(sites.command(host, &words).status().unwrap().success());
        engine.run(&["plugin", "create", driver, &plugin]);
        engine.run(&["plugin", "enable", driver]);
        engine
    }

    /// The same with a plugin of its own, and somebody who hears what the engine asks it.
    ///
    /// # Panics
    /// As [`Engine::start`].
    pub fn start_heard(sites: &Sites, host: usize) -> Self {
        let mut engine = Self::new(host);
        let plugin = engine.directory.path().join(PLUGIN);
        engine.calls = Some(Calls::between(&engine.engines_socket(), &plugin));
        engine.launch_plugin(sites);
        engine.launch(sites);
        engine.make_image();
        engine
    }

    fn new(host: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self { host, directory, engine: None, plugin: None, is_in_swarm: false, calls: None }
    }

    /// What the engine asks, if that is heard.
    ///
    /// # Panics
    /// If it is not.
    pub fn calls(&self) -> &Calls {
        self.calls.as_ref().unwrap()
    }

    /// Has the engine be killed in the middle of a call, when it has had answers to so many others.
    pub fn doom(&self, calls: usize, moment: Moment) {
        let engine =
            self.engine.as_ref().and_then(|engine| Pid::from_raw(engine.id().try_into().ok()?));
        self.calls().doom(engine.unwrap(), calls, moment);
    }

    /// What the driver is called on this host.
    pub fn driver(&self) -> String {
        format!("heddle-test-{}", self.host)
    }

    /// Whether anybody would answer the engine.
    fn is_heard(&self) -> bool {
        UnixStream::connect(self.plugin_socket()).is_ok()
    }

    fn plugin_socket(&self) -> PathBuf {
        match self.calls {
            Some(_) => self.directory.path().join(PLUGIN),
            None => self.engines_socket(),
        }
    }

    /// Where the engine looks for a plugin.
    fn engines_socket(&self) -> PathBuf {
        PathBuf::from("/run/docker/plugins").join(self.driver()).with_extension("sock")
    }

    /// Starts the plugin.
    pub fn launch_plugin(&mut self, sites: &Sites) {
        let mut command = Command::new(heddle());
        command.arg("--api").arg(sites.topology().api(self.host)).arg("docker-plugin");
        command.arg("--socket").arg(self.plugin_socket());
        command.arg("--state").arg(self.directory.path());
        self.plugin = Some(command.spawn().unwrap());
        eventually("the plugin listens", PATIENCE, || self.is_heard().then_some(()));
    }

    /// Starts the engine, if need be instead of one that was killed.
    pub fn launch(&mut self, sites: &Sites) {
        end(self.engine.take(), Signal::KILL);
        let place = |name: &str| self.directory.path().join(name);
        // A killed engine is dead, and so is its containerd. Where nobody buries them, or others have their numbers, the next
        // one would wait for them.
        for of_killed in ["pid", "exec/containerd/containerd.pid"] {
            _ = fs::remove_file(place(of_killed));
        }
        let mut command = program("dockerd");
        command.arg("--data-root").arg(place("data")).arg("--exec-root").arg(place("exec"));
        command.arg("--pidfile").arg(place("pid")).arg("--host").arg(self.address());
        command.args(["--bridge=none", "--storage-driver=vfs"]);
        // On the machine's bus, the engine would configure the firewalld of another namespace.
        command.env("DBUS_SYSTEM_BUS_ADDRESS", format!("unix:path={}", place("no-bus").display()));
        if !self.is_in_swarm {
            command.arg("--live-restore");
        }
        let log = fs::File::create(place("log")).unwrap();
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let netns = sites.topology().host(self.host).netns();
        self.engine = Some(netns.run(|| command.spawn()).unwrap().unwrap());
        let deadline = Instant::now() + PATIENCE;
        while !self.command(&["version"]).output().unwrap().status.success() {
            let log = || fs::read_to_string(place("log")).unwrap();
            assert!(Instant::now() < deadline, "the engine does not answer: {}", log());
        }
    }

    /// Ends the plugin at once.
    pub fn kill_plugin(&mut self) {
        end(self.plugin.take(), Signal::KILL);
        // As nobody removes it, it is there for the next one to replace.
        assert!(self.plugin_socket().exists());
    }

    /// Ends the engine. Containers stay.
    pub fn stop(&mut self) {
        end(self.engine.take(), Signal::TERM);
    }

    /// Where it listens.
    pub fn socket(&self) -> PathBuf {
        self.directory.path().join("docker.sock")
    }

    fn address(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// A command of the engine's.
    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = program("docker");
        command.arg("--host").arg(self.address()).args(words);
        command
    }

    /// Docker Compose for this engine.
    pub fn compose(&self) -> Command {
        let mut command = program("docker-compose");
        command.env("DOCKER_HOST", self.address());
        command
    }

    /// What a command prints.
    ///
    /// # Panics
    /// If it fails.
    pub fn run(&self, words: &[&str]) -> String {
        let output = self.command(words).output().unwrap();
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Why a command is refused.
    ///
    /// # Panics
    /// If it is not.
    pub fn refusal(&self, words: &[&str]) -> String {
        let output = self.command(words).output().unwrap();
        assert!(!output.status.success(), "{words:?} is not refused");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Starts a container on a network.
    pub fn container(&self, name: &str, network: &str, more: &[&str], work: &[&str]) {
        let words = ["run", "--detach", "--name", name, "--network", network];
        self.run(&[&words[..], more, &[IMAGE], work].concat());
    }

    /// Starts one that serves its own programs by HTTP, and waits until it listens.
    pub fn server(&self, name: &str, network: &str, more: &[&str]) {
        self.container(name, network, more, &["httpd", "-f", "-p", "80", "-h", "/bin"]);
        self.wait_until_served(name);
    }

    /// Waits until a container listens at port 80: it runs before it does.
    pub fn wait_until_served(&self, name: &str) {
        let netns = self.netns(name);
        eventually("it listens", PATIENCE, || connect(&netns, ("127.0.0.1", 80)).ok());
    }

    /// A container's namespace.
    ///
    /// # Panics
    /// If it has none.
    pub fn netns(&self, name: &str) -> Netns {
        let format = "{{.NetworkSettings.SandboxKey}}";
        Netns::open(self.run(&["inspect", "--format", format, name])).unwrap()
    }

    /// An image with a few tools, made of what the machine has.
    fn make_image(&self) {
        let root = self.directory.path().join("image");
        fs::create_dir_all(root.join("bin")).unwrap();
        fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
        for tool in TOOLS {
            std::os::unix::fs::symlink("busybox", root.join("bin").join(tool)).unwrap();
        }
        let tar = Command::new("tar").arg("-C").arg(&root).args(["-c", "."]).output().unwrap();
        let mut import = self.command(&["import", "-", IMAGE]);
        let mut import = import.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        import.stdin.take().unwrap().write_all(&tar.stdout).unwrap();
        assert!(import.wait().unwrap().success());
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if self.engine.is_some() {
            if self.is_in_swarm {
                _ = self.command(&["swarm", "leave", "--force"]).output();
            }
            let all = self.command(&["ps", "--all", "--quiet"]).output();
            let all = all.map(|all| String::from_utf8_lossy(&all.stdout).into_owned());
            for container in all.unwrap_or_default().lines() {
                _ = self.command(&["rm", "--force", container]).output();
            }
        }
        self.stop();
        end(self.plugin.take(), Signal::TERM);
    }
}

/// `rest`, after the directories of the Docker under test. Without `HEDDLE_DOCKER_PATH`, that is the installed one.
pub(crate) fn search_path(rest: &str) -> String {
    env::var("HEDDLE_DOCKER_PATH").map_or_else(|_| rest.to_owned(), |own| format!("{own}:{rest}"))
}

fn program(name: &str) -> Command {
    let mut command = Command::new(name);
    command.env("PATH", search_path(&env::var("PATH").unwrap_or_default()));
    command
}

fn end(process: Option<Child>, signal: Signal) {
    let Some(mut process) = process else { return };
    if let Some(pid) = i32::try_from(process.id()).ok().and_then(Pid::from_raw) {
        _ = kill_process(pid, signal);
    }
    _ = process.wait();
}
