//! Creates, opens, enters and removes network namespaces, with the names that `ip netns` uses.
#![allow(unsafe_code)]

use std::fs::{self, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::thread;

use rustix::fs::{FlockOperation, flock, fstat, fstatfs, stat};
use rustix::mount::{
    MountPropagationFlags, UnmountFlags, mount_bind, mount_bind_recursive, mount_change, unmount,
};
use rustix::process::getpid;
use rustix::thread::{
    LinkNameSpaceType, UnshareFlags, gettid, move_into_link_name_space, unshare_unsafe,
};
use thiserror::Error;

use crate::netlink::{self, Netlink};
pub use crate::netns_handle::Netns;

/// The directory of named namespaces, as in iproute2.
pub const RUN_DIR: &str = "/run/netns";

const THREAD_NS_PATH: &str = "/proc/thread-self/ns/net";

/// The file system type of namespace files (`linux/magic.h`, `NSFS_MAGIC`).
const NSFS_MAGIC: u64 = 0x6e73_6673;

/// The interface index of `lo`, which is the same in every namespace.
const LOOPBACK_INDEX: u32 = 1;

/// An error of a network namespace operation.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("cannot {operation} network namespace {}: {source}", path.display())]
    Refused { operation: &'static str, path: PathBuf, source: io::Error },
    /// The file exists, but no namespace is mounted on it: either a removal was interrupted, or it
    /// is an ordinary file.
    #[error("{} is not a network namespace", .0.display())]
    NotNamespace(PathBuf),
    #[error("`{0}` is not a valid network namespace name: it must be a plain file name")]
    BadName(String),
    #[error("cannot set up lo in network namespace {}: {source}", path.display())]
    Loopback { path: PathBuf, source: netlink::Error },
}

impl Error {
    /// Whether the namespace's file does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Whether the namespace is gone: its file is missing, or nothing is mounted on it.
    pub fn is_gone(&self) -> bool {
        self.is_not_found() || matches!(self, Self::NotNamespace(_))
    }
}

/// Identifies a network namespace. The kernel reuses the inode numbers of destroyed namespaces, so
/// a comparison is valid only while one of the two namespaces is held open.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Identity {
    /// The device number of nsfs.
    pub device: u64,
    /// The namespace's inode number.
    pub inode: u64,
}

impl Netns {
    /// Opens a namespace: a bare name means one of [`RUN_DIR`], as with `ip netns`, and
    /// anything with a slash is a path, for example `/proc/PID/ns/net`.
    ///
    /// # Errors
    /// [`Error::Refused`] if the file can't be opened, [`Error::NotNamespace`] if it is another
    /// kind of file.
    pub fn open(name_or_path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path_of(name_or_path);
        let file = fs::File::open(&path).map_err(os_error("open", &path))?;
        let fs_stat = fstatfs(&file).map_err(os_error("inspect", &path))?;
        if u64::try_from(fs_stat.f_type) != Ok(NSFS_MAGIC) {
            return Err(Error::NotNamespace(path));
        }
        Ok(Self { fd: file.into(), path })
    }

    /// Opens the namespace of the calling thread.
    pub fn current() -> Result<Self, Error> {
        Self::open(THREAD_NS_PATH)
    }

    /// Creates a named namespace, as `ip netns add` does, and brings up its `lo`.
    ///
    /// # Errors
    /// [`Error::BadName`]; [`Error::Refused`], with `AlreadyExists` if the name is taken;
    /// [`Error::Loopback`]. Nothing is left behind.
    pub fn create(name: &str) -> Result<Self, Error> {
        if name.is_empty() || name == "." || name == ".." || name.contains(['/', '\0']) {
            return Err(Error::BadName(name.to_owned()));
        }
        let path = Path::new(RUN_DIR).join(name);
        share_run_dir().map_err(os_error("prepare the directory of", &path))?;
        let mount_point = OpenOptions::new().write(true).create_new(true).mode(0o444).open(&path);
        mount_point.map_err(os_error("create", &path))?;
        let bind_mount = || {
            isolated(|| mount_bind(THREAD_NS_PATH, &path))?.map_err(os_error("create", &path))?;
            let namespace = Self::open(&path)?;
            namespace.set_loopback_up().map(|()| namespace)
        };
        // The clean-up is best effort; the first error is reported.
        bind_mount().inspect_err(|_| drop(Self::remove(name)))
    }

