//! Runs VPP with one worker in a namespace, as a baseline. A process can run one VPP at a time.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::daemon::Daemon;
use super::host::{Container, Lab};
use super::process::require_program;
use super::{Error, write_file};

pub(crate) const VPP: &str = "VPP";
const PROGRAMS: [&str; 2] = ["vpp", "vppctl"];

/// The number of free huge pages required to run VPP with huge pages, which heddle's packet memory
/// also uses.
const MIN_HUGE_PAGES: u64 = 512;

/// A running VPP, which is killed on drop.
pub(crate) struct Vpp {
    daemon: Daemon,
    directory: PathBuf,
}

impl Vpp {
    pub(crate) fn check_installed() -> Result<(), Error> {
        PROGRAMS.into_iter().try_for_each(require_program)
    }

    /// `cores` are those of VPP's main thread and of its worker.
    pub(crate) fn start(
        lab: &Lab,
        host: &Container,
        cores: [usize; 2],
        plugins: &[&str],
    ) -> Result<Self, Error> {
        let directory = lab.directory().join(host.name());
        fs::create_dir(&directory).map_err(|e| Error::file_io("create", &directory, e))?;
        let file = directory.join("startup.conf");
        write_file(&file, &startup_config(&directory, cores, plugins))?;
        let mut command = Command::new(PROGRAMS[0]);
        command.arg("-c").arg(&file);
        // libxdp's dispatcher would stay pinned after VPP is killed.
        command.env("LIBXDP_SKIP_DISPATCHER", "1");
        let mut daemon = Daemon::spawn(lab, host.netns(), command)?;
        daemon.wait_for_file(&directory.join("cli.sock"))?;
        Ok(Self { daemon, directory })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.daemon.pid()
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Runs one command per line.
    pub(crate) fn configure(&self, commands: &str) -> Result<(), Error> {
        commands.lines().try_for_each(|command| self.vppctl(command).map(drop))
    }

    /// Runs a `vppctl` command and returns its output. Errors are detected in the output, because
    /// `vppctl` exits with 0 even then.
    pub(crate) fn vppctl(&self, command: &str) -> Result<String, Error> {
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

fn startup_config(directory: &Path, [main, worker]: [usize; 2], plugins: &[&str]) -> String {
    let (directory, prefix) = (directory.display(), shm_prefix());
    let free_pages = fs::read_to_string("/sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages");
    let has_huge_pages =
        free_pages.unwrap_or_default().trim().parse().unwrap_or(0) >= MIN_HUGE_PAGES;
    let page_size = if has_huge_pages { "2M" } else { "default" };
    let plugins: String =
        plugins.iter().map(|name| format!("plugin {name}_plugin.so {{ enable }} ")).collect();
    format!(
        "unix {{ nodaemon runtime-dir {directory} cli-listen {directory}/cli.sock }}\n\
         cpu {{ main-core {main} corelist-workers {worker} }}\n\
         memory {{ main-heap-size 512M main-heap-page-size {page_size} }}\n\
         buffers {{ buffers-per-numa 32768 page-size {page_size} }}\n\
         api-segment {{ prefix {prefix} }}\n\
         plugins {{ plugin default {{ disable }} {plugins}}}\n"
    )
}
