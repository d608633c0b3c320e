//! A host on which heddle and Docker run with their default paths, so that commands work as users
//! type them.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use super::host::Container;
use super::{Error, Result, process};

/// The time allowed for a command, and for a daemon to start or stop.
pub const TIMEOUT: Duration = Duration::from_secs(150);

/// The shell script that mounts the simulated host's directories and acts as its init process.
/// Closing its standard input kills all of the host's processes. Arguments: the host name, heddle's
/// binary, the directory that serves as the host's disk, and the directories that must stay
/// visible.
const BOOT: &str = r#"
    set -e
    echo "$1" > /proc/sys/kernel/hostname
    exec 3< "$2"
    for directory in "${@:4}"; do
        case $directory in /etc/?* | /run/?* | /tmp/?* | /var/lib/?* | /var/log/?*)
            exec {fd}< "$directory"
            hidden[fd]=$directory
        esac
    done
    cd "$3"
    if [ ! -d etc ]; then
        mkdir lib log
        cp -a /etc etc
        # `ip netns exec` mounts over resolv.conf, so it must not be a link into /run.
        rm -rf etc/heddle etc/docker etc/resolv.conf
        touch etc/resolv.conf
    fi
    mount --bind etc /etc
    mount --bind lib /var/lib
    mount --bind log /var/log
    cd /
    for directory in /run /tmp /usr/local/bin; do mount -t tmpfs tmpfs $directory; done
    for fd in "${!hidden[@]}"; do
        mount --no-canonicalize --mkdir --rbind /proc/self/fd/$fd "${hidden[fd]}"
    done
    mkdir /run/cgroup
    mount --rbind /sys/fs/cgroup /run/cgroup
    mount -t sysfs sysfs /sys
    mount --move /run/cgroup /sys/fs/cgroup
    mount -t bpf bpf /sys/fs/bpf
    cat <&3 > /usr/local/bin/heddle
    chmod +x /usr/local/bin/heddle
    ln -s /bin/busybox /usr/local/bin/brctl
    ip link set lo up
    echo booted
    # No exec: the shell must reap orphans.
    cat
    exit
"#;

/// Creates the image `web`, which serves HTTP on ports 80 and 81 and replies with its host name and
/// the client's address.
const IMAGE_SCRIPT: &str = r#"
    set -e
    mkdir -p /tmp/image/{bin,www/cgi-bin} && cd /tmp/image
    cp /bin/busybox bin
    for tool in sh httpd hostname ip wget ping sleep true; do ln -s busybox bin/$tool; done
    printf '#!/bin/sh\necho\necho "$(hostname) $REMOTE_ADDR"\n' > www/cgi-bin/index.cgi
    printf '#!/bin/sh\ntrap exit TERM\nhttpd -p 0.0.0.0:81 -h /www\nhttpd -f -p 0.0.0.0:80 -h /www & wait\n' > serve
    chmod +x www/cgi-bin/index.cgi serve
    tar -c . | docker import --change 'CMD ["/serve"]' - web
"#;

/// A network namespace with its own mount, UTS and PID namespaces. Dropping it kills all processes,
/// like a power failure.
#[derive(Debug)]
pub struct Machine {
    init: Child,
    search_path: String,
}

impl Machine {
    /// Boots in a container's network namespace. `/etc`, `/var/lib` and `/var/log` are kept in
    /// `disk`. Programs other than `heddle` are found in `search_path`.
    ///
    /// # Errors
    /// [`Error::File`], [`Error::Netns`]; [`Error::Shown`] if a mount fails.
    pub fn boot(
        container: &Container,
        disk: &Path,
        heddle: &Path,
        search_path: &str,
    ) -> Result<Self> {
        Self::boot_sharing(container, disk, heddle, search_path, &[])
    }

    /// Like [`Machine::boot`]. The directories in `shared` stay visible, like those in
    /// `search_path`, even below a directory that the machine replaces, such as `/tmp`. Directories
    /// that do not exist are ignored.
    ///
    /// # Errors
    /// Those of [`Machine::boot`].
    pub fn boot_sharing(
        container: &Container,
        disk: &Path,
        heddle: &Path,
        search_path: &str,
        shared: &[PathBuf],
    ) -> Result<Self> {
        fs::create_dir_all(disk).map_err(|e| Error::file_io("create", disk, e))?;
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "--pid", "--fork", "--mount-proc", "bash", "-c", BOOT]);
        command.args(["boot", container.name()]).arg(heddle).arg(disk);
        let visible = env::split_paths(search_path).chain(shared.iter().cloned());
        command.args(visible.filter(|directory| directory.is_dir()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let init = process::spawn_in(container.netns(), &mut command)?;
        let mut machine = Self { init, search_path: format!("/usr/local/bin:{search_path}") };
        let line =
            machine.init.stdout.as_mut().and_then(|output| BufReader::new(output).lines().next());
        match line {
            Some(Ok(line)) if line == "booted" => Ok(machine),
            _ => Err(Error::Shown(format!("{} did not boot", container.name()))),
        }
    }

    /// Builds a command that runs the shell command `line` inside this machine's namespaces.
    pub fn command(&self, line: &str) -> Command {
        let pid = self.init.id();
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={pid}")).args(["--net", "--mount", "--uts"]);
        command.arg(format!("--pid=/proc/{pid}/ns/pid_for_children"));
        command.arg("timeout").arg(TIMEOUT.as_secs().to_string());
        command.args(["bash", "-o", "pipefail", "-c", line]);
        command.env_clear().env("PATH", &self.search_path).env("HOME", "/tmp");
        command
    }

    /// Translates a path inside the simulated host into one that this process can open.
    pub fn path_via_proc(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.init.id()).into()
    }

    /// Runs a command line and returns its output.
    pub fn run(&self, line: &str) -> Result<String> {
        process::stdout_of(&mut self.command(line))
    }

    /// Starts a program in the background, with the log `/var/log/NAME` and the file
    /// `/run/NAME.pid`.
    pub fn spawn(&self, name: &str, program: &str) -> Result<()> {
        let script = format!("echo $$ > /run/{name}.pid; exec {program}");
        self.run(&format!("setsid --fork sh -c '{script}' < /dev/null >> /var/log/{name} 2>&1"))
            .map(drop)
    }

    /// Starts Docker Engine with its default firewall, and does not wait.
    pub fn spawn_docker(&self) -> Result<()> {
        // Name the advertised interface: by default a swarm prefers physical NICs to virtual
        // devices, but `eth0` is a veth here.
        self.spawn("dockerd", "dockerd --storage-driver=vfs --swarm-default-advertise-addr=eth0")
    }

    /// Imports the test image `web` into Docker Engine, unless it is already present.
    pub fn import_image(&self) -> Result<()> {
        self.run(&format!("docker image inspect web || {{ {IMAGE_SCRIPT} }}")).map(drop)
    }

    /// Removes all containers, whose cgroups would outlive the host.
    pub fn remove_containers(&self) {
        let _ = self.run("docker swarm leave --force; docker ps -aq | xargs -r docker rm --force");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // `wait` first closes the init process's standard input, which makes it exit.
        let _ = self.init.wait();
    }
}
