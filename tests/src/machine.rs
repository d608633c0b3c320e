//! A host on which heddle and Docker run with their default paths, so that commands work as users type them.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use perf::lab::host::Container;

use crate::engine::search_path;
use crate::{eventually, heddle};

/// For a daemon to start or stop, and for a command.
const TIMEOUT: Duration = Duration::from_secs(150);

/// Mounts the host's directories and is its init process. When its input is closed, all processes of the host
/// are killed. Arguments: the host name, heddle's binary, the directory that is its disk.
const BOOT: &str = r#"
    set -e
    echo "$1" > /proc/sys/kernel/hostname
    exec 3< "$2"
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

/// Creates the image `web`, which serves HTTP on ports 80 and 81 and replies with its host name and the
/// client's address.
const IMAGE: &str = r#"
    set -e
    mkdir -p /tmp/image/{bin,www/cgi-bin} && cd /tmp/image
    cp /bin/busybox bin
    for tool in sh httpd hostname ip wget ping sleep true; do ln -s busybox bin/$tool; done
    printf '#!/bin/sh\necho\necho "$(hostname) $REMOTE_ADDR"\n' > www/cgi-bin/index.cgi
    printf '#!/bin/sh\ntrap exit TERM\nhttpd -p 0.0.0.0:81 -h /www\nhttpd -f -p 0.0.0.0:80 -h /www & wait\n' > serve
    chmod +x www/cgi-bin/index.cgi serve
    tar -c . | docker import --change 'CMD ["/serve"]' - web
"#;

/// A network namespace with its own mount, UTS and PID namespaces. Dropping it is a power failure.
#[derive(Debug)]
pub struct Machine(Child);

impl Machine {
    /// Boots in a container's network namespace. `/etc`, `/var/lib` and `/var/log` are kept in `disk`.
    ///
    /// # Panics
    /// If it does not boot.
    pub fn boot(container: &Container, disk: &Path) -> Self {
        std::fs::create_dir_all(disk).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "--pid", "--fork", "--mount-proc", "bash", "-c", BOOT]);
        command.args(["boot", container.name()]).arg(heddle()).arg(disk);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut machine = Self(container.netns().run(|| command.spawn()).unwrap().unwrap());
        let mut line = String::new();
        let output = machine.0.stdout.as_mut().unwrap();
        BufReader::new(output).read_line(&mut line).unwrap();
        assert_eq!(line, "booted\n");
        machine
    }

    /// Runs a shell command line.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn try_run(&self, line: &str) -> Output {
        let pid = self.0.id();
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={pid}")).args(["--net", "--mount", "--uts"]);
        command.arg(format!("--pid=/proc/{pid}/ns/pid_for_children"));
        command.arg("timeout").arg(TIMEOUT.as_secs().to_string());
        command.args(["bash", "-o", "pipefail", "-c", line]);
        let path = format!("/usr/local/bin:{}", search_path("/usr/sbin:/usr/bin:/sbin:/bin"));
        command.env_clear().env("PATH", path).env("HOME", "/tmp").output().unwrap()
    }

    /// What a command line prints.
    ///
    /// # Panics
    /// If it fails.
    pub fn run(&self, line: &str) -> String {
        let output = self.try_run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// What a command line prints once it succeeds.
    pub fn retry(&self, line: &str) -> String {
        eventually(line, TIMEOUT, || {
            let output = self.try_run(line);
            let printed = String::from_utf8_lossy(&output.stdout).trim().to_owned();
            output.status.success().then_some(printed)
        })
    }

    /// Starts a program in the background, with the log `/var/log/NAME` and the file `/run/NAME.pid`.
    pub fn spawn(&self, name: &str, program: &str) {
        let script = format!("echo $$ > /run/{name}.pid; exec {program}");
        self.run(&format!("setsid --fork sh -c '{script}' < /dev/null >> /var/log/{name} 2>&1"));
    }

    /// Sends a signal to such a program, and waits until it has exited.
    pub fn signal(&self, name: &str, signal: &str) {
        let wait = "while kill -0 $pid 2> /dev/null; do sleep 0.05; done";
        self.run(&format!("pid=$(cat /run/{name}.pid) && kill -{signal} $pid && {wait}"));
    }

    /// Starts `heddle run`, and waits until it answers.
    pub fn start_heddle(&self) {
        self.spawn("heddle", "heddle run");
        self.retry("heddle show ports");
    }

    /// Starts Docker Engine with its default firewall, and does not wait.
    pub fn spawn_docker(&self) {
        // A swarm prefers a card's address to those of virtual devices, but `eth0` is a veth here.
        self.spawn("dockerd", "dockerd --storage-driver=vfs --swarm-default-advertise-addr=eth0");
    }

    /// The same, and waits until it has the image `web`.
    pub fn start_docker(&self) {
        self.spawn_docker();
        self.retry("docker version");
        self.run(&format!("docker image inspect web || {{ {IMAGE} }}"));
    }

    /// Removes all containers, whose cgroups would outlive the host.
    pub fn remove_containers(&self) {
        self.try_run("docker swarm leave --force; docker ps -aq | xargs -r docker rm --force");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = self.try_run("tail -n 40 /var/log/*").stdout;
            eprintln!("{}", String::from_utf8_lossy(&logs));
        }
        // `wait` closes the input first.
        let _ = self.0.wait();
    }
}