    /// Removes a namespace's name, as `ip netns delete` does. The namespace is destroyed when no
    /// thread or descriptor refers to it.
    ///
    /// # Errors
    /// [`Error::Refused`], with `NotFound` if there is no such name.
    pub fn remove(name_or_path: impl AsRef<Path>) -> Result<(), Error> {
        let path = path_of(name_or_path);
        // Ignore unmount errors: an interrupted creation or removal leaves a file with nothing
        // mounted on it.
        let _ = unmount(&path, UnmountFlags::DETACH);
        fs::remove_file(&path).map_err(os_error("remove", &path))
    }

    /// The file by which the namespace was opened.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The namespace's identity, see [`identity_of`].
    pub fn identity(&self) -> Result<Identity, Error> {
        let metadata = fstat(&self.fd).map_err(os_error("inspect", &self.path))?;
        Ok(Identity { device: metadata.st_dev, inode: metadata.st_ino })
    }

    /// Runs `work` on a new thread inside the namespace, and waits for it. Sockets and devices that
    /// it opens stay in the namespace. A panic propagates to the caller.
    ///
    /// # Errors
    /// [`Error::Refused`] if the thread can't be started or can't enter.
    pub fn run<R: Send>(&self, work: impl FnOnce() -> R + Send) -> Result<R, Error> {
        run_on_new_thread(&self.path, || {
            self.enter()?;
            Ok(work())
        })
    }

    /// Like [`Netns::run`], but the calling thread itself enters the namespace and then switches
    /// back. This avoids waiting for another thread, which takes milliseconds on a busy host.
    ///
    /// The main thread still delegates to a new thread, because `/proc/self/net` and
    /// `ip netns pids` treat its namespace as the process's.
    pub fn within<R: Send>(&self, work: impl FnOnce() -> R + Send) -> Result<R, Error> {
        let own_netns = (gettid() != getpid()).then(Self::current).and_then(Result::ok);
        // Re-enter the current namespace first, to check that the thread will be permitted to
        // switch back.
        let Some(home) = own_netns.filter(|home| home.enter().is_ok()) else {
            return self.run(work);
        };
        self.enter()?;
        let result = panic::catch_unwind(AssertUnwindSafe(work));
        home.enter().expect("the thread must not continue in another network namespace");
        Ok(result.unwrap_or_else(|payload| panic::resume_unwind(payload)))
    }

    /// Moves the calling thread into the namespace permanently.
    ///
    /// # Errors
    /// [`Error::Refused`] without `CAP_SYS_ADMIN`.
    pub fn enter(&self) -> Result<(), Error> {
        move_into_link_name_space(self.fd.as_fd(), Some(LinkNameSpaceType::Network))
            .map_err(os_error("enter", &self.path))
    }

    /// Brings up the namespace's `lo`.
    ///
    /// # Errors
    /// As [`Netns::run`]; [`Error::Loopback`].
    pub fn set_loopback_up(&self) -> Result<(), Error> {
        self.within(|| Netlink::open()?.set_up(LOOPBACK_INDEX))?
            .map_err(|source| Error::Loopback { path: self.path.clone(), source })
    }
}

/// The identity of the namespace that a name or path currently refers to. Comparing it with
/// [`Netns::identity`] detects that a namespace was deleted or recreated.
///
/// # Errors
/// [`Error::Refused`], with `NotFound` if the name is gone.
pub fn identity_of(name_or_path: impl AsRef<Path>) -> Result<Identity, Error> {
    let path = path_of(name_or_path);
    let metadata = stat(&path).map_err(os_error("inspect", &path))?;
    Ok(Identity { device: metadata.st_dev, inode: metadata.st_ino })
}

fn path_of(name_or_path: impl AsRef<Path>) -> PathBuf {
    let path = name_or_path.as_ref();
    // A path with several components is used as it is; a bare name is looked up in `RUN_DIR`.
    if path.components().count() > 1 { path.to_owned() } else { Path::new(RUN_DIR).join(path) }
}

fn os_error<E: Into<io::Error>>(operation: &'static str, path: &Path) -> impl FnOnce(E) -> Error {
    move |source| Error::Refused { operation, path: path.to_owned(), source: source.into() }
}

/// Makes [`RUN_DIR`] a shared mount, so that removing a namespace's name propagates to cloned mount
/// namespaces. Their mounts would otherwise keep the network namespace alive. Takes the same lock
/// as iproute2.
fn share_run_dir() -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(RUN_DIR)?;
    let directory = fs::File::open(RUN_DIR)?;
    flock(&directory, FlockOperation::LockExclusive)?;
    let flags = MountPropagationFlags::SHARED | MountPropagationFlags::REC;
    if mount_change(RUN_DIR, flags).is_err() {
        // The directory is not a mount point yet, so bind-mount it onto itself.
        mount_bind_recursive(RUN_DIR, RUN_DIR)?;
        mount_change(RUN_DIR, flags)?;
    }
    Ok(())
}

