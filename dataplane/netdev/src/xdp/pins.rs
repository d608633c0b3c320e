//! BPF pins, by which programs outlive the process: a directory per device on a BPF file system,
//! holding the link and the maps.
//!
//! A directory is named after the device's index and its namespace's inode, so renaming the device
//! does not affect it. Its lock admits one heddle per device, and is released when the process
//! exits.

use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{FlockOperation, flock, fstat, statfs};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount};

use super::Error;
use super::device::Device;

/// The conventional mount point of the BPF file system.
pub const MOUNT_POINT: &str = "/sys/fs/bpf";

/// The mount point of the tmpfs for tables that outlive the process. Unlike a BPF map, a file there
/// takes memory only for the pages that are used.
pub const TABLES: &str = "/run/heddle-tables";

/// The bpffs directory for persistent tables. They are kept there as pinned BPF arrays when a tmpfs
/// mount would not outlive the process.
pub const BPFFS_TABLES_DIR: &str = "/sys/fs/bpf/heddle-tables";

/// The name of the bpffs subdirectory that holds the pins of all heddle instances.
pub const OURS: &str = "heddle";

/// The file name of a device's pinned link.
pub(super) const LINK_PIN: &str = "link";

/// The file system type of a BPF file system (`linux/magic.h`, `BPF_FS_MAGIC`).
const BPF_FS_MAGIC: u64 = 0xcafe_4a11;

/// The bpffs directory in which one heddle instance pins the links and maps of all its devices.
#[derive(Clone, Debug)]
pub struct Pins {
    root_dir: PathBuf,
}

impl Pins {
    /// Opens or creates the directory of the instance `owner` under `mount_point`, usually
    /// [`MOUNT_POINT`]. Mounts a BPF file system there if there is none.
    ///
    /// # Errors
    /// [`Error::Pins`] without `CAP_SYS_ADMIN`, or if the mount point isn't a directory.
    pub fn open(mount_point: impl AsRef<Path>, owner: &str) -> Result<Self, Error> {
        let mount_point = mount_point.as_ref();
        create_directory(mount_point).map_err(os_error("create", mount_point))?;
        mount_if_missing(mount_point)
            .map_err(os_error("mount a BPF file system at", mount_point))?;
        Self::create(mount_point.join(OURS).join(owner))
    }

    /// Opens or creates the directory of the instance `owner` under `base`, which is [`TABLES`] or
    /// [`BPFFS_TABLES_DIR`]. Mounts its file system if there is none.
    ///
    /// # Errors
    /// [`Error::Pins`] without `CAP_SYS_ADMIN`.
    pub fn open_tables(base: &str, owner: &str) -> Result<Self, Error> {
        let mount_result = match base {
            TABLES => mount_tmpfs_if_missing(base.as_ref()),
            _ => mount_if_missing(MOUNT_POINT.as_ref()),
        };
        mount_result.map_err(os_error("mount a file system for", base.as_ref()))?;
        Self::create(Path::new(base).join(owner))
    }

    fn create(root_dir: PathBuf) -> Result<Self, Error> {
        create_directory(&root_dir).map_err(os_error("create", &root_dir))?;
        Ok(Self { root_dir })
    }

