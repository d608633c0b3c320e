//! containerd on a host of a [`Testbed`], with CNI networking.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::process::terminate;
use crate::runtime::DEBIAN_PLUGINS;
use crate::{Namespace, Overlay, Testbed, heddle, result_of, stdout_of, within};

/// A containerd with its own data directory. Dropping it removes its containers.
#[derive(Debug)]
pub struct Containerd {
    directory: TempDir,
    process: Option<Child>,
}

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// `ctr` has fixed paths for CNI plugins, configuration and results, so this script mounts private
/// ones.
const MOUNT_SCRIPT: &str = "for place in /etc /opt /var/lib; do mount -t tmpfs none $place || exit; done
mkdir /etc/cni /opt/cni && ln -s $0/net.d /etc/cni/net.d && ln -s $0/plugins /opt/cni/bin && exec \"$@\"";

impl Containerd {
    /// Starts containerd on the first host, with `network` as its CNI configuration list.
    pub fn start(testbed: &Testbed<Overlay>, network: &Value) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["net.d", "plugins", "image", "image/bin", "image/proc", "image/sys"] {
            fs::create_dir(path(name)).unwrap();
        }
        fs::write(path("net.d/network.conflist"), network.to_string()).unwrap();
        symlink(heddle(), path("plugins/heddle")).unwrap();
        symlink(Path::new(DEBIAN_PLUGINS).join("tuning"), path("plugins/tuning")).unwrap();
        fs::copy("/bin/busybox", path("image/bin/busybox")).unwrap();
        // `busybox --install` creates a hard link for each BusyBox command.
        stdout_of(Command::new(path("image/bin/busybox")).arg("--install").arg(path("image/bin")));
        let settings = format!(
            "version = 2\nroot = {:?}\nstate = {:?}\ndisabled_plugins = [\"io.containerd.grpc.v1.cri\"]\n\
             [grpc]\naddress = {:?}\n",
            path("root"),
            path("state"),
            path("socket"),
        );
        fs::write(path("config.toml"), settings).unwrap();
        let mut command = Command::new("containerd");
        command.arg("--config").arg(path("config.toml"));
        let containerd = Self {
            process: Some(testbed.host(0).spawn_logged(&mut command, &path("log"))),
            directory,
        };
        within("containerd responds", START_TIMEOUT, || {
            containerd.ctr_command(&["version"]).output().unwrap().status.success().then_some(())
        });
        containerd
    }

    fn ctr_command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", MOUNT_SCRIPT]).arg(self.directory.path());
        command.arg("ctr").arg("--address").arg(self.directory.path().join("socket")).args(words);
        command
    }

    /// Runs a script in a new container, and returns its standard output.
    pub fn run(&self, options: &[&str], name: &str, script: &str) -> String {
        let rootfs = self.directory.path().join("image").display().to_string();
        let run_args = ["run", "--cni", "--rootfs"];
        let command = [&rootfs, name, "/bin/sh", "-c", script];
        stdout_of(&mut self.ctr_command(&[&run_args[..], options, &command].concat()))
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        let tasks = result_of(&mut self.ctr_command(&["tasks", "ls", "--quiet"]));
        for task in tasks.unwrap_or_default().lines() {
            _ = self.ctr_command(&["tasks", "rm", "--force", task]).output();
        }
        terminate(self.process.take(), Signal::TERM);
    }
}