/// Runs `work` on a thread in a new network namespace, which ends when nothing refers to it.
///
/// # Errors
/// [`Error::Refused`] without `CAP_SYS_ADMIN`, or if the thread can't be started.
pub fn isolated<R: Send>(work: impl FnOnce() -> R + Send) -> Result<R, Error> {
    run_on_new_thread(Path::new(THREAD_NS_PATH), || {
        // SAFETY: the file table stays shared, only the network namespace of this thread
        // changes, and the thread ends with this closure.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }
            .map_err(os_error("create", Path::new(THREAD_NS_PATH)))?;
        Ok(work())
    })
}

/// Runs `work` on a new thread and waits for it. A thread that has changed its namespace cannot be
/// reused.
fn run_on_new_thread<R: Send>(
    path: &Path,
    work: impl FnOnce() -> Result<R, Error> + Send,
) -> Result<R, Error> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("netns".to_owned()).spawn_scoped(scope, work);
        let thread = thread.map_err(os_error("start a thread for", path))?;
        thread.join().unwrap_or_else(|panic| panic::resume_unwind(panic))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempNetns;

    #[test]
    fn namespace_is_created_entered_and_removed() {
        crate::require_root!();
        let namespace = TempNetns::create();
        let identity =
            namespace.netns.run(|| Netns::current().unwrap().identity().unwrap()).unwrap();
        assert_eq!(identity, namespace.netns.identity().unwrap());
        assert_eq!(identity, identity_of(namespace.netns.path()).unwrap());
        assert_ne!(identity, Netns::current().unwrap().identity().unwrap());
        let path = namespace.netns.path().to_owned();
        drop(namespace);
        assert!(Netns::open(&path).unwrap_err().is_not_found());
        assert!(identity_of(&path).unwrap_err().is_not_found());
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = Netns::open(file.path()).unwrap_err();
        assert!(error.is_gone() && !error.is_not_found(), "a file without a namespace");
    }

    #[test]
    fn thread_returns_to_its_original_namespace_even_after_a_panic() {
        crate::require_root!();
        let (home, other) = (TempNetns::create(), TempNetns::create());
        let current = || (thread::current().id(), identity_of(THREAD_NS_PATH).unwrap());
        let check = || {
            let (id, before) = current();
            assert_eq!(other.netns.within(current).unwrap(), (id, other.netns.identity().unwrap()));
            assert_eq!(current().1, before);
            assert!(panic::catch_unwind(|| other.netns.within(|| panic!("expected"))).is_err());
            assert_eq!(current().1, before);
        };
        home.netns.run(check).unwrap();
    }

    #[test]
    fn recreated_namespace_has_a_new_identity() {
        crate::require_root!();
        let namespace = TempNetns::create();
        Netns::remove(&namespace.name).unwrap();
        Netns::create(&namespace.name).unwrap();
        assert_ne!(namespace.netns.identity().unwrap(), identity_of(&namespace.name).unwrap());
    }

    #[test]
    fn new_namespace_has_loopback_up_and_isolates_sockets() {
        crate::require_root!();
        let namespace = TempNetns::create();
        let bind = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let listener = namespace.netns.run(bind).unwrap();
        let address = listener.local_addr().unwrap();
        namespace.netns.run(|| std::net::TcpStream::connect(address).unwrap()).unwrap();
        // Not from the initial namespace, where another process may listen on the same port.
        assert!(TempNetns::create().run(|| std::net::TcpStream::connect(address)).is_err());
    }

    #[test]
    fn invalid_names_and_non_namespace_files_are_rejected() {
        crate::require_root!();
        for name in ["", ".", "..", "a/b", "nul\0"] {
            std::assert_matches!(Netns::create(name), Err(Error::BadName(_)));
        }
        std::assert_matches!(Netns::open("/proc/self/status"), Err(Error::NotNamespace(_)));
        let namespace = TempNetns::create();
        let exists_error = Netns::create(&namespace.name).unwrap_err();
        std::assert_matches!(exists_error, Error::Refused { source, .. }
            if source.kind() == io::ErrorKind::AlreadyExists);
        assert_eq!(namespace.netns.identity().unwrap(), identity_of(&namespace.name).unwrap());
    }

    #[test]
    fn panic_in_a_namespace_propagates_to_the_caller() {
        crate::require_root!();
        let namespace = TempNetns::create();
        let result = panic::catch_unwind(panic::AssertUnwindSafe(|| {
            let _ = namespace.netns.run(|| panic!("inside"));
        }));
        assert_eq!(result.unwrap_err().downcast_ref::<&str>(), Some(&"inside"));
    }
}