    /// The directory for new persistent tables: [`TABLES`] if its tmpfs is mounted, or if a new
    /// mount would last until reboot. In a container or under `ip netns exec`, a new mount would
    /// vanish with the mount namespace, so the BPF file system is used, which can be the host's.
    pub fn tables_dir() -> &'static str {
        if is_on_host() || is_mount_point(TABLES.as_ref()) { TABLES } else { BPFFS_TABLES_DIR }
    }

    /// Whether BPF pins outlive the process. They do not if heddle has mounted their file system in
    /// a private mount namespace.
    pub fn are_persistent() -> bool {
        let own_mount = format!("{OURS} {MOUNT_POINT} bpf ");
        let mounts = fs::read("/proc/self/mounts").unwrap_or_default();
        let mounts = String::from_utf8_lossy(&mounts);
        is_on_host() || !mounts.lines().any(|line| line.starts_with(&own_mount))
    }

    /// Whether a running process holds programs or tables of the instance `owner`.
    pub fn are_in_use(owner: &str) -> bool {
        let is_locked = |entry: fs::DirEntry| {
            fs::File::open(entry.path()).is_ok_and(|directory| {
                flock(directory, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK)
            })
        };
        let bases = [Path::new(MOUNT_POINT).join(OURS), TABLES.into(), BPFFS_TABLES_DIR.into()];
        let listings = bases.iter().filter_map(|base| fs::read_dir(base.join(owner)).ok());
        listings.flatten().flatten().any(is_locked)
    }

    /// The directory of this heddle's pins.
    pub fn path(&self) -> &Path {
        &self.root_dir
    }

    /// Creates a directory for BPF pins that belong to no device, and takes a shared lock on it,
    /// which both processes of a hot restart can hold. [`Pins::sweep`] skips the directory while
    /// the returned file is open.
    pub fn share(&self, name: &str) -> io::Result<fs::File> {
        fs::create_dir_all(self.root_dir.join(name))?;
        let directory = fs::File::open(self.root_dir.join(name))?;
        flock(&directory, FlockOperation::LockShared)?;
        Ok(directory)
    }

    /// Removes all pin directories that no process has locked, which detaches their XDP programs,
    /// and returns their names. They belong to devices that were deleted or are no longer
    /// configured.
    pub fn sweep(&self) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.root_dir).map_err(os_error("list", &self.root_dir))? {
            let entry = entry.map_err(os_error("list", &self.root_dir))?;
            match LockedDir::try_lock(entry.path()) {
                Ok(None) => {}
                // Another process has already removed this directory.
                Err(error) if error.is_not_found() => {}
                directory => {
                    directory?.map(|mut directory| directory.remove()).transpose()?;
                    names.push(entry.file_name().to_string_lossy().into_owned());
                }
            }
        }
        Ok(names)
    }

    /// Removes the directory, if no device has pins any more.
    pub fn close(self) -> Result<(), Error> {
        match fs::remove_dir(&self.root_dir) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            result => result.map_err(os_error("remove", &self.root_dir)),
        }
    }

    pub(super) fn lock_device_dir(&self, device: &Device) -> Result<LockedDir, Error> {
        let path = self.root_dir.join(format!("{}@{}", device.index, device.netns_inode));
        let in_use_error = || Error::InUse { device: device.name.clone(), path: path.clone() };
        LockedDir::create(path.clone())?.ok_or_else(in_use_error)
    }
}

/// A lock on the pins that an earlier heddle process left for a device, held until a
/// [`Program`](super::Program) can adopt them. While it is held, [`Pins::sweep`] skips the pins and
/// the old program drops heddle's frames. Dropping the lock leaves the program attached.
#[derive(Debug)]
pub struct InheritedPins(LockedDir);

impl InheritedPins {
    /// Locks the pins of a device in the calling thread's namespace; `None` if it has none. While
    /// they are locked, no program can be loaded for the device.
    pub fn hold(pins: &Pins, index: u32) -> Result<Option<Self>, Error> {
        let directory = pins.lock_device_dir(&Device::look_up(index)?)?;
        // If the directory has no pinned link, dropping the lock removes the directory.
        Ok(directory.pin_path(LINK_PIN).exists().then_some(Self(directory)))
    }

    /// Removes the program with its maps and pins. The kernel releases it some time later.
    pub fn remove(mut self) -> Result<(), Error> {
        self.0.remove()
    }
}

/// A device's pin directory, locked for exclusive use by this process.
#[derive(Debug)]
pub(super) struct LockedDir {
    pub(super) path: PathBuf,
    _lock: fs::File,
    is_removed: bool,
}

impl LockedDir {
    fn create(path: PathBuf) -> Result<Option<Self>, Error> {
        loop {
            create_directory(&path).map_err(os_error("create", &path))?;
            match Self::try_lock(path.clone()) {
                // A concurrent sweep removed the directory.
                Err(error) if error.is_not_found() => {}
                directory => return directory,
            }
        }
    }

