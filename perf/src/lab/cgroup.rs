//! Gives a daemon the `CPUWeight` of `packaging/heddle.service`.

use std::fs;
use std::path::{Path, PathBuf};

use super::{Error, Result, write_file};

/// The hierarchy that has the CPU controller.
struct Hierarchy {
    root: &'static str,
    /// Its name in `/proc/PID/cgroup`.
    controller: &'static str,
    weight_file: &'static str,
    weight: &'static str,
}

const V1: Hierarchy = Hierarchy {
    root: "/sys/fs/cgroup/cpu",
    controller: "cpu",
    weight_file: "cpu.shares",
    weight: "10240",
};
const V2: Hierarchy =
    Hierarchy { root: "/sys/fs/cgroup", controller: "", weight_file: "cpu.weight", weight: "1000" };

/// A top-level cgroup for one process. Dropping it moves the process back.
pub(crate) struct ServiceCgroup {
    pid: u32,
    directory: PathBuf,
    previous: PathBuf,
}

impl ServiceCgroup {
    pub(crate) fn enter(pid: u32) -> Result<Self> {
        let is_v2 = Path::new(V2.root).join("cgroup.controllers").exists();
        let hierarchy = if is_v2 { V2 } else { V1 };
        let previous = hierarchy.directory_of(pid)?;
        let directory = Path::new(hierarchy.root).join(format!("heddle-perf-{pid}"));
        fs::create_dir_all(&directory).map_err(|e| Error::file_io("create", &directory, e))?;
        let cgroup = Self { pid, directory, previous };
        write_file(&cgroup.directory.join(hierarchy.weight_file), hierarchy.weight)?;
        cgroup.move_to(&cgroup.directory)?;
        Ok(cgroup)
    }

    fn move_to(&self, directory: &Path) -> Result<()> {
        write_file(&directory.join("cgroup.procs"), &self.pid.to_string())
    }
}

impl Drop for ServiceCgroup {
    fn drop(&mut self) {
        // The process may have ended.
        let _ = self.move_to(&self.previous);
        let _ = fs::remove_dir(&self.directory);
    }
}

impl Hierarchy {
    fn directory_of(&self, pid: u32) -> Result<PathBuf> {
        let file = PathBuf::from(format!("/proc/{pid}/cgroup"));
        let text = fs::read_to_string(&file).map_err(|e| Error::file_io("read", &file, e))?;
        let mut entries = text.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let entry = entries.find(|(names, _)| names.split(',').any(|name| name == self.controller));
        let (_, path) = entry
            .ok_or_else(|| Error::Unavailable("no cgroup has the CPU controller".to_owned()))?;
        Ok(PathBuf::from(format!("{}{path}", self.root)))
    }
}
