//! Docker Engine on a host of a [`Testbed`], with heddle as its network driver.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use std::{env, fs};

use netdev::netns::Netns;
use rustix::process::{Pid, Signal};
use tempfile::TempDir;

use crate::echo::connect;
use crate::process::terminate;
use crate::{
    Args, KillPoint, Namespace, Overlay, PluginProxy, Testbed, output_with_input, result_of,
    stdout_of, wait_within, within,
};

/// An engine with its own data directory, and heddle's Docker plugin. Dropping it stops both and
/// removes the containers.
#[derive(Debug)]
pub struct Engine {
    host_index: usize,
    directory: TempDir,
    dockerd: Option<Child>,
    plugin: Option<Child>,
    is_in_swarm: bool,
    proxy: Option<PluginProxy>,
}

const ENGINE_TIMEOUT: Duration = Duration::from_secs(60);
/// The file name of the plugin's socket when a [`PluginProxy`] sits between the engine and the
/// plugin.
const PLUGIN_SOCKET: &str = "plugin.sock";
const IMAGE: &str = "busybox";
const BUSYBOX_APPLETS: [&str; 11] =
    ["cat", "true", "sh", "ping", "ip", "sleep", "wget", "httpd", "nc", "nslookup", "sha256sum"];

impl Engine {
    /// Starts the Docker plugin (unless the heddle daemon serves the plugin socket itself) and the
    /// engine, and imports the test image.
    pub fn start(testbed: &Testbed<Overlay>, host: usize) -> Self {
        let mut engine = Self::new(host);
        if !engine.plugin_listens() {
            engine.launch_plugin(testbed);
        }
        engine.launch_with_image(testbed)
    }

    /// Starts an engine for swarm mode, with heddle as a managed plugin named `driver`.
    pub fn start_for_swarm(testbed: &Testbed<Overlay>, host: usize, driver: &str) -> Self {
        let mut engine = Self::new(host);
        engine.is_in_swarm = true;
        let engine = engine.launch_with_image(testbed);
        let path = |name: &str| engine.directory.path().join(name).display().to_string();
        let (plugin, state) = (path("plugin"), path("state"));
        testbed.on(host).run(&["docker-plugin", "--managed", &plugin, "--state", &state]);
        engine.run(&["plugin", "create", driver, &plugin]);
        engine.run(&["plugin", "enable", driver]);
        engine
    }

    /// Like [`Engine::start`], with a separate plugin process behind a [`PluginProxy`].
    pub fn start_with_proxy(testbed: &Testbed<Overlay>, host: usize) -> Self {
        let mut engine = Self::new(host);
        let plugin_path = engine.directory.path().join(PLUGIN_SOCKET);
        engine.proxy = Some(PluginProxy::start(&engine.discovery_socket(), &plugin_path).unwrap());
        engine.launch_plugin(testbed);
        engine.launch_with_image(testbed)
    }

    fn new(host_index: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self { host_index, directory, dockerd: None, plugin: None, is_in_swarm: false, proxy: None }
    }

    /// The proxy of an engine from [`Engine::start_with_proxy`].
    pub fn proxy(&self) -> &PluginProxy {
        self.proxy.as_ref().unwrap()
    }

    /// Arranges for the engine to be killed at `point` of a plugin call, after `after_calls`
    /// earlier calls have completed.
    pub fn schedule_kill(&self, after_calls: usize, point: KillPoint) {
        let dockerd_pid = Pid::from_child(self.dockerd.as_ref().unwrap());
        self.proxy().schedule_kill(dockerd_pid, after_calls, point);
    }

    /// The name of heddle's driver on this host.
    pub fn driver_name(&self) -> String {
        format!("heddle-test-{}", self.host_index)
    }

    fn plugin_listens(&self) -> bool {
        UnixStream::connect(self.plugin_socket()).is_ok()
    }

    fn plugin_socket(&self) -> PathBuf {
        match self.proxy {
            Some(_) => self.directory.path().join(PLUGIN_SOCKET),
            None => self.discovery_socket(),
        }
    }

    fn discovery_socket(&self) -> PathBuf {
        PathBuf::from("/run/docker/plugins").join(self.driver_name()).with_extension("sock")
    }

    /// Starts the plugin.
    pub fn launch_plugin(&mut self, testbed: &Testbed<Overlay>) {
        let mut command = testbed.on(self.host_index).command("docker-plugin");
        command.arg("--socket").arg(self.plugin_socket());
        command.arg("--state").arg(self.directory.path()).env("DOCKER_HOST", self.socket_url());
        self.plugin = Some(command.spawn().unwrap());
        wait_within("the plugin listens", ENGINE_TIMEOUT, || self.plugin_listens());
    }