    fn try_lock(path: PathBuf) -> Result<Option<Self>, Error> {
        let lock = fs::File::open(&path).map_err(os_error("open", &path))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Ok(None),
            result => result.map_err(os_error("lock", &path))?,
        }
        // The directory may have been removed before the lock was taken.
        let inode = fstat(&lock).map_err(os_error("inspect", &path))?.st_ino;
        let metadata = fs::metadata(&path).map_err(os_error("inspect", &path))?;
        if metadata.ino() != inode {
            return Err(os_error("lock", &path)(io::ErrorKind::NotFound));
        }
        Ok(Some(Self { path, _lock: lock, is_removed: false }))
    }

    pub(super) fn pin_path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub(super) fn unpin(&self, name: &str) -> Result<(), Error> {
        let pin_path = self.pin_path(name);
        match fs::remove_file(&pin_path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(os_error("remove", &pin_path)),
        }
    }

    pub(super) fn unpin_maps_except(&self, maps: &[String]) -> Result<(), Error> {
        for entry in fs::read_dir(&self.path).map_err(os_error("list", &self.path))? {
            let name = entry.map_err(os_error("list", &self.path))?.file_name();
            if name != LINK_PIN && !maps.iter().any(|map| name == **map) {
                self.unpin(&name.to_string_lossy())?;
            }
        }
        Ok(())
    }

    /// Removes the directory and its pins. Objects without other references are destroyed.
    pub(super) fn remove(&mut self) -> Result<(), Error> {
        fs::remove_dir_all(&self.path).map_err(os_error("remove", &self.path))?;
        self.is_removed = true;
        Ok(())
    }
}

/// Removes the directory if it has no pinned BPF link, since the next process could not use its
/// maps.
impl Drop for LockedDir {
    fn drop(&mut self) {
        if !self.is_removed && !self.pin_path(LINK_PIN).exists() {
            // If the removal fails, a later `Pins::sweep` removes the directory.
            let _ = self.remove();
        }
    }
}

fn mount_if_missing(mount_point: &Path) -> io::Result<()> {
    let metadata = statfs(mount_point)?;
    if u64::try_from(metadata.f_type) == Ok(BPF_FS_MAGIC) {
        return Ok(());
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    Ok(mount(OURS, mount_point, "bpf", flags, c"mode=0700")?)
}

/// Whether the process is in the initial PID and mount namespaces.
fn is_on_host() -> bool {
    /// The inode number of the initial PID namespace (`PROC_PID_INIT_INO`, `linux/proc_ns.h`).
    const INITIAL_PID_NAMESPACE: u64 = 0xefff_fffc;
    // Mount IDs are unique across namespaces, so a process's first mount identifies its mount
    // namespace.
    let first_mount = |pid| {
        let mounts = fs::read(format!("/proc/{pid}/mountinfo")).ok()?;
        let mounts = String::from_utf8_lossy(&mounts);
        mounts.split(' ').next().map(str::to_owned)
    };
    fs::metadata("/proc/self/ns/pid")
        .is_ok_and(|namespace| namespace.ino() == INITIAL_PID_NAMESPACE)
        && first_mount("1") == first_mount("self")
}

/// Mounts a dedicated tmpfs, because `/run` has a size limit, and touching a mapped file on a full
/// tmpfs raises `SIGBUS`.
fn mount_tmpfs_if_missing(mount_point: &Path) -> io::Result<()> {
    create_directory(mount_point)?;
    // Lock the mount point, so that two processes that start together do not mount one tmpfs over
    // another.
    let lock = fs::File::open(mount_point)?;
    flock(&lock, FlockOperation::LockExclusive)?;
    if is_mount_point(mount_point) {
        return Ok(());
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    Ok(mount("heddle", mount_point, "tmpfs", flags, c"mode=0700,size=0")?)
}

fn is_mount_point(path: &Path) -> bool {
    let device_id_of = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    device_id_of(path) != device_id_of(&path.join(".."))
}

fn create_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn os_error<E: Into<io::Error>>(operation: &'static str, path: &Path) -> impl FnOnce(E) -> Error {
    move |source| Error::Pins { operation, path: path.to_owned(), source: source.into() }
}