    /// Starts the engine, and first kills the previous one if it still runs.
    pub fn launch_dockerd(&mut self, testbed: &Testbed<Overlay>) {
        terminate(self.dockerd.take(), Signal::KILL);
        let path = |name: &str| self.directory.path().join(name);
        // Removes stale PID files: the new engine would wait for the listed processes if they are
        // zombies, or if their PIDs were reused.
        for pid_file in ["pid", "exec/containerd/containerd.pid"] {
            _ = fs::remove_file(path(pid_file));
        }
        let mut command = docker_program("dockerd");
        command.arg("--data-root").arg(path("data")).arg("--exec-root").arg(path("exec"));
        command.arg("--pidfile").arg(path("pid")).arg("--host").arg(self.socket_url());
        command.args(["--bridge=none", "--storage-driver=vfs"]);
        // Uses a private D-Bus address: on the system bus, the engine would configure the firewalld
        // of another namespace.
        command.env("DBUS_SYSTEM_BUS_ADDRESS", format!("unix:path={}", path("no-bus").display()));
        if !self.is_in_swarm {
            command.arg("--live-restore");
        }
        self.dockerd = Some(testbed.host(self.host_index).spawn_logged(&mut command, &path("log")));
        let deadline = Instant::now() + ENGINE_TIMEOUT;
        while !self.command("version").output().unwrap().status.success() {
            let read_log = || fs::read_to_string(path("log")).unwrap();
            assert!(Instant::now() < deadline, "the engine does not respond: {}", read_log());
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Kills the plugin with SIGKILL.
    pub fn kill_plugin(&mut self) {
        terminate(self.plugin.take(), Signal::KILL);
        // The stale socket remains, and the next plugin process has to replace it.
        assert!(self.plugin_socket().exists());
    }

    /// Stops the engine. Its containers keep running.
    pub fn stop(&mut self) {
        terminate(self.dockerd.take(), Signal::TERM);
    }

    /// The path of the engine's API socket.
    pub fn socket(&self) -> PathBuf {
        self.directory.path().join("docker.sock")
    }

    fn socket_url(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// A `docker` command for this engine.
    pub fn command(&self, arguments: &(impl Args + ?Sized)) -> Command {
        let mut command = docker_program("docker");
        command.arg("--host").arg(self.socket_url()).args(arguments.to_args());
        command
    }

    /// Docker Compose for this engine.
    pub fn compose_command(&self) -> Command {
        let mut command = docker_program("docker-compose");
        command.env("DOCKER_HOST", self.socket_url());
        command
    }

    /// Runs a `docker` command that must succeed. Returns its trimmed standard output.
    pub fn run(&self, arguments: &(impl Args + ?Sized)) -> String {
        stdout_of(&mut self.command(arguments)).trim().to_owned()
    }

    /// Runs a `docker` command. Returns its standard output, or its standard error if it fails.
    pub fn try_run(&self, arguments: &(impl Args + ?Sized)) -> Result<String, String> {
        result_of(&mut self.command(arguments))
    }

    /// Runs a `docker` command that must fail. Returns its standard error.
    pub fn error_of(&self, arguments: &(impl Args + ?Sized)) -> String {
        self.try_run(arguments).expect_err(&arguments.to_args().join(" "))
    }

    /// Creates a network with heddle's driver. `arguments` are the further options and its name.
    pub fn create_network(&self, arguments: &str) {
        self.run(&format!("network create --driver {} {arguments}", self.driver_name()));
    }

    /// A container's IPv4 address in the network `web`.
    pub fn address_of(&self, container: &str) -> String {
        self.run(&["inspect", "-f", "{{.NetworkSettings.Networks.web.IPAddress}}", container])
    }

    /// Starts a container on a network.
    pub fn run_container(&self, name: &str, network: &str, options: &[&str], command: &[&str]) {
        let run_args = ["run", "--detach", "--name", name, "--network", network];
        self.run(&[&run_args[..], options, &[IMAGE], command].concat());
    }

    /// Starts a container that serves its `/bin` over HTTP, and waits until it listens.
    pub fn run_server(&self, name: &str, network: &str, options: &[&str]) {
        self.run_container(name, network, options, &["httpd", "-f", "-p", "80", "-h", "/bin"]);
        self.wait_for_http(name);
    }

    /// Waits until a running container listens on port 80.
    pub fn wait_for_http(&self, name: &str) {
        let netns = self.netns(name);
        within("the container listens", ENGINE_TIMEOUT, || connect(&netns, ("127.0.0.1", 80)).ok());
    }

    /// A container's namespace.
    pub fn netns(&self, name: &str) -> Netns {
        let format = "{{.NetworkSettings.SandboxKey}}";
        Netns::open(self.run(&["inspect", "--format", format, name])).unwrap()
    }

    /// Starts the engine, and imports an image that contains this machine's BusyBox.
    fn launch_with_image(mut self, testbed: &Testbed<Overlay>) -> Self {
        self.launch_dockerd(testbed);
        let root = self.directory.path().join("image");
        fs::create_dir_all(root.join("bin")).unwrap();
        fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
        for tool in BUSYBOX_APPLETS {
            std::os::unix::fs::symlink("busybox", root.join("bin").join(tool)).unwrap();
        }
        let tar = Command::new("tar").arg("-C").arg(&root).args(["-c", "."]).output().unwrap();
        let import = output_with_input(&mut self.command(&["import", "-", IMAGE]), &tar.stdout);
        assert!(import.status.success());
        self
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if self.dockerd.is_some() {
            if self.is_in_swarm {
                _ = self.command("swarm leave --force").output();
            }
            for container in self.try_run("ps --all --quiet").unwrap_or_default().lines() {
                _ = self.command(&["rm", "--force", container]).output();
            }
        }
        self.stop();
        terminate(self.plugin.take(), Signal::TERM);
    }
}

/// Returns the search path `rest`, prefixed with the directories in `HEDDLE_DOCKER_PATH`.
///
/// # Panics
/// If those lack one of Docker's programs, since `rest` may have another version of it.
pub(crate) fn search_path(rest: &str) -> String {
    let directories =
        env::var("HEDDLE_DOCKER_PATH").expect("HEDDLE_DOCKER_PATH, which tests/cargo sets");
    for program in ["dockerd", "containerd", "docker", "docker-compose"] {
        let is_present =
            env::split_paths(&directories).any(|directory| directory.join(program).is_file());
        assert!(is_present, "{program} is not in {directories}: run `tests/run docker`");
    }
    format!("{directories}:{rest}")
}

fn docker_program(name: &str) -> Command {
    let mut command = Command::new(name);
    command.env("PATH", search_path(&env::var("PATH").unwrap_or_default()));
    command
}
